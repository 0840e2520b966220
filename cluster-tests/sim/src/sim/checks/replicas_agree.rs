//! Invariant I10 (replicas agree): all nodes hold the same committed message at an offset, and no committed offset
//! outside a hole is empty.

use std::collections::BTreeMap;

use broky_proto::id::{Lineage, Offset, VBucketId};
use broky_proto::v1;
use broky_proto::wire::{Fields, stored_messages};
use broky_ring::lineage::lineage_base;
use broky_shard::Shard;
use prost::Message as _;

use super::{Broken, Checks, Place};
use crate::sim::desk::Desk;
use crate::sim::message::{DEAD_LETTERS, RECORDS};
use crate::sim::shop::Shop;
use crate::sim::teams::Teams;
use crate::sim::worker::WorkerId;
use crate::sim::world::World;

/// For each node and vbucket: the offset up to which the simulator has checked the node's messages.
#[derive(Default)]
pub(super) struct ReplicasAgree(BTreeMap<(usize, VBucketId), u64>);

impl ReplicasAgree {
    /// Forgets which messages of a node were checked, because the node's next process starts with empty logs.
    pub(super) fn forget(&mut self, at: usize) {
        self.0.retain(|(node, _), _| *node != at);
    }
}

/// A message as a replica holds it.
struct Held {
    place: Place,
    key: Vec<u8>,
    payload: Vec<u8>,
    /// The whole message, if a group's coordinator, the shop or the desk pushed it. `None` for a producer's message.
    of_group: Option<v1::Message>,
}

/// Checks the messages that a node has committed since the previous check. At every offset, the node must hold the same
/// message as the other nodes.
pub(super) fn look(world: &mut World, worker: WorkerId) -> Result<(), Broken> {
    let at = worker.node;
    for vbucket in world.vbuckets.iter() {
        let shard = &world.worker(worker).core.shard;
        if !shard.config().owns(vbucket) {
            continue;
        }
        let Some(log) = shard.log(vbucket) else {
            world.checks.replicas_agree.0.remove(&(at, vbucket));
            continue;
        };
        let end = shard.delivery().feed().view(vbucket).log().end();
        let seen = world.checks.replicas_agree.0.get(&(at, vbucket)).copied().unwrap_or_default();
        if end.0 <= seen {
            continue;
        }
        let lineage = log.lineage().0;
        let holes = log.holes().to_vec();
        let past_holes =
            |next| holes.iter().fold(Offset(next), |next, hole| if hole.contains(&next) { hole.end } else { next }).0;
        let base = lineage_base(log.lineage()).0;
        // Start no lower than the log's first offset. A follower can restart its log at a higher offset, when its
        // leader has evicted the messages in between. Those offsets must not count as missing.
        let from = past_holes(seen.max(log.start().0));
        let held = read(shard, vbucket, lineage, from, end.0);
        world.checks.replicas_agree.0.insert((at, vbucket), end.0);
        let first = world.metadata.map().first_offset(Lineage(lineage)).0;
        world.checks.offsets.note_unseen(vbucket, seen.max(first)..from.min(end.0));
        world.record_held(
            at,
            (vbucket, Lineage(lineage)),
            from.max(base),
            held.iter().filter(|held| held.place.offset >= base).map(|held| (held.place.epoch, &*held.payload)),
        );
        let mut next = from;
        for Held { place, key, payload, of_group } in held {
            if place.offset != next {
                return Err(("replicas agree", format!("node {at} holds {place:?} behind {next}")));
            }
            next = past_holes(next + 1);
            let id = world.checks.no_phantom.read(place, &key, &payload)?;
            world.checks.place(id, place).map_err(|(rule, words)| (rule, format!("node {at}: {words}")))?;
            if let Some(message) = of_group.as_ref().filter(|_| Shop::has_key(&key)) {
                world.see_in_shop(place, message)?;
            } else if let Some(message) = of_group.as_ref().filter(|_| Desk::has_key(&key)) {
                world.desk.note_committed(vbucket, message);
            } else if Teams::has_key(&key) {
                world.see_of_team(&key, &payload)?;
            } else if let Some(message) = of_group {
                let Checks { groups, offsets, .. } = &mut world.checks;
                groups.see(offsets, place, &message)?;
            }
        }
        if next < end.0 {
            return Err((
                "replicas agree",
                format!("node {at} lacks {next} of vbucket {vbucket}, and shows up to {end}"),
            ));
        }
    }
    Ok(())
}

/// The messages that a replica holds from the offset `from` up to, but not including, `to`.
fn read(shard: &Shard, vbucket: VBucketId, lineage: u64, from: u64, to: u64) -> Vec<Held> {
    let feed = shard.delivery().feed();
    let mut held = Vec::new();
    let Some(mut seq) = feed.search_from(vbucket, Offset(from)) else { return held };
    while seq < feed.tail() {
        if let Some(block) = feed.block(seq) {
            for (_, message) in stored_messages(block.encoded()).flatten() {
                let fields = Fields::scan(message).unwrap();
                let is_wanted = fields.vbucket == u32::from(vbucket.0) && (from..to).contains(&fields.offset);
                if is_wanted {
                    let place = Place { vbucket, lineage, epoch: fields.epoch, offset: fields.offset };
                    let key = fields.key.of(message).to_vec();
                    let is_of_group = key.starts_with(RECORDS.as_bytes()) || key.starts_with(DEAD_LETTERS.as_bytes());
                    let is_judged = is_of_group || Shop::has_key(&key) || Desk::has_key(&key);
                    let of_group = is_judged.then(|| v1::Message::decode(message).unwrap());
                    held.push(Held { place, key, payload: fields.payload.of(message).to_vec(), of_group });
                }
            }
        }
        seq = feed.at_or_after(seq.next());
    }
    held.sort_unstable_by_key(|held| held.place.offset);
    held
}
