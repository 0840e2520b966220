//! Shows patterns, gates and shares to the crate `group`, which does not import them.

use std::collections::BTreeMap;
use std::sync::Arc;

use broky_delivery::pattern::PatternKind;
use broky_delivery::{InterestKey, Pattern, Quota};
use broky_group::{Grant, GroupName, GroupOffsets, GroupShare, Patterns, ShareRoom, vbucket_of};
use broky_proto::error::Refusal;
use broky_proto::id::{NodeId, VBucketId};
use broky_proto::v1::Rights;
use broky_ring::level::Level;
use broky_ring::map::{ClusterMap, VBucket};
use broky_shard::{Gate, Shard};
use bytes::Bytes;

use crate::permission::check_rights;

/// The answer to a round omits the smaller groups of a share, so that idle groups do not enlarge it.
const LISTED_BYTES_MIN: usize = 32 << 10;

/// The patterns of subscriptions, and the permissions of the access file.
pub struct NodePatterns;

/// A gate that all shards of a node share.
pub struct SharedGate(pub Arc<Gate>);

/// The source of a group's floors.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FloorsFrom {
    /// This node holds the group's records.
    Node(NodeId),
    /// The nodes with the records may not know the question, so the pins end without floors.
    Nobody,
}

/// Divides the pins of the shards at node `me` by the source of their floors. Omits the groups that have none at present.
pub fn floors_from(
    map: &ClusterMap,
    me: Option<NodeId>,
    of_shards: impl Iterator<Item = GroupOffsets>,
) -> BTreeMap<FloorsFrom, GroupOffsets> {
    let mut all = BTreeMap::<_, GroupOffsets>::new();
    for (group, ends) in of_shards.flatten() {
        let Some(vbucket) = records_of(map, &group) else { continue };
        let from = if map.level() >= Level::KEEPING {
            vbucket.leader.map(|leader| FloorsFrom::Node(leader.node))
        } else {
            Some(me.filter(|me| vbucket.has_copy_at(*me)).map_or(FloorsFrom::Nobody, FloorsFrom::Node))
        };
        if let Some(from) = from {
            all.entry(from).or_default().entry(group).or_default().extend(ends);
        }
    }
    all
}

fn records_of<'a>(map: &'a ClusterMap, group: &str) -> Option<&'a VBucket> {
    map.vbucket(vbucket_of(&GroupName::new(group).ok()?, map.vbucket_count()?))
}

/// Whether a living node has a replica of a vbucket, or is getting one.
#[must_use]
pub fn holds_copy(map: &ClusterMap, vbucket: VBucketId, node: NodeId) -> bool {
    let is_placed = map.vbucket(vbucket).is_some_and(|it| it.replicas.contains(&node) || it.learners.contains(&node));
    is_placed && map.alive(node).is_some()
}

/// The user's share in which a group of this shard counts.
#[must_use]
pub fn share_of<'a>(shard: &'a Shard, group: &GroupName) -> Option<GroupShare<'a>> {
    let retained = shard.delivery().retained();
    let group = group.as_str().as_bytes();
    let share = retained.share_of_group(group)?;
    let own_bytes = retained.charged_bytes(group);
    Some(GroupShare { name: &share.name, bytes_max: share.bytes_max, room: room_in(shard, share), own_bytes })
}

/// All shares at the node of a shard, for the answer to a round.
#[must_use]
pub fn share_rooms(shard: &Shard) -> Vec<ShareRoom> {
    shard.delivery().retained().shares().iter().map(|share| room_in(shard, share)).collect()
}

/// A shard's part of [`broky_group::Answer::limits_in_shares`].
#[must_use]
pub fn limits_in_shares(shard: &Shard) -> Vec<(String, usize)> {
    let retained = shard.delivery().retained();
    let limit = |(group, bytes)| {
        let room = room_in(shard, retained.share_of_group(group)?);
        Some((String::from_utf8_lossy(group).into_owned(), room.left_for(bytes)))
    };
    retained.charges().filter(|(_, bytes)| *bytes >= LISTED_BYTES_MIN).filter_map(limit).collect()
}

fn room_in(shard: &Shard, share: &Quota) -> ShareRoom {
    ShareRoom { user: share.user.0, limit_bytes: shard.limit_of(share), used_bytes: share.used_bytes() }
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
        check_rights(rights, patterns, dead_letter_key)
    }
}

impl broky_group::Gate for SharedGate {
    fn new(grant: &Grant) -> Option<Self> {
        let list = |list: &[Vec<u8>]| list.iter().cloned().map(Bytes::from).collect::<Vec<_>>();
        let interest = InterestKey::parse(&list(&grant.patterns), &list(&grant.key_partitions)).ok()?;
        let gate = Gate::new(grant.group.clone(), interest, grant.message_bytes_max);
        Some(Self(Arc::new(gate.with_cure(&grant.cure).with_history_until(grant.history_until))))
    }

    fn grant(&self, bytes: u64) -> u64 {
        self.0.grant(bytes)
    }
}
