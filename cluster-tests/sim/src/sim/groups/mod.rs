//! Consumer groups: the coordinators at the nodes, and the members.
//!
//! Each worker runs the real [`broky_group::Coordinator`] ([`driver`]), whose steps a model follows ([`observer`]). An operator
//! updates groups and seeks ([`changes`]), and a full group can reject pushes ([`rounds`]).
//!
//! Members run the client library's own state ([`member`]). At random, they ack or nack messages, extend or miss deadlines,
//! hang, leave, die and join again.
//!
//! Members connect to any worker of the coordinator's node ([`calls`]). The simulator leaves out the nodes that relay
//! the calls of members.

mod calls;
mod changes;
mod driver;
mod ends;
mod host;
mod member;
mod observer;
mod rounds;

use std::time::{Duration, Instant};

use broky_group::{GroupName, Options, Settings, vbucket_of};
use broky_proto::id::{VBucketCount, VBucketId};
use broky_proto::limits::BACKLOG_OVERHEAD_BYTES;
use broky_proto::time::Timestamp;
use broky_proto::v1::Rights;
use broky_shard::Budget;

pub(super) use self::calls::Call;
pub(super) use self::driver::Driver;
use self::member::Member;
pub(super) use self::rounds::Rounds;
use super::desk;
use super::message::DEAD_LETTERS;
use super::rng::Rng;
use super::world::{Event, World};

/// The name and settings of one simulated consumer group.
pub(super) struct Spec {
    name: GroupName,
    /// The vbucket with the group's records. Its leader is the coordinator.
    vbucket: VBucketId,
    /// The options at the group's creation.
    options: Options,
    ack_deadline: Duration,
    /// The option `idle_ms` of a temporary group.
    idle: Option<Duration>,
    /// Whether a coordinator has moved the group's position, so that members may get settled messages again.
    has_sought: bool,
}

/// All groups of a run, and their members.
pub(super) struct Groups {
    all: Vec<Spec>,
    members: Vec<Member>,
    rng: Rng,
    /// The `Instant` that represents the virtual time 0. The client library needs `Instant`s. That code uses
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
    /// or all keys for `None`. No key matches an idle group.
    fn draw(
        number: usize,
        is_idle: bool,
        rng: &mut Rng,
        vbuckets: VBucketCount,
        reject_per_mille: u64,
    ) -> (Self, Option<u8>) {
        let mut values = Vec::new();
        let mode = rng.pick(&["key_affinity", "key_affinity", "round_robin", "round_robin", "exclusive"]).unwrap();
        let deadline_ms = rng.pick(&[300, 1_000, 4_000]).unwrap();
        values.push(("mode", mode.to_owned()));
        values.push(("start", if rng.chance(500) { "earliest" } else { "live" }.to_owned()));
        values.push(("ack_deadline_ms", deadline_ms.to_string()));
        if rng.chance(400) {
            values.push(("dead_letter_key", format!("{DEAD_LETTERS}{number}")));
            values.push(("max_attempts", rng.pick(&[0, 1, 2, 5]).unwrap().to_string()));
        }
        values.push(("when_full", if rng.chance(reject_per_mille) { "reject" } else { "drop_oldest" }.to_owned()));
        let tag = if is_idle { Some(b'z') } else { rng.chance(400).then_some(b'a') };
        // Producers' keys begin with `a` or `b`. To read them all, list both prefixes: `*` would also match the group's
        // own dead letters.
        let patterns = match tag {
            Some(b'z') => vec![format!("z{number}*").into()],
            Some(_) => vec!["a*".into()],
            None => vec!["a*".into(), "b*".into()],
        };
        let options = Options::parse(values.iter().map(|(name, value)| (*name, value.as_str()))).unwrap();
        let name = GroupName::new(&format!("g{number}")).unwrap();
        let spec = Self {
            vbucket: vbucket_of(&name, vbuckets),
            name,
            options: options.reading(patterns, Vec::new()),
            ack_deadline: Duration::from_millis(deadline_ms),
            idle: None,
            has_sought: false,
        };
        (spec, tag)
    }
}

impl World {
    /// Adds the consumer groups of the run. The checks know a group by one digit, so there are at most ten.
    pub(super) fn add_groups(&mut self) {
        let idle = if self.options.groups > 0 { self.options.idle_groups } else { 0 };
        (0..(self.options.groups + idle).min(10)).for_each(|number| self.add_group(number >= self.options.groups));
    }

    /// Adds a consumer group and its members.
    fn add_group(&mut self, is_idle: bool) {
        let group = self.groups.all.len();
        let (mut spec, tag) =
            Spec::draw(group, is_idle, &mut self.groups.rng, self.vbuckets, self.options.reject_per_mille);
        // Every third group must outlast the time after which the others end.
        let is_temporary = group % 3 != 2;
        spec.idle = is_temporary.then(|| Duration::from_millis(self.options.group_idle_ms));
        self.checks.groups.add(tag, spec.vbucket, spec.idle);
        self.groups.all.push(spec);
        self.change_group_later(group);
        for _ in 0..self.groups.rng.between(1, if is_idle { 1 } else { 4 }) {
            let at = self.groups.members.len();
            let member = Member::new(group, &self.groups.all[group], &mut self.groups.rng, self.schedule.now());
            self.groups.members.push(member);
            self.schedule.after(Duration::from_millis(at as u64), Event::Member(at));
        }
    }

    /// The settings of the coordinators of a new process.
    pub(super) fn group_settings(&mut self) -> Settings {
        if self.options.has_desk() {
            return self.desk_settings();
        }
        let limit = |value: u64| usize::try_from(value).ok().filter(|value| *value > 0).unwrap_or(usize::MAX);
        let message_bytes = self.options.payload_bytes + 50 + BACKLOG_OVERHEAD_BYTES as u64;
        let memory_bytes = Budget::SHARD_BYTES_MIN * usize::from(self.shards());
        let real =
            Settings::new(memory_bytes, Budget::SHARD_BYTES_MIN, Duration::from_millis(self.options.group_idle_ms));
        if self.options.shop_every_ms > 0
            || self.options.has_crew()
            || self.options.has_teams()
            || self.options.mqtt_clients > 0 && self.options.groups == 0
        {
            return Settings {
                request_bytes_max: self.groups.rng.pick(&[1, real.request_bytes_max]).unwrap(),
                ..Settings::new(memory_bytes, Budget::SHARD_BYTES_MIN, Duration::from_secs(86_400))
            };
        }
        Settings {
            backlog_bytes_max: real.backlog_bytes_max.min(limit(self.options.backlog_messages * message_bytes)),
            unsaved_messages_max: real.unsaved_messages_max.min(limit(self.options.unsaved_max)),
            // With small requests, failovers find each part of a batch.
            request_bytes_max: self.groups.rng.pick(&[1, 200, real.request_bytes_max]).unwrap(),
            catching_up_max: self.groups.rng.pick(&[1, 2, real.catching_up_max]).unwrap(),
            ..real
        }
    }

    fn desk_settings(&mut self) -> Settings {
        let real =
            Settings::new(desk::MEMORY_BYTES, desk::MEMORY_BYTES, Duration::from_millis(self.options.group_idle_ms));
        Settings {
            unsaved_messages_max: self.groups.rng.pick(&[8, real.unsaved_messages_max]).unwrap(),
            request_bytes_max: self.groups.rng.pick(&[1, real.request_bytes_max]).unwrap(),
            ..real
        }
    }
}

/// The permissions of members and operators.
pub(super) fn all_rights() -> Rights {
    Rights { subscribe: vec!["*".to_owned()], push: vec!["*".to_owned()] }
}
