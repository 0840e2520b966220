//! Consumer groups. A group stores its options, members and positions as *records*, which are messages in one vbucket.
//! The group runs at its *coordinator*: the worker that leads this vbucket.
//!
//! The records are retained values, so each in-sync replica of the vbucket has them. After a leader change, the new
//! coordinator restarts the group from the records when the first member joins.
//!
//! **Invariant:** a running group belongs to one leader epoch of this vbucket, and an epoch has only one leader. When
//! the epoch changes, the old coordinator ends the members' calls. The shard rejects any records that the group still
//! pushes in the old epoch.

mod call;
mod dead_letters;
mod deliveries;
mod end;
mod join;
mod member;
mod records;
mod relay;
mod report;
mod running;
mod start;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use broky_group::GroupName;
use broky_proto::error::Refusal;
use broky_proto::id::{Epoch, Member, VBucketId};
use broky_proto::v1::ErrorCode;
use broky_shard::ShardId;
use bytes::Bytes;
pub(crate) use call::{MemberCall, ResponseReceiver};
pub(crate) use end::Deletion;
pub(crate) use join::group_name;
pub(crate) use records::vbucket_of as vbucket_of_group;
pub use report::{GroupReport, MemberReport};
use tokio::sync::{OnceCell, mpsc};
use tokio::task::spawn_local;

use self::join::Joining;
use self::running::Running;
use super::Worker;
use super::inbox::ToWorker;
use crate::worker::shutting_down;

/// The most groups that run at one worker.
const GROUPS_MAX: usize = 1_024;
/// The timeout for starting a group when its first member joins.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// A group that runs, or that is being started by one of its members.
type Slot = Rc<OnceCell<Rc<Running>>>;

/// The groups that this worker coordinates.
#[derive(Default)]
pub(super) struct Groups {
    slots: RefCell<BTreeMap<GroupName, Slot>>,
    /// Groups that are being deleted. No member can join them.
    blocked: RefCell<BTreeSet<GroupName>>,
    /// For each group that is stored but not running: the leader epoch of its vbucket, and when this worker first saw
    /// the group idle. When the epoch changes, the entry is removed, because the group may run at another node and so
    /// may no longer be idle.
    idle_since: RefCell<BTreeMap<GroupName, (Epoch, Instant)>>,
    /// Bytes of the messages that all groups hold.
    held_bytes: Cell<usize>,
}

/// While this guard exists, no member can join the named group.
struct Blocked<'a>(&'a Groups, GroupName);

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.blocked.borrow_mut().remove(&self.1);
    }
}

impl Groups {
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
        self.idle_since.borrow_mut().remove(name);
        let mut slots = self.slots.borrow_mut();
        if slots.len() >= GROUPS_MAX && !slots.contains_key(name) {
            let reason = format!("group {name} cannot start: {GROUPS_MAX} groups run here, which is the limit");
            return Err(Refusal::new(ErrorCode::Overloaded, reason));
        }
        Ok(slots.entry(name.clone()).or_default().clone())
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

    /// Updates `held_bytes` after one group's part of that total has changed from `before` to `now`.
    fn note_held(&self, before: usize, now: usize) {
        self.held_bytes.set(self.held_bytes.get() - before + now);
    }

    /// Stops a running group, and fails the calls of its members with `refusal`.
    fn end(&self, group: &Rc<Running>, refusal: &Refusal) {
        group.end(refusal);
        let mut slots = self.slots.borrow_mut();
        if slots.get(&group.name).and_then(|slot| slot.get()).is_some_and(|running| Rc::ptr_eq(running, group)) {
            slots.remove(&group.name);
            self.idle_since.borrow_mut().remove(&group.name);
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

    /// Whether a group that has `held_bytes` of messages in memory may read more from the log. All groups together may
    /// hold a quarter of the shard's share of the memory. A group that holds nothing may always read one delivery, so that other
    /// groups cannot starve it.
    fn may_read(&self, held_bytes: usize) -> bool {
        held_bytes == 0 || self.groups.held_bytes.get() < self.shard.read().config().memory.share_bytes() / 4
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

    /// The running group that a member wants to join. Starts it when it does not run yet.
    async fn group_of(self: &Rc<Self>, joining: &Joining) -> Result<Rc<Running>, Refusal> {
        let name = &joining.group;
        let slot = self.groups.slot(name)?;
        let starting = slot.get_or_try_init(|| self.start_group(joining));
        let started = tokio::time::timeout(START_TIMEOUT, starting).await.map_or_else(
            |_| Err(Refusal::new(ErrorCode::NotReady, format!("group {name} did not start within {START_TIMEOUT:?}"))),
            |started| started.cloned(),
        );
        if started.is_err() {
            self.groups.forget_unstarted(name, &slot);
        }
        started
    }

    /// How long this worker has seen a group idle (not running). The first call for a group starts the clock. Zero when
    /// this worker is not the coordinator.
    fn idle_time(&self, name: &GroupName) -> Duration {
        let Some(epoch) = self.led_epoch(self.vbucket_of_group(name)) else { return Duration::ZERO };
        let (_, since) = *self.groups.idle_since.borrow_mut().entry(name.clone()).or_insert((epoch, Instant::now()));
        since.elapsed()
    }

    /// Ends each group that this worker no longer coordinates: its vbucket has another leader, or another epoch.
    /// Also forgets the idle times of such groups.
    pub(super) fn end_lost_groups(&self) {
        let is_current = |name: &GroupName, epoch| self.led_epoch(self.vbucket_of_group(name)) == Some(epoch);
        self.groups.idle_since.borrow_mut().retain(|name, (epoch, _)| is_current(name, *epoch));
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
