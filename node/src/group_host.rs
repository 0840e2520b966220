//! Shows a shard, patterns and gates to the crate `group`, which imports none of them. The simulator uses these types too.

use std::sync::Arc;

use broky_delivery::pattern::PatternKind;
use broky_delivery::{InterestKey, Pattern};
use broky_group::{Grant, Lead, NodeRoom, Patterns, ShardView, Value};
use broky_proto::error::Refusal;
use broky_proto::id::{ClusterId, MapVersion, NodeId, Offset, VBucketCount, VBucketId};
use broky_proto::v1::Rights;
use broky_ring::map::ClusterMap;
use broky_shard::{Gate, Shard};
use bytes::Bytes;

/// A shard, with the cluster map that it has applied.
pub struct MappedShard<'a>(pub &'a Shard, pub &'a ClusterMap);

/// The patterns of subscriptions, and the permissions of the access file.
pub struct NodePatterns;

/// A gate that all shards of a node share.
pub struct SharedGate(pub Arc<Gate>);

/// Whether a living node has a replica of a vbucket, or is getting one.
#[must_use]
pub fn holds_copy(map: &ClusterMap, vbucket: VBucketId, node: NodeId) -> bool {
    let is_placed = map.vbucket(vbucket).is_some_and(|it| it.replicas.contains(&node) || it.learners.contains(&node));
    is_placed && map.alive(node).is_some()
}

impl ShardView for MappedShard<'_> {
    fn cluster(&self) -> ClusterId {
        self.0.config().cluster
    }

    fn vbuckets(&self) -> VBucketCount {
        self.0.config().vbuckets
    }

    fn map_version(&self) -> MapVersion {
        self.1.version()
    }

    fn lead(&self, vbucket: VBucketId) -> Option<Lead> {
        let config = self.0.config();
        let led = self.1.vbucket(vbucket).filter(|it| config.owns(vbucket) && it.leader == Some(config.me));
        let led = led.filter(|_| !self.0.is_recovering(vbucket));
        led.map(|it| Lead { epoch: it.epoch, lineage: it.lineage })
    }

    fn log_end(&self, vbucket: VBucketId) -> Offset {
        self.0.log(vbucket).map_or(Offset::ZERO, |log| log.end())
    }

    fn readable_end(&self, vbucket: VBucketId) -> Offset {
        self.0.delivery().feed().view(vbucket).log().end()
    }

    fn values<'a>(&'a self, vbucket: VBucketId, prefix: &'a [u8]) -> Box<dyn Iterator<Item = Value<'a>> + 'a> {
        let values = self.0.delivery().retained().with_prefix(vbucket, prefix);
        Box::new(values.map(|(key_partition, key, stored)| Value { key_partition, key, stored }))
    }

    fn value(&self, vbucket: VBucketId, key_partition: Bytes, key: Bytes) -> Option<&Bytes> {
        self.0.delivery().retained().get(vbucket, key_partition, key)
    }

    fn room(&self) -> NodeRoom {
        let memory = &self.0.config().memory;
        let usage = self.0.group_usage();
        NodeRoom {
            memory_bytes: memory.limit_bytes(),
            share_bytes: memory.backlog_share_bytes(),
            used_bytes: usage.bytes,
            backlogs: usage.backlogs,
        }
    }
}

impl Patterns for NodePatterns {
    fn canonical(&self, patterns: &[Bytes], key_partitions: &[Bytes]) -> Result<(Vec<Bytes>, Vec<Bytes>), Refusal> {
        Ok(InterestKey::parse(patterns, key_partitions)?.to_parts())
    }

    fn matches(&self, pattern: &[u8], key: &[u8]) -> bool {
        Pattern::parse(pattern).is_ok_and(|pattern| pattern.matches(key))
    }

    fn may_match_below(&self, pattern: &[u8], prefix: &[u8]) -> bool {
        let Ok(pattern) = Pattern::parse(pattern) else { return false };
        let start = pattern.literal_prefix();
        let has_wildcard = pattern.kind() != PatternKind::Exact;
        pattern.is_system() && (start.starts_with(prefix) || has_wildcard && prefix.starts_with(start))
    }

    fn check_rights(&self, rights: &Rights, patterns: &[Bytes], dead_letter_key: &str) -> Result<(), String> {
        crate::access::check_rights(rights, patterns, dead_letter_key)
    }
}

impl broky_group::Gate for SharedGate {
    fn new(grant: &Grant) -> Option<Self> {
        let list = |list: &[Vec<u8>]| list.iter().cloned().map(Bytes::from).collect::<Vec<_>>();
        let interest = InterestKey::parse(&list(&grant.patterns), &list(&grant.key_partitions)).ok()?;
        Some(Self(Arc::new(Gate::new(grant.group.clone(), interest, grant.message_bytes_max))))
    }

    fn grant(&self, bytes: u64) -> u64 {
        self.0.grant(bytes)
    }
}
