//! Finds the committed records of groups in a shard. [`super::records`] lists their keys and values.

use broky_proto::id::{VBucketCount, VBucketId};
use broky_proto::system::{GROUP_RECORDS, ROSTER, group_partition};
use broky_proto::v1::Message;
use broky_records::{Partition, ShardView};
use bytes::Bytes;

use crate::coordinator::driver::Patterns;
use crate::options::{GroupName, Options};
use crate::record::{BacklogRecord, Roster};

/// The record that proves the existence of a group.
pub(crate) struct StoredRoster {
    pub(crate) group: GroupName,
    pub(crate) payload: Bytes,
}

pub(crate) fn partition_of(group: &GroupName) -> Partition {
    Partition::new(group_partition(group.as_str()))
}

/// The vbucket with the records of a group.
#[must_use]
pub fn vbucket_of(group: &GroupName, vbuckets: VBucketCount) -> VBucketId {
    partition_of(group).vbucket(vbuckets)
}

/// The messages that remove the records with these names. The roster goes first, because a group without it does not exist.
pub(crate) fn removal_of(group: &GroupName, names: &[String]) -> Vec<Message> {
    let mut partition = partition_of(group);
    let (roster, others): (Vec<_>, Vec<_>) = names.iter().partition(|name| *name == ROSTER);
    roster.into_iter().chain(others).map(|name| partition.record(name, Bytes::new())).collect()
}

/// All records of a group. The payloads are slices of the node's retained values.
pub(crate) fn records_of(shard: &dyn ShardView, group: &GroupName) -> Vec<BacklogRecord> {
    let record = |(name, payload): (&[u8], Bytes)| {
        Some(BacklogRecord { name: std::str::from_utf8(name).ok()?.to_owned(), payload })
    };
    partition_of(group).read_all(shard).filter_map(record).collect()
}

/// The committed record with this name.
pub(crate) fn stored_record(shard: &dyn ShardView, group: &GroupName, name: String) -> Option<BacklogRecord> {
    let payload = partition_of(group).read(shard, &name)?;
    Some(BacklogRecord { name, payload })
}

/// The committed record with this key, and its group.
pub(crate) fn record_with_key(shard: &dyn ShardView, key: &[u8]) -> Option<(GroupName, BacklogRecord)> {
    let (group, name) = std::str::from_utf8(key).ok()?.strip_prefix(GROUP_RECORDS)?.split_once('/')?;
    let group = GroupName::new(group).ok()?;
    let record = stored_record(shard, &group, name.to_owned())?;
    Some((group, record))
}

/// The rosters in the vbuckets that a shard leads.
pub(crate) fn led_rosters(shard: &dyn ShardView) -> Vec<StoredRoster> {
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
    shard.values(vbucket, GROUP_RECORDS.as_bytes()).filter_map(|value| {
        value.name().filter(|name| *name == ROSTER.as_bytes())?;
        let group =
            GroupName::new(std::str::from_utf8(value.key_partition.strip_prefix(GROUP_RECORDS.as_bytes())?).ok()?)
                .ok()?;
        value.payload().map(|payload| StoredRoster { group, payload })
    })
}
