//! Counts the events of the model clients. A run without resumed sessions, resends or wills proves little.

use std::fmt;

#[derive(Clone, Copy)]
pub(super) enum Count {
    Connections,
    Resumed,
    Takeovers,
    Changes,
    Acked,
    Resent,
    Received,
    Redelivered,
    FullWindows,
    Values,
    Jobs,
    Wills,
    DelayedWills,
    Notices,
    Large,
    ExpiredSessions,
    ExpiredMessages,
    Denied,
    FullMemory,
}

/// In the order of [`Count`].
const NAMES: [&str; 19] = [
    "connections",
    "sessions resumed",
    "takeovers",
    "changes of filters",
    "publishes acked",
    "resent",
    "messages received",
    "redelivered",
    "full windows",
    "retained values",
    "shared messages",
    "wills",
    "delayed wills",
    "notices",
    "large messages",
    "expired sessions",
    "expired messages",
    "lost permissions",
    "losses by full memory",
];

/// Counts of the events of MQTT clients in a run.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct MqttCoverage([u64; NAMES.len()]);

impl MqttCoverage {
    /// The names of the events that have never occurred.
    #[must_use]
    pub fn missing(&self) -> Vec<&'static str> {
        NAMES.into_iter().zip(self.0).filter(|(_, count)| *count == 0).map(|(name, _)| name).collect()
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0).for_each(|(sum, more)| *sum += more);
    }

    /// The number of messages that the clients have received.
    pub fn received(&self) -> u64 {
        self.0[Count::Received as usize]
    }

    pub(super) fn count(&mut self, event: Count) {
        self.count_if(event, true);
    }

    pub(super) fn count_if(&mut self, event: Count, has_occurred: bool) {
        self.0[event as usize] += u64::from(has_occurred);
    }
}

impl fmt::Display for MqttCoverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts: Vec<_> = NAMES.into_iter().zip(self.0).map(|(name, count)| format!("{count} {name}")).collect();
        f.write_str(&counts.join(", "))
    }
}
