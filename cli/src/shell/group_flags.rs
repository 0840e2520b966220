//! The flags for the options of a consumer group. `sub`, `reply`, `groups create` and `groups update` share them.
//!
//! The flags have no defaults, because a command states only the options that the user gave. Each command that uses
//! them has an argument with the id `group`.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_client::{GroupBuilder, GroupMode, WhenFull};
use clap::ValueEnum;

use super::units::{parse_bytes, parse_time};

/// How a group delivers its messages.
#[derive(Debug, clap::Args)]
pub(crate) struct DeliveryFlags {
    /// All messages of a key_partition go to the same member of the group, in order.
    #[arg(long, requires = "group")]
    pub affinity: bool,
    /// The group accepts only one member. To use the group as a lock while a command runs, add --count 0 --then COMMAND
    /// to `broky sub`.
    #[arg(long, requires = "group", conflicts_with = "affinity")]
    pub exclusive: bool,
    /// Time that a member has to acknowledge a message, such as `500ms` or `5m`. After that, the group delivers the
    /// message again. Default of a new group: 30s.
    #[arg(long, value_name = "TIME", requires = "group", value_parser = parse_time)]
    pub ack_deadline: Option<Duration>,
    /// After this many failed attempts, a message becomes a dead letter. Default of a new group: 0, no limit.
    #[arg(long, value_name = "N", requires = "group")]
    pub max_attempts: Option<u32>,
    /// The key to which the group pushes dead letters: messages that no member could process. Empty for none.
    #[arg(long, value_name = "KEY", requires = "group")]
    pub dead_letter: Option<String>,
}

/// The limit for the messages that a group has not settled.
#[derive(Debug, clap::Args)]
pub(crate) struct BacklogFlags {
    /// The limit for the group's unacknowledged messages, such as `64MiB`. Default of a new group: 0, which means a
    /// quarter of the nodes' --memory.
    #[arg(long, value_name = "SIZE", requires = "group", value_parser = parse_bytes)]
    pub backlog_max: Option<usize>,
    /// What happens at --backlog-max. Default of a new group: drop-oldest.
    #[arg(long, value_enum, requires = "group")]
    pub when_full: Option<Full>,
}

/// What happens when the backlog of a group is full.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Full {
    /// The group loses its oldest messages, and a member reports the loss.
    #[value(alias = "drop_oldest")]
    DropOldest,
    /// The nodes reject matching pushes, so producers slow to the group's speed.
    Reject,
}

impl DeliveryFlags {
    /// States the given options for a member.
    pub(crate) fn state(&self, mut member: GroupBuilder) -> GroupBuilder {
        if self.affinity || self.exclusive {
            member = member.mode(if self.affinity { GroupMode::KeyAffinity } else { GroupMode::Exclusive });
        }
        if let Some(deadline) = self.ack_deadline {
            member = member.ack_deadline(deadline);
        }
        if let Some(attempts) = self.max_attempts {
            member = member.max_attempts(attempts);
        }
        match &self.dead_letter {
            Some(key) => member.dead_letter_key(key),
            None => member,
        }
    }

    /// The names and values of the given options, for the admin port.
    pub(crate) fn options(&self) -> BTreeMap<String, String> {
        let mode = self.affinity.then_some("key_affinity").or(self.exclusive.then_some("exclusive"));
        given([
            ("mode", mode.map(str::to_owned)),
            ("ack_deadline_ms", self.ack_deadline.map(|deadline| deadline.as_millis().to_string())),
            ("max_attempts", self.max_attempts.map(|attempts| attempts.to_string())),
            ("dead_letter_key", self.dead_letter.clone()),
        ])
    }
}

impl BacklogFlags {
    /// States the given options for a member.
    pub(crate) fn state(&self, mut member: GroupBuilder) -> GroupBuilder {
        if let Some(bytes) = self.backlog_max {
            member = member.backlog_max(bytes as u64);
        }
        match self.when_full {
            Some(Full::DropOldest) => member.when_full(WhenFull::DropOldest),
            Some(Full::Reject) => member.when_full(WhenFull::Reject),
            None => member,
        }
    }

    /// The names and values of the given options, for the admin port.
    pub(crate) fn options(&self) -> BTreeMap<String, String> {
        let when_full = self.when_full.map(|when_full| match when_full {
            Full::DropOldest => "drop_oldest".to_owned(),
            Full::Reject => "reject".to_owned(),
        });
        given([("backlog_max", self.backlog_max.map(|bytes| bytes.to_string())), ("when_full", when_full)])
    }
}

fn given<const N: usize>(options: [(&str, Option<String>); N]) -> BTreeMap<String, String> {
    options.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
}
