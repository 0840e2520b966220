//! Consumer groups: the coordinators at the nodes, and the members.
//!
//! The coordinators run the real [`broky_group::Group`], and get their messages from ordinary subscriptions of their
//! node ([`coordinator`]). As in a real node, a coordinator stores the group's *records* (progress, options and
//! members) as retained values. The shard accepts these records only in the coordinator's epoch. A group runs
//! also without members. An operator updates it and seeks ([`changes`]), and a full group can reject pushes ([`gates`]).
//!
//! Members track their messages with the client library's own code ([`member`]). At random, they ack or nack messages,
//! extend or miss deadlines, hang, leave, die and join again.
//!
//! Members connect to any worker of the coordinator's node ([`calls`]). The simulator leaves out the nodes that relay
//! the calls of members.

mod calls;
mod changes;
mod coordinator;
mod deliveries;
mod effects;
mod gates;
mod member;
mod pushes;
mod start;

/// The client library's record of the messages that a member holds and has settled.
#[expect(dead_code, reason = "simulated members do not send `Settle.leave`")]
#[path = "../../../../client/src/group/ledger.rs"]
mod ledger;
/// The client library's list of a member's latest settlements. [`ledger`] imports this module.
#[path = "../../../../client/src/group/recent.rs"]
mod recent;

use std::time::{Duration, Instant};

use broky_group::{GroupName, Options, Room};
use broky_proto::id::{Token, VBucketCount, VBucketId};
use broky_proto::limits::BACKLOG_OVERHEAD_BYTES;
use broky_proto::time::Timestamp;
use broky_shard::Budget;

pub(super) use self::calls::Call;
pub(super) use self::coordinator::Coordinators;
use self::member::Member;
use super::message::{DEAD_LETTERS, RECORDS};
use super::rng::Rng;
use super::world::{Event, World};

/// The name and settings of one simulated consumer group.
pub(super) struct Spec {
    name: GroupName,
    /// The key_partition under which the group stores its progress, options and members.
    records: String,
    /// The vbucket with the group's records. Its leader is the coordinator.
    vbucket: VBucketId,
    /// The options at the group's creation.
    options: Options,
    ack_deadline: Duration,
    /// Whether a coordinator has moved the group's position, so that members may get settled messages again.
    has_sought: bool,
    /// The key under which the group pushes its dead letters. `None` if the group has no dead-letter queue.
    dead_letter_key: Option<String>,
}

/// All groups of a run, and their members.
pub(super) struct Groups {
    all: Vec<Spec>,
    members: Vec<Member>,
    rng: Rng,
    /// The `Instant` that represents the virtual time 0. The client code in [`ledger`] needs `Instant`s. That code uses
    /// only differences between times, so the system clock does not influence the run.
    zero: Instant,
}

impl Groups {
    pub(super) fn new(seed: u64) -> Self {
        Self { all: Vec::new(), members: Vec::new(), rng: Rng::stream(seed, "groups"), zero: Instant::now() }
    }

    fn instant(&self, now: Timestamp) -> Instant {
        self.zero + Duration::from_nanos(now.0)
    }
}

impl Spec {
    /// Chooses random options for a group. Also returns a one-byte prefix: the group reads only keys with this prefix,
    /// or all keys for `None`.
    fn draw(number: usize, rng: &mut Rng, vbuckets: VBucketCount, reject_per_mille: u64) -> (Self, Option<u8>) {
        let (mut values, mut dead_letter_key) = (Vec::new(), None);
        let has_affinity = rng.chance(500);
        let deadline_ms = rng.pick(&[300, 1_000, 4_000]).unwrap();
        values.push(("mode", if has_affinity { "key_affinity" } else { "round_robin" }.to_owned()));
        values.push(("start", if rng.chance(500) { "earliest" } else { "live" }.to_owned()));
        values.push(("ack_deadline_ms", deadline_ms.to_string()));
        if rng.chance(400) {
            let key = format!("{DEAD_LETTERS}{number}");
            values.push(("dead_letter_key", key.clone()));
            values.push(("max_attempts", rng.pick(&[0, 2, 5]).unwrap().to_string()));
            dead_letter_key = Some(key);
        }
        values.push(("when_full", if rng.chance(reject_per_mille) { "reject" } else { "drop_oldest" }.to_owned()));
        let tag = rng.chance(400).then_some(b'a');
        // Producers' keys begin with `a` or `b`. To read them all, list both prefixes: `*` would also match the group's
        // own dead letters.
        let patterns = if tag.is_some() { vec!["a*".into()] } else { vec!["a*".into(), "b*".into()] };
        let options = Options::parse(values.iter().map(|(name, value)| (*name, value.as_str()))).unwrap();
        let records = format!("{RECORDS}{number}");
        let spec = Self {
            name: GroupName::new(&format!("g{number}")).unwrap(),
            vbucket: vbuckets.vbucket_of(Token::of(records.as_bytes(), &[])),
            records,
            options: options.reading(patterns, Vec::new()),
            ack_deadline: Duration::from_millis(deadline_ms),
            has_sought: false,
            dead_letter_key,
        };
        (spec, tag)
    }
}

impl World {
    /// Adds a consumer group and its members.
    pub(super) fn add_group(&mut self) {
        let group = self.groups.all.len();
        let (spec, tag) = Spec::draw(group, &mut self.groups.rng, self.vbuckets, self.options.reject_per_mille);
        self.checks.groups.add(tag, spec.vbucket);
        self.groups.all.push(spec);
        for _ in 0..self.groups.rng.between(1, 4) {
            let at = self.groups.members.len();
            let member = Member::new(group, &mut self.groups.rng, self.schedule.now());
            self.groups.members.push(member);
            self.schedule.after(Duration::from_millis(at as u64), Event::Member(at));
        }
    }

    /// The limits that the nodes set for each group. As at a real node, all backlogs share a third of the memory.
    fn room(&self) -> Room {
        let limit = |value: u64| usize::try_from(value).ok().filter(|value| *value > 0).unwrap_or(usize::MAX);
        let message_bytes = self.options.payload_bytes + 50 + BACKLOG_OVERHEAD_BYTES as u64;
        let share_bytes = Budget::SHARD_BYTES_MIN * usize::from(self.shards()) / 3 / self.groups.all.len();
        let backlog_bytes = limit(self.options.backlog_messages * message_bytes).min(share_bytes);
        Room { backlog_bytes, unsaved_messages: limit(self.options.unsaved_max), ..Room::default() }
    }
}
