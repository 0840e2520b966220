//! The record with a group's own clock. `progress/clocks.rs` explains that clock.
//!
//! Two old forms end here. Broky 0.3 has stored no clock, and has used the wall clock. Broky 0.4 has stored no reading of the
//! cluster clock. Neither has stored the extensions of leases.

use std::time::Duration;

use prost::Message as _;

use super::{RecordError, Roster, malformed};
use crate::clock::{Clock, Elapsed};

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct ClockRecord {
    /// The tag 1 belongs to the positions.
    #[prost(sfixed64, tag = "2")]
    unix_ns: i64,
    #[prost(uint64, tag = "3")]
    idle_ms: u64,
    #[prost(sfixed64, optional, tag = "4")]
    cluster_ns: Option<i64>,
}

/// The clock of a stored group. The default is that of a group without this record.
#[derive(Clone, Copy, Default)]
pub(crate) struct StoredClock(Option<ClockRecord>);

impl Elapsed {
    /// Encodes the times as a record.
    pub(crate) fn encode(self) -> Vec<u8> {
        let idle_ms = self.idle.as_millis().try_into().unwrap_or(u64::MAX);
        ClockRecord { unix_ns: self.unix_ns, idle_ms, cluster_ns: Some(self.cluster_ns) }.encode_to_vec()
    }
}

impl StoredClock {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        Ok(Self(Some(ClockRecord::decode(bytes).map_err(malformed)?)))
    }

    /// Drops the record if the writer of the roster has not kept it up to date.
    pub(crate) fn beside(self, roster: &Roster) -> Self {
        if roster.has_no_clock { Self::default() } else { self }
    }

    /// The stored times, for a coordinator that starts at `now`. A missing reading counts as taken at that moment.
    pub(crate) fn elapsed(self, now: Clock) -> Elapsed {
        let record = self.0.unwrap_or(ClockRecord { unix_ns: now.unix_ns, idle_ms: 0, cluster_ns: None });
        Elapsed {
            unix_ns: record.unix_ns,
            idle: Duration::from_millis(record.idle_ms),
            cluster_ns: record.cluster_ns.unwrap_or(now.cluster_ns),
        }
    }

    /// Whether the stored ends of leases include their extensions.
    pub(crate) fn has_extensions(self) -> bool {
        self.0.is_some_and(|record| record.cluster_ns.is_some())
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::time::Timestamp;

    use super::*;

    const NOW: Clock = Clock { now: Timestamp(0), unix_ns: 900, cluster_ns: 70, calendar_ns: 900 };

    #[test]
    fn clock_round_trips() {
        let elapsed = Elapsed { unix_ns: 5, idle: Duration::from_millis(3), cluster_ns: 0 };
        let roster = Roster::decode(&Roster::default().encode()).unwrap();
        let stored = StoredClock::decode(&elapsed.encode()).unwrap().beside(&roster);
        assert_eq!(stored.elapsed(NOW), elapsed);
        assert!(stored.has_extensions());
    }

    #[test]
    fn clock_without_a_cluster_reading_has_stood_still() {
        let record = ClockRecord { unix_ns: 5, idle_ms: 3, cluster_ns: None };
        let stored = StoredClock::decode(&record.encode_to_vec()).unwrap();
        assert_eq!(stored.elapsed(NOW).unix_ns_at(NOW.cluster_ns), 5);
        assert!(!stored.has_extensions());
    }

    #[test]
    fn roster_without_a_clock_continues_from_the_wall_clock() {
        let outdated = Elapsed { unix_ns: 5, idle: Duration::from_millis(3), cluster_ns: 0 };
        let only_version = Roster::decode(b"\x08\x01").unwrap();
        let stored = StoredClock::decode(&outdated.encode()).unwrap().beside(&only_version);
        assert_eq!(stored.elapsed(NOW), Elapsed { unix_ns: 900, idle: Duration::ZERO, cluster_ns: 70 });
        assert!(!stored.has_extensions());
    }
}
