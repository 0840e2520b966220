//! Follows one reader through one vbucket, session by session, and finds the offsets that it skipped. A *session* is
//! one subscription stream.
//!
//! A reader has a position: its next offset. Deliveries, gap notices and the broker's position reports move it. If the
//! position moves over offsets without a delivery or a gap notice, the reader *passes* these offsets. Whether this is a
//! violation depends on the messages at these offsets.
//!
//! A session that resumes continues at the reader's position, so the checker also notices a loss between two sessions.
//! A session that does not resume begins without a position.
//!
//! The hard case is a resumed session that starts later than requested. For example, a reader resumes at offset 10, and
//! the broker confirms the session at 50. The gap notice for 10 to 49 can be recorded before or after the confirmation.
//! To avoid reporting a false skip, the checker applies the confirmed offset only at the next record that is not a gap
//! notice.

use broky_proto::id::{Epoch, Lineage, Offset};
use broky_ring::lineage::lineage_base;

use super::caught_up::{self, Stretch};
use super::compact::{Entry, Step, StepKind};
use super::facts::Facts;
use super::filter::{Filter, Matches};
use super::finding::{Finding, Findings};
use super::kind::Kind;
use super::offsets::offset_of;
use super::sessions::{Begin, Session};
use super::told::{FinalSpan, Pass, Ranges, Told, ToldOf};
use super::vbucket::Log;
use crate::history::{GapReason, ReaderRole};

/// Follows one reader through one vbucket. `steps` are the reader's records about this vbucket, in their order.
pub(super) fn walk(
    steps: &[Step],
    log: Log<'_>,
    facts: &Facts,
    matches: &mut Matches,
    told: &mut Told,
    findings: &mut Findings,
) {
    for of_cluster in steps.chunk_by(|one, other| one.cluster == other.cluster) {
        let Some(first) = of_cluster.first() else { continue };
        let entries = log.of_cluster(first.cluster);
        let told = told.by_cluster.entry(first.cluster).or_default();
        let mut walk =
            Walk { entries, facts, matches, told, findings, stand: None, claim: None, views: Views::default() };
        for of_session in of_cluster.chunk_by(|one, other| one.session == other.session) {
            walk.session(of_session);
        }
        walk.end();
    }
}

struct Walk<'a> {
    /// The messages that one cluster stored in this vbucket, sorted by offset.
    entries: &'a [Entry],
    facts: &'a Facts,
    matches: &'a mut Matches,
    told: &'a mut ToldOf,
    findings: &'a mut Findings,
    /// The reader's position. `None` while the position is unknown.
    stand: Option<Stand<'a>>,
    /// The start offset that the broker confirmed for a resumed session, if it is ahead of the reader's position. The
    /// checker delays moving the position there, because gap notices for the offsets in between may still follow.
    claim: Option<(Step, Offset)>,
    views: Views,
}

struct Stand<'a> {
    next: Offset,
    /// The reader's progress over time, which shows whether it caught up fast enough. It continues across resumed
    /// sessions.
    stretch: Stretch<'a>,
}

/// The epoch and the high watermark that a session's deliveries last reported. Each is stored with its lineage, because
/// the checker compares values only within a lineage.
#[derive(Default)]
struct Views {
    epoch: Option<(Lineage, Epoch)>,
    hw: Option<(Lineage, Offset)>,
}

impl<'a> Walk<'a> {
    fn session(&mut self, steps: &[Step]) {
        let Some(first) = steps.first() else { return };
        let Some(session) = self.facts.sessions.session(first.reader, first.session) else { return };
        self.settle_claim();
        self.views = Views::default();
        if session.begin == Begin::Anew {
            self.end();
        }
        for step in steps {
            self.told.see(step.lineage);
            self.step(session, step);
        }
    }

    fn step(&mut self, session: &'a Session, step: &Step) {
        match step.what {
            StepKind::Resume(offset) => {
                self.move_to(session, step, offset);
                // Also move the position backward, which `move_to` never does. A reader may resume at an earlier
                // offset, for example when it crashed before it saved its position.
                if let Some(stand) = &mut self.stand {
                    stand.next = offset;
                }
            }
            StepKind::Confirmed(offset) => match &self.stand {
                Some(stand) if offset > stand.next => self.claim = Some((*step, offset)),
                Some(_) => {}
                None => self.move_to(session, step, offset),
            },
            StepKind::Advance(offset) => {
                self.settle_claim();
                self.move_to(session, step, offset);
            }
            StepKind::Gap { from, to, reason } => self.gap(session, step, (from, to), reason),
            StepKind::Deliver { offset, epoch, hw } => {
                self.settle_claim();
                self.deliver(session, step, offset);
                self.view(step, offset, epoch, hw);
            }
        }
    }

    fn settle_claim(&mut self) {
        let Some((step, offset)) = self.claim.take() else { return };
        if let Some(session) = self.facts.sessions.session(step.reader, step.session) {
            self.move_to(session, &step, offset);
        }
    }

    fn deliver(&mut self, session: &'a Session, step: &Step, offset: Offset) {
        if let Some(stand) = self.stand.as_ref().filter(|stand| offset < stand.next) {
            let next = stand.next;
            let name = || self.facts.sessions.name(step.reader, step.session);
            self.findings.add(Kind::Reorder, step.at, || {
                let what = format!("{}: offset {offset} of vbucket {} after {next}", name(), step.vbucket);
                Finding::new(Kind::Reorder, step.at, what).with("delivered", step.origin)
            });
            return;
        }
        self.move_to(session, step, offset);
        self.reach(step, offset.plus(1));
    }

    fn gap(&mut self, session: &'a Session, step: &Step, (from, to): (Offset, Offset), reason: GapReason) {
        self.move_to(session, step, from);
        self.reach(step, to);
        self.told.gap(step, (from, to), reason);
    }

    /// Moves the reader's position forward to an offset. Records that the reader skipped the offsets in between.
    fn move_to(&mut self, session: &'a Session, step: &Step, to: Offset) {
        match &self.stand {
            Some(stand) if to > stand.next => {
                let from = stand.next;
                self.pass(session, step, from, to);
                self.reach(step, to);
            }
            Some(_) => {}
            None => self.stand = Some(Stand { next: to, stretch: Stretch::new(session, step, to) }),
        }
    }

    fn reach(&mut self, step: &Step, next: Offset) {
        if let Some(stand) = &mut self.stand {
            stand.next = stand.next.max(next);
            stand.stretch.reach(stand.next, step);
        }
    }

    fn pass(&mut self, session: &Session, step: &Step, from: Offset, to: Offset) {
        let is_dump = session.role == ReaderRole::Dump;
        let is_across = from < lineage_base(step.lineage) && lineage_base(step.lineage) <= to;
        let mut pass = Pass { from, to, wanted: 0, is_across, is_dump, step: *step };
        let mut unknown = Unknown { next: from, ranges: Ranges::default() };
        for entry in self.between(from, to) {
            unknown.skip_to(entry);
            // Count a skipped message only if an acknowledgement or a delivery proves that it was committed. A message
            // that appears only in a dump of a node's log may be uncommitted, so a reader may skip it.
            let is_committed = entry.place.is_some_and(|place| place.acked.is_some() || place.seen.is_some());
            let (filters, keys) = (&self.facts.sessions.filters, &self.facts.keys);
            if is_committed && self.matches.wants(filters, keys, session.filter, entry) {
                pass.wanted += 1;
            }
        }
        unknown.ranges.add(unknown.next, to);
        self.told.is_change_untold |= is_across && !is_dump;
        if is_across || pass.wanted > 0 {
            self.told.pass(pass);
        } else if self.is_everything(session) {
            for (from, to) in unknown.ranges.iter() {
                self.told.pass_unknown(Pass { from, to, ..pass });
            }
        }
    }

    fn between(&self, from: Offset, to: Offset) -> &'a [Entry] {
        let first = self.entries.partition_point(|entry| offset_of(entry) < Some(from));
        let end = self.entries.partition_point(|entry| offset_of(entry) < Some(to));
        self.entries.get(first..end).unwrap_or_default()
    }

    /// Reports an epoch or high watermark that goes back within a session. Also reports an uncommitted message: its
    /// offset is at or above the high watermark of its delivery.
    fn view(&mut self, step: &Step, offset: Offset, epoch: Epoch, hw: Option<Offset>) {
        let name = || self.facts.sessions.name(step.reader, step.session);
        let mut add = |kind: Kind, what: String| {
            self.findings.add(kind, step.at, || {
                let what = format!("{}: {what} in vbucket {}", name(), step.vbucket);
                Finding::new(kind, step.at, what).with("delivered", step.origin)
            });
        };
        if let Some(before) = newest(self.views.epoch, step.lineage).filter(|before| *before > epoch) {
            add(Kind::WentBack, format!("epoch {epoch} after {before}"));
        }
        self.views.epoch = Some((step.lineage, epoch));
        let Some(hw) = hw else { return };
        if offset >= hw {
            add(Kind::UncommittedSeen, format!("offset {offset} with high watermark {hw}"));
        }
        if let Some(before) = newest(self.views.hw, step.lineage).filter(|before| *before > hw) {
            add(Kind::WentBack, format!("high watermark {hw} after {before}"));
        }
        self.views.hw = Some((step.lineage, hw));
    }

    /// Checks that the reader has caught up in time, and then forgets the reader's position. Runs before each session
    /// that does not resume, and after the last record.
    fn end(&mut self) {
        self.settle_claim();
        let Some(Stand { next, stretch }) = self.stand.take() else { return };
        caught_up::judge(&stretch, next, self.entries, self.facts, self.matches, self.findings);
        if stretch.session.role == ReaderRole::Final && self.is_everything(stretch.session) {
            self.told.finals.push(FinalSpan {
                start: stretch.start,
                start_lineage: stretch.lineage,
                end: next,
                is_done: stretch.is_done(self.facts),
                subscribed: stretch.session.subscribed,
                origin: stretch.origin,
            });
        }
    }

    fn is_everything(&self, session: &Session) -> bool {
        self.facts.sessions.filters.filter(session.filter).is_some_and(Filter::is_everything)
    }
}

fn newest<T>(known: Option<(Lineage, T)>, lineage: Lineage) -> Option<T> {
    known.filter(|(of, _)| *of == lineage).map(|(_, value)| value)
}

/// Collects the offsets that the reader skipped and for which the history records no message.
struct Unknown {
    next: Offset,
    ranges: Ranges,
}

impl Unknown {
    fn skip_to(&mut self, entry: &Entry) {
        let Some(offset) = offset_of(entry) else { return };
        self.ranges.add(self.next, offset);
        self.next = self.next.max(offset.plus(1));
    }
}
