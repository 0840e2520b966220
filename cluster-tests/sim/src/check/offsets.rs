//! Invariant I4: offsets have no holes, and no offset is used twice.
//!
//! Acknowledgements and deliveries state the offset of a message. The violations are:
//! - Two messages have one offset.
//! - One message has two offsets.
//! - A message's offset is below the first offset of its lineage. A vbucket that loses all replicas starts a new
//!   lineage: an empty log at a higher offset (see `broky_ring::lineage`).
//! - A message of a later lineage has a lower offset than a message of an earlier one.
//!
//! The hard case is a hole: an offset that holds no message. An offset can look empty although it holds a message. For
//! example, the acknowledgement was lost, and no reader read that offset.
//!
//! But every stored message comes from a push. So the checker counts the offsets that look empty, and the pushed
//! messages that could be stored there. If there are more offsets than messages, some offsets must be holes. The count
//! allows for retried messages that were stored once in each lineage.

use std::collections::BTreeMap;

use broky_proto::id::Offset;
use broky_ring::lineage::lineage_base;

use super::compact::{Entry, Outcome, Place, Seen};
use super::finding::{Finding, Findings};
use super::kind::Kind;
use super::messages::{Message, about};
use super::told::{Ranges, Told};
use super::vbucket::Log;
use crate::history::Nanos;

/// Reports a message with two offsets.
///
/// One offset per lineage is no violation. When a vbucket loses all replicas, its new lineage starts without
/// deduplication state. So the broker may store a retried message again. A recovery also appends the messages that its
/// copy did not know as committed again.
pub(super) fn judge_duplicate(message: &Message<'_>, findings: &mut Findings) {
    if message.is_plain() {
        return;
    }
    for ((one, first), (other, second)) in message.places.iter().zip(message.places.iter().skip(1)) {
        let is_next_lineage = one.vbucket == other.vbucket && one.lineage != other.lineage;
        if one.cluster != other.cluster || is_next_lineage {
            continue;
        }
        let at = first_known(first, message.settled).max(first_known(second, message.settled));
        findings.add(Kind::Duplicate, at, || {
            let what = format!("message {} at {one} and at {other}", message.id);
            let seen = |place: &Place| place.seen.or(place.dumped).map(|seen| seen.origin);
            about(Kind::Duplicate, at, what, message)
                .maybe_with("delivered", seen(first))
                .maybe_with("delivered", seen(second))
        });
    }
}

/// Reports each offset that appears with two different messages or epochs.
///
/// Each lineage has its own range of offsets, above those of earlier lineages. So this also reports a message below the
/// first offset of its lineage, or above a message of a later lineage.
pub(super) fn judge_log(log: &Log<'_>, findings: &mut Findings) {
    for (_, entries) in log.clusters() {
        for at_offset in entries.chunk_by(|one, other| offset_of(one) == offset_of(other)) {
            judge_offset(at_offset, findings);
        }
        judge_lineages(entries, findings);
    }
}

fn judge_offset(entries: &[Entry], findings: &mut Findings) {
    for entry in entries {
        let Some(seen) = entry.place.and_then(|place| place.seen) else { continue };
        if seen.epoch_min != seen.epoch_max {
            findings.add(Kind::InconsistentOffset, seen.last, || {
                let (one, other) = (seen.epoch_min, seen.epoch_max);
                let what = format!("message {} at {} in epochs {one} and {other}", entry.message, spot(entry));
                Finding::new(Kind::InconsistentOffset, seen.last, what).with("delivered", seen.origin)
            });
        }
    }
    if entries.len() < 2 {
        return;
    }
    // Compare only messages that were acknowledged or delivered at this offset. [`super::agreed`] checks the messages
    // that appear only in a dump of a node's log.
    let mut claims: Vec<(Nanos, &Entry)> = entries.iter().filter_map(|entry| Some((claimed(entry)?, entry))).collect();
    claims.sort_by_key(|(at, entry)| (*at, entry.message));
    let [(_, one), rest @ ..] = claims.as_slice() else { return };
    let Some((at, other)) = rest.iter().find(|(_, other)| other.message != one.message) else { return };
    let is_replaced = was_replaced(one, *at);
    let kind = if is_replaced { Kind::UncommittedSeen } else { Kind::InconsistentOffset };
    findings.add(kind, *at, || {
        let (spot, one_message, other_message) = (spot(one), one.message, other.message);
        let what = if is_replaced {
            format!("message {one_message} was seen at {spot} and never acked; message {other_message} took its place")
        } else {
            format!("messages {one_message} and {other_message} at {spot}")
        };
        let origin = |entry: &Entry| entry.place.and_then(|place| place.seen).map(|seen| seen.origin);
        Finding::new(kind, *at, what)
            .with("one", one.origin)
            .maybe_with("one delivered", origin(one))
            .with("other", other.origin)
            .maybe_with("other delivered", origin(other))
    });
}

/// Whether readers seem to have got an uncommitted message that the broker later overwrote.
///
/// At the time `by`, another message first appeared at the offset of `entry`. The result is true if `entry` was never
/// acknowledged, and its last delivery was before that time.
fn was_replaced(entry: &Entry, by: Nanos) -> bool {
    entry.outcome != Outcome::Acked && entry.place.and_then(|place| place.seen).is_some_and(|seen| seen.last < by)
}

fn judge_lineages(entries: &[Entry], findings: &mut Findings) {
    let mut before: Option<&Entry> = None;
    for entry in entries {
        let Some(place) = entry.place else { continue };
        let is_below = place.offset < lineage_base(place.lineage);
        let earlier = before.filter(|other| other.place.is_some_and(|other| other.lineage > place.lineage));
        if is_below || earlier.is_some() {
            let at = first_known(&place, entry.settled);
            findings.add(Kind::InconsistentOffset, at, || {
                let words = match earlier {
                    Some(other) => format!("behind {}", spot(other)),
                    None => format!("which begins at {}", lineage_base(place.lineage)),
                };
                let what = format!("message {} at {}, {words}", entry.message, spot(entry));
                Finding::new(Kind::InconsistentOffset, at, what).with("message", entry.origin)
            });
        }
        before = Some(entry);
    }
}

/// Reports *holes*: offsets that hold no message.
///
/// An offset that looks empty may hold a message whose acknowledgement was lost. So holes are proven only if there are
/// too few such messages. For example, 5 empty-looking offsets and 3 such messages prove a hole, and all 5 offsets are
/// reported.
///
/// Returns whether it reported any offset. If so, [`super::signalled`] does not report these offsets again as skipped.
pub(super) fn judge_holes(log: &Log<'_>, told: &Told, findings: &mut Findings) -> bool {
    let mut unknown: BTreeMap<_, _> = log.clusters().map(|(cluster, entries)| (cluster, between(entries))).collect();
    for (cluster, told) in &told.by_cluster {
        let ranges = unknown.entry(*cluster).or_default();
        told.unknown.iter().for_each(|pass| ranges.add(pass.from, pass.to));
    }
    // A *plain* message is not deduplicated, so its retries can occupy any number of offsets. If the vbucket has such a
    // message, the counts below cannot prove a hole.
    let is_plain = log.entries.iter().any(|entry| entry.is_plain);
    let count: u64 = unknown.values().map(Ranges::len).sum();
    let unplaced = log.unplaced() + retried(log) + carried(log);
    if is_plain || count <= unplaced {
        return false;
    }
    for (cluster, ranges) in &unknown {
        for (from, to) in ranges.iter() {
            let entries = log.of_cluster(*cluster);
            let next = entries.get(entries.partition_point(|entry| offset_of(entry) < Some(from)));
            let at = next.and_then(|entry| Some(first_known(&entry.place?, entry.settled))).unwrap_or_default();
            findings.add(Kind::Hole, at, || {
                let what = format!(
                    "nothing at offsets {from} to {to} of vbucket {}; {count} such offsets, and {unplaced} messages \
                     whose place is not known",
                    log.vbucket
                );
                let passes = told.by_cluster.get(cluster).map_or(&[][..], |told| &told.unknown);
                let pass = passes.iter().find(|pass| pass.from < to && from < pass.to);
                Finding::new(Kind::Hole, at, what)
                    .maybe_with("behind it", next.map(|entry| entry.origin))
                    .maybe_with("passed over", pass.map(|pass| pass.step.origin))
            });
        }
    }
    true
}

/// The maximum number of offsets that can hold unrecorded earlier copies of retried messages.
///
/// When a vbucket loses all replicas, it starts a new lineage, which stores retries again. So a message in the third
/// lineage may also have had an offset in each of the two lost ones, and counts as 2. It counts as 0 if its first push
/// came after the third lineage was known to hold a message.
fn retried(log: &Log<'_>) -> u64 {
    let lineage = |entry: &Entry| entry.place.map(|place| (place.cluster, place.lineage));
    let lineages = log.entries.chunk_by(|one, other| lineage(one) == lineage(other));
    let known = |entry: &Entry| Some(first_known(&entry.place?, entry.settled));
    let begun = lineages.filter_map(|entries| Some((entries.iter().filter_map(known).min()?, entries)));
    let mut begun: Vec<(Nanos, &[Entry])> = begun.collect();
    begun.sort_by_key(|(at, _)| *at);
    let later = (0..).zip(&begun).map(|(earlier, (at, entries))| {
        let is_older = |entry: &&Entry| entry.is_first && entry.invoked.is_some_and(|invoked| invoked <= *at);
        earlier * entries.iter().filter(is_older).count() as u64
    });
    later.sum()
}

/// The maximum number of offsets that can hold unrecorded later copies of messages. A recovery may append any message
/// of an earlier lineage again. The final read records that copy, unless it is gone by then.
fn carried(log: &Log<'_>) -> u64 {
    let lineage = |entry: &Entry| entry.place.map(|place| (place.cluster, place.lineage));
    let lineages = log.entries.chunk_by(|one, other| lineage(one) == lineage(other));
    let newest_first = lineages.filter(|entries| entries.iter().any(|entry| entry.place.is_some())).rev();
    let gone = |entries: &[Entry]| entries.iter().filter(|entry| !entry.is_final).count() as u64;
    (0..).zip(newest_first).map(|(later, entries)| later * gone(entries)).sum()
}

/// The offsets that are missing between consecutive `entries` of the same lineage. For entries at 3 and 7, these are 4,
/// 5 and 6.
fn between(entries: &[Entry]) -> Ranges {
    let mut ranges = Ranges::default();
    let places = || entries.iter().filter_map(|entry| entry.place);
    for (one, other) in places().zip(places().skip(1)) {
        if one.lineage == other.lineage && one.offset < other.offset {
            ranges.add(one.offset.plus(1), other.offset);
        }
    }
    ranges
}

pub(super) fn offset_of(entry: &Entry) -> Option<Offset> {
    entry.place.map(|place| place.offset)
}

/// When the message was first known to be at this offset. `None` unless the message was acknowledged or delivered at
/// this offset.
fn claimed(entry: &Entry) -> Option<Nanos> {
    let place = entry.place?;
    (place.acked.is_some() || place.seen.is_some()).then(|| first_known(&place, entry.settled))
}

fn first_known(place: &Place, settled: Option<Nanos>) -> Nanos {
    let seen = [place.seen, place.dumped].into_iter().flatten().map(|Seen { first, .. }| first);
    seen.chain(settled.filter(|_| place.acked.is_some())).min().unwrap_or_default()
}

fn spot(entry: &Entry) -> String {
    entry.spot().map(|spot| spot.to_string()).unwrap_or_default()
}
