//! Invariant I1: an acknowledged message is not lost while a process that holds the message lives.
//!
//! The checker asks three questions about each acknowledged message.
//!
//! **Did it survive?** Yes, if the *final reader* got it. This reader reads the whole log after the faults. A *dump*
//! from after the faults counts too: it lists the messages in one node's log. In a run without a final reader, a
//! delivery to any reader counts.
//!
//! **If not, is it certainly gone?** Perhaps no reader has read up to its offset. So the checker needs one of these
//! proofs:
//! - A reader skipped the message, or got a gap notice for it.
//! - A final reader read to the end of the log and did not get it.
//! - The log now begins above the message's offset, or a newly founded cluster took the place of the message's cluster.
//!
//! **Is the loss allowed?** An eviction is allowed if the run's header says so. A loss is also allowed (*excused*) if,
//! at some moment after the push, every replica with the message was dead ([`super::survivors`]). The recorded ISR
//! changes identify these replicas. Without these records, a loss is excused only if all of these are true:
//! - The run's header allows the loss of all replicas.
//! - The vbucket started again with an empty log, in a new lineage or a new cluster.
//! - Every reader that continued in the new log got a gap notice.
//!
//! A vbucket must not start a new lineage while a process with all its committed messages lives. That is a violation
//! even if no message is lost. The exception is a re-founded raft group, which may not know the holders. Their messages
//! must survive all the same.

use std::collections::{BTreeMap, BTreeSet};

use broky_proto::id::{Lineage, ProducerId, Sequence};

use super::compact::{Entry, Place};
use super::coverage::Coverage;
use super::facts::Facts;
use super::filter::is_of_system;
use super::finding::{Finding, Findings, Origin};
use super::kind::Kind;
use super::names::ClusterNo;
use super::survivors::Survivors;
use super::told::{FinalSpan, Told, ToldOf};
use super::vbucket::Log;
use crate::history::Nanos;

/// The fate of an acknowledged message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fate {
    /// The message survived: a reader got it, or a node's log still held it after the faults.
    Kept,
    /// The message was evicted, and the run's settings allow evictions.
    Trimmed,
    /// All nodes that held the message died after the push, so the loss of the message is no violation.
    Excused,
    /// The message was lost, although a node that held it lived. Such a loss is a violation.
    Lost(Sign),
    /// No reader got the message, but no record proves that the message is gone.
    Unread,
}

/// The proof that a message is gone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Sign {
    /// A final reader, which reads the whole log after the faults, did not get the message.
    Final(&'static str, Origin),
    /// A reader skipped the message without a gap notice.
    Passed,
    /// A gap notice reports the message as lost.
    ToldLost,
    /// A gap notice reports the message as evicted, or as missed by a slow reader.
    ToldTrimmed,
    /// The message's cluster no longer exists: after the faults, the nodes belong to a newly founded cluster with
    /// another id.
    Replaced,
}

impl Sign {
    fn words(self) -> &'static str {
        match self {
            Self::Final(words, _) => words,
            Self::Passed => "a reader passed over it",
            Self::ToldLost => "a reader was told that it is lost",
            Self::ToldTrimmed => "it left the memory, and no reader had got it",
            Self::Replaced => "another cluster took its place",
        }
    }
}

pub(super) fn judge_log(log: &Log<'_>, told: &Told, facts: &Facts, coverage: &mut Coverage, findings: &mut Findings) {
    let nothing = ToldOf::default();
    for (cluster, entries) in log.clusters() {
        let told = told.by_cluster.get(&cluster).unwrap_or(&nothing);
        let judge = Judge::new(log, cluster, entries, told, facts);
        judge.judge(coverage, findings);
    }
    judge_unplaced(log, facts, coverage, findings);
    judge_changes_of_clients(log, told, facts, findings);
}

/// Judges the messages of one vbucket in one cluster.
struct Judge<'a> {
    log: &'a Log<'a>,
    cluster: ClusterNo,
    entries: &'a [Entry],
    told: &'a ToldOf,
    facts: &'a Facts,
    /// The newest lineage that any client has recorded.
    newest: Lineage,
    survivors: Survivors<'a>,
}

impl<'a> Judge<'a> {
    fn new(log: &'a Log<'a>, cluster: ClusterNo, entries: &'a [Entry], told: &'a ToldOf, facts: &'a Facts) -> Self {
        let newest = entries.iter().filter_map(|entry| entry.place).map(|place| place.lineage).max();
        let newest = newest.max(told.lineages.map(|(_, newest)| newest)).unwrap_or_default();
        Self {
            log,
            cluster,
            entries,
            told,
            facts,
            newest,
            survivors: Survivors::new(facts, cluster, log.vbucket, entries),
        }
    }

    fn judge(&self, coverage: &mut Coverage, findings: &mut Findings) {
        let mut lost = Vec::new();
        for entry in self.entries {
            let Some(place) = entry.place.filter(|_| entry.is_acked() && entry.is_first) else { continue };
            let fate = self.fate(entry, &place);
            match fate {
                Fate::Lost(sign) => lost.push((entry, place, sign)),
                Fate::Kept | Fate::Unread if self.is_final_expected(entry, &place) => coverage.expect(entry.is_final),
                Fate::Kept | Fate::Unread | Fate::Trimmed | Fate::Excused => {}
            }
        }
        if lost.is_empty() {
            return;
        }
        let kept = self.kept_spans();
        for (entry, place, sign) in lost {
            let at = entry.settled.unwrap_or_default();
            findings.add(Kind::Lost, at, || self.lost(entry, &place, sign, &kept));
        }
    }

    /// Whether a final reader should get this message. A final reader reads the whole log after the faults.
    fn is_final_expected(&self, entry: &Entry, place: &Place) -> bool {
        let is_trimmed = self.facts.run.expect.evictions
            && (self.told.trimmed.contains(place.offset)
                || self.told.finals.iter().all(|span| span.start > place.offset) && !self.told.finals.is_empty());
        let is_over = place.lineage < self.newest || self.facts.is_replaced(self.cluster);
        !is_over && !is_trimmed && !is_of_system(&self.facts.keys, entry)
    }

    fn fate(&self, entry: &Entry, place: &Place) -> Fate {
        // A dump lists the messages in one node's log. If a dump from after the faults lists the message, the message
        // survived, even if no reader got it.
        let is_dumped = place.dumped.is_some_and(|dumped| dumped.since >= self.facts.healed());
        if entry.is_final || is_dumped {
            return Fate::Kept;
        }
        let sign = self.sign(entry, place);
        let Some(sign) = sign else { return if entry.is_present { Fate::Kept } else { Fate::Unread } };
        if self.is_excused(entry, place.lineage) {
            return Fate::Excused;
        }
        let is_trimmed = self.facts.run.expect.evictions && self.is_trimmed(place);
        if is_trimmed { Fate::Trimmed } else { Fate::Lost(sign) }
    }

    /// Whether the message was evicted: a gap notice reports it as evicted, or the log begins after the message.
    fn is_trimmed(&self, place: &Place) -> bool {
        self.told.trimmed.contains(place.offset) || self.told.finals.iter().any(|span| span.start > place.offset)
    }

    /// The proof that a message is gone. `None` if there is no proof.
    fn sign(&self, entry: &Entry, place: &Place) -> Option<Sign> {
        if entry.is_present {
            // A reader got the message. So a skip or a gap notice proves only that another reader missed it. Only the
            // read of the whole log after the faults can prove that the message is gone.
            return self.sign_of_finals(entry, place);
        }
        if self.told.passed.contains(place.offset) {
            return Some(Sign::Passed);
        }
        if self.told.is_told_lost(place.offset) {
            return Some(Sign::ToldLost);
        }
        if self.told.trimmed.contains(place.offset) {
            return Some(Sign::ToldTrimmed);
        }
        self.sign_of_finals(entry, place)
    }

    /// The proof that a message is gone: a final reader read the whole log after the faults, and did not get the
    /// message.
    fn sign_of_finals(&self, entry: &Entry, place: &Place) -> Option<Sign> {
        if is_of_system(&self.facts.keys, entry) {
            return None;
        }
        if let Some(sign) = self.told.finals.iter().find_map(|span| sign_of_final(span, entry, place)) {
            return Some(sign);
        }
        let mut later = self.facts.finals.iter().filter(|done| entry.settled <= Some(done.subscribed));
        if let Some(done) = later.clone().find(|done| done.cluster == self.cluster && self.told.finals.is_empty()) {
            return Some(Sign::Final("the final reader got nothing of its vbucket", done.origin));
        }
        let is_of_another = later.any(|done| done.cluster != self.cluster);
        (is_of_another && self.facts.is_replaced(self.cluster)).then_some(Sign::Replaced)
    }

    /// The file and line of the record that proves that the message is gone. `None` if no single record proves it.
    fn origin_of(&self, sign: Sign, place: &Place) -> Option<Origin> {
        let covers = |from, to| from <= place.offset && place.offset < to;
        match sign {
            Sign::Final(_, origin) => Some(origin),
            Sign::Passed => {
                let passes = self.told.passes.iter().filter(|pass| !pass.is_dump && covers(pass.from, pass.to));
                passes.map(|pass| pass.step.origin).min()
            }
            Sign::ToldLost => self.told.lost().find(|gap| covers(gap.from, gap.to)).map(|gap| gap.origin),
            Sign::ToldTrimmed | Sign::Replaced => None,
        }
    }

    fn is_excused(&self, entry: &Entry, lineage: Lineage) -> bool {
        let facts = self.facts;
        if facts.control.is_empty() {
            let is_over = lineage < self.newest || facts.is_replaced(self.cluster);
            return facts.run.expect.total_loss && is_over && !self.told.is_change_untold;
        }
        let times = entry.invoked.zip(entry.settled);
        times.is_some_and(|(invoked, acked)| self.survivors.have_all_died(lineage, invoked, acked))
    }

    /// Computes the lowest and highest sequence number of the acknowledged messages that survived, per lineage and
    /// producer ([`Spans`]).
    fn kept_spans(&self) -> Spans {
        let mut spans = Spans::new();
        for entry in self.entries {
            let Some(place) = entry.place.filter(|_| entry.is_acked() && entry.is_first) else { continue };
            if self.fate(entry, &place) != Fate::Kept {
                continue;
            }
            let sequence = entry.message.sequence;
            let span = spans.entry((place.lineage, entry.message.producer)).or_insert((sequence, sequence));
            *span = (span.0.min(sequence), span.1.max(sequence));
        }
        spans
    }

    fn lost(&self, entry: &Entry, place: &Place, sign: Sign, kept: &Spans) -> Finding {
        let at = entry.settled.unwrap_or_default();
        let part = match kept.get(&(place.lineage, entry.message.producer)) {
            None => "all",
            Some((first, _)) if entry.message.sequence < *first => "prefix",
            Some((_, last)) if entry.message.sequence > *last => "postfix",
            Some(_) => "middle",
        };
        let (message, offset, vbucket) = (entry.message, place.offset, self.log.vbucket);
        let what = format!(
            "message {message} at offset {offset} of lineage {} of vbucket {vbucket} ({part} of its producer): {}",
            place.lineage,
            sign.words()
        );
        let near = self.facts.control.around(self.cluster, vbucket, at, &self.facts.lives);
        Finding::new(Kind::Lost, at, what)
            .with("acked", entry.origin)
            .maybe_with("gone", self.origin_of(sign, place))
            .near(near)
    }
}

/// For each lineage and producer: the lowest and highest sequence number of the surviving messages ([`Fate::Kept`]).
/// The report says whether a lost message lies before, inside or after this range.
type Spans = BTreeMap<(Lineage, ProducerId), (Sequence, Sequence)>;

fn sign_of_final(span: &FinalSpan, entry: &Entry, place: &Place) -> Option<Sign> {
    // The final read of the log proves a loss only if it finished, and began after the message was acknowledged. A
    // later message may have been stored after the reader had finished.
    if !span.is_done || entry.settled > Some(span.subscribed) {
        return None;
    }
    let words = if place.lineage < span.start_lineage {
        "the final reader began in a later lineage"
    } else if place.offset < span.start {
        "the log began above it when the final reader came"
    } else if place.offset >= span.end {
        "the final reader came to the end and did not get it"
    } else {
        "the final reader passed it and did not get it"
    };
    Some(Sign::Final(words, span.origin))
}

/// Reports lost messages that have no known offset. The offset is unknown when the broker acknowledged the message only
/// as a duplicate, and no reader got it.
fn judge_unplaced(log: &Log<'_>, facts: &Facts, coverage: &mut Coverage, findings: &mut Findings) {
    let unplaced = log.entries.iter().filter(|entry| entry.place.is_none() && entry.is_acked());
    let unplaced: Vec<&Entry> = unplaced.filter(|entry| !is_of_system(&facts.keys, entry)).collect();
    let is_announced = facts.control.is_empty() && facts.run.expect.total_loss;
    if unplaced.is_empty() || is_announced || facts.run.expect.evictions {
        return;
    }
    // The broker acknowledged these messages as duplicates, so it had stored them. Losing one is allowed only if, at
    // some moment after its push, every replica with all committed messages was dead.
    let lineages = facts.control.lineages(log.vbucket);
    let voids =
        lineages.into_iter().flat_map(|(cluster, it)| facts.control.voids(cluster, log.vbucket, it, &facts.lives));
    // A recovery may lose its survivor too, and these messages have no lineage in which to follow them.
    let last_void = voids.chain(facts.control.lineage_changes(log.vbucket)).max();
    for entry in unplaced.into_iter().filter(|entry| last_void.is_none() || entry.invoked > last_void) {
        if !facts.finals.iter().any(|done| entry.settled <= Some(done.subscribed)) {
            coverage.expect(false);
            continue;
        }
        let at = entry.settled.unwrap_or_default();
        findings.add(Kind::Lost, at, || {
            let (message, vbucket) = (entry.message, log.vbucket);
            let what = format!("message {message} of vbucket {vbucket}: acked as a duplicate, and no reader got it");
            Finding::new(Kind::Lost, at, what).with("acked", entry.origin)
        });
    }
}

/// Reports a violation when a vbucket started again with an empty log, although a process with all committed messages
/// was alive. The empty log can belong to a new lineage or a new cluster. The recorded ISR changes show which processes
/// had the messages.
pub(super) fn judge_changes(facts: &Facts, findings: &mut Findings) {
    for (cluster, vbucket, versions) in facts.control.vbuckets() {
        let is_void = |lineage| {
            let is_held = facts.control.was_held(cluster, vbucket, lineage);
            !is_held || !facts.control.voids(cluster, vbucket, lineage, &facts.lives).is_empty()
        };
        for (before, after) in versions.iter().zip(versions.iter().skip(1)) {
            let (lineage, next) = (before.meta.lineage, after.meta.lineage);
            if next != lineage && !is_void(lineage) {
                findings.add(Kind::UnsignalledLineageChange, after.at, || {
                    let what = format!("vbucket {vbucket} went from lineage {lineage} to {next} while a holder lived");
                    given_up(after.at, what, before.origin, Some(after.origin)).near(facts.control.around(
                        cluster,
                        vbucket,
                        after.at,
                        &facts.lives,
                    ))
                });
            }
        }
        let Some(last) = versions.last().filter(|last| facts.is_replaced(cluster) && !is_void(last.meta.lineage))
        else {
            continue;
        };
        findings.add(Kind::UnsignalledLineageChange, last.at, || {
            let what = format!("vbucket {vbucket} went to another cluster while a holder lived");
            given_up(last.at, what, last.origin, None).near(facts.control.around(
                cluster,
                vbucket,
                last.at,
                &facts.lives,
            ))
        });
    }
    judge_clusters_of_clients(facts, findings);
}

fn given_up(at: Nanos, what: String, before: Origin, after: Option<Origin>) -> Finding {
    Finding::new(Kind::UnsignalledLineageChange, at, what).with("before", before).maybe_with("after", after)
}

/// Reports each change of the cluster id as a violation, unless the test expects the loss of all replicas.
///
/// This is a fallback for histories without the control log. With that log, [`judge_changes`] makes a more precise
/// check.
fn judge_clusters_of_clients(facts: &Facts, findings: &mut Findings) {
    if !facts.control.is_empty() || facts.run.expect.total_loss {
        return;
    }
    let mut clusters = facts.clusters_since.clone();
    clusters.sort_unstable();
    for ((_, before), (at, after)) in clusters.iter().zip(clusters.iter().skip(1)) {
        findings.add(Kind::UnsignalledLineageChange, *at, || {
            let what = "another cluster took the place of the one before, and the run announced no loss";
            given_up(*at, what.to_owned(), *before, Some(*after))
        });
    }
}

/// Reports a change of this vbucket's lineage as a violation, unless the test expects the loss of all replicas.
///
/// This is a fallback for histories without the control log. With that log, [`judge_changes`] makes a more precise
/// check.
fn judge_changes_of_clients(log: &Log<'_>, told: &Told, facts: &Facts, findings: &mut Findings) {
    if !facts.control.is_empty() || facts.run.expect.total_loss {
        return;
    }
    let of_log = log.clusters().map(|(cluster, _)| cluster);
    let clusters: BTreeSet<ClusterNo> = of_log.chain(told.by_cluster.keys().copied()).collect();
    for cluster in clusters {
        let entries = log.of_cluster(cluster);
        let told = told.by_cluster.get(&cluster).and_then(|told| told.lineages);
        let lineage = |entry: &Entry| entry.place.map(|place| place.lineage);
        let known = || entries.iter().filter_map(lineage);
        let oldest = known().chain(told.map(|(oldest, _)| oldest)).min();
        if known().chain(told.map(|(_, newest)| newest)).max() <= oldest {
            continue;
        }
        let later = entries.iter().find(|entry| lineage(entry) > oldest);
        let at = later.and_then(|entry| entry.settled).unwrap_or_default();
        findings.add(Kind::UnsignalledLineageChange, at, || {
            let what = format!("vbucket {} changed its lineage, and the run announced no loss", log.vbucket);
            let before = entries.first().filter(|entry| lineage(entry) == oldest).map(|entry| entry.origin);
            Finding::new(Kind::UnsignalledLineageChange, at, what)
                .maybe_with("before", before)
                .maybe_with("after", later.map(|entry| entry.origin))
        });
    }
}
