//! Invariant I5 (only committed messages are seen): when a node shows a message to its readers, every ISR member must
//! have this message.

use broky_proto::id::{Lineage, VBucketCount, VBucketId};
use broky_ring::lineage::lineage_base;

use super::Broken;
use crate::sim::worker::WorkerId;
use crate::sim::world::World;

/// For each vbucket: the offset after the newest message that any node has shown to its readers.
pub(super) struct CommittedOnly(Vec<u64>);

impl CommittedOnly {
    pub(super) fn new(vbuckets: VBucketCount) -> Self {
        Self(vec![0; vbuckets.len()])
    }
}

/// Checks that every ISR member has the messages that a worker shows to its readers. Runs after each event of the
/// worker. Each message is checked only once, when the first node shows it.
pub(super) fn look(world: &mut World, at: WorkerId) -> Result<(), Broken> {
    for vbucket in world.vbuckets.iter() {
        let shard = &world.worker(at).core.shard;
        let Some(log) = shard.log(vbucket) else { continue };
        let (shown, lineage) = (shard.delivery().feed().view(vbucket).log().end(), log.lineage());
        let known = &mut world.checks.committed_only.0[usize::from(vbucket.0)];
        if shown.0 > *known {
            *known = shown.0;
            check_holders(world, at, vbucket, lineage, shown.0)?;
        }
    }
    Ok(())
}

fn check_holders(world: &World, at: WorkerId, vbucket: VBucketId, lineage: Lineage, shown: u64) -> Result<(), Broken> {
    let map = world.metadata.map().vbucket(vbucket).unwrap();
    // The messages before the lineage are from the best copy, which the other replicas may lack.
    if map.lineage != lineage || shown <= lineage_base(lineage).0 {
        return Ok(());
    }
    for member in &map.isr {
        let holder = world.nodes.iter().find(|node| node.member() == Some(*member));
        let shard = holder.and_then(|node| Some(node.process.as_ref()?.shard_of(vbucket)));
        let log = shard.filter(|shard| !shard.is_closed(vbucket)).and_then(|shard| shard.log(vbucket));
        if let Some(log) = log.filter(|log| log.lineage() == lineage && log.end().0 < shown) {
            let words = format!("vbucket {vbucket}: {at} shows up to {shown}, {member} has up to {}", log.end());
            return Err(("only committed is seen", words));
        }
    }
    Ok(())
}
