//! Stores and loads the state of a consumer group. The state consists of *records*, which are retained values: as in a
//! compacted topic, the last message of each key is kept.
//!
//! | key | value |
//! |---|---|
//! | `!system/group/NAME/roster` | the options and members |
//! | `!system/group/NAME/progress/N` | the positions in 32 vbuckets, from vbucket `32 * N` on |
//! | `!system/group/NAME/progress/table` | the offsets in the vbuckets that no `progress/N` has: see [`super::positions`] |
//! | `!system/group/NAME/progress/clock` | the group's own clock, and its time without members. Broky 0.3 reads it as an empty list of positions |
//! | `!system/group/NAME/jobs/N` | saved messages of the backlog |
//! | `!system/group/NAME/states/N` | which of these messages are settled, or have failed |
//! | `!system/group/NAME/ended` | a deleted group has lost messages, and the next group of its name must report that |
//!
//! All records of a group have the key_partition `!system/group/NAME`, so they are in one log, in order. In each push,
//! the roster comes after the positions. So a coordinator that finds a roster also finds a position for each vbucket
//! that the group reads.
//!
//! Positions that cursors have moved have the header `cursors`. The nodes do not count these records as traffic, or each round
//! of cursors could cause the next one.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::id::{Epoch, Token, VBucketCount, VBucketId};
use broky_proto::system::{GROUP_RECORDS, GROUP_ROUND_HEADER, PROGRESS, PROGRESS_CLOCK, ROSTER, group_partition};
use broky_proto::v1::{ErrorCode, Message, PushRequest};
use broky_proto::wire::{Fields, stored_messages};
use bytes::Bytes;
use prost::Message as _;

use super::context::Site;
use super::deliveries::expires_at;
use super::positions::Positions;
use super::request::refusal;
use super::{Patterns, ShardView, Value};
use crate::clock::{Clock, Elapsed};
use crate::group::Group;
use crate::options::{GroupName, Options};
use crate::outbox::Outbox;
use crate::progress::{CHUNK_PREFIX, STATES_PREFIX};
use crate::record::{BacklogRecord, Progress, RecordError, Roster, malformed};

/// This record has no time to live, because a jump of the wall clock would end that.
pub(super) const ENDED: &str = "ended";

/// The record that proves the existence of a group.
pub(super) struct StoredRoster {
    pub(super) group: GroupName,
    pub(super) payload: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ClockRecord {
    /// The tag 1 belongs to the positions.
    #[prost(sfixed64, tag = "2")]
    unix_ns: i64,
    #[prost(uint64, tag = "3")]
    idle_ms: u64,
    #[prost(sfixed64, optional, tag = "4")]
    cluster_ns: Option<i64>,
}

/// The stored state of a group.
pub(super) struct Records {
    pub(super) roster: Roster,
    pub(super) positions: Positions,
    pub(super) progress: BTreeMap<VBucketId, Progress>,
    pub(super) backlog: Vec<BacklogRecord>,
    /// `None` when an older version has stored the group.
    pub(super) elapsed: Option<Elapsed>,
}

/// The key_partition of a group's records.
pub(super) fn key_partition(group: &GroupName) -> String {
    group_partition(group.as_str())
}

/// The vbucket with the records of a group.
#[must_use]
pub fn vbucket_of(group: &GroupName, vbuckets: VBucketCount) -> VBucketId {
    vbuckets.vbucket_of(Token::of(key_partition(group).as_bytes(), &[]))
}

/// An encoded `PushRequest` that removes the records with these names. The roster goes first, because a group without it
/// does not exist. With `is_loss`, the request also stores the record `ended`.
pub(super) fn removal_of(group: &GroupName, names: &[String], is_loss: bool) -> Bytes {
    let (roster, others): (Vec<_>, Vec<_>) = names.iter().partition(|name| *name == ROSTER);
    let removed = roster.into_iter().chain(others).filter(|name| !is_loss || *name != ENDED);
    let ended = is_loss.then(|| record(group, ENDED, Bytes::from_static(b"1")));
    let messages = ended.into_iter().chain(removed.map(|name| record(group, name, Bytes::new()))).collect();
    PushRequest { messages, ..PushRequest::default() }.encode_to_vec().into()
}

/// The message that stores the record `name`. An empty payload removes the record.
fn record(group: &GroupName, name: &str, payload: Bytes) -> Message {
    let partition = key_partition(group);
    let key = format!("{partition}/{name}").into();
    Message { key_partition: partition.into(), key, payload, retain: true, ..Message::default() }
}

/// The payload of a retained value, as a slice of it.
pub(super) fn payload_of(stored: &Bytes) -> Option<Bytes> {
    let (_, message) = stored_messages(stored).next()?.ok()?;
    let fields = Fields::scan(message).ok()?;
    Some(stored.slice_ref(fields.payload.of(message)))
}

/// Removes the records from `out`, and returns encoded `PushRequest`s that store them and the records `positions`. Each
/// request must be committed before the next one is pushed. It has at most `bytes_max`, unless it has only one record.
pub(super) fn take_requests(
    group: &GroupName,
    positions: Vec<BacklogRecord>,
    bytes_max: usize,
    out: &mut Outbox,
) -> Vec<Bytes> {
    let named = |BacklogRecord { name, payload }| record(group, &name, payload);
    let mark = std::mem::take(&mut out.has_cursors).then(|| (GROUP_ROUND_HEADER.to_owned(), Bytes::new()));
    let marked = |record| Message { headers: mark.iter().cloned().collect(), ..named(record) };
    let of_clock = |Elapsed { unix_ns, idle, cluster_ns }| {
        let idle_ms = idle.as_millis().try_into().unwrap_or(u64::MAX);
        record(group, PROGRESS_CLOCK, ClockRecord { unix_ns, idle_ms, cluster_ns }.encode_to_vec().into())
    };
    let messages = (out.elapsed.take().map(of_clock).into_iter())
        .chain(out.saved.drain(..).map(named))
        .chain(positions.into_iter().map(marked))
        .chain(out.roster.take().map(|roster| record(group, ROSTER, roster.encode().into())))
        .chain(out.settled.drain(..).map(named));
    let (mut requests, mut bytes) = (Vec::<PushRequest>::new(), 0);
    for message in messages {
        bytes += message.encoded_len();
        match requests.last_mut().filter(|_| bytes <= bytes_max) {
            Some(request) => request.messages.push(message),
            None => {
                bytes = message.encoded_len();
                requests.push(PushRequest { messages: vec![message], ..PushRequest::default() });
            }
        }
    }
    requests.into_iter().map(|request| request.encode_to_vec().into()).collect()
}

impl Records {
    /// Decodes the result of [`records_of`]. `None` when there is no roster: the group is new.
    pub(super) fn decode(
        group: &GroupName,
        vbuckets: VBucketCount,
        found: &[BacklogRecord],
    ) -> Result<Option<Self>, Refusal> {
        let (mut roster, mut positions, mut backlog) = (None, Positions::default(), Vec::new());
        let mut progress = BTreeMap::new();
        let mut elapsed = None;
        for record @ BacklogRecord { name, payload } in found {
            let unreadable = |error| {
                let reason = format!("the record `{name}` cannot be read, so the group cannot continue: {error}");
                refusal(ErrorCode::Unspecified, group, reason)
            };
            if name == ROSTER {
                roster = Some(Roster::decode(payload).map_err(unreadable)?);
            } else if name == PROGRESS_CLOCK {
                let ClockRecord { unix_ns, idle_ms, cluster_ns } =
                    ClockRecord::decode(&payload[..]).map_err(malformed).map_err(unreadable)?;
                elapsed = Some(Elapsed { unix_ns, idle: Duration::from_millis(idle_ms), cluster_ns });
            } else if name.starts_with(PROGRESS) {
                positions.decode(record, &mut progress).map_err(unreadable)?;
            } else if name.starts_with(CHUNK_PREFIX) || name.starts_with(STATES_PREFIX) {
                backlog.push(record.clone());
            }
        }
        progress.split_off(&VBucketId(vbuckets.get()));
        Ok(roster.map(|roster| Self {
            elapsed: elapsed.filter(|_| roster.timeline.has_own_clock),
            roster,
            positions,
            progress,
            backlog,
        }))
    }

    /// Continues the group at the time `now`.
    pub(super) fn into_group(self, now: Clock, epoch: Epoch) -> Result<(Group, Positions), RecordError> {
        let Self { roster, positions, progress, backlog, elapsed } = self;
        let own = Clock { unix_ns: elapsed.map_or(now.unix_ns, |it| it.unix_ns_at(now.cluster_ns)), ..now };
        let mut group = Group::take_over(own, epoch, roster, progress, &backlog)?;
        group.continue_clocks(now, elapsed.unwrap_or_default().idle);
        if elapsed.is_none_or(|it| it.cluster_ns.is_none()) {
            group.renew_leases();
        }
        group.restore_expiries(expires_at);
        Ok((group, positions))
    }
}

/// All records of a group. The payloads are slices of the node's retained values.
pub(super) fn records_of(shard: &dyn ShardView, group: &GroupName) -> Vec<BacklogRecord> {
    let own = key_partition(group);
    let record = |Value { key_partition, key, stored }| {
        let name = key.strip_prefix(key_partition)?.strip_prefix(b"/")?;
        Some(BacklogRecord { name: std::str::from_utf8(name).ok()?.to_owned(), payload: payload_of(stored)? })
    };
    let values = shard.values(vbucket_of(group, shard.vbuckets()), own.as_bytes());
    values.filter(|value| value.key_partition == own.as_bytes()).filter_map(record).collect()
}

/// The committed record with this name.
pub(super) fn stored_record(shard: &dyn ShardView, site: &Site, name: String) -> Option<BacklogRecord> {
    let Message { key_partition, key, .. } = record(&site.name, &name, Bytes::new());
    let payload = payload_of(shard.value(site.vbucket, key_partition, key)?)?;
    Some(BacklogRecord { name, payload })
}

/// The rosters in the vbuckets that a shard leads.
pub(super) fn led_rosters(shard: &dyn ShardView) -> Vec<StoredRoster> {
    let led = shard.vbuckets().iter().filter(|vbucket| shard.lead(*vbucket).is_some());
    led.flat_map(|vbucket| rosters(shard, vbucket)).collect()
}

/// The groups whose records a shard holds, each with the vbucket of its records, and its options.
#[must_use]
pub fn stored_definitions(shard: &dyn ShardView) -> Vec<(GroupName, VBucketId, Options)> {
    let definitions = |vbucket| {
        rosters(shard, vbucket)
            .filter_map(move |it| Some((it.group, vbucket, Roster::decode(&it.payload).ok()?.options)))
    };
    shard.vbuckets().iter().flat_map(definitions).collect()
}

/// Whether a group whose records a shard holds reads the messages with this key and key_partition. The group need not run.
#[must_use]
pub fn has_stored_reader(shard: &dyn ShardView, rules: &dyn Patterns, key: &[u8], key_partition: &[u8]) -> bool {
    let partition = if key_partition.is_empty() { key } else { key_partition };
    stored_definitions(shard).iter().any(|(.., options)| {
        let partitions = options.key_partitions();
        options.patterns().iter().any(|pattern| rules.matches(pattern, key))
            && (partitions.is_empty() || partitions.iter().any(|it| it == partition))
    })
}

fn rosters(shard: &dyn ShardView, vbucket: VBucketId) -> impl Iterator<Item = StoredRoster> {
    shard.values(vbucket, GROUP_RECORDS.as_bytes()).filter_map(|Value { key_partition, key, stored }| {
        key.strip_prefix(key_partition)?.strip_prefix(b"/").filter(|name| *name == ROSTER.as_bytes())?;
        let group =
            GroupName::new(std::str::from_utf8(key_partition.strip_prefix(GROUP_RECORDS.as_bytes())?).ok()?).ok()?;
        payload_of(stored).map(|payload| StoredRoster { group, payload })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_has_the_positions_and_then_the_roster() {
        let positions = vec![BacklogRecord { name: "progress/31".to_owned(), payload: "1".into() }];
        let mut out = Outbox { roster: Some(Roster::default()), ..Outbox::default() };
        let group = GroupName::new("g").unwrap();
        let request = PushRequest::decode(take_requests(&group, positions, 1 << 20, &mut out).remove(0)).unwrap();
        let keys: Vec<_> = request.messages.iter().map(|message| message.key.clone()).collect();
        assert_eq!(keys, ["!system/group/g/progress/31", "!system/group/g/roster"]);
        assert!(request.messages.iter().all(|message| message.retain && message.key_partition == "!system/group/g"));
        assert!(take_requests(&group, Vec::new(), 1 << 20, &mut out).is_empty());
    }

    #[test]
    fn only_the_positions_of_a_round_have_a_header() {
        let mut out = Outbox { has_cursors: true, ..Outbox::default() };
        for expected in [[1, 0], [0, 0]] {
            out.roster = Some(Roster::default());
            let positions = vec![BacklogRecord { name: "progress/0".to_owned(), payload: "1".into() }];
            let request = take_requests(&GroupName::new("g").unwrap(), positions, 1 << 20, &mut out).remove(0);
            let messages = PushRequest::decode(request).unwrap().messages;
            assert_eq!(messages.iter().map(|message| message.headers.len()).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn large_batch_becomes_several_requests_in_order() {
        let record = |name: &str, bytes| BacklogRecord { name: name.to_owned(), payload: vec![1; bytes].into() };
        let (saved, settled) = (vec![record("jobs/1", 600_000), record("jobs/2", 2 << 20)], vec![record("jobs/0", 0)]);
        let mut out = Outbox { saved, roster: Some(Roster::default()), settled, ..Outbox::default() };
        let requests = take_requests(&GroupName::new("g").unwrap(), Vec::new(), 1 << 20, &mut out);
        let names = |request: Bytes| {
            let messages = PushRequest::decode(request).unwrap().messages;
            messages.into_iter().map(|message| message.key.slice("!system/group/g/".len()..)).collect::<Vec<_>>()
        };
        let requests: Vec<_> = requests.into_iter().map(names).collect();
        assert_eq!(requests, [vec!["jobs/1"], vec!["jobs/2"], vec!["roster", "jobs/0"]]);
    }
}
