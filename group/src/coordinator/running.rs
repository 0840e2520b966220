//! A running group: passes the messages of its subscription to the [`Group`], and carries out the group's actions.

use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::time::Timestamp;
use broky_proto::v1::PushResponse;
use bytes::Bytes;

use super::Step;
use super::action::{CallId, Note, PushId};
use super::context::Context;
use super::dead_letters::DeadLetters;
use super::deliveries::take_delivery;
use super::member;
use super::pauses::Pauses;
use super::problems::{Facts, Problems};
use super::records::Positions;
use super::room::{Share, backlog_bytes_max};
use super::seats::Seats;
use super::source::Source;
use super::store::{Batch, Store};
use crate::backlog::BacklogRecord;
use crate::group::Group;
use crate::outbox::Outbox;

/// The interval between heartbeats to the members.
const HEARTBEAT_PERIOD: Duration = Duration::from_millis(900);

pub(super) struct Running {
    pub(super) group: Group,
    pub(super) seats: Seats,
    pub(super) source: Source,
    pub(super) store: Store,
    pub(super) share: Share,
    pub(super) problems: Problems,
    dead_letters: DeadLetters,
    pauses: Pauses,
    out: Outbox,
    heartbeat_at: Timestamp,
}

impl Running {
    pub(super) fn new(group: Group, positions: Positions) -> Self {
        Self {
            group,
            seats: Seats::default(),
            source: Source::default(),
            store: Store::new(positions),
            share: Share::default(),
            problems: Problems::default(),
            dead_letters: DeadLetters::default(),
            pauses: Pauses::default(),
            out: Outbox::default(),
            heartbeat_at: Timestamp::default(),
        }
    }

    pub(super) fn handle_delivery(&mut self, cx: &mut Context<'_>, delivery: Result<Bytes, Refusal>) {
        if let Err(refusal) = delivery.and_then(|delivery| self.take_delivery(cx, delivery)) {
            cx.note(if self.source.has_begun() { Note::ReadsAgain(refusal) } else { Note::NoSource(refusal) });
            self.source.close(cx);
        }
    }

    pub(super) fn take_delivery(&mut self, cx: &mut Context<'_>, delivery: Bytes) -> Result<(), Refusal> {
        self.source.note_delivery();
        self.share.arrived_bytes += take_delivery(cx, &mut self.group, delivery)?;
        Ok(())
    }

    pub(super) fn handle_pushed(&mut self, cx: &mut Context<'_>, id: PushId, outcome: &Result<PushResponse, Refusal>) {
        self.dead_letters.handle_pushed(cx, &mut self.group, id, outcome);
        if let Err(refusal) = self.store.handle_pushed(cx, &mut self.group, id, outcome)
            && self.store.is_first_failure()
        {
            cx.note(Note::NotStored(refusal));
        }
    }

    /// Removes a member whose call has ended without a leave.
    pub(super) fn end_call(&mut self, cx: &mut Context<'_>, call: CallId, refusal: Option<Refusal>) {
        self.pauses.notice(cx, &mut self.group);
        match self.seats.member_of(call) {
            Some(id) if self.pauses.is_catching_up(cx.now()) => {
                self.seats.remove(cx, id, refusal);
                self.group.disconnect(id);
                cx.observe(Step::Left(id, Some(&[])), &self.group);
            }
            Some(_) | None => member::lose(cx, &mut self.group, &mut self.seats, call, refusal),
        }
    }

    /// Begins to store the first records of a new group, after the request `removal`. Then removes the record `last`.
    pub(super) fn store_start(&mut self, cx: &mut Context<'_>, removal: Option<Bytes>, last: Option<String>) {
        self.flush(cx);
        self.out.settled.extend(last.map(|name| BacklogRecord { name, payload: Bytes::new() }));
        self.store.add(cx, removal, &mut self.out);
    }

    /// Sends assigned messages to the members, stores the group's state, pushes its dead letters, and reads on. Returns the
    /// time of the next turn.
    pub(super) fn turn(&mut self, cx: &mut Context<'_>) -> Timestamp {
        let now = cx.now();
        self.pauses.notice(cx, &mut self.group);
        let room = self.share.room(cx, &self.group, !self.seats.is_empty());
        self.group.set_room(room);
        self.group.set_clock(cx.clock);
        if self.heartbeat_at <= now {
            self.tick(cx, room.may_save);
        }
        self.group.handle_timeout(now);
        cx.observe(Step::TimedOut, &self.group);
        let batch = Batch::next_of(&self.group);
        self.flush(cx);
        self.seats.respond(cx, &self.group, &mut self.out);
        if self.out.has_records() {
            self.store.add(cx, None, &mut self.out);
        }
        self.dead_letters.add(batch, &mut self.out.dead_letters);
        let timers = [
            self.store.turn(cx, false),
            self.dead_letters.turn(cx, &self.group),
            self.source.turn(cx, &self.group),
            self.group.next_timeout(),
        ];
        self.share.report(cx, &self.group, self.source.has_begun());
        self.pauses.end_turn(now, timers.into_iter().flatten().fold(self.heartbeat_at, Timestamp::min), &self.group)
    }

    /// Ends the calls of the members, and the subscription.
    pub(super) fn end(&mut self, cx: &mut Context<'_>, refusal: &Refusal) {
        self.seats.end(cx, refusal);
        self.source.close(cx);
        self.share.end(cx);
    }

    /// For how long the group has had no members. `None` when it has members or messages.
    pub(super) fn unused_for(&self, now: Timestamp) -> Option<Duration> {
        let is_unused = self.seats.is_empty() && self.group.is_stored() && self.group.stats().messages_held == 0;
        self.group.idle_for(now).filter(|_| is_unused)
    }

    fn flush(&mut self, cx: &mut Context<'_>) {
        self.group.flush(cx.now(), &mut self.out);
        cx.observe(Step::Flushed(&self.out), &self.group);
    }

    /// Does the work that is due once per heartbeat.
    fn tick(&mut self, cx: &mut Context<'_>, may_save: bool) {
        self.heartbeat_at = cx.now().plus(HEARTBEAT_PERIOD);
        self.group.refresh_clock(cx.now(), cx.settings.idle_max);
        let facts = Facts {
            backlog_bytes_max: backlog_bytes_max(cx.settings, self.group.options()),
            may_save,
            is_reading: self.source.has_begun(),
            dead_letter_failure: self.dead_letters.failure.as_deref(),
        };
        self.problems.check(cx, &self.group, &facts);
        self.seats.send_heartbeats(cx);
    }
}
