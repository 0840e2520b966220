//! A running group: passes the messages of its subscription to the [`Group`], and carries out the group's actions.

use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::time::Timestamp;
use broky_proto::v1::{Message, PushResponse};
use bytes::Bytes;

use crate::coordinator::calls::{Absences, JobCalls, Pauses, Seats, member};
use crate::coordinator::driver::{CallId, Context, Note, Step, Ticket};
use crate::coordinator::limits::{Facts, GroupRoom, Problems, backlog_bytes_max};
use crate::coordinator::reading::{LogReader, Need, take_delivery};
use crate::coordinator::requests::{Asked, Change, ChangeKind, JobsAsked, Order, OrderKind, Task};
use crate::coordinator::storage::{Batch, DeadLetters, Positions, Store};
use crate::group::Group;
use crate::members::REJOIN_MAX;
use crate::options::Mode;
use crate::outbox::Outbox;
use crate::record::BacklogRecord;

/// The longest interval between heartbeats to the members.
const HEARTBEAT_PERIOD: Duration = Duration::from_millis(900);
/// A pass over the jobs waits this long for a group that has just started to read the log.
const READ_WAIT: Duration = Duration::from_secs(2);
/// Heartbeats are due at multiples of this time, so that many groups share a wake-up of their worker.
const HEARTBEAT_GRID_NS: u64 = 100_000_000;

pub(crate) struct Running {
    pub(crate) group: Group,
    pub(crate) seats: Seats,
    pub(crate) jobs: JobCalls,
    pub(crate) reader: LogReader,
    pub(crate) store: Store,
    pub(crate) room: GroupRoom,
    pub(crate) problems: Problems,
    /// Whether this coordinator has created the group without a predecessor, and has served no call yet.
    pub(crate) is_new: bool,
    dead_letters: DeadLetters,
    pauses: Pauses,
    absences: Absences,
    out: Outbox,
    heartbeat_at: Timestamp,
}

impl Running {
    pub(crate) fn new(group: Group, positions: Positions) -> Self {
        Self {
            store: Store::new(group.epoch(), positions),
            group,
            seats: Seats::default(),
            jobs: JobCalls::default(),
            reader: LogReader::default(),
            room: GroupRoom::default(),
            problems: Problems::default(),
            is_new: false,
            dead_letters: DeadLetters::new(),
            pauses: Pauses::default(),
            absences: Absences::default(),
            out: Outbox::default(),
            heartbeat_at: Timestamp::default(),
        }
    }

    pub(crate) fn handle_delivery(&mut self, cx: &mut Context<'_>, delivery: Result<Bytes, Refusal>) {
        if let Err(refusal) = delivery.and_then(|delivery| self.take_delivery(cx, delivery)) {
            cx.note(if self.reader.has_begun() { Note::ReadsAgain(refusal) } else { Note::NoSource(refusal) });
            self.reader.close(cx);
        }
    }

    pub(crate) fn take_delivery(&mut self, cx: &mut Context<'_>, delivery: Bytes) -> Result<(), Refusal> {
        self.group.set_clock(cx.clock);
        let summary = take_delivery(cx, &mut self.group, delivery)?;
        self.reader.note_delivery(cx.now(), &summary);
        self.room.arrived_bytes += summary.bytes;
        Ok(())
    }

    pub(crate) fn handle_pushed(&mut self, cx: &mut Context<'_>, id: Ticket, outcome: &Result<PushResponse, Refusal>) {
        self.dead_letters.handle_pushed(cx, &mut self.group, id, outcome);
        if let Err(refusal) = self.store.handle_pushed(cx, &mut self.group, id, outcome)
            && self.store.is_first_failure()
        {
            cx.note(Note::NotStored(refusal));
        }
    }

    /// Whether a join must wait until the absent member of an exclusive group has returned or left. It may be that member's restart.
    ///
    /// Receipts, seeks and other calls on jobs wait too, until a new coordinator knows their states.
    pub(crate) fn delays(&self, asked: &Asked, waited: Duration) -> bool {
        if let Asked::Jobs(JobsAsked {
            task: Task::Get(_) | Task::Order(Order { kind: OrderKind::Cancel(_), .. }),
            ..
        }) = asked
        {
            return self.group.membership().is_awaiting();
        }
        if let Asked::Jobs(JobsAsked { task: Task::Scan(_) | Task::Count, .. })
        | Asked::Change(Change { kind: ChangeKind::Seek { .. }, .. }) = asked
        {
            return self.group.membership().is_awaiting()
                || !self.reader.has_read_history() && self.group.wants_more() && waited < READ_WAIT;
        }
        if let Asked::Jobs(JobsAsked { task: Task::Settle { receipts, .. }, .. }) = asked {
            return waited < REJOIN_MAX + READ_WAIT && receipts.iter().any(|(lease, _)| self.group.is_unread(*lease));
        }
        let is_new = matches!(asked, Asked::Join(joining) if self.group.membership().find(joining.join.id).is_none());
        is_new && self.group.options().mode == Mode::Exclusive && !self.absences.is_empty()
    }

    /// Whether a call must wait, because it would confirm a new group whose gate a node may lack.
    ///
    /// A group ends its history only when the nodes have its gate. So the next coordinator knows from the records whether to wait.
    pub(crate) fn awaits_gates(&self, asked: &Asked) -> bool {
        let is_member = matches!(asked, Asked::Join(it) if self.group.membership().find(it.join.id).is_some());
        asked.may_create()
            && !is_member
            && self.group.timeline().history_until().is_some()
            && !self.room.has_gates(&self.group)
    }

    pub(crate) fn handle_request(&mut self, cx: &mut Context<'_>, call: CallId, request: Bytes) {
        if !self.absences.contains(call)
            && member::handle_request(cx, &mut self.group, &mut self.seats, call, request) == member::After::NodeStops
        {
            self.absences.handle_call_end(cx, (&mut self.group, &mut self.seats), call, None, true);
        }
    }

    /// Gives the group the present time and its present limits.
    pub(crate) fn refresh(&mut self, cx: &mut Context<'_>) {
        let has_members = self.has_members();
        let room = self.room.limits(cx, &self.group, has_members);
        self.group.set_room(room);
        self.group.set_crowded(cx.now(), cx.host.is_crowded());
        self.group.set_clock(cx.clock);
    }

    /// Handles a call that has ended without a leave.
    pub(crate) fn end_call(&mut self, cx: &mut Context<'_>, call: CallId, refusal: Option<Refusal>) {
        self.pauses.notice(cx, &mut self.group, &mut self.absences);
        self.jobs.handle_call_end(cx, &mut self.group, call);
        let is_excused = self.pauses.is_catching_up(cx.now());
        self.absences.handle_call_end(cx, (&mut self.group, &mut self.seats), call, refusal, is_excused);
    }

    /// Begins to store the first records of a new group, after the request with `removal`. Then removes the record `last`.
    pub(crate) fn store_start(&mut self, cx: &mut Context<'_>, removal: Vec<Message>, last: Option<String>) {
        self.flush(cx);
        self.out.settled.extend(last.map(|name| BacklogRecord { name, payload: Bytes::new() }));
        self.store.add(cx, &self.group, removal, &mut self.out);
    }

    /// Sends assigned messages to the members, stores the group's state, pushes its dead letters, and reads on. Returns the
    /// time of the next turn.
    pub(crate) fn turn(&mut self, cx: &mut Context<'_>) -> Timestamp {
        let now = cx.now();
        self.pauses.notice(cx, &mut self.group, &mut self.absences);
        self.refresh(cx);
        self.seats.excuse_wait(cx, &mut self.group);
        let has_ticked = self.heartbeat_at <= now;
        if has_ticked {
            self.tick(cx);
        }
        self.absences.expire(cx, &mut self.group, &mut self.seats);
        self.group.handle_timeout(now);
        cx.observe(Step::TimedOut, &self.group);
        let has_unread = !self.reader.has_read_history() || !self.group.wants_more();
        self.jobs.follow_recalls(cx, &mut self.group);
        self.jobs.scan(cx, &mut self.group, has_unread);
        let batch = Batch::next_of(&self.group);
        self.flush(cx);
        if self.out.has_records() {
            self.store.add(cx, &self.group, Vec::new(), &mut self.out);
        }
        let jobs_at = self.jobs.turn(cx, &mut self.group, batch, &mut self.out);
        self.seats.respond(cx, &self.group, batch, &mut self.out);
        self.dead_letters.add(batch, &mut self.out.dead_letters);
        let timers = [
            jobs_at,
            self.store.share(cx, &mut self.group),
            self.store.turn(cx, false),
            self.dead_letters.turn(cx, &self.group),
            self.reader.turn(cx, &self.group),
            self.absences.next_timeout(),
            self.group.next_timeout(),
        ];
        self.room.report(cx, &self.group, self.reader.has_begun(), &self.problems.cure);
        let may_sleep = has_ticked && self.is_unused() && self.is_settled();
        let sleep_end = may_sleep.then(|| self.group.progress().idle_refresh_at(cx.settings.idle_max));
        let tick_at = sleep_end.unwrap_or_default().max(self.heartbeat_at);
        self.pauses.end_turn(now, timers.into_iter().flatten().fold(tick_at, Timestamp::min), &self.group)
    }

    pub(crate) fn need(&self) -> Need {
        self.reader.need(self.has_members())
    }

    /// Ends the calls of the members, and the subscription.
    pub(crate) fn end(&mut self, cx: &mut Context<'_>, refusal: &Refusal) {
        self.seats.end(cx, refusal);
        self.jobs.end(cx, refusal);
        self.reader.close(cx);
        self.room.end(cx);
    }

    /// For how long the group has had no members. `None` when it has members or messages.
    pub(crate) fn unused_for(&self, now: Timestamp) -> Option<Duration> {
        self.group.idle_for(now).filter(|_| self.is_unused())
    }

    fn has_members(&self) -> bool {
        !self.seats.is_empty() || self.group.membership().has_takers()
    }

    fn is_unused(&self) -> bool {
        !self.has_members() && self.group.is_stored() && self.group.jobs().is_empty()
    }

    /// Whether the group has nothing to watch or report until its next input.
    fn is_settled(&self) -> bool {
        self.reader.has_caught_up() && self.problems.is_empty() && !self.room.has_demand() && !self.jobs.trail.is_kept()
    }

    fn flush(&mut self, cx: &mut Context<'_>) {
        if self.reader.has_read_history() && self.room.has_gates(&self.group) && self.group.end_history() {
            cx.observe(Step::HistoryEnded, &self.group);
        }
        self.group.flush(cx.now(), &mut self.out);
        cx.observe(Step::Flushed(&self.out), &self.group);
    }

    /// Does the work that is due once per heartbeat.
    fn tick(&mut self, cx: &mut Context<'_>) {
        self.heartbeat_at = Timestamp(cx.now().plus(HEARTBEAT_PERIOD).0 / HEARTBEAT_GRID_NS * HEARTBEAT_GRID_NS);
        self.group.shrink();
        self.jobs.trail.expire(cx.now());
        if self.group.jobs().is_empty() {
            self.out = Outbox::default();
        }
        self.group.refresh_clock(cx.now(), cx.settings.idle_max);
        let facts = Facts {
            backlog_bytes_max: backlog_bytes_max(cx.settings, self.group.options()),
            is_reading: self.reader.is_healthy(),
            dead_letter_failure: self.dead_letters.failure.as_deref(),
        };
        self.problems.check(cx, &self.group, &facts);
        self.seats.send_heartbeats(cx);
    }
}
