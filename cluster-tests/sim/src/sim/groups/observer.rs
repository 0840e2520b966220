//! Passes each step of a real coordinator to the model of its group ([`View`]), and to the rules.

use std::collections::BTreeMap;

use broky_group::{Assignment, BacklogRecord, Group, GroupName, Outbox, Step};
use broky_proto::time::Timestamp;
use broky_proto::v1::SettleKind;
use broky_ring::map::ClusterMap;

use super::Spec;
use crate::sim::checks::{Broken, Checks, Stored, View};
use crate::sim::crew::{self, Crew};
use crate::sim::desk::{Desk, Scene};
use crate::sim::shop::Shop;
use crate::sim::trace::Trace;
use crate::sim::worker::WorkerId;

pub(super) struct Observer<'a> {
    pub(super) at: WorkerId,
    /// The time on the node's own clock.
    pub(super) now: Timestamp,
    /// The node's cluster clock.
    pub(super) cluster_ns: i64,
    /// The time of the simulation.
    pub(super) time: Timestamp,
    /// Whether a pause of the worker has just ended, so that its input is unread.
    pub(super) has_just_resumed: bool,
    /// About the memory of all messages so far.
    pub(super) traffic_bytes: u64,
    pub(super) views: &'a mut BTreeMap<usize, View>,
    pub(super) checks: &'a mut Checks,
    pub(super) shop: &'a mut Shop,
    pub(super) desk: &'a mut Desk,
    pub(super) crew: &'a mut Crew,
    pub(super) specs: &'a mut [Spec],
    /// The newest map of the control plane.
    pub(super) map: &'a ClusterMap,
    pub(super) trace: &'a mut Trace,
    /// The first broken rule.
    pub(super) broken: Result<(), Broken>,
}

impl Observer<'_> {
    pub(super) fn observe(&mut self, name: &GroupName, step: Step<'_>, group: &Group) {
        if !matches!(
            step,
            Step::DeadLetterPushed(_)
                | Step::Message(_)
                | Step::Cursor(..)
                | Step::TimedOut
                | Step::Flushed(_)
                | Step::Started(_)
        ) {
            self.trace.say(self.time, || format!("group {name} at {}: {step:?}", self.at));
        }
        if name.as_str() == crew::GROUP {
            return self.observe_for_crew(&step, group);
        }
        if Desk::has_key(name.as_str().as_bytes()) {
            return self.observe_for_desk(name, &step, group);
        }
        let Some(number) = self.specs.iter().position(|spec| spec.name == *name) else {
            if let Step::Gap(vbucket, range) = step
                && !name.to_string().starts_with(crate::mqtt::SHARE)
            {
                self.shop.jobs.note_gap(vbucket, &range);
            }
            return;
        };
        let sound = self.follow(number, step, group).map_err(|(rule, words)| (rule, format!("group {name}: {words}")));
        if self.broken.is_ok() {
            self.broken = sound;
        }
    }

    fn observe_for_desk(&mut self, name: &GroupName, step: &Step<'_>, group: &Group) {
        let mut scene = Scene {
            at: self.at,
            time: self.time,
            node_time: self.now,
            horizon: self.checks.time_to_live.horizon(),
            map: self.map,
            coverage: &mut self.checks.coverage.desk,
        };
        if self.broken.is_ok() {
            self.broken = self.desk.observe(&mut scene, name, step, group);
        }
    }

    fn observe_for_crew(&mut self, step: &Step<'_>, group: &Group) {
        if self.broken.is_ok() {
            let coverage = &mut self.checks.coverage.crew;
            self.broken = self.crew.rules.observe((self.at.node, self.now), self.map, step, group, coverage);
        }
    }

    fn follow(&mut self, number: usize, step: Step<'_>, group: &Group) -> Result<(), Broken> {
        let view = self.views.entry(number).or_insert_with(|| View::new(group.options()));
        let (facts, coverage) = (&mut self.checks.groups, &mut self.checks.coverage.groups);
        match step {
            Step::Started(records) => return self.start(number, records, group),
            Step::Flushed(out) => return self.check_flush(number, out, group),
            Step::Message(incoming) => {
                self.checks.time_to_live.note_read(incoming);
                if view.handle_message(incoming) {
                    facts.note_skipped(number, incoming.vbucket, incoming.offset.0..incoming.offset.0 + 1);
                }
            }
            Step::Gap(vbucket, range) => {
                facts.note_lost(number, vbucket, range.start.0, range.end.0);
                view.handle_gap(vbucket, range.start.0, range.end.0);
            }
            Step::Cursor(vbucket, offset) => view.handle_cursor(vbucket, offset.0),
            Step::Joined(member, held) => {
                facts.note_joined(number, self.time, member);
                view.join(self.now, member, held, group, |held| facts.may_be_dead(number, held.vbucket, held.offset));
                if self.map.vbucket(self.specs[number].vbucket).is_some_and(|it| it.epoch == group.epoch()) {
                    self.checks.note_confirmed(number);
                }
            }
            Step::Left(member, begun) => view.leave(member, begun),
            Step::Settled(from, kind, vbucket, offset) => {
                let has_effect = from.epoch == group.epoch() && view.note_work(self.now, from.member, vbucket, offset);
                match kind {
                    SettleKind::AckTo => unreachable!("the client library settles each message on its own"),
                    SettleKind::Postpone => unreachable!("only the shop postpones"),
                    SettleKind::Repeat => unreachable!("only broky chaos repeats"),
                    SettleKind::Ack if view.ack(has_effect, (vbucket, offset), group)? => {
                        facts.check_acked(number, from.epoch, (vbucket, offset))?;
                        // Between two calls, the client library acknowledges the expired messages that it skips.
                        if !facts.is_settled(number, vbucket, offset.0) {
                            return self.checks.check_expired(number, vbucket, offset.0);
                        }
                    }
                    SettleKind::Nack | SettleKind::DeadLetter if has_effect => view.nack(from.member, vbucket, offset),
                    SettleKind::Ack | SettleKind::Nack | SettleKind::DeadLetter | SettleKind::Extend => {}
                }
            }
            Step::Expired(from, vbucket, offset) => {
                if from.epoch == group.epoch() && view.note_work(self.now, from.member, vbucket, offset) {
                    view.settle(vbucket, offset);
                    self.checks.check_expired(number, vbucket, offset.0)?;
                }
            }
            Step::GapConfirmed(from, vbucket, range) if from.epoch == group.epoch() => {
                view.confirm_gap(vbucket, &range)
            }
            Step::GapConfirmed(..) | Step::TakerHeard(_) | Step::Receipt(..) => {}
            Step::Returned(member, vbucket, offset) => {
                coverage.returned += 1;
                view.take_returned(member, vbucket, offset);
            }
            Step::Paused(pause) => {
                coverage.pauses += 1;
                view.postpone(self.now, pause);
            }
            Step::TimedOut if self.has_just_resumed => {
                return facts.check_late_after_pause(number, &view.handle_timeout(self.now));
            }
            Step::TimedOut => _ = view.handle_timeout(self.now),
            Step::DeadLetterPushed(letter) => return facts.check_pushed(number, group.epoch(), letter),
            Step::Ended => {
                coverage.idle_ends += 1;
                return facts.check_end(number, self.time, group.epoch());
            }
            Step::DeadLetter(vbucket, offset) => {
                coverage.dead_letters += 1;
                if view.is_dying(vbucket, offset) {
                    view.settle(vbucket, offset);
                }
            }
            Step::Updated => {
                coverage.changes += 1;
                view.update(group.options());
            }
            Step::HistoryEnded => view.end_history(),
            Step::Sought(seek) => {
                coverage.changes += 1;
                self.specs[number].has_sought = true;
                facts.note_seek(number, view, self.now, seek, group);
            }
        }
        Ok(())
    }

    fn start(&mut self, number: usize, records: &[BacklogRecord], group: &Group) -> Result<(), Broken> {
        let found = Stored::of(records.iter().map(|record| (record.name.as_str(), &record.payload)));
        let epoch = group.epoch();
        self.trace.say(self.time, || {
            format!("{} coordinates group {number} in epoch {epoch}, from {:?}", self.at, found.progress)
        });
        let mut view = View::new(group.options());
        if found.roster.is_some() {
            self.checks.coverage.groups.take_overs += 1;
            self.checks.coverage.groups.restored += found.saved().count() as u64;
            view.take_over(self.now, &found, group);
        } else if records.iter().any(|record| record.name == "ended") {
            view.follow_loss();
        }
        self.views.insert(number, view);
        self.checks.groups.note_started(number, self.time, epoch);
        // A worker with an outdated map can start a group after the vbucket has moved on. It may find old records, but cannot
        // store any, because its epoch is fenced.
        let is_current = self.map.vbucket(self.specs[number].vbucket).is_some_and(|vbucket| vbucket.epoch == epoch);
        if is_current { self.checks.groups.check_found(number, &found) } else { Ok(()) }
    }

    fn check_flush(&mut self, number: usize, out: &Outbox, group: &Group) -> Result<(), Broken> {
        let view = self.views.get_mut(&number).unwrap();
        for (vbucket, offset) in view.missing(group) {
            if view.has_succeeded(vbucket, offset) {
                view.settle(vbucket, offset);
            } else if self.checks.time_to_live.seems_expired(vbucket, offset, self.cluster_ns) {
                view.settle(vbucket, offset);
                self.checks.check_expired(number, vbucket, offset.0)?;
            }
        }
        out.assignments.iter().try_for_each(|it| self.checks.check_fresh(it.vbucket, it.offset.0, self.time))?;
        let (facts, coverage) = (&mut self.checks.groups, &mut self.checks.coverage.groups);
        for assigned in &out.assignments {
            let Assignment { member, vbucket, offset, .. } = assigned;
            self.trace.say(self.time, || format!("group {number} assigns {vbucket:?}, {offset:?} to {member:?}"));
            view.assign(self.now, assigned)?;
            facts.note_assigned(number, *vbucket, *offset);
            coverage.redelivered += u64::from(assigned.attempt > 1);
        }
        coverage.dropped += facts.check_backlog(number, view, group)?;
        for (_, vbucket, gap) in &out.gaps {
            coverage.gaps_sent += 1;
            view.report_gap(*vbucket, *gap)?;
        }
        view.check_shares(self.now, out, group)?;
        if out.has_cursors {
            view.check_cost(self.now, self.traffic_bytes)?;
        }
        facts.note_failures(number, view);
        for letter in &out.dead_letters {
            facts.check_dead_letter(number, view, letter)?;
            facts.note_decided(number, group.epoch(), letter);
            view.note_dying(letter.vbucket, letter.offset);
        }
        Ok(())
    }
}
