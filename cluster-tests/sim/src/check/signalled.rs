//! Invariant I6: a reader gets a gap notice for all messages that it misses.
//!
//! [`super::walk`] finds the offsets that readers skipped without a gap notice. Such a skip is a violation in three
//! cases:
//! - A known message at these offsets matches the reader's filter.
//! - The skip leads into a later lineage, so the reader was not notified that the vbucket lost all replicas.
//! - No message is known at these offsets, but the reader subscribed to all messages.
//!
//! The last case has two exceptions. If [`super::offsets`] found holes in the vbucket, it has already reported these
//! offsets. If a consumer group stores its progress in the vbucket, the offsets may hold that progress, which readers
//! do not get.
//!
//! A gap notice can also report too much. The notice is false if it reports messages as *lost*, and a later session
//! still got one of these messages. A false notice is only a warning, because no reader misses a message without
//! notice.

use super::compact::Entry;
use super::facts::Facts;
use super::finding::{Finding, Findings};
use super::kind::Kind;
use super::names::ClusterNo;
use super::offsets::offset_of;
use super::told::{Pass, Told, ToldOf};
use super::vbucket::Log;
use crate::history::Nanos;

/// Number of log entries per chunk in the search for false gap notices. A notice is false if it reports a message as
/// lost, but a subscription opened after the notice received it.
///
/// The search skips each chunk that no such subscription has read from. Otherwise, it could scan the same million
/// entries once per notice.
const BLOCK: usize = 256;

/// Checks one vbucket for false gap notices, and for offsets that readers skipped without a notice.
///
/// With `has_unknown`, readers may skip offsets for which the history shows no message. Set it if the vbucket has empty
/// offsets, or if a consumer group stores its progress there.
pub(super) fn judge_log(log: &Log<'_>, told: &Told, has_unknown: bool, facts: &Facts, findings: &mut Findings) {
    for (cluster, told) in &told.by_cluster {
        for pass in &told.passes {
            judge_pass(*cluster, pass, log, facts, findings);
        }
        for pass in told.unknown.iter().filter(|pass| !has_unknown && !pass.is_dump) {
            skipped(*cluster, pass, None, facts, findings);
        }
        judge_lost(*cluster, log, told, facts, findings);
    }
}

fn judge_pass(cluster: ClusterNo, pass: &Pass, log: &Log<'_>, facts: &Facts, findings: &mut Findings) {
    let entries = log.of_cluster(cluster);
    let missed = entries.get(entries.partition_point(|entry| offset_of(entry) < Some(pass.from)));
    let missed = missed.filter(|entry| offset_of(entry) < Some(pass.to));
    if !pass.is_dump {
        return skipped(cluster, pass, missed, facts, findings);
    }
    let step = &pass.step;
    findings.add(Kind::Diverged, step.at, || {
        let session = facts.sessions.session(step.reader, step.session);
        let node = session.and_then(|session| session.node.as_deref()).unwrap_or("a node");
        let what = format!("the copy of {node} lacks {} messages {}", pass.wanted, range(pass));
        let origin = missed.map(|entry| entry.origin);
        Finding::new(Kind::Diverged, step.at, what).with("dumped behind", step.origin).maybe_with("first", origin)
    });
}

fn skipped(cluster: ClusterNo, pass: &Pass, missed: Option<&Entry>, facts: &Facts, findings: &mut Findings) {
    let step = &pass.step;
    findings.add(Kind::SilentSkip, step.at, || {
        let name = facts.sessions.name(step.reader, step.session);
        let words = match pass {
            Pass { is_across: true, .. } => format!("came into lineage {} and was not told:", step.lineage),
            Pass { wanted: 0, .. } => "passed over offsets that are nobody's, and was not told:".to_owned(),
            Pass { wanted, .. } => format!("passed over {wanted} messages and was not told:"),
        };
        let near = facts.control.around(cluster, step.vbucket, step.at, &facts.lives);
        Finding::new(Kind::SilentSkip, step.at, format!("{name} {words} {}", range(pass)))
            .with("behind it", step.origin)
            .maybe_with("first", missed.map(|entry| entry.origin))
            .near(near)
    });
}

fn range(pass: &Pass) -> String {
    format!("offsets {} to {} of vbucket {}", pass.from, pass.to, pass.step.vbucket)
}

fn judge_lost(cluster: ClusterNo, log: &Log<'_>, told: &ToldOf, facts: &Facts, findings: &mut Findings) {
    if told.lost().next().is_none() {
        return;
    }
    let entries = log.of_cluster(cluster);
    let latest: Vec<Option<Nanos>> = entries.chunks(BLOCK).map(|block| block.iter().filter_map(since).max()).collect();
    for gap in told.lost() {
        let first = entries.partition_point(|entry| offset_of(entry) < Some(gap.from));
        let end = entries.partition_point(|entry| offset_of(entry) < Some(gap.to));
        let Some(entry) = served_after(entries, &latest, first..end, gap.at) else { continue };
        findings.add(Kind::FalseGap, gap.at, || {
            let what = format!(
                "offsets {} to {} of vbucket {} were told as lost, and a later session still got message {}",
                gap.from, gap.to, log.vbucket, entry.message
            );
            let seen = entry.place.and_then(|place| place.seen).map(|seen| seen.origin);
            let near = facts.control.around(cluster, log.vbucket, gap.at, &facts.lives);
            Finding::new(Kind::FalseGap, gap.at, what).with("gap", gap.origin).maybe_with("first got", seen).near(near)
        });
    }
}

/// Finds the first message in `entries[range]` that a reader got through a subscription opened after the time `at`.
///
/// `latest` speeds up the search. It has one value per chunk of [`BLOCK`] entries: the opening time of the newest
/// subscription that read from the chunk.
fn served_after<'a>(
    entries: &'a [Entry],
    latest: &[Option<Nanos>],
    mut range: std::ops::Range<usize>,
    at: Nanos,
) -> Option<&'a Entry> {
    while range.start < range.end {
        let block = range.start / BLOCK;
        let block_end = ((block + 1) * BLOCK).min(range.end);
        let is_worth = latest.get(block).is_some_and(|latest| *latest > Some(at));
        let found = entries.get(range.start..block_end).unwrap_or_default().iter();
        if let Some(entry) = found.filter(|_| is_worth).find(|entry| since(entry) > Some(at)) {
            return Some(entry);
        }
        range.start = block_end;
    }
    None
}

fn since(entry: &Entry) -> Option<Nanos> {
    entry.place?.seen.map(|seen| seen.since)
}
