//! Invariant I2: the messages of one key_partition keep their order.
//!
//! This file checks two rules:
//! - For one producer and key_partition, a message with a higher sequence number has a higher offset.
//! - Each message is in the vbucket that the hash of its key_partition selects.
//!
//! [`super::walk`] checks a third rule: within one subscription stream, a reader gets the offsets of a vbucket in
//! rising order.
//!
//! The first rule has two exceptions:
//! - It holds only within a lineage. For example, a vbucket stores messages 1 and 2, and then loses all replicas. A
//!   retry of message 1 goes into the next lineage, at a higher offset than message 2.
//! - It does not apply to messages without deduplication. The broker does not know their order, so it may store a retry
//!   of message 1 after message 2.

use super::compact::{Entry, Spot};
use super::facts::Facts;
use super::finding::{Finding, Findings};
use super::kind::Kind;
use super::messages::{Message, about};
use super::vbucket::Log;

/// Reports a message in the wrong vbucket for its key_partition.
pub(super) fn judge_vbucket(message: &Message<'_>, facts: &Facts, findings: &mut Findings) {
    let Some((_, _, invocation)) = message.invoked else { return };
    let belongs = facts.vbuckets.vbucket_of(invocation.partition.token);
    let Some((spot, place)) = message.places.iter().find(|(spot, _)| spot.vbucket != belongs) else { return };
    let seen = place.seen.or(place.dumped);
    let at = seen.map(|seen| seen.first).or(message.settled).unwrap_or_default();
    findings.add(Kind::Reorder, at, || {
        let what = format!("message {} at {spot}, and its key_partition belongs to vbucket {belongs}", message.id);
        about(Kind::Reorder, at, what, message).maybe_with("delivered", seen.map(|seen| seen.origin))
    });
}

/// Reports a message with a higher sequence number but a lower offset than another message of the same producer and
/// key_partition.
pub(super) fn judge_log(log: &Log<'_>, findings: &mut Findings) {
    let placed = log.entries.iter().filter(|entry| entry.invoked.is_some() && !entry.is_plain);
    let mut placed: Vec<(Spot, &Entry)> = placed.filter_map(|entry| Some((entry.spot()?, entry))).collect();
    let stream = |(spot, entry): &(Spot, &Entry)| (entry.message.producer, entry.partition, spot.cluster, spot.lineage);
    placed.sort_unstable_by_key(|it| (stream(it), it.1.message.sequence, it.0.offset));
    for of_stream in placed.chunk_by(|one, other| stream(one) == stream(other)) {
        let mut highest: Option<&(Spot, &Entry)> = None;
        for it in of_stream {
            match highest {
                // One message at two offsets is a duplicate, not an ordering error. The `offsets` check reports it.
                Some((_, entry)) if entry.message == it.1.message => continue,
                Some((spot, _)) if spot.offset > it.0.offset => {}
                Some(_) | None => {
                    highest = Some(it);
                    continue;
                }
            }
            let (Some((before, earlier)), (spot, entry)) = (highest, it) else { continue };
            let at = entry.settled.max(entry.invoked).unwrap_or_default();
            findings.add(Kind::Reorder, at, || {
                let what = format!("message {} at {spot}, and message {} at {before}", entry.message, earlier.message);
                Finding::new(Kind::Reorder, at, what).with("later", entry.origin).with("earlier", earlier.origin)
            });
        }
    }
}
