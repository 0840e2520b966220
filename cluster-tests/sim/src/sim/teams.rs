//! The *teams*: two users with shares, and a stranger without one. Each writes values and results, and enqueues jobs.
//!
//! The greedy team and the stranger never stop. The modest team stays far below its share. Meanwhile each node reloads the
//! shares at its own times, and sometimes halves the greedy one. The rules:
//!
//! - No write of the modest team is rejected for room, and none of its results is evicted.
//! - No copy of a vbucket holds more of the greedy team than its share, besides the writes that were in flight.
//! - Each node counts at least the data that it holds, also after it has copied or loaded that data.

use std::sync::Arc;
use std::time::Duration;

use broky_delivery::{Quota, is_evictable};
use broky_group::{CallId, GroupName, Weighed, vbucket_of};
use broky_proto::id::{Offset, Token, UserId, VBucketId};
use broky_proto::system::group_of_jobs;
use broky_proto::time::Timestamp;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{
    ConsumeRequest, ConsumeResponse, ErrorCode, JobsAction, JobsRequest, Message, NewJob, OutcomeKind, PushRequest,
    PushResponse,
};
use broky_proto::wire::{Fields, scan_push, stored_messages};
use broky_shard::Shard;
use bytes::Bytes;
use prost::Message as _;

use super::checks::Broken;
use super::frames::deframed;
use super::groups::all_rights;
use super::options::Options;
use super::requests::Caller;
use super::rng::Rng;
use super::shop::Target;
use super::tally::{Cases, Tally};
use super::worker::WorkerId;
use super::world::{Event, World};

/// A key continues with the name of its team, which is also the name of the team's queue. Readers do not get these keys.
pub(super) const KEYS: &str = "!system/team/";
const GREEDY: &str = "team-greedy";
const MODEST: &str = "team-modest";
const STRANGER: &str = "team-stranger";
const SHARE_BYTES: usize = 64 << 10;
/// The payload of a write of the greedy team.
const WRITE_BYTES: usize = 4 << 10;
/// A write without an outcome is given up after this time.
const PATIENCE: Duration = Duration::from_millis(1_500);

/// Counts of the events of the teams in a run.
pub type TeamCoverage = Tally<Case, 4>;

/// A case. The names have the same order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Case {
    RejectedValue,
    RejectedJob,
    RejectedByNewProcess,
    Evicted,
}

impl Cases<4> for Case {
    const NAMES: [&str; 4] = ["rejected values", "rejected jobs", "rejections after a restart", "evictions in a share"];

    fn index(self) -> usize {
        self as usize
    }
}

pub(super) struct Teams {
    rng: Rng,
    /// The teams have one open write at a time.
    open: Option<Write>,
    /// The writes of the greedy team whose outcome is unknown. A new leader can hold them before it counts them.
    unknown: usize,
    /// The responses of coordinators since the last step. `None` ends a call.
    pub(super) heard: Vec<(Target, CallId, Option<Bytes>)>,
}

struct Write {
    team: &'static str,
    to: Target,
    until: Timestamp,
    kind: Kind,
}

enum Kind {
    Value(usize),
    Job(CallId),
}

impl Teams {
    pub(super) fn new(seed: u64) -> Self {
        Self { rng: Rng::stream(seed, "teams"), open: None, unknown: 0, heard: Vec::new() }
    }

    pub(super) fn has_key(key: &[u8]) -> bool {
        key.starts_with(KEYS.as_bytes())
    }
}

impl Options {
    /// Whether the teams run. The rules of the other owners of records do not allow for their queues.
    pub(super) fn has_teams(&self) -> bool {
        let others = self.groups + self.shop_every_ms + self.mqtt_clients + self.desk_every_ms + self.crew_every_ms;
        self.teams_every_ms > 0 && others == 0
    }
}

impl World {
    /// Lets a process read its access file.
    pub(super) fn load_shares(&mut self, node: usize) {
        let Some(process) = self.nodes[node].process.as_mut().filter(|_| self.options.has_teams()) else { return };
        let share = |user, team: &'static str, bytes| {
            let quota = Quota::new(UserId(user), team.to_owned(), bytes, move |key| is_of(team, key));
            Arc::new(quota.into_share(move |group| group == team.as_bytes()))
        };
        let greedy_bytes = if self.teams.rng.chance(200) { SHARE_BYTES / 2 } else { SHARE_BYTES };
        let shares = vec![share(1, GREEDY, greedy_bytes), share(2, MODEST, SHARE_BYTES)];
        process.workers.iter_mut().for_each(|worker| worker.core.shard.set_quotas(shares.clone()));
    }

    pub(super) fn step_teams(&mut self) {
        if !self.options.has_teams() {
            return;
        }
        let wait = self.teams.rng.around(Duration::from_millis(self.options.teams_every_ms));
        self.schedule.after(wait, Event::Teams);
        self.take_team_responses();
        if self.teams.open.as_ref().is_some_and(|write| write.until < self.now()) {
            self.end_team_write(None);
        }
        let node = usize::try_from(self.teams.rng.below(self.nodes.len() as u64)).unwrap();
        let sound = self.check_share(node);
        self.judge(sound);
        if self.teams.rng.chance(20) {
            self.load_shares(node);
        }
        if self.teams.open.is_none() && !self.nemesis.is_calm {
            self.begin_team_write();
        }
    }

    /// Checks a committed message of a team. Only an eviction has no payload.
    pub(super) fn see_of_team(&mut self, key: &[u8], payload: &[u8]) -> Result<(), Broken> {
        self.checks.coverage.teams.count_if(Case::Evicted, payload.is_empty() && is_of(GREEDY, key));
        if payload.is_empty() && is_of(MODEST, key) {
            return Err(("shares", format!("{} is evicted from a share with room", key.escape_ascii())));
        }
        Ok(())
    }

    /// Whether a team waits for the request with this number.
    pub(super) fn is_team_write(&self, at: WorkerId, number: usize) -> bool {
        let write = self.teams.open.as_ref().filter(|write| write.to == (at, self.nodes[at.node].life));
        write.is_some_and(|write| matches!(write.kind, Kind::Value(own) if own == number))
    }

    pub(super) fn take_team_response(&mut self, response: &PushResponse) {
        let outcome = &response.outcomes[0];
        let is_known = matches!(outcome.kind(), OutcomeKind::Committed | OutcomeKind::Rejected);
        self.end_team_write(is_known.then(|| outcome.code()));
    }

    fn take_team_responses(&mut self) {
        for (to, call, frame) in std::mem::take(&mut self.teams.heard) {
            if !self
                .teams
                .open
                .as_ref()
                .is_some_and(|it| it.to == to && matches!(it.kind, Kind::Job(own) if own == call))
            {
                continue;
            }
            let jobs = frame.and_then(|frame| ConsumeResponse::decode(deframed(frame)).unwrap().jobs);
            self.end_team_write(jobs.map(|jobs| jobs.outcomes[0].code()));
        }
    }

    fn end_team_write(&mut self, code: Option<ErrorCode>) {
        let Write { team, to, .. } = self.teams.open.take().unwrap();
        self.judge_team_write(team, to, code);
    }

    /// `code` is `None` for an unknown outcome.
    fn judge_team_write(&mut self, team: &str, (at, life): Target, code: Option<ErrorCode>) {
        self.say(|| format!("a write of {team} at {at}: {code:?}"));
        self.teams.unknown += usize::from(code.is_none() && team == GREEDY);
        let Some(code @ (ErrorCode::RetainedFull | ErrorCode::BacklogFull)) = code else { return };
        let coverage = &mut self.checks.coverage.teams;
        coverage.count(if code == ErrorCode::BacklogFull { Case::RejectedJob } else { Case::RejectedValue });
        coverage.count_if(Case::RejectedByNewProcess, life > 1);
        if team != GREEDY {
            self.judge(Err(("shares", format!("{team} has room, and gets {code:?} at {at}"))));
        }
    }

    fn begin_team_write(&mut self) {
        let until = self.now().plus(PATIENCE);
        let rng = &mut self.teams.rng;
        let team = rng.pick(&[GREEDY, GREEDY, GREEDY, GREEDY, MODEST, STRANGER]).unwrap();
        let name = rng.below(if team == MODEST { 4 } else { 1 << 32 }).to_string();
        let payload = Bytes::from(vec![1; if team == GREEDY { WRITE_BYTES } else { 10 }]);
        if rng.chance(300) {
            let Some(to) = self.target(vbucket_of(&GroupName::new(team).unwrap(), self.vbuckets)) else { return };
            let request = enqueue(team, name, payload);
            let call =
                self.tell(to.0, |coordinator, host, out| coordinator.open_call(host, Weighed::new(request)?, out));
            self.teams.open = call.ok().map(|call| Write { team, to, until, kind: Kind::Job(call) });
            return;
        }
        let key = Bytes::from(format!("{KEYS}{team}/{name}"));
        let message = Message { key, payload, retain: true, evictable: rng.chance(300), ..Message::default() };
        let Some(to) = self.target(self.vbuckets.vbucket_of(Token::of(b"", &message.key))) else { return };
        self.checks.note_pushed_for_group(&message.key, &message.payload);
        self.checks.note_pushed_for_group(&message.key, b"");
        let request = Bytes::from(PushRequest { messages: vec![message], ..PushRequest::default() }.encode_to_vec());
        let push = scan_push(&request, usize::MAX).unwrap();
        let number = usize::try_from(self.worker_mut(to.0).next()).unwrap();
        self.teams.open = Some(Write { team, to, until, kind: Kind::Value(number) });
        self.push_at(to.0, request, push, Caller::Workload(number));
    }

    /// The limit is judged for each vbucket, because two leaders without a common copy can each fill a share.
    fn check_share(&self, node: usize) -> Result<(), Broken> {
        let Some(process) = &self.nodes[node].process else { return Ok(()) };
        let held: Vec<_> = self.vbuckets.iter().map(|it| greedy_bytes(process.shard_of(it), it)).collect();
        let allowed = SHARE_BYTES + (self.teams.unknown + 2) * WRITE_BYTES;
        if held.iter().any(|bytes| *bytes > allowed) {
            return Err(("shares", format!("node {node} holds {held:?} bytes of {GREEDY}, and may hold {allowed}")));
        }
        let counted = process.workers[0].core.shard.delivery().retained().shares()[0].used_bytes();
        if counted < held.iter().sum() {
            return Err(("shares", format!("node {node} holds {held:?} bytes of {GREEDY}, and counts {counted}")));
        }
        Ok(())
    }
}

fn is_of(team: &str, key: &[u8]) -> bool {
    key.strip_prefix(KEYS.as_bytes()).is_some_and(|rest| rest.starts_with(team.as_bytes()))
}

fn enqueue(team: &'static str, name: String, payload: Bytes) -> Bytes {
    let job =
        NewJob { name: Some(name), message: Some(Message { payload, ..Message::default() }), ..NewJob::default() };
    let request = JobsRequest {
        group: team.to_owned(),
        patterns: vec![team.into()],
        options: [("when_full".to_owned(), "drop_oldest".to_owned())].into(),
        rights: Some(all_rights()),
        action: JobsAction::Enqueue.into(),
        new_jobs: vec![job],
        ..JobsRequest::default()
    };
    ConsumeRequest { request: Some(Request::Jobs(request)) }.encode_to_vec().into()
}

/// The payloads of the greedy team's saved jobs and lasting values in one copy.
fn greedy_bytes(shard: &Shard, vbucket: VBucketId) -> usize {
    let values = shard.delivery().retained().from(vbucket, Offset::ZERO);
    let bytes = |(_, message)| {
        let fields = Fields::scan(message).unwrap();
        let key = fields.key.of(message);
        let counts =
            group_of_jobs(key) == Some(GREEDY.as_bytes()) || is_of(GREEDY, key) && !is_evictable(message, &fields);
        if counts { fields.payload.of(message).len() } else { 0 }
    };
    values.flat_map(|(_, stored)| stored_messages(stored).flatten()).map(bytes).sum()
}
