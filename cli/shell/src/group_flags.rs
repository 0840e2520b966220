//! The flags for the options of a consumer group. `sub`, `reply`, `work`, `groups create` and `groups update` share them.
//!
//! The flags have no defaults, because a command states only the options that the user gave. Each command that uses
//! them has an argument with the id `group`.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_client::GroupBuilder;
use clap::ValueEnum;

use super::units::{parse_bytes, parse_time};

/// How a group delivers its messages.
#[derive(Debug, clap::Args)]
pub struct DeliveryFlags {
    /// All messages of a key_partition go to the same member of the group, in order.
    #[arg(long, requires = "group")]
    pub affinity: bool,
    /// The group accepts only one member. For a lock with a lease, see `broky lock`.
    #[arg(long, requires = "group", conflicts_with = "affinity")]
    pub exclusive: bool,
    /// The key_partitions take turns. With `--fair=N`, each runs at most N jobs across all workers. `--fair=false` ends that.
    #[arg(long, value_name = "N", requires = "group", value_parser = parse_fair)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub fair: Option<String>,
    /// Time that a member has to acknowledge a message, such as `500ms` or `5m`. After that, the group delivers the
    /// message again. Default of a new group: 30s.
    #[arg(long, value_name = "TIME", requires = "group", value_parser = parse_time)]
    pub ack_deadline: Option<Duration>,
    /// The longest time of one run of a job, from 10ms to 30 days. After that, the attempt fails, and `broky work` ends the
    /// command. Default of a new group: 0, no limit.
    #[arg(long, value_name = "TIME", requires = "group", value_parser = parse_time_limit)]
    pub time_limit: Option<Duration>,
    /// After this many failed attempts, a message becomes a dead letter. Default of a new group: 0, no limit.
    #[arg(long, value_name = "N", requires = "group")]
    pub max_attempts: Option<u32>,
    /// Push dead letters, which no member could process, to this key. Default of a new group: empty, so they stay with
    /// the group; see `broky jobs`.
    #[arg(long, value_name = "KEY", requires = "group")]
    pub dead_letter: Option<String>,
    /// The wait after a message's first failure. It doubles with each further one. Default of a new group: the first retry
    /// comes at once.
    #[arg(long, value_name = "TIME", requires = "group", value_parser = parse_time)]
    pub backoff: Option<Duration>,
    /// The longest wait after a failure. Default of a new group: 30s.
    #[arg(long, value_name = "TIME", requires = "group", value_parser = parse_time)]
    pub backoff_max: Option<Duration>,
}

/// The limit for the messages that a group has not settled.
#[derive(Debug, clap::Args)]
pub struct BacklogFlags {
    /// The limit for the group's unacknowledged messages, such as `64MiB`. Default of a new group: 0, which means a
    /// quarter of the nodes' --memory.
    #[arg(long, value_name = "SIZE", requires = "group", value_parser = parse_bytes)]
    pub backlog_max: Option<usize>,
    /// What happens at --backlog-max. Default of a new group: reject. A temporary group that is no queue has drop-oldest.
    #[arg(long, value_enum, requires = "group")]
    pub when_full: Option<Full>,
}

/// How fast a group delivers, and how long it lasts.
#[derive(Debug, clap::Args)]
pub struct PaceFlags {
    /// The most deliveries of the whole group in a second, such as `10` or `0.5`. 0 pauses the group. Default of a new
    /// group: `none`, no limit.
    #[arg(long, value_name = "N", value_parser = parse_rate)]
    pub rate: Option<String>,
    /// Make the group temporary: it ends with its jobs after this time without members. An update can only raise it.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub idle: Option<Duration>,
}

/// What happens when the backlog of a group is full.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Full {
    /// The group loses its oldest messages, and a member reports the loss.
    #[value(alias = "drop_oldest")]
    DropOldest,
    /// The nodes reject matching pushes, so producers slow to the group's speed.
    Reject,
}

impl DeliveryFlags {
    /// States the given options for a member.
    pub fn state(&self, member: GroupBuilder) -> GroupBuilder {
        state(member, self.options())
    }

    /// The names and values of the given options.
    pub fn options(&self) -> BTreeMap<String, String> {
        let mode = self.affinity.then_some("key_affinity").or(self.exclusive.then_some("exclusive"));
        given([
            ("mode", mode.map(str::to_owned)),
            ("fair", self.fair.clone()),
            ("ack_deadline_ms", self.ack_deadline.map(|deadline| deadline.as_millis().to_string())),
            ("time_limit_ms", self.time_limit.map(|limit| limit.as_nanos().div_ceil(1_000_000).to_string())),
            ("max_attempts", self.max_attempts.map(|attempts| attempts.to_string())),
            ("dead_letter_key", self.dead_letter.clone()),
            ("backoff_ms", self.backoff.map(|wait| wait.as_millis().to_string())),
            ("backoff_max_ms", self.backoff_max.map(|wait| wait.as_millis().to_string())),
        ])
    }
}

impl BacklogFlags {
    /// States the given options for a member.
    pub fn state(&self, member: GroupBuilder) -> GroupBuilder {
        state(member, self.options())
    }

    /// The names and values of the given options.
    pub fn options(&self) -> BTreeMap<String, String> {
        let when_full = self.when_full.map(|when_full| match when_full {
            Full::DropOldest => "drop_oldest".to_owned(),
            Full::Reject => "reject".to_owned(),
        });
        given([("backlog_max", self.backlog_max.map(|bytes| bytes.to_string())), ("when_full", when_full)])
    }
}

impl PaceFlags {
    /// The names and values of the given options.
    pub fn options(&self) -> BTreeMap<String, String> {
        given([("rate", self.rate.clone()), ("idle_ms", self.idle.map(|idle| idle.as_millis().to_string()))])
    }
}

fn parse_time_limit(text: &str) -> Result<Duration, String> {
    if ["0", "0s", "none"].contains(&text) { Ok(Duration::ZERO) } else { parse_time(text) }
}

fn parse_fair(text: &str) -> Result<String, &'static str> {
    let is_valid = text.parse::<bool>().is_ok() || text.parse::<u32>().is_ok_and(|jobs| jobs > 0);
    is_valid.then(|| text.to_owned()).ok_or("use the most running jobs of a partition, true for no limit, or false")
}

fn parse_rate(text: &str) -> Result<String, &'static str> {
    let is_valid = text == "none" || text.parse::<f64>().is_ok_and(|rate| rate.is_finite() && rate >= 0.0);
    is_valid.then(|| text.to_owned()).ok_or("use a number of deliveries a second, 0 for a pause, or none")
}

fn given<const N: usize>(options: [(&str, Option<String>); N]) -> BTreeMap<String, String> {
    options.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
}

fn state(member: GroupBuilder, options: BTreeMap<String, String>) -> GroupBuilder {
    options.into_iter().fold(member, |member, (name, value)| member.option(&name, value))
}
