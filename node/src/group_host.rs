//! Shows patterns and gates to the crate `group`, which imports neither. The simulator uses these types too.

use std::sync::Arc;

use broky_delivery::pattern::PatternKind;
use broky_delivery::{InterestKey, Pattern};
use broky_group::{Grant, Patterns};
use broky_proto::error::Refusal;
use broky_proto::id::{NodeId, VBucketId};
use broky_proto::v1::Rights;
use broky_ring::map::ClusterMap;
use broky_shard::Gate;
use bytes::Bytes;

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
        Some(Self(Arc::new(Gate::new(grant.group.clone(), interest, grant.message_bytes_max).with_cure(&grant.cure))))
    }

    fn grant(&self, bytes: u64) -> u64 {
        self.0.grant(bytes)
    }
}
