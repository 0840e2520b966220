//! Remembers why this node has recently rejected or dropped the data of users.
//!
//! A component that knows the affected group or user notes a [`Cause`] itself. Components on the path of each message only
//! count, and the status derives their causes from the counters. The errors of one client are no shortage: invalid or
//! denied requests, and expired messages.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// The status names at most this many groups or users for each cause.
pub(crate) const NAMES_MAX: usize = 3;
/// The same for [`Cause::QueueLost`]. One accident hits many queues, and the operator must refill each of them.
pub(crate) const LOST_NAMES_MAX: usize = broky_ring::loss::GROUPS_MAX;
/// The stable name of [`Cause::QueueLost`].
pub(crate) const QUEUE_LOST: &str = "queue_lost";

/// A limit or an accident that rejects or drops data. `docs/recovery.md` lists them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Cause {
    Values,
    UserValues,
    Groups,
    Copies,
    ProcessMemory,
    UnreadAnswers,
    ConnectionMemory,
    OpenFiles,
    UserConnections,
    Overload,
    Retries,
    QueueFull,
    QueueDrops,
    QueueAbandoned,
    QueueLost,
    SlowReaders,
    MqttQueue,
    MqttMemory,
    MqttPacket,
    MqttSessions,
}

/// How a cause changes the status.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Effect {
    /// The room for stored data is used up, and the state is `full`.
    Full,
    /// Clients must wait or retry. That can be intended, so the state stays: scripts wait for `well`.
    Rejects,
    /// Readers lose messages. The state stays too.
    Drops,
}

/// A recent shortage at one node. It carries its own words, so a node can show the causes of a later release.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(crate) struct Sign {
    pub(crate) cause: String,
    pub(crate) effect: Effect,
    pub(crate) fault: String,
    pub(crate) cure: String,
    /// The affected group or user. Empty when unknown.
    pub(crate) name: String,
}

/// The latest occasions of each cause, newest first.
#[derive(Default, Debug)]
pub(crate) struct Shortages(Mutex<BTreeMap<Cause, VecDeque<Occasion>>>);

#[derive(Debug)]
struct Occasion {
    at: Instant,
    name: String,
    /// Replaces the general cure of the cause.
    cure: Option<String>,
}

impl Shortages {
    pub(crate) fn note(&self, cause: Cause) {
        self.note_for(cause, "", None);
    }

    /// Notes a shortage of a group or a user.
    pub(crate) fn note_for(&self, cause: Cause, name: &str, cure: Option<String>) {
        let mut causes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let occasions = causes.entry(cause).or_default();
        occasions.retain(|occasion| occasion.name != name);
        // One of the occasions can lack a name.
        occasions.truncate(if cause == Cause::QueueLost { LOST_NAMES_MAX } else { NAMES_MAX });
        occasions.push_front(Occasion { at: Instant::now(), name: name.to_owned(), cure });
    }

    pub(crate) fn recent(&self, now: Instant) -> Vec<Sign> {
        let mut signs = Vec::new();
        for (cause, occasions) in self.0.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            let recent = occasions.iter().filter(|it| now.duration_since(it.at) < cause.shown_for());
            signs.extend(recent.map(|it| cause.sign(&it.name, it.cure.as_deref())));
        }
        signs
    }
}

impl Cause {
    /// `cure` replaces the general cure of the cause.
    pub(crate) fn sign(self, name: &str, cure: Option<&str>) -> Sign {
        let (id, effect, fault) = self.describe();
        let cure = cure.unwrap_or(self.cure()).to_owned();
        Sign { cause: id.to_owned(), effect, fault: fault.to_owned(), cure, name: name.to_owned() }
    }

    /// A full or abandoned queue reports itself each second, so its end shows sooner. A lost queue shows as long as a recovery.
    fn shown_for(self) -> Duration {
        if matches!(self, Self::QueueFull | Self::QueueAbandoned) {
            Duration::from_secs(10)
        } else if self == Self::QueueLost {
            Duration::from_hours(24)
        } else {
            Duration::from_mins(1)
        }
    }

    /// The stable name, the effect, and the fault in words.
    fn describe(self) -> (&'static str, Effect, &'static str) {
        use Effect::{Drops, Full, Rejects};
        match self {
            Self::Values => ("values", Full, "writes are rejected, because the room for values is full"),
            Self::UserValues => ("user_values", Full, "writes are rejected, because a user has reached its limit"),
            Self::Groups => ("groups", Full, "groups cannot start or grow, because the room for queues is full"),
            Self::Copies => ("copies", Full, "copies are missing, because their values and queues exceed --memory"),
            Self::ProcessMemory => ("process_memory", Rejects, "clients wait or are disconnected at the memory limit"),
            Self::UnreadAnswers => {
                ("unread_answers", Rejects, "clients that do not read their answers are disconnected")
            }
            Self::ConnectionMemory => ("connection_memory", Rejects, "clients are refused for lack of memory"),
            Self::OpenFiles => ("open_files", Rejects, "connections are closed, because the port is full"),
            Self::UserConnections => ("user_connections", Rejects, "a user's limit refuses connections"),
            Self::Retries => ("retries", Rejects, "new producers and retry keys wait, because their room is full"),
            Self::Overload => ("overload", Rejects, "pushes are rejected, because too many are in transit"),
            Self::QueueFull => ("queue_full", Rejects, "a full queue rejects jobs"),
            Self::QueueDrops => ("queue_drops", Drops, "a queue drops jobs for lack of room"),
            Self::QueueAbandoned => ("queue_abandoned", Rejects, "a group has no members, and can fill up"),
            Self::QueueLost => (QUEUE_LOST, Drops, "queues had no copy left, and have lost any jobs that they held"),
            Self::SlowReaders => ("slow_readers", Drops, "slow readers miss messages that the history has evicted"),
            Self::MqttQueue => ("mqtt_queue", Drops, "full MQTT queues drop messages"),
            Self::MqttMemory => ("mqtt_memory", Drops, "MQTT sessions drop messages for lack of memory"),
            Self::MqttPacket => ("mqtt_packet", Drops, "MQTT sessions drop messages that are too large"),
            Self::MqttSessions => ("mqtt_sessions", Rejects, "MQTT sessions or filters are refused for lack of room"),
        }
    }

    fn cure(self) -> &'static str {
        match self {
            Self::Values => "remove values, write them as evictable, or raise --memory",
            Self::UserValues => "remove values or jobs, or raise the share or retained_max in the access file",
            Self::Groups => "delete unused groups, reduce backlogs, or raise --memory",
            Self::Copies => "raise --memory of the node that lacks copies, or remove values and jobs",
            Self::ProcessMemory => {
                "use fewer producers or smaller requests, or raise the container's limit or --memory"
            }
            Self::UnreadAnswers => {
                "look for frozen or slow clients, or raise the container's limit or --connection-memory"
            }
            Self::ConnectionMemory => "raise --connection-memory, or add nodes",
            Self::OpenFiles => "close unused connections, or raise the limit of open files",
            Self::UserConnections => "close connections, or raise the user's limit in the access file",
            Self::Retries => "reuse producers, number your batches, or raise --memory",
            Self::Overload => "look for a slow node or link, push fewer bytes at once, or raise --memory",
            Self::QueueFull | Self::QueueDrops => "add members or raise backlog_max; `broky groups` shows the backlogs",
            Self::QueueAbandoned => "start a member, or delete the group",
            Self::QueueLost => "if these queues held jobs that you have not restored, send them again",
            Self::SlowReaders => "speed up the readers in `broky subscribers` and `broky groups`, or raise --memory",
            Self::MqttQueue => "speed up or delete the sessions in `broky mqtt`, or raise --mqtt-queue-max",
            Self::MqttMemory => "speed up or delete the sessions in `broky mqtt`, or raise --memory",
            Self::MqttSessions => "delete unused MQTT sessions and filters, or raise --memory",
            Self::MqttPacket => "publish smaller messages, or raise the maximum packet size of the devices",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortages_are_bounded_and_end_by_themselves() {
        let shortages = Shortages::default();
        let begun = Instant::now();
        (0..1_000).for_each(|number| shortages.note_for(Cause::QueueDrops, &number.to_string(), None));
        let names: Vec<_> = shortages.recent(begun).into_iter().map(|sign| sign.name).collect();
        assert_eq!(names, ["999", "998", "997", "996"]);
        assert!(shortages.recent(Instant::now() + Duration::from_mins(1)).is_empty());
    }
}
