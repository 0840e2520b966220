//! The two steps that a coordinator repeats in a turn: it carries out the actions of its group, and reads on.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_delivery::Poll;
use broky_group::{MemberId, Outbox};

use super::coordinator::{REOPEN_PERIOD, Running};
use super::deliveries::Response;
use super::pushes::{Content, Push};
use crate::sim::worker::WorkerId;
use crate::sim::world::World;

/// The interval between two heartbeats to each member.
const HEARTBEAT_PERIOD: Duration = Duration::from_millis(900);

impl World {
    /// Carries out all actions that the group requests, and checks them.
    pub(super) fn flush_group(&mut self, at: WorkerId, group: usize, running: &mut Running) {
        let (now, mut out) = (self.clock(at), Outbox::default());
        running.group.flush(now, &mut out);
        let mut responses = BTreeMap::<MemberId, Response>::new();
        for assigned in out.assignments.drain(..) {
            let sound = running.view.assign(now, &assigned);
            self.judge_group(group, sound);
            self.checks.coverage.groups.redelivered += u64::from(assigned.attempt > 1);
            responses.entry(assigned.member).or_default().push(&assigned);
        }
        match self.checks.groups.check_backlog(group, &mut running.view, &running.group) {
            Ok(dropped) => self.checks.coverage.groups.dropped += dropped,
            Err(broken) => self.judge_group(group, Err(broken)),
        }
        for (member, vbucket, gap) in out.gaps.drain(..) {
            self.checks.coverage.groups.gaps_sent += 1;
            let sound = running.view.report_gap(vbucket, gap);
            self.judge_group(group, sound);
            responses.entry(member).or_default().push_gap(vbucket, gap);
        }
        if running.heartbeat_at <= now {
            running.heartbeat_at = now.plus(HEARTBEAT_PERIOD);
            for member in running.members.keys() {
                responses.entry(*member).or_default();
            }
        }
        for (member, response) in responses {
            let frame = response.into_frame();
            self.pass_to_member(at, running.members[&member], Some(frame));
        }
        if out.has_records() {
            running.unsent = self.records_of(group, running, &mut out);
            self.push_next_records(at, group, running);
        }
        self.checks.groups.note_failures(group, &mut running.view);
        for letter in out.dead_letters {
            let sound = self.checks.groups.check_dead_letter(group, &running.view, &letter);
            self.judge_group(group, sound);
            running.view.note_dying(letter.vbucket, letter.offset);
            let request = self.dead_letter_of(group, &letter);
            let content = Content::DeadLetter(letter.vbucket, letter.offset);
            self.push_for_group(at, Push::new(group, running.group.epoch(), content, request));
        }
    }

    fn judge_group(&mut self, group: usize, sound: Result<(), (&'static str, String)>) {
        let name = &self.groups.all[group].name;
        let sound = sound.map_err(|(rule, words)| (rule, format!("group {name}: {words}")));
        self.judge(sound);
    }

    /// Reads the next delivery of the group's subscription. Returns false if no delivery is ready, or if the group
    /// accepts no more messages now.
    pub(super) fn read_next(&mut self, at: WorkerId, group: usize, running: &mut Running) -> bool {
        let now = self.clock(at);
        if running.source.is_none() && running.reopen_at <= now {
            running.reopen_at = now.plus(REOPEN_PERIOD);
            running.source = self.open_source(at, group, running);
        }
        let wants_more = if running.has_begun { running.group.wants_more() } else { !running.has_read };
        let Some(source) = running.source.filter(|_| wants_more) else { return false };
        match self.poll_subscription(at, source) {
            Poll::Frame(frame) => {
                running.has_read = true;
                self.take_read(group, running, frame);
                true
            }
            Poll::Pending => false,
            Poll::Yield => {
                self.give_turn(at, group, Duration::ZERO);
                false
            }
            Poll::Done | Poll::Ended(_) => {
                self.close_source(at, running);
                false
            }
        }
    }
}
