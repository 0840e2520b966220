//! Divides a scanned request among the shards of a node. No shard looks at the messages of another one.

use broky_proto::id::VBucketCount;
use broky_proto::wire::{Entry, Push};

use crate::ids::ShardId;

/// Calls `take` once for each shard that owns messages of a request, in ascending order, with these messages.
pub fn divide(push: Push, vbuckets: VBucketCount, shards: u16, mut take: impl FnMut(ShardId, Push)) {
    let owner_of = |entry: &Entry| ShardId::of(vbuckets.vbucket_of(entry.token), shards);
    let Some(first) = push.entries.first().map(owner_of) else { return };
    if shards == 1 || push.entries.iter().all(|entry| owner_of(entry) == first) {
        return take(first, push);
    }
    // The margin makes a second allocation rare when the keys spread evenly.
    let expected = push.entries.len() / usize::from(shards) * 5 / 4 + 4;
    let empty = |_| push.with_entries(Vec::with_capacity(expected), Vec::new());
    let mut parts: Vec<Push> = (0..shards).map(empty).collect();
    for (at, entry) in push.entries.iter().enumerate() {
        #[expect(clippy::indexing_slicing, reason = "each shard has a part")]
        let part = &mut parts[usize::from(owner_of(entry).0)];
        part.entries.push(*entry);
        part.epochs.extend(push.epochs.get(at));
    }
    for (owner, part) in (0..).map(ShardId).zip(parts).filter(|(_, part)| !part.entries.is_empty()) {
        take(owner, part);
    }
}
