//! Consumer groups. A group stores its options, members and positions as *records*, which are messages in one vbucket.
//! The group runs at its *coordinator*: the worker that leads this vbucket.
//!
//! The records are retained values, so each in-sync replica of the vbucket has them. After a leader change, the new
//! coordinator restarts the group from the records. A group runs also without members, because it must read its messages
//! before the log evicts them.
//!
//! **Invariant:** a running group belongs to one leader epoch of this vbucket, and an epoch has only one leader. When
//! the epoch changes, the old coordinator ends the members' calls. The shard rejects any records that the group still
//! pushes in the old epoch.

mod call;
mod change;
mod dead_letters;
mod deliveries;
mod end;
mod join;
mod keeper;
mod member;
mod problems;
mod records;
mod relay;
mod report;
mod room;
mod running;
mod seats;
mod start;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broky_group::{Clock, GroupName, Options};
use broky_proto::error::Refusal;
use broky_proto::id::{Epoch, Member, VBucketId};
use broky_proto::v1::ErrorCode;
use broky_shard::ShardId;
use bytes::Bytes;
pub(crate) use call::{MemberCall, ResponseReceiver};
pub(crate) use end::Deletion;
pub(crate) use join::group_name;
pub(crate) use member::First;
pub(crate) use records::vbucket_of as vbucket_of_group;
pub use report::{GroupReport, MemberReport};
pub(crate) use start::NO_SUCH_GROUP;
use tokio::sync::{Notify, OnceCell, mpsc};
use tokio::task::spawn_local;

use self::running::Running;
use super::inbox::ToWorker;
use super::{Worker, now_unix_ns};
use crate::backlogs::Hub;
use crate::worker::shutting_down;

/// The most groups that run at one worker.
const GROUPS_MAX: usize = 1_024;
/// The timeout for starting a group.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// A group that runs, or that is being started.
type Slot = Rc<OnceCell<Rc<Running>>>;

/// The groups that this worker coordinates.
pub(super) struct Groups {
    hub: Arc<Hub>,
    slots: RefCell<BTreeMap<GroupName, Slot>>,
    /// Groups that are being deleted. No member can join them.
    blocked: RefCell<BTreeSet<GroupName>>,
    /// The memory of all backlogs, besides their records.
    heap_bytes: Cell<usize>,
    /// Wakes [`Worker::keep_groups`] after a new cluster map.
    map_changed: Notify,
}

/// While this guard exists, no member can join the named group.
struct Blocked<'a>(&'a Groups, GroupName);

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.blocked.borrow_mut().remove(&self.1);
    }
}

impl Groups {
    pub(super) fn new(hub: Arc<Hub>) -> Self {
        let (slots, blocked) = (RefCell::default(), RefCell::default());
        Self { hub, slots, blocked, heap_bytes: Cell::new(0), map_changed: Notify::new() }
    }

    /// Keeps members from joining. `None` when the group is blocked already.
    fn block(&self, name: &GroupName) -> Option<Blocked<'_>> {
        self.blocked.borrow_mut().insert(name.clone()).then(|| Blocked(self, name.clone()))
    }

    /// Whether a member is starting this group.
    fn is_starting(&self, name: &GroupName) -> bool {
        self.slots.borrow().get(name).is_some_and(|slot| slot.get().is_none())
    }

    fn slot(&self, name: &GroupName) -> Result<Slot, Refusal> {
        if self.blocked.borrow().contains(name) {
            return Err(Refusal::new(ErrorCode::NotReady, format!("group {name} is being deleted")));
        }
        if self.is_full() && !self.slots.borrow().contains_key(name) {
            // A group without members and messages can rest until a member joins. It loses only evicted messages.
            let resting = self.running().into_iter().filter_map(|group| Some((group.unused_since()?, group)));
            let Some((_, group)) = resting.min_by_key(|(since, _)| *since) else {
                let reason = format!("group {name} cannot start: {GROUPS_MAX} groups run here, which is the limit");
                return Err(Refusal::new(ErrorCode::Overloaded, reason));
            };
            tracing::warn!(group = %group.name, "an unused group stops, because too many groups run; delete unused groups");
            self.end(
                &group,
                &Refusal::new(ErrorCode::NotReady, format!("group {} has stopped; join again", group.name)),
            );
        }
        Ok(self.slots.borrow_mut().entry(name.clone()).or_default().clone())
    }

    fn is_full(&self) -> bool {
        self.slots.borrow().len() >= GROUPS_MAX
    }

    /// Removes the slot of a group that has failed to start, unless another member is still trying to start the group.
    fn forget_unstarted(&self, name: &GroupName, slot: &Slot) {
        // `slots` and the caller hold one reference each. Any further reference belongs to another joining member.
        if slot.get().is_none() && Rc::strong_count(slot) <= 2 {
            self.slots.borrow_mut().remove(name);
        }
    }

    fn running(&self) -> Vec<Rc<Running>> {
        self.slots.borrow().values().filter_map(|slot| slot.get().cloned()).collect()
    }

    fn find(&self, name: &GroupName) -> Option<Rc<Running>> {
        self.slots.borrow().get(name)?.get().cloned()
    }

    /// Stops a running group, and fails the calls of its members with `refusal`.
    fn end(&self, group: &Rc<Running>, refusal: &Refusal) {
        group.end(refusal);
        let mut slots = self.slots.borrow_mut();
        if slots.get(&group.name).and_then(|slot| slot.get()).is_some_and(|running| Rc::ptr_eq(running, group)) {
            slots.remove(&group.name);
        }
    }
}

impl Worker {
    /// Passes the call of a member to the coordinator of its group.
    ///
    /// # Errors
    /// The group's vbucket has no leader at present.
    pub(crate) fn consume(self: &Rc<Self>, group: &GroupName, call: MemberCall) -> Result<(), Refusal> {
        let (vbucket, shards) = (self.vbucket_of_group(group), self.shard.read().config().shards);
        let leader = self.peers.map().vbucket(vbucket).and_then(|vbucket| vbucket.leader).ok_or_else(|| {
            let reason = format!("vbucket {vbucket}, which has the records of group {group}, has no leader at present");
            Refusal::new(ErrorCode::NotReady, reason)
        })?;
        let owner = ShardId::of(vbucket, shards);
        if leader != self.me() {
            spawn_local(self.clone().relay_member(call, leader, owner));
        } else if let Some(inbox) = self.inboxes.get(usize::from(owner.0)) {
            // The send fails only when the node stops.
            let _ = inbox.send(ToWorker::Member(call));
        }
        Ok(())
    }

    /// Creates the queues for the `Consume` call of a group member: see [`MemberCall::new`].
    pub(crate) fn new_call(&self) -> (MemberCall, mpsc::Sender<Bytes>, ResponseReceiver) {
        MemberCall::new(self.shard.read().config().memory.share_bytes())
    }

    /// Serves a member of a group that this worker coordinates.
    pub(crate) fn serve_member(self: &Rc<Self>, call: MemberCall) {
        let worker = self.clone();
        spawn_local(async move {
            let MemberCall { requests, responses } = call;
            if let Err(refusal) = worker.run_member(requests, responses.clone()).await {
                responses.end(refusal);
            }
        });
    }

    /// The running group of this name. Starts it when it does not run yet. When it does not exist, creates it with the
    /// options that `new` returns. `is_lost` says that such a group has existed before, and has lost its position.
    async fn group_of(
        self: &Rc<Self>,
        name: &GroupName,
        new: impl AsyncFnOnce() -> Result<Options, Refusal>,
        is_lost: bool,
    ) -> Result<Rc<Running>, Refusal> {
        if self.clients.stop.is_stopping() {
            return Err(shutting_down());
        }
        let slot = self.groups.slot(name)?;
        let starting = slot.get_or_try_init(|| self.start_group(name, new, is_lost));
        let started = tokio::time::timeout(START_TIMEOUT, starting).await.map_or_else(
            |_| Err(Refusal::new(ErrorCode::NotReady, format!("group {name} did not start within {START_TIMEOUT:?}"))),
            |started| started.cloned(),
        );
        if started.is_err() {
            self.groups.forget_unstarted(name, &slot);
        }
        started
    }

    /// The running group of this name. Starts it when it does not run yet, but does not create it.
    async fn existing_group(self: &Rc<Self>, name: &GroupName) -> Result<Rc<Running>, Refusal> {
        self.group_of(name, async || Err(start::no_such_group(name)), false).await
    }

    fn clock(&self) -> Clock {
        Clock { now: self.peers.now(), unix_ns: now_unix_ns() }
    }

    /// Ends each group that this worker no longer coordinates: its vbucket has another leader, or another epoch. Then the
    /// worker looks for groups that it coordinates now.
    pub(super) fn end_lost_groups(&self) {
        self.groups.map_changed.notify_one();
        for group in self.groups.running() {
            if self.led_epoch(group.vbucket) != Some(group.epoch) {
                let reason = format!("another node coordinates group {}", group.name);
                self.groups.end(&group, &Refusal::new(ErrorCode::NotLeader, reason));
            }
        }
    }

    /// Ends all groups because the node stops.
    pub(super) fn end_groups(&self) {
        self.groups.running().iter().for_each(|group| self.groups.end(group, &shutting_down()));
    }

    /// The vbucket with the records of a group.
    fn vbucket_of_group(&self, group: &GroupName) -> VBucketId {
        vbucket_of_group(group, self.shard.read().config().vbuckets)
    }

    /// The epoch in which this worker's shard leads a vbucket. `None` when it does not.
    fn led_epoch(&self, vbucket: VBucketId) -> Option<Epoch> {
        let (map, me) = (self.peers.map(), self.me());
        let is_own = self.shard.read().config().owns(vbucket);
        map.vbucket(vbucket).filter(|it| is_own && it.leader == Some(me)).map(|it| it.epoch)
    }

    fn me(&self) -> Member {
        self.shard.read().config().me
    }
}
