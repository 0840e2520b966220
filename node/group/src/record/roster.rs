//! The record with the options and the members of a group.

use bytes::Bytes;
use prost::Message as _;

use super::{RecordError, VERSION, check_version, malformed};
use crate::members::{MEMBERS_MAX, MemberId};
use crate::options::Options;
use crate::subscriptions::Subscriptions;

/// The options of a group, and its members. After a failover, the next coordinator waits for these members to rejoin.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Roster {
    /// The group's options.
    pub options: Options,
    /// The id and name of each member.
    pub members: Vec<(MemberId, String)>,
    /// The changes of the group.
    pub timeline: Timeline,
    /// The shared subscriptions of MQTT sessions.
    pub subscriptions: Subscriptions,
    /// Whether broky 0.3 or older has stored the roster, and so no clock. Encoding ignores this.
    pub has_no_clock: bool,
}

/// The changes of a group. Times are in Unix nanoseconds, and 0 in a record of broky 0.2.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Timeline {
    /// The number of updates.
    pub updates: u64,
    /// The number of seeks.
    pub seeks: u64,
    /// When the group was created, or the time of the last seek. Older messages are its *history*. 1 once it has read them.
    pub started_at: i64,
    /// The group skips the messages that were stored before this time. 0 once it has read its history.
    pub skips_before: i64,
    /// Since when the group has no members. 0 while it has members. No group ends by this time, because wall clocks differ.
    pub idle_since: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct RosterRecord {
    #[prost(uint32, tag = "1")]
    pub(super) version: u32,
    /// Each name is followed by its value.
    #[prost(string, repeated, tag = "2")]
    options: Vec<String>,
    #[prost(fixed64, repeated, tag = "3")]
    members: Vec<u64>,
    #[prost(string, repeated, tag = "4")]
    names: Vec<String>,
    #[prost(bytes = "bytes", repeated, tag = "5")]
    patterns: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "6")]
    key_partitions: Vec<Bytes>,
    /// Releases up to 0.7.0 have stored all but five options here, in the form of `options`.
    #[prost(string, repeated, tag = "7")]
    later_options: Vec<String>,
    #[prost(uint64, tag = "8")]
    updates: u64,
    #[prost(uint64, tag = "9")]
    seeks: u64,
    #[prost(sfixed64, tag = "10")]
    started_at: i64,
    #[prost(sfixed64, tag = "11")]
    skips_before: i64,
    #[prost(sfixed64, tag = "12")]
    idle_since: i64,
    #[prost(bool, tag = "13")]
    has_own_clock: bool,
    #[prost(message, optional, tag = "14")]
    subscriptions: Option<Subscriptions>,
    /// Broky 0.7 drops them.
    #[prost(bytes = "bytes", repeated, tag = "15")]
    earlier_patterns: Vec<Bytes>,
}

impl Roster {
    /// Encodes the options and members as a record.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let options = self.options.short_values().flat_map(|(name, value)| [name.to_owned(), value]).collect();
        let (members, names) = self.members.iter().map(|(id, name)| (id.0, name.clone())).unzip();
        let Options { patterns, key_partitions, earlier_patterns, .. } = self.options.clone();
        let Timeline { updates, seeks, started_at, skips_before, idle_since } = self.timeline;
        let record = RosterRecord {
            version: VERSION,
            options,
            members,
            names,
            patterns,
            key_partitions,
            later_options: Vec::new(),
            updates,
            seeks,
            started_at,
            skips_before,
            idle_since,
            has_own_clock: true,
            earlier_patterns,
            subscriptions: Some(self.subscriptions.clone()).filter(|it| *it != Subscriptions::default()),
        };
        record.encode_to_vec()
    }

    /// Decodes a record.
    ///
    /// # Errors
    /// See [`RecordError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let record = RosterRecord::decode(bytes).map_err(malformed)?;
        check_version(record.version)?;
        if record.members.len() != record.names.len() || record.members.len() > MEMBERS_MAX {
            return Err(RecordError::Members);
        }
        let options = [&record.options, &record.later_options].into_iter().flat_map(|list| list.as_chunks::<2>().0);
        let options = Options::parse(options.map(|[name, value]| (name.as_str(), value.as_str())))?;
        let options = Options {
            earlier_patterns: record.earlier_patterns,
            ..options.reading(record.patterns, record.key_partitions)
        };
        let RosterRecord { updates, seeks, started_at, skips_before, idle_since, has_own_clock, .. } = record;
        let timeline = Timeline { updates, seeks, started_at, skips_before, idle_since };
        let members = record.members.into_iter().map(MemberId).zip(record.names).collect();
        let subscriptions = record.subscriptions.unwrap_or_default();
        Ok(Self { options, members, timeline, subscriptions, has_no_clock: !has_own_clock })
    }
}
