//! The members of consumer groups. Each member simulates an application (the *program*) around the client library's real
//! [`Membership`], which decides which message the program gets next, and what the member tells its coordinator.

use std::time::Duration;

use broky_client::membership::{Decision, Delivered, Delivery, Membership, MessageId, Next};
use broky_proto::frame;
use broky_proto::id::Token;
use broky_proto::time::Timestamp;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{ConsumeRequest, Join};
use bytes::Bytes;
use rustc_hash::FxHashSet;

use super::{Groups, Spec, all_rights};
use crate::sim::frames::deframed;
use crate::sim::rng::Rng;
use crate::sim::streams::{Item, Kind, Party, Side, StreamId};
use crate::sim::world::{Event, World};

/// The client number of the first member. Producers and readers have lower client numbers.
const FIRST_CLIENT: usize = 800;
/// After this time without a response, a member joins again on another connection.
const SILENCE: Duration = Duration::from_secs(3);
/// The mean time for which a deployment stops all members of a group.
const DEPLOY: Duration = Duration::from_secs(4);

pub(super) struct Member {
    pub(super) group: usize,
    program: Program,
    stream: Option<StreamId>,
    /// When the latest response arrived, or when the current connection began.
    heard: Timestamp,
    /// The mean time between two turns of the member. In a turn, the member connects or settles messages.
    period: Duration,
    /// The member neither connects nor settles messages before this time. This simulates an application that hangs or
    /// waits for its restart.
    idle_until: Timestamp,
}

/// One run of a member's application. The next run has another member id, and knows no message of this one.
struct Program {
    join: Join,
    membership: Membership,
    /// The messages that the program is processing, each with the time at which the processing ends.
    work: Vec<(Delivery, Token, Timestamp)>,
    /// The most messages that the program processes at a time. The others wait in the client library.
    work_max: usize,
    /// The messages that the program has acknowledged. The run fails if the program gets one of them again.
    acked: FxHashSet<MessageId>,
}

/// An event that interrupts a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Incident {
    /// The program hangs. Its connection stays.
    Hang,
    /// The connection breaks.
    Break,
    /// The program sends its settlements and leaves the group.
    Leave,
    /// The program dies.
    Die,
}

impl Member {
    pub(super) fn new(group: usize, spec: &Spec, rng: &mut Rng, now: Timestamp) -> Self {
        let period = Duration::from_millis(rng.between(20, 300));
        Self { group, program: Program::new(spec, rng), stream: None, heard: now, period, idle_until: now }
    }
}

impl Program {
    fn new(spec: &Spec, rng: &mut Rng) -> Self {
        let join = Join {
            group: spec.name.to_string(),
            patterns: spec.options.patterns().to_vec(),
            options: spec
                .options
                .values()
                .into_iter()
                .filter(|(name, _)| *name != "fair")
                .chain(spec.idle.map(|idle| ("idle_ms", idle.as_millis().to_string())))
                .map(|(name, value)| (name.to_owned(), value))
                .collect(),
            member_id: rng.next().max(1),
            credit: rng.pick(&[4, 16, 64, 256]).unwrap(),
            confirms_gaps: true,
            rights: Some(all_rights()),
            ..Join::default()
        };
        Self {
            membership: Membership::new(&join),
            join,
            work: Vec::new(),
            work_max: rng.pick(&[1, 4, usize::MAX]).unwrap(),
            acked: FxHashSet::default(),
        }
    }
}

impl World {
    /// Runs a member's periodic step, in which it connects or settles messages.
    pub(in crate::sim) fn take_part(&mut self, at: usize) {
        let now = self.now();
        let wait = self.groups.rng.around(self.groups.members[at].period);
        self.schedule.after(wait, Event::Member(at));
        let this = &self.groups.members[at];
        if let Some(stream) = this.stream.filter(|_| now.since(this.heard) > SILENCE) {
            self.close(stream, Side::Dialler, true);
        }
        if self.groups.members[at].idle_until > now && !self.nemesis.is_calm {
            return;
        }
        if self.groups.members[at].stream.is_none() {
            return self.call_coordinator(at);
        }
        let incident = match self.groups.rng.below(1_000) {
            _ if self.nemesis.is_calm => None,
            0..6 => Some(Incident::Hang),
            6..12 => Some(Incident::Break),
            12..16 => Some(Incident::Leave),
            16..20 => Some(Incident::Die),
            20..23 => return self.deploy(self.groups.members[at].group),
            _ => None,
        };
        match incident {
            Some(incident) => self.interrupt(at, incident),
            None => self.work_on(at),
        }
    }

    /// All members of a group leave, and return some seconds later.
    fn deploy(&mut self, group: usize) {
        let until = self.now().plus(self.groups.rng.around(DEPLOY));
        for at in 0..self.groups.members.len() {
            if self.groups.members[at].group == group {
                self.interrupt(at, Incident::Leave);
                self.groups.members[at].idle_until = until;
            }
        }
    }

    fn interrupt(&mut self, at: usize, incident: Incident) {
        self.say(|| format!("member {at}: {incident:?}"));
        if incident == Incident::Leave {
            self.groups.members[at].program.membership.prepare_leave();
            self.send_requests(at);
        }
        let is_reset = matches!(incident, Incident::Break | Incident::Die);
        if let Some(stream) = self.groups.members[at].stream.filter(|_| incident != Incident::Hang) {
            self.close(stream, Side::Dialler, is_reset);
        }
        let now = self.now();
        let Groups { members, all, rng, .. } = &mut self.groups;
        let this = &mut members[at];
        let mean = match incident {
            Incident::Hang => 2 * all[this.group].ack_deadline,
            Incident::Break => return,
            Incident::Leave | Incident::Die => Duration::from_millis(self.options.member_restart_ms),
        };
        this.idle_until = now.plus(rng.around(mean));
        if incident != Incident::Hang {
            this.program = Program::new(&all[this.group], rng);
        }
    }

    /// Connects a member to its coordinator. Sometimes connects to a random node instead, which may be the wrong node.
    fn call_coordinator(&mut self, at: usize) {
        let group = self.groups.members[at].group;
        let leader = self.metadata.map().vbucket(self.groups.all[group].vbucket).and_then(|vbucket| vbucket.leader);
        let known = leader.and_then(|leader| self.node_of(leader)).filter(|_| self.groups.rng.chance(950));
        let any = self.groups.rng.below(self.nodes.len() as u64);
        let to = known.unwrap_or(usize::try_from(any).unwrap());
        let to = self.any_worker(to);
        let id = self.dial(Kind::Consume { member: at }, Party::Client(FIRST_CLIENT + at), to);
        let now = self.now();
        let this = &mut self.groups.members[at];
        (this.stream, this.heard) = (Some(id), now);
    }

    /// Sends a member's join request. Runs once the node has accepted the connection.
    pub(in crate::sim) fn join_group(&mut self, at: usize, id: StreamId) {
        let instant = self.groups.instant(self.now());
        let Member { program, stream, .. } = &mut self.groups.members[at];
        if *stream != Some(id) {
            return;
        }
        let mut join = program.membership.begin(&program.join, instant);
        // Only a member that states the definition creates the group. After an update, only one that states none joins it.
        if !join.is_rejoin && self.options.change_every_ms > 0 && self.groups.rng.chance(500) {
            join.patterns.clear();
            join.options.clear();
        }
        let request = frame::encode(&ConsumeRequest { request: Some(Request::Join(join)) });
        self.send(id, Side::Listener, Item::Frame(request));
    }

    /// Handles the end of a member's connection. The program keeps the messages that it is processing.
    pub(in crate::sim) fn lose_group(&mut self, at: usize, id: StreamId) {
        self.groups.members[at].stream.take_if(|stream| *stream == id);
    }

    /// Handles a response of the coordinator.
    pub(in crate::sim) fn take_consumed(&mut self, at: usize, id: StreamId, bytes: Bytes) {
        let now = self.now();
        let instant = self.groups.instant(now);
        let this = &mut self.groups.members[at];
        if this.stream != Some(id) {
            return;
        }
        this.heard = now;
        match this.program.membership.handle_response(&deframed(bytes), instant) {
            Ok(()) if self.nemesis.is_calm => self.work_on(at),
            Ok(()) => self.send_requests(at),
            // The group has lost its position. The program starts anew, as the commands do.
            Err(error) if error.is_retryable() => self.interrupt(at, Incident::Leave),
            Err(error) => self.fail("responses", format!("member {at}: {error}")),
        }
    }

    /// Lets the program process messages, until it has none or waits for slow ones.
    fn work_on(&mut self, at: usize) {
        loop {
            self.take_work(at);
            if !self.finish_work(at) {
                return self.send_requests(at);
            }
        }
    }

    /// Lets the program take the waiting gap notices and messages.
    fn take_work(&mut self, at: usize) {
        let instant = self.groups.instant(self.now());
        let group = self.groups.members[at].group;
        while let Program { work, work_max, membership, .. } = &mut self.groups.members[at].program
            && work.len() < *work_max
            && let Some(next) = membership.take_next(|| instant)
        {
            match next {
                Next::Gap(gap) => {
                    self.checks.coverage.groups.gaps_received += 1;
                    self.checks.groups.note_notified(group, gap.vbucket, gap.from.0..gap.to.0);
                }
                Next::Message(delivered) => self.begin_work(at, &delivered),
            }
        }
    }

    /// Settles the messages that the program has processed. Returns whether there were any.
    fn finish_work(&mut self, at: usize) -> bool {
        let now = self.now();
        let instant = self.groups.instant(now);
        let group = self.groups.members[at].group;
        let before = self.groups.members[at].program.work.len();
        let Groups { members, all, rng, .. } = &mut self.groups;
        let (this, spec) = (&mut members[at].program, &all[group]);
        for (delivery, token, end) in std::mem::take(&mut this.work) {
            if end > now && !self.nemesis.is_calm {
                this.work.push((delivery, token, end));
                continue;
            }
            let decision = match rng.below(1_000) {
                _ if self.nemesis.is_calm => Decision::Ack,
                0..30 => Decision::Nack(Duration::ZERO),
                30..50 => Decision::Nack(rng.around(Duration::from_millis(300))),
                // Only the shop has rules for dead letters that stay.
                50..60 if this.join.options["dead_letter_key"].is_empty() => Decision::Nack(Duration::ZERO),
                50..60 => Decision::DeadLetter,
                60..80 => {
                    this.membership.extend(delivery);
                    this.work.push((delivery, token, now.plus(rng.around(spec.ack_deadline))));
                    continue;
                }
                _ => Decision::Ack,
            };
            if decision == Decision::Ack {
                self.checks.coverage.groups.processed += 1;
                self.checks.groups.note_processed(group, delivery.id.vbucket, delivery.id.offset.0);
                this.acked.insert(delivery.id);
            }
            // The client library may skip the retry of a message with a time to live.
            let may_expire = self.checks.has_ttl(delivery.id.vbucket, delivery.id.offset.0);
            if matches!(decision, Decision::Nack(_)) && this.membership.is_ordered() && !may_expire {
                self.checks.groups.note_nacked(
                    group,
                    this.join.member_id,
                    token,
                    (delivery.id.vbucket, delivery.id.offset),
                );
            }
            self.output.trace.say(now, || format!("member {at} settles {:?}: {decision:?}", delivery.id));
            this.membership.settle(delivery, decision, instant);
        }
        this.work.len() < before
    }

    fn begin_work(&mut self, at: usize, &Delivered { delivery, token, ref message, .. }: &Delivered) {
        let (now, id) = (self.now(), delivery.id);
        self.say(|| format!("member {at} begins {id:?}"));
        let sound = self.checks.show_member(id.vbucket, id.offset.0, message.payload());
        self.judge(sound);
        let Member { group, program, .. } = &self.groups.members[at];
        let ordered = program.membership.is_ordered().then_some(program.join.member_id);
        let sound = self.checks.groups.check_begun(*group, ordered, token, (id.vbucket, id.offset));
        self.judge(sound);
        let Groups { members, all, rng, .. } = &mut self.groups;
        let spec = &all[members[at].group];
        let this = &mut members[at].program;
        if this.acked.contains(&id) && !spec.has_sought {
            return self.fail("settled once", format!("member {at} gets {id:?} again, which it has acknowledged"));
        }
        // Some messages take longer to process than the group's `ack_deadline`.
        let work = if rng.chance(20) { rng.around(2 * spec.ack_deadline) } else { Duration::ZERO };
        this.work.push((delivery, token, now.plus(work)));
    }

    /// Sends settlements and credit to the coordinator.
    fn send_requests(&mut self, at: usize) {
        while let Some(stream) = self.groups.members[at].stream
            && self.streams.get(stream).is_some_and(|stream| stream.is_welcome)
            && let Some(request) = self.groups.members[at].program.membership.next_request()
        {
            let request = frame::encode(&ConsumeRequest { request: Some(request) });
            self.send(stream, Side::Listener, Item::Frame(request));
        }
    }
}
