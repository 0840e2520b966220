//! Invariant I5: readers see committed messages only.
//!
//! The records of clients can show three kinds of violation:
//! - The broker rejected a push as never stored, and a reader still got the message.
//! - A reader got a message that was never acknowledged, and later another message had the same offset
//!   ([`super::offsets`]).
//! - A reader got a message at or above the high watermark that came with the message ([`super::walk`]).
//!
//! A fourth check uses the log appends that nodes record. When a reader first gets a message, every member of the
//! current ISR must have the message in its log. The checker does not judge a member that recorded no appends.

use std::collections::BTreeMap;

use broky_proto::id::{Member, Offset};

use super::compact::{Act, ActKind, Entry, Outcome};
use super::facts::Facts;
use super::finding::{Finding, Findings};
use super::kind::Kind;
use super::messages::{Message, about};
use super::names::ClusterNo;
use crate::history::{Nanos, Role};

/// Reports a message that the broker rejected and that a reader still got.
pub(super) fn judge_refused(message: &Message<'_>, findings: &mut Findings) {
    if message.outcome != Outcome::Failed {
        return;
    }
    let Some((at, origin, sighting)) = message.sightings().next() else { return };
    findings.add(Kind::UncommittedSeen, at, || {
        let what = format!("message {}, refused as never stored, at {}", message.id, sighting.spot);
        about(Kind::UncommittedSeen, at, what, message).with("delivered", origin)
    });
}

/// Reports each message that a reader got before every ISR member had it. `entries` are the messages of one vbucket.
/// `acts` are the records of nodes about this vbucket, in order of time.
pub(super) fn judge_isr(entries: &[Entry], acts: &[Act], facts: &Facts, findings: &mut Findings) {
    let ends = log_ends(acts);
    if ends.is_empty() {
        return;
    }
    for entry in entries {
        let Some((place, seen)) = entry.place.and_then(|place| Some((place, place.seen?))) else { continue };
        let Some(version) = facts.control.version_at(place.cluster, entry.vbucket, seen.first) else { continue };
        if version.meta.lineage != place.lineage {
            continue;
        }
        let lacks = |member: &&Member| {
            let ends = ends.get(&(place.cluster, **member));
            ends.is_some_and(|ends| end_at(ends, seen.first) <= place.offset)
        };
        let Some(member) = version.meta.isr.iter().find(lacks) else { continue };
        findings.add(Kind::UncommittedSeen, seen.first, || {
            let what = format!(
                "message {} at offset {} of vbucket {} was delivered before {member} of the ISR had it",
                entry.message, place.offset, entry.vbucket
            );
            let near = facts.control.around(place.cluster, entry.vbucket, seen.first, &facts.lives);
            Finding::new(Kind::UncommittedSeen, seen.first, what)
                .with("delivered", seen.origin)
                .with("isr", version.origin)
                .near(near)
        });
    }
}

/// For each replica: its log end offset over time, as pairs of a time and the offset from then on. The placeholder
/// `u64::MAX` means that the offset is unknown. Such a replica never counts as lacking a message.
///
/// The first pair covers the time before the replica's first record. For example, if that record is an append from
/// offset 5, the log ended at 5 before. If it is no append, the earlier offset is unknown.
type Ends = BTreeMap<(ClusterNo, Member), Vec<(Nanos, Offset)>>;

fn log_ends(acts: &[Act]) -> Ends {
    let mut ends = Ends::new();
    for act in acts {
        let (before, end) = match act.what {
            ActKind::Append { from, to, .. } => (from, to),
            ActKind::Truncate { from, .. } => (Offset(u64::MAX), from),
            // The node dropped its copy. The end of the node's log is unknown until the next append.
            ActKind::Role { role: Role::Absent, .. } => (Offset(u64::MAX), Offset(u64::MAX)),
            // A high watermark above the known log end becomes the new log end. This happens when a replica skips
            // missing offsets and continues at a higher offset, because the node records no append for that.
            ActKind::Hw { hw, .. } => {
                let known = ends.get(&(act.cluster, act.member)).and_then(|ends: &Vec<_>| ends.last().copied());
                match known {
                    Some((_, end)) if hw > end => (end, hw),
                    Some(_) | None => continue,
                }
            }
            ActKind::Ack { .. } | ActKind::Role { .. } | ActKind::Chain { .. } => continue,
        };
        let ends = ends.entry((act.cluster, act.member)).or_insert_with(|| vec![(Nanos(0), before)]);
        ends.push((act.at, end));
    }
    ends
}

fn end_at(ends: &[(Nanos, Offset)], at: Nanos) -> Offset {
    let now = ends.partition_point(|(since, _)| *since <= at);
    now.checked_sub(1).and_then(|now| ends.get(now)).map_or(Offset(u64::MAX), |(_, end)| *end)
}
