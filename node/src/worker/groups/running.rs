//! A running group: its state, and the task that reads its messages, sends them to members, and stores its progress.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use broky_group::{BacklogRecord, Group, GroupName, MemberId, Outbox};
use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::id::{Epoch, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::{ConsumeResponse, Heartbeat, Joined};
use broky_shard::ReaderId;
use bytes::Bytes;
use tokio::sync::Notify;
use tokio::task::spawn_local;

use super::call::ResponseSender;
use super::deliveries::{Source, is_expired, take_delivery};
use super::join::{Joining, check_access, of_join};
use super::problems::{Facts, Problems};
use super::records::Positions;
use super::room::Share;
use super::seats::{CallId, Seats, definition};
use crate::worker::{Worker, now_unix_ns};

/// The interval between heartbeats to the members. A member with unread responses gets no heartbeat.
const HEARTBEAT_PERIOD: Duration = Duration::from_millis(900);
/// The minimum time between two attempts to reopen the subscription from which the group reads its messages.
const REOPEN_PERIOD: Duration = Duration::from_millis(100);
/// How often [`Running::until_stored`] checks its condition.
const STORED_PERIOD: Duration = Duration::from_millis(5);

/// A group that this worker coordinates.
pub(super) struct Running {
    pub(super) name: GroupName,
    /// The vbucket in which the group stores its options, members and progress.
    pub(super) vbucket: VBucketId,
    /// The epoch in which this node leads `vbucket`.
    pub(super) epoch: Epoch,
    state: RefCell<State>,
    /// Wakes [`Worker::run_group`] when `state` has changed.
    changed: Notify,
}

pub(super) struct State {
    pub(super) group: Group,
    pub(super) seats: Seats,
    pub(super) share: Share,
    pub(super) problems: Problems,
    /// The subscription with which the group reads.
    pub(super) source: Option<ReaderId>,
    /// Whether the subscription has outdated patterns or positions.
    pub(super) must_reopen: bool,
    positions: Positions,
    out: Outbox,
    /// Whether the group may hold messages with a time to live.
    has_ttl: bool,
    heartbeat_at: Timestamp,
    /// Why the group has ended. `None` while the group runs.
    end: Option<Refusal>,
}

impl Running {
    pub(super) fn new(name: GroupName, vbucket: VBucketId, group: Group, positions: Positions) -> Self {
        let epoch = group.epoch();
        let state = State {
            has_ttl: group.record_bytes() > 0,
            group,
            seats: Seats::default(),
            share: Share::default(),
            problems: Problems::default(),
            source: None,
            must_reopen: false,
            positions,
            out: Outbox::default(),
            heartbeat_at: Timestamp::default(),
            end: None,
        };
        Self { name, vbucket, epoch, state: RefCell::new(state), changed: Notify::new() }
    }

    /// Adds a member, and sends it the `Joined` response.
    pub(super) fn join(
        &self,
        worker: &Worker,
        Joining { mut join, rejoin, rights, .. }: Joining,
        responses: ResponseSender,
    ) -> Result<(MemberId, CallId), Refusal> {
        self.check_running()?;
        let State { group, seats, .. } = &mut *self.state.borrow_mut();
        check_access(&self.name, rights.as_ref(), group.options())?;
        let (id, seeks) = (join.id, group.timeline().seeks);
        if let Some(seen_seeks) = rejoin {
            join.options = broky_group::Stated::default();
            join.held.retain(|_| seen_seeks == seeks);
        }
        group.join(worker.peers.now(), join).map_err(|error| of_join(&self.name, &error))?;
        let cluster_id = worker.shard.read().config().cluster.0.to_vec().into();
        // A client that does not know seeks takes one for a lost position, and so forgets its settlements too.
        let lineage = worker.peers.map().vbucket(self.vbucket).map(|vbucket| vbucket.lineage.0.wrapping_add(seeks));
        let (joined, definition) = (Some(Joined { epoch: self.epoch.0, cluster_id, lineage }), Some(definition(group)));
        // This send cannot fail, because the response queue of a new call is empty.
        let _ =
            responses.try_send(frame::encode(&ConsumeResponse { joined, definition, ..ConsumeResponse::default() }));
        self.changed.notify_one();
        Ok((id, seats.add(&self.name, id, responses, rights)))
    }

    /// Removes a member, unless it has connected again.
    pub(super) fn leave(&self, id: MemberId, call: CallId) {
        if self.look(|state| state.seats.is_current(id, call)) {
            self.change_state(|state| {
                state.seats.remove(id);
                state.group.leave(id);
            });
        }
    }

    /// Changes the group, and wakes its task, which then assigns messages and stores progress.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Group) -> T) -> T {
        self.change_state(|state| change(&mut state.group))
    }

    /// Like [`Running::change`], with access to the members' calls.
    pub(super) fn change_state<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        self.changed.notify_one();
        change(&mut self.state.borrow_mut())
    }

    pub(super) fn look<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&self.state.borrow())
    }

    /// Ends the group and the calls of its members. Its stored state remains, so it can start again.
    pub(super) fn end(&self, refusal: &Refusal) {
        self.change_state(|state| {
            state.end = Some(refusal.clone());
            state.seats.end(refusal);
        });
    }

    pub(super) fn is_over(&self) -> bool {
        self.state.borrow().end.is_some()
    }

    /// Fails with the reason why the group has ended.
    pub(super) fn check_running(&self) -> Result<(), Refusal> {
        self.state.borrow().end.clone().map_or(Ok(()), Err)
    }

    /// Since when the group has no members, in Unix nanoseconds. `None` when it has members or messages.
    pub(super) fn unused_since(&self) -> Option<i64> {
        let State { group, seats, .. } = &*self.state.borrow();
        let is_unused = seats.is_empty() && group.is_stored() && group.stats().messages_held == 0;
        Some(group.timeline().idle_since).filter(|since| is_unused && *since != 0)
    }

    /// Waits until the present state of the group is committed.
    ///
    /// # Errors
    /// The group has ended before that.
    pub(super) async fn until_stored(&self) -> Result<(), Refusal> {
        let (requested, _) = self.look(|state| state.group.batches());
        while !self.look(|state| state.group.is_stored() || state.group.batches().1 > requested) {
            self.check_running()?;
            tokio::time::sleep(STORED_PERIOD).await;
        }
        Ok(())
    }

    /// Sends assigned messages to the members, stores the group's state, and pushes its dead letters. Returns the group's
    /// memory in the node's budget, before and now.
    fn flush(self: &Rc<Self>, worker: &Rc<Worker>) -> (usize, usize) {
        let state = &mut *self.state.borrow_mut();
        let (now, room) = (worker.peers.now(), state.share.room(worker, &state.group, !state.seats.is_empty()));
        let is_reading = state.source.is_some_and(|source| worker.has_begun(source));
        state.group.set_room(room);
        if state.heartbeat_at <= now {
            state.heartbeat_at = now.plus(HEARTBEAT_PERIOD);
            let backlog_bytes_max = worker.backlog_bytes_max(state.group.options());
            state.tick(worker, &self.name, &Facts { backlog_bytes_max, may_save: room.may_save, is_reading });
        }
        state.group.handle_timeout(now);
        state.group.flush(now, &mut state.out);
        if state.drop_expired() | state.seats.respond(&self.name, &mut state.group, &mut state.out) {
            self.changed.notify_one();
        }
        if state.out.has_records() {
            let chunks = state.out.saved.iter().filter(|record| record.chunk_number().is_some());
            let chunks = chunks.map(|BacklogRecord { name, .. }| name.clone()).collect();
            let requests = state.positions.take_requests(&self.name, &mut state.out);
            spawn_local(worker.clone().keep_storing(self.clone(), requests, chunks));
        }
        if !state.out.dead_letters.is_empty() {
            spawn_local(worker.clone().push_dead_letters(self.clone(), std::mem::take(&mut state.out.dead_letters)));
        }
        state.share.report(worker, self, &state.group, is_reading)
    }

    fn take_delivery(&self, delivery: Bytes) -> Result<(), Refusal> {
        let state = &mut *self.state.borrow_mut();
        let taken = take_delivery(&mut state.group, delivery)?;
        state.has_ttl |= taken.has_ttl;
        state.share.arrived_bytes += taken.bytes;
        Ok(())
    }

    /// The next time at which the group has something to do.
    fn next_timeout(&self) -> Timestamp {
        let state = self.state.borrow();
        state.group.next_timeout().map_or(state.heartbeat_at, |next| next.min(state.heartbeat_at))
    }
}

impl State {
    /// Does the work that is due once per heartbeat.
    fn tick(&mut self, worker: &Worker, name: &GroupName, facts: &Facts) {
        let clock = worker.clock();
        self.group.set_clock(clock);
        if self.has_ttl {
            self.group.expire_oldest(|body| is_expired(body, clock.unix_ns));
        }
        self.problems.check(clock.now, name, &self.group, facts);
        let heartbeat = Some(Heartbeat { map_version: worker.peers.map().version().0 });
        self.seats.send_heartbeat(&ConsumeResponse { heartbeat, ..ConsumeResponse::default() });
    }

    /// Settles assigned messages that are past their time to live, instead of sending them. Returns true if a message
    /// had expired: the group can then assign another message in its place.
    fn drop_expired(&mut self) -> bool {
        if !self.has_ttl || self.out.assignments.is_empty() {
            return false;
        }
        let now = now_unix_ns();
        let expired = self.out.assignments.extract_if(.., |message| is_expired(&message.body, now));
        expired.map(|message| self.group.expire(message.member, message.vbucket, message.offset)).count() > 0
    }
}

impl Worker {
    /// Runs a group until it ends. `source` is the subscription with which the group reads. While `source` is `None`,
    /// this task tries to open a subscription that resumes where the group stopped reading.
    pub(super) async fn run_group(self: Rc<Self>, group: Rc<Running>, mut source: Option<Source>) {
        let mut reopen_at = Timestamp::default();
        while !group.is_over() {
            if std::mem::take(&mut group.state.borrow_mut().must_reopen) {
                (source, reopen_at) = (None, Timestamp::default());
            }
            let now = self.peers.now();
            if source.is_none() && reopen_at <= now {
                let opened = Source::resume(&self, &group.name, &group.state.borrow().group);
                source = opened.inspect_err(|refusal| tracing::debug!(group = %group.name, %refusal, "no source")).ok();
                reopen_at = now.plus(REOPEN_PERIOD);
            }
            group.state.borrow_mut().source = source.as_ref().map(Source::id);
            let next = if source.is_none() { group.next_timeout().min(reopen_at) } else { group.next_timeout() };
            let wants_more = group.look(|state| state.group.wants_more());
            // Reading comes first. Busy members change the group all the time, and the log does not wait.
            let delivery = tokio::select! {
                biased;
                delivery = next_delivery(source.as_ref()), if wants_more => Some(delivery),
                () = group.changed.notified() => None,
                () = tokio::time::sleep(next.since(now)) => None,
            };
            if group.is_over() {
                break;
            }
            let has_read = delivery.is_some();
            if let Some(delivery) = delivery.filter(|_| !group.look(|state| state.must_reopen))
                && let Err(refusal) = delivery.and_then(|delivery| group.take_delivery(delivery))
            {
                tracing::info!(group = %group.name, %refusal, "a group reads again from its position");
                source = None;
            }
            let (before, heap_bytes) = group.flush(&self);
            self.count_heap(before, heap_bytes);
            if has_read {
                // Let the tasks of members and other connections run before the next delivery.
                tokio::task::yield_now().await;
            }
        }
        let heap_bytes = group.state.borrow_mut().share.end();
        self.count_heap(heap_bytes, 0);
    }
}

async fn next_delivery(source: Option<&Source>) -> Result<Bytes, Refusal> {
    match source {
        Some(source) => source.next().await,
        None => std::future::pending().await,
    }
}
