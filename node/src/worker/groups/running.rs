//! A running group: its state, and the task that reads its messages, sends them to members, and stores its progress.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use broky_group::{DeadLetter, Group, GroupName, MemberId, Outbox};
use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::id::{Epoch, Lineage, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::{ConsumeResponse, ErrorCode, Heartbeat, Joined};
use broky_shard::ReaderId;
use bytes::Bytes;
use tokio::sync::Notify;
use tokio::task::spawn_local;

use super::call::ResponseSender;
use super::deliveries::{Response, Source, is_expired, take_delivery};
use super::join::{Joining, of_join, refusal};
use super::records::Positions;
use crate::worker::{Worker, now_unix_ns};

/// The interval between heartbeats to the members. A member with unread responses gets no heartbeat.
const HEARTBEAT_PERIOD: Duration = Duration::from_millis(900);
/// The minimum time between two attempts to reopen the subscription from which the group reads its messages.
const REOPEN_PERIOD: Duration = Duration::from_millis(100);
/// The worker stops a group that has had no members for this long. When a member joins later, the group restarts from
/// its stored state.
const IDLE_MAX: Duration = Duration::from_secs(30);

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

struct State {
    group: Group,
    positions: Positions,
    members: BTreeMap<MemberId, Connected>,
    next_call: CallId,
    out: Outbox,
    /// The number of dead letters that are not committed yet.
    dead_letters: usize,
    /// Bytes of the messages that the group held after its last flush.
    held_bytes: usize,
    /// Whether the group has read messages with a time to live.
    has_ttl: bool,
    /// The subscription with which the group reads.
    source: Option<ReaderId>,
    heartbeat_at: Timestamp,
    /// The last time at which the group had a member, or had something to store.
    busy_at: Timestamp,
    /// Why the group has ended. `None` while the group runs.
    end: Option<Refusal>,
}

/// Identifies a call of a member. When a member connects again, its new call replaces the old one.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct CallId(u64);

/// The open `Consume` call of a member. `next` collects the messages and gaps for the next response to the member.
struct Connected {
    call: CallId,
    responses: ResponseSender,
    next: Response,
}

impl Running {
    pub(super) fn new(name: GroupName, vbucket: VBucketId, group: Group, positions: Positions) -> Self {
        let epoch = group.epoch();
        let state = State {
            group,
            positions,
            members: BTreeMap::new(),
            next_call: CallId::default(),
            out: Outbox::default(),
            dead_letters: 0,
            held_bytes: 0,
            has_ttl: false,
            source: None,
            heartbeat_at: Timestamp::default(),
            busy_at: Timestamp::default(),
            end: None,
        };
        Self { name, vbucket, epoch, state: RefCell::new(state), changed: Notify::new() }
    }

    /// Adds a member, and sends it the `Joined` response.
    pub(super) fn join(
        &self,
        worker: &Worker,
        joining: Joining,
        responses: ResponseSender,
    ) -> Result<(MemberId, CallId), Refusal> {
        let state = &mut *self.state.borrow_mut();
        if let Some(end) = &state.end {
            return Err(end.clone());
        }
        let id = joining.join.id;
        state.group.join(worker.peers.now(), joining.join).map_err(|error| of_join(&self.name, &error))?;
        let cluster_id = worker.shard.read().config().cluster.0.to_vec().into();
        let lineage = worker.peers.map().vbucket(self.vbucket).map(|vbucket| vbucket.lineage.0);
        let joined = Some(Joined { epoch: self.epoch.0, cluster_id, lineage });
        // This send cannot fail, because the response queue of a new call is empty.
        let _ = responses.try_send(frame::encode(&ConsumeResponse { joined, ..ConsumeResponse::default() }));
        let call = state.next_call;
        state.next_call = CallId(call.0 + 1);
        let earlier = state.members.insert(id, Connected { call, responses, next: Response::default() });
        if let Some(earlier) = earlier {
            // The code must allow a retry. A join that the member has given up can arrive late through another node, and
            // then replaces the call that the member uses.
            let reason = "the member has joined again on another call".to_owned();
            earlier.responses.end(refusal(ErrorCode::NotReady, &self.name, reason));
        }
        self.changed.notify_one();
        Ok((id, call))
    }

    /// Removes a member, unless it has connected again.
    pub(super) fn leave(&self, id: MemberId, call: CallId) {
        if self.is_current(id, call) {
            let state = &mut *self.state.borrow_mut();
            state.members.remove(&id);
            state.group.leave(id);
            self.changed.notify_one();
        }
    }

    /// Whether the member is still connected with this call.
    pub(super) fn is_current(&self, id: MemberId, call: CallId) -> bool {
        self.state.borrow().members.get(&id).is_some_and(|member| member.call == call)
    }

    /// Changes the group, and wakes its task, which then assigns messages and stores progress.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Group) -> T) -> T {
        self.changed.notify_one();
        change(&mut self.state.borrow_mut().group)
    }

    /// Records that a dead letter is committed.
    pub(super) fn handle_dead_letter(&self, letter: &DeadLetter) {
        self.state.borrow_mut().dead_letters -= 1;
        self.change(|group| group.handle_dead_letter(letter.vbucket, letter.offset));
    }

    pub(super) fn dead_letter_key(&self) -> Bytes {
        self.state.borrow().group.options().dead_letter_key().to_owned().into()
    }

    /// Ends the group and the calls of its members. Its stored state remains, so it can start again.
    pub(super) fn end(&self, refusal: &Refusal) {
        let state = &mut *self.state.borrow_mut();
        state.end = Some(refusal.clone());
        std::mem::take(&mut state.members).into_values().for_each(|member| member.responses.end(refusal.clone()));
        self.changed.notify_one();
    }

    pub(super) fn is_over(&self) -> bool {
        self.state.borrow().end.is_some()
    }

    /// Sends assigned messages to the members, stores the group's state, and pushes its dead letters. Returns whether
    /// the group must reopen its subscription.
    fn flush(self: &Rc<Self>, worker: &Rc<Worker>) -> bool {
        let state = &mut *self.state.borrow_mut();
        let now = worker.peers.now();
        state.group.set_memory_short(!worker.may_read(state.held_bytes));
        state.group.handle_timeout(now);
        state.group.flush(now, &mut state.out);
        if state.drop_expired() | state.respond(worker, now, &self.name) {
            self.changed.notify_one();
        }
        if let Some(request) = state.positions.take_request(&self.name, &mut state.out) {
            spawn_local(worker.clone().keep_storing(self.clone(), request));
        }
        let dead_letters = std::mem::take(&mut state.out.dead_letters);
        if !dead_letters.is_empty() {
            state.dead_letters += dead_letters.len();
            spawn_local(worker.clone().push_dead_letters(self.clone(), dead_letters));
        }
        if !state.members.is_empty() || state.dead_letters > 0 || !state.group.is_stored() {
            state.busy_at = now;
        }
        let held_bytes = state.group.stats().message_bytes_held;
        worker.groups.note_held(std::mem::replace(&mut state.held_bytes, held_bytes), held_bytes);
        std::mem::take(&mut state.out.must_reopen)
    }

    fn take_delivery(&self, delivery: Bytes) -> Result<(), Refusal> {
        let state = &mut *self.state.borrow_mut();
        state.has_ttl |= take_delivery(&mut state.group, delivery)?;
        Ok(())
    }

    /// Whether the group should read the next delivery from its subscription. It must be below its own limits, and the
    /// memory limit that all groups of the worker share must allow the read.
    ///
    /// The group is not woken when another group frees memory. Its task checks again at the next heartbeat, at the
    /// latest.
    fn wants_more(&self, worker: &Worker) -> bool {
        let state = self.state.borrow();
        state.group.wants_more() && worker.may_read(state.held_bytes)
    }

    /// Calls `look` with the group's state and the id of the subscription with which the group reads.
    pub(super) fn look<T>(&self, look: impl FnOnce(&Group, Option<ReaderId>) -> T) -> T {
        let state = self.state.borrow();
        look(&state.group, state.source)
    }

    /// The next time at which the group has something to do.
    fn next_timeout(&self) -> Timestamp {
        let state = self.state.borrow();
        state.group.next_timeout().map_or(state.heartbeat_at, |next| next.min(state.heartbeat_at))
    }
}

impl State {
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

    /// Sends the assigned messages, gaps and heartbeats to the members. Removes each member that has a full response
    /// queue. Returns true if a member was removed: the group can then reassign that member's messages.
    fn respond(&mut self, worker: &Worker, now: Timestamp, name: &GroupName) -> bool {
        let mut slow = Vec::new();
        for message in self.out.assignments.drain(..) {
            // The lookup should always succeed, because the group assigns messages only to connected members.
            let Some(member) = self.members.get_mut(&message.member) else { continue };
            if !member.next.has_room(message.body.len()) && member.send().is_err() {
                slow.push(message.member);
            }
            member.next.push(message.body, message.attempt);
        }
        if !self.out.gaps.is_empty() {
            let lineages: BTreeMap<VBucketId, Lineage> =
                self.group.positions().map(|(vbucket, lineage, _)| (vbucket, lineage)).collect();
            for (id, vbucket, gap) in self.out.gaps.drain(..) {
                if let Some(member) = self.members.get_mut(&id) {
                    member.next.push_gap(vbucket, lineages.get(&vbucket).copied().unwrap_or_default(), gap);
                }
            }
        }
        for (id, member) in &mut self.members {
            if !member.next.is_empty() && member.send().is_err() {
                slow.push(*id);
            }
        }
        let has_removed = !slow.is_empty();
        for id in slow {
            if let Some(member) = self.members.remove(&id) {
                let reason = "the member does not read its messages".to_owned();
                member.responses.end(refusal(ErrorCode::SlowSubscriber, name, reason));
                self.group.leave(id);
            }
        }
        if self.heartbeat_at <= now {
            self.heartbeat_at = now.plus(HEARTBEAT_PERIOD);
            let heartbeat = Some(Heartbeat { map_version: worker.peers.map().version().0 });
            let framed = frame::encode(&ConsumeResponse { heartbeat, ..ConsumeResponse::default() });
            for member in self.members.values().filter(|member| member.responses.is_empty()) {
                // This send cannot fail, because the queue is empty.
                let _ = member.responses.try_send(framed.clone());
            }
        }
        has_removed
    }
}

impl Connected {
    fn send(&mut self) -> Result<(), super::call::Full> {
        self.responses.try_send(self.next.take())
    }
}

impl Worker {
    /// Runs a group until it ends. `source` is the subscription with which the group reads. While `source` is `None`,
    /// this task tries to open a subscription that resumes where the group stopped reading.
    pub(super) async fn run_group(self: Rc<Self>, group: Rc<Running>, mut source: Option<Source>) {
        let mut reopen_at = Timestamp::default();
        group.state.borrow_mut().busy_at = self.peers.now();
        while !group.is_over() {
            let now = self.peers.now();
            if source.is_none() && reopen_at <= now {
                let opened = Source::resume(&self, &group.name, &group.state.borrow().group);
                source = opened.inspect_err(|refusal| tracing::debug!(group = %group.name, %refusal, "no source")).ok();
                reopen_at = now.plus(REOPEN_PERIOD);
            }
            let next = if source.is_none() { group.next_timeout().min(reopen_at) } else { group.next_timeout() };
            group.state.borrow_mut().source = source.as_ref().map(Source::id);
            let wants_more = group.wants_more(&self);
            let mut has_read = false;
            tokio::select! {
                biased;
                () = group.changed.notified() => {}
                delivery = next_delivery(source.as_ref()), if wants_more && source.is_some() => {
                    let taken = delivery.and_then(|delivery| group.take_delivery(delivery));
                    if let Err(refusal) = taken {
                        tracing::info!(group = %group.name, %refusal, "a group reads again from its position");
                        source = None;
                    }
                    has_read = true;
                }
                () = tokio::time::sleep(next.since(now)) => {}
            }
            if group.is_over() {
                break;
            }
            if group.flush(&self) {
                source = None;
            }
            if has_read {
                // Let the tasks of members and other connections run before the next delivery.
                tokio::task::yield_now().await;
            }
            let busy_at = group.state.borrow().busy_at;
            if self.peers.now().since(busy_at) > IDLE_MAX {
                let reason = "the group has ended for lack of members; join again".to_owned();
                self.groups.end(&group, &refusal(ErrorCode::NotReady, &group.name, reason));
            }
        }
        self.groups.note_held(group.state.borrow().held_bytes, 0);
    }
}

async fn next_delivery(source: Option<&Source>) -> Result<Bytes, Refusal> {
    match source {
        Some(source) => source.next().await,
        None => std::future::pending().await,
    }
}
