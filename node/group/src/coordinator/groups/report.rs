//! Reports the groups of a coordinator to operators.

use std::collections::BTreeMap;

use broky_records::ShardView;
use serde::{Deserialize, Serialize};

use super::Coordinator;
use crate::coordinator::driver::Ticket;
use crate::coordinator::instance::{Instance, Running};
use crate::coordinator::limits::is_rejecting;
use crate::coordinator::storage::{Records, StoredRoster, led_rosters, records_of};
use crate::members::{ANONYMOUS, MemberStatus};
use crate::options::Options;
use crate::record::Roster;
use crate::stats::Stats;

/// How many patterns of a group a report shows at most.
const PATTERNS_SHOWN: usize = 16;

/// The state of a consumer group, for operators. The counters begin at 0 when the group starts at this node.
#[derive(Clone, Default, Serialize, Deserialize, Debug)]
#[serde(default)]
pub struct GroupReport {
    /// The name of the group.
    pub name: String,
    /// Whether the group runs. A group that does not run keeps its position, and has a problem that says why.
    pub is_running: bool,
    /// The patterns as text. Bytes that are not UTF-8 are replaced.
    pub patterns: Vec<String>,
    /// The number of key_partitions that the group reads. 0 when it reads all.
    pub key_partitions: usize,
    /// The names and values of the options.
    pub options: BTreeMap<String, String>,
    /// The members that have joined.
    pub members: Vec<MemberReport>,
    /// Messages that are not assigned to a member yet: unread in the log, or queued in the group. `None` when the group
    /// is not running.
    pub lag_messages: Option<u64>,
    /// Messages that are delivered to a member, but not settled yet.
    pub outstanding_messages: usize,
    /// Whether the group's stored progress includes all settlements so far.
    pub is_stored: bool,
    /// Deliveries to members.
    pub delivered_messages: u64,
    /// Deliveries after the first one of a message.
    pub redelivered_messages: u64,
    /// Messages that members have acknowledged.
    pub acked_messages: u64,
    /// Messages that no member could process.
    pub dead_letters: u64,
    /// Messages that no member received, because their time to live had passed.
    pub expired_messages: u64,
    /// Messages that were evicted or lost before a member settled them.
    pub lost_messages: u64,
    /// The number of gaps that `lost_messages` omits, because it is unknown how many messages they lost.
    pub uncounted_gaps: u64,
    /// The numbers of acks and nacks that the group ignored, by cause.
    pub ignored_acks: BTreeMap<String, u64>,
    /// The number of unsettled messages that the group holds, including those that members hold.
    pub backlog_messages: u64,
    /// The size of these messages, as `backlog_max` counts it.
    pub backlog_bytes: u64,
    /// The present limit of the backlog: `backlog_max`, or less while the nodes lack room.
    pub backlog_max_bytes: u64,
    /// For how long the oldest unsettled message has been due. Dead letters do not count. 0 when there is none.
    pub oldest_seconds: f64,
    /// Messages that wait for the end of a nack's delay. `lag_messages` includes them.
    pub delayed_messages: u64,
    /// Messages that are not due yet. They are no lag.
    pub scheduled_messages: u64,
    /// The dead letters that stay with the group. They are no lag.
    pub dead_messages: u64,
    /// Messages that the group has read from the log.
    pub received_messages: u64,
    /// Whether the group makes the nodes reject pushes, because its backlog is full.
    pub is_rejecting: bool,
    /// What keeps the group from working normally. Each text names the cause and the cure.
    pub problems: Vec<String>,
}

/// A member of a consumer group, for operators.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct MemberReport {
    /// Six hexadecimal digits of the member's id. They tell members with equal names apart.
    pub id: String,
    /// The name that the client gave, or else its `user-agent`.
    pub name: String,
    /// The member's share of the messages, relative to the other members.
    pub weight: u32,
    /// The number of messages that the member still allows.
    pub credit: u64,
    /// Messages that the member holds, and has not settled yet.
    pub outstanding_messages: usize,
    /// Whether the group suspects that the member hangs. [`MemberStatus::is_silent`] lists the causes.
    pub is_silent: bool,
}

impl Coordinator {
    /// Whether any group runs, or is about to.
    #[must_use]
    pub fn has_groups(&self) -> bool {
        !self.instances.is_empty()
    }

    /// Reports the running groups. `unread_messages` counts the messages that a subscription has not delivered yet.
    pub fn report_running(&self, now_unix_ns: i64, unread_messages: impl Fn(Ticket) -> u64) -> Vec<GroupReport> {
        let report = |instance: &Instance| {
            let running = instance.running()?;
            let unread_messages = running.reader.id().map_or(0, &unread_messages);
            Some(report(instance.site.name.to_string(), running, now_unix_ns, unread_messages))
        };
        self.instances.values().filter_map(report).collect()
    }

    /// Reports the groups that exist only as records.
    #[must_use]
    pub fn report_stored(&self, shard: &dyn ShardView) -> Vec<GroupReport> {
        let report = |StoredRoster { group, payload }| {
            let problem = match Records::decode(&group, shard.vbuckets(), &records_of(shard, &group)) {
                Err(refusal) => format!("{}; delete the group", refusal.reason),
                Ok(_) if self.is_full() => format!("the group reads nothing, because {}", self.why_full()),
                Ok(_) => "the group is starting at a new coordinator".to_owned(),
            };
            let options = Roster::decode(&payload).unwrap_or_default().options;
            GroupReport { problems: vec![problem], ..GroupReport::of_idle(group.to_string(), &options) }
        };
        let is_stopped = |roster: &StoredRoster| self.find(&roster.group).and_then(Instance::running).is_none();
        led_rosters(shard).into_iter().filter(is_stopped).map(report).collect()
    }
}

impl GroupReport {
    /// The report for a group that is not running. It has only the group's name and settings.
    fn of_idle(name: String, options: &Options) -> Self {
        let patterns = options.patterns().iter().take(PATTERNS_SHOWN);
        // Only the second list has `idle_ms`.
        let values = options.values().into_iter().chain(options.short_values());
        Self {
            name,
            patterns: patterns.map(|pattern| String::from_utf8_lossy(pattern).into_owned()).collect(),
            key_partitions: options.key_partitions().len(),
            options: values.map(|(name, value)| (name.to_owned(), value)).collect(),
            ignored_acks: ignored_acks(&Stats::default()),
            ..Self::default()
        }
    }
}

fn report(
    name: String,
    Running { group, problems, .. }: &Running,
    now_unix_ns: i64,
    unread_messages: u64,
) -> GroupReport {
    let stats: Stats = group.stats();
    let leased = group.jobs().leased().jobs;
    let anonymous = group.jobs().anonymous_leases();
    let members =
        group.members().map(|it| if it.id == ANONYMOUS { MemberStatus { outstanding: anonymous, ..it } } else { it });
    let members: Vec<_> = members.map(MemberReport::from).collect();
    let outstanding_messages = group.jobs().outstanding().jobs + leased;
    let waiting_messages =
        stats.messages_held.saturating_sub(outstanding_messages + stats.messages_scheduled + stats.messages_dead)
            as u64;
    GroupReport {
        is_running: true,
        backlog_messages: stats.messages_held as u64,
        backlog_bytes: group.backlog_bytes() as u64,
        backlog_max_bytes: group.backlog_bytes_max() as u64,
        oldest_seconds: group
            .jobs()
            .waiting_since_unix_ns(group.membership())
            .map_or(0.0, |at| now_unix_ns.saturating_sub(at).max(0) as f64 / 1e9),
        delayed_messages: stats.messages_delayed as u64,
        scheduled_messages: stats.messages_scheduled as u64,
        dead_messages: stats.messages_dead as u64,
        received_messages: stats.received,
        is_rejecting: is_rejecting(group),
        problems: problems.shown.clone(),
        members,
        lag_messages: Some(unread_messages + waiting_messages),
        outstanding_messages,
        is_stored: group.is_stored(),
        delivered_messages: stats.deliveries,
        redelivered_messages: stats.redeliveries,
        acked_messages: stats.acks,
        dead_letters: stats.dead_letters,
        expired_messages: stats.expired,
        lost_messages: stats.lost_messages,
        uncounted_gaps: stats.uncounted_gaps,
        ignored_acks: ignored_acks(&stats),
        ..GroupReport::of_idle(name, group.options())
    }
}

fn ignored_acks(stats: &Stats) -> BTreeMap<String, u64> {
    let Stats { late_acks, duplicate_acks, foreign_acks, unknown_acks, .. } = *stats;
    let causes =
        [("late", late_acks), ("duplicate", duplicate_acks), ("foreign", foreign_acks), ("unknown", unknown_acks)];
    causes.map(|(cause, count)| (cause.to_owned(), count)).into()
}

impl From<MemberStatus> for MemberReport {
    fn from(member: MemberStatus) -> Self {
        let MemberStatus { id, name, weight, credit, outstanding: outstanding_messages, is_silent, .. } = member;
        Self { id: format!("{:06x}", id.0 & 0xff_ffff), name, weight, credit, outstanding_messages, is_silent }
    }
}
