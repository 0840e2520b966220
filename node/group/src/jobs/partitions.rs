//! Keeps the jobs of each `key_partition` in order, for consumer groups in the mode `key_affinity`. In this module,
//! a `Partition` is one key_partition with unsettled jobs, comparable to a record key in Kafka.
//!
//! Each key_partition has one owner: the member that receives its jobs. The owner may hold several jobs at a
//! time. The owner changes only while it holds no job of the key_partition.
//!
//! A member's credit limits how many jobs it receives. One key_partition gets only a part of that credit
//! ([`CREDIT_PARTS`]). Otherwise, the jobs behind one stuck job could use all the credit, and stop the member's
//! other key_partitions too.
//!
//! When a delivery fails, the group redelivers that job first. New jobs of its key_partition wait until the
//! failed job is settled. While a redelivery is delayed, or a dead letter is not yet committed, the group delivers
//! nothing of that key_partition.
//!
//! An exclusive group delivers in the order of arrival. Its key_partitions get an entry only from a failure on. They
//! have no share of the credit, and their new jobs follow a redelivery at once.
//!
//! After a change of the members, a [`Pass`] moves the waiting key_partitions in steps. Deliveries continue meanwhile,
//! because order needs only one holder at a time. Key_partitions with a priority move at once, so no job overtakes them.
//!
//! Two key_partitions with the same token (hash) count as one. Each keeps its order, but a failure in one blocks both.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use broky_proto::id::Token;
use broky_proto::planted::Bug;

use super::queue::{ByPriority, Queue};
use super::{Job, State};
use crate::members::{Company, Member, Members};
use crate::options::Mode;
use crate::pool::{Key, List, Pool, SideTable};

/// One key_partition may use only an eighth of a member's credit for new jobs, so that it cannot stall the others.
const CREDIT_PARTS: usize = 8;
/// The search for a delivery skips at most this many suspects of a member. The next search continues after them.
const SKIPS_MAX: usize = 1_024;

#[derive(Default)]
pub(super) struct Partition {
    token: Token,
    queue: Queue,
    /// Whether new jobs wait for `outstanding_max` and `retries`. False in an exclusive group.
    is_paced: bool,
    /// The member that receives the jobs of this key_partition. The group may change the owner only while the owner
    /// holds none of these jobs. Until a [`Pass`] arrives, the owner can be a member that has left.
    owner: Option<Key<Member>>,
    /// Whether this key_partition is in its owner's [`Partitions::ready`]. That list holds the key_partitions with a
    /// job to deliver.
    is_ready: bool,
    /// The number of unsettled jobs with this key_partition.
    unsettled: usize,
    /// The number of jobs with this key_partition that the member `owner` has received and still holds.
    outstanding: usize,
    /// The limit for `outstanding`, at which new jobs of the key_partition wait. Each delivery recomputes the limit
    /// as an eighth of the jobs that the owner can hold. If the owner already holds jobs of this key_partition,
    /// a delivery can raise the limit, but not lower it.
    outstanding_max: usize,
    /// The number of unsettled jobs that a member gave back for redelivery, or did not settle in time. Until these
    /// jobs are settled, new jobs of the key_partition wait.
    retries: usize,
    /// The number of jobs that wait for a delayed redelivery, a taker, the commit of their dead letter, or the answer
    /// to their recall. Meanwhile, all jobs of the key_partition wait.
    suspended: usize,
    /// The number of unsettled jobs for each priority above 0, and the highest of these priorities.
    urgent: BTreeMap<u8, u32>,
    priority: u8,
    /// The priority with which this key_partition is in its owner's [`Partitions::ready`].
    listed_priority: u8,
}

impl Partition {
    fn next(&self) -> Option<Key<Job>> {
        if !self.is_paced {
            return self.queue.first().filter(|_| self.suspended == 0);
        }
        // Double the limit for redeliveries, to avoid a deadlock. Jobs that follow the failed one may already fill
        // the normal limit. A member that processes in order cannot settle these jobs until it receives the failed
        // one again.
        let (next, outstanding_max) = match self.retries {
            0 => (self.queue.first(), self.outstanding_max),
            _ => (self.queue.first_again(), 2 * self.outstanding_max),
        };
        next.filter(|_| self.suspended == 0 && self.outstanding < outstanding_max)
    }
}

/// Selects the key_partitions whose owner the group chooses again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Move {
    /// Those without an owner, and those for which rendezvous hashing prefers this member to the owner.
    To(Key<Member>),
    /// Those that this member owns.
    From(Key<Member>),
}

/// Applies a [`Move`] to all key_partitions.
struct Pass {
    change: Move,
    /// The last visited key_partition.
    last: Option<Key<Partition>>,
    /// Whether the same change has happened again. The pass restarts only after its end, so it reaches each key_partition.
    must_repeat: bool,
}

#[derive(Default)]
pub(super) struct Partitions {
    all: Pool<Partition>,
    by_token: BTreeMap<Token, Key<Partition>>,
    /// For each member: its key_partitions that have a job to deliver.
    ready: SideTable<Member, ByPriority<List<Partition>>>,
    /// The key_partitions with a priority above 0.
    urgent: BTreeSet<Key<Partition>>,
    /// The unfinished passes, which take turns. At most two for each key of a member.
    passes: VecDeque<Pass>,
}

impl Partitions {
    pub(super) fn add_member(&mut self, member: Key<Member>) {
        self.ready.grow_to(member);
    }

    /// Adds one unsettled job to the key_partition with this token (hash). Creates the key_partition's entry if
    /// needed.
    pub(super) fn add_job(&mut self, token: Token, job: &Job, mode: Mode) -> Key<Partition> {
        let is_paced = mode == Mode::KeyAffinity;
        let queue = if is_paced { Queue::default() } else { Queue::single() };
        let new = || Partition { token, queue, is_paced, outstanding_max: 1, ..Partition::default() };
        let key = *self.by_token.entry(token).or_insert_with(|| self.all.insert(new()));
        let partition = &mut self.all[key];
        partition.unsettled += 1;
        partition.retries += usize::from(job.is_retry);
        if job.priority > 0 {
            *partition.urgent.entry(job.priority).or_default() += 1;
            self.urgent.insert(key);
        }
        partition.priority = partition.priority.max(job.priority);
        key
    }

    /// Records a job's first failed delivery. New jobs of the key_partition `key` then wait until that job
    /// is settled.
    pub(super) fn handle_failed(&mut self, key: Key<Partition>) {
        self.all[key].retries += 1;
    }

    /// Stops the deliveries of a key_partition for one recalled job.
    pub(super) fn suspend(&mut self, key: Key<Partition>) {
        self.all[key].suspended += 1;
        self.withdraw(key);
    }

    /// Undoes [`Partitions::suspend`]. The caller must place the key_partition afterwards.
    pub(super) fn resume(&mut self, key: Key<Partition>) {
        self.all[key].suspended -= 1;
    }

    pub(super) fn priority_of(&self, token: Token) -> Option<u8> {
        self.by_token.get(&token).map(|key| self.all[*key].priority)
    }

    /// The highest priority in a member's list.
    pub(super) fn first_priority(&self, member: Key<Member>) -> Option<u8> {
        self.ready[member].find(List::first).map(|key| self.all[key].priority)
    }

    pub(super) fn queues(&self) -> impl Iterator<Item = &Queue> {
        self.all.iter().map(|(_, partition)| &partition.queue)
    }

    pub(super) fn contains(&self, token: Token) -> bool {
        self.by_token.contains_key(&token)
    }

    /// Whether a job that no member has received waits in the key_partition with this token (hash).
    pub(super) fn has_fresh(&self, token: Token) -> bool {
        self.by_token.get(&token).is_some_and(|key| self.all[*key].queue.has_fresh())
    }

    /// The number of key_partitions with unsettled jobs.
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn into_drops(self) -> impl Iterator<Item = ()> {
        self.all.into_drops().chain(self.by_token.into_iter().map(drop)).chain(self.urgent.into_iter().map(drop))
    }

    pub(super) fn shrink(&mut self) {
        self.all.shrink();
    }

    /// Whether `member` may hold a job of the key_partition with this token (hash). Returns false while another
    /// member holds such a job.
    pub(super) fn may_hold(&self, token: Token, member: Key<Member>) -> bool {
        let partition = self.by_token.get(&token).map(|key| &self.all[*key]);
        partition.is_none_or(|partition| partition.outstanding == 0 || partition.owner == Some(member))
    }

    /// Whether a key_partition has a job for a member.
    pub(super) fn has_ready(&self) -> bool {
        self.first_ready().next().is_some()
    }

    /// Returns the next job to deliver, and the member that receives it. The key_partitions of a member take turns.
    /// A suspect loses its turn while its member has no room for it. One that must run alone keeps its turn, so that the member
    /// becomes idle.
    pub(super) fn next(
        &mut self,
        members: &Members,
        company_of: impl Fn(Key<Job>) -> Company,
    ) -> Option<(Key<Job>, Key<Member>)> {
        for (owner, member) in members.iter().filter(|(_, member)| members.may_receive(member)) {
            let first = self.ready[owner].find(List::first);
            let mut next = first;
            for _ in 0..SKIPS_MAX {
                let Some(key) = next else { break };
                let job = self.all[key].next()?;
                let company = company_of(job);
                let has_room = member.has_room_for(company);
                if !has_room && company == Company::None {
                    break;
                }
                let ready = self.ready[owner].at(self.all[key].listed_priority);
                ready.remove(&mut self.all, key);
                ready.push_back(&mut self.all, key);
                if has_room {
                    return Some((job, owner));
                }
                next = ready.first().filter(|key| Some(*key) != first);
            }
        }
        None
    }

    pub(super) fn queue(&mut self, key: Key<Partition>) -> &mut Queue {
        &mut self.all[key].queue
    }

    /// Updates a key_partition after one of its jobs has changed its state. The caller must update the job's
    /// queue first.
    pub(super) fn handle_transition(&mut self, key: Key<Partition>, from: State, to: State, members: &Members) {
        let partition = &mut self.all[key];
        partition.outstanding -= usize::from(matches!(from, State::Outstanding { .. }));
        partition.suspended -= usize::from(from.suspends_partition());
        partition.suspended += usize::from(to.suspends_partition());
        let is_free = partition.outstanding == 0 && matches!(from, State::Outstanding { .. });
        if let State::Outstanding { holder, .. } = to {
            partition.outstanding += 1;
            let least = if partition.outstanding > 1 { partition.outstanding_max } else { 1 };
            partition.outstanding_max = members[holder].capacity().div_ceil(CREDIT_PARTS).max(least);
            if partition.owner != Some(holder) {
                self.withdraw(key);
                self.all[key].owner = Some(holder);
            }
        }
        self.place(key, members, is_free);
    }

    /// Decrements the counters of a key_partition for a job that leaves it. Removes the key_partition when no unsettled
    /// job remains.
    pub(super) fn remove_job(&mut self, key: Key<Partition>, job: &Job, members: &Members) {
        let partition = &mut self.all[key];
        partition.unsettled -= 1;
        partition.retries -= usize::from(job.is_retry);
        if job.priority > 0 {
            partition.urgent.entry(job.priority).and_modify(|count| *count -= 1);
            partition.urgent.retain(|_, count| *count > 0);
            partition.priority = partition.urgent.keys().last().copied().unwrap_or(0);
            if partition.priority == 0 {
                self.urgent.remove(&key);
            }
        }
        if partition.unsettled > 0 {
            return self.place(key, members, false);
        }
        self.withdraw(key);
        let partition = self.all.remove(key);
        self.by_token.remove(&partition.token);
    }

    /// Moves the urgent key_partitions, and makes the first step of the pass over all.
    pub(super) fn begin_move(&mut self, change: Move, members: &Members, visits_max: usize) {
        self.move_free(self.urgent.iter().copied().collect(), change, members);
        if let Some(pass) = self.passes.iter_mut().find(|pass| pass.change == change) {
            pass.must_repeat = true;
        } else {
            self.passes.push_front(Pass { change, last: None, must_repeat: false });
            self.continue_move(members, visits_max);
        }
    }

    /// Makes one step of the next pass.
    pub(super) fn continue_move(&mut self, members: &Members, visits_max: usize) {
        let Some(pass) = self.passes.pop_front() else { return };
        let keys: Vec<_> = self.all.iter_after(pass.last).map(|(key, _)| key).take(visits_max).collect();
        if keys.len() == visits_max {
            self.passes.push_back(Pass { last: keys.last().copied(), ..pass });
        } else if pass.must_repeat {
            self.passes.push_back(Pass { last: None, must_repeat: false, ..pass });
        }
        self.move_free(keys, pass.change, members);
    }

    /// Call this before all jobs leave their key_partitions.
    pub(super) fn cancel_moves(&mut self) {
        self.passes.clear();
    }

    pub(super) fn is_moving(&self) -> bool {
        !self.passes.is_empty()
    }

    /// Checks that each key_partition with a job to deliver is in its owner's `ready` list.
    pub(super) fn check_invariants(&self, members: &Members) {
        for (key, partition) in self.all.iter() {
            assert_eq!(self.urgent.contains(&key), partition.priority > 0, "partition {} is urgent", partition.token);
            let has_owner = partition.owner.is_some_and(|owner| members.try_index(owner).is_some());
            let needs_owner = partition.next().is_some() && members.iter().next().is_some() && !self.is_moving();
            assert!(has_owner || !needs_owner, "partition {} has no owner", partition.token);
            let is_ready = partition.owner.is_some() && partition.next().is_some();
            assert!(partition.is_ready == is_ready, "partition {} is ready: {is_ready}", partition.token);
            assert!(partition.unsettled > 0, "partition {} is empty", partition.token);
        }
    }

    /// Each member that has a key_partition with a job to deliver, and the first such key_partition.
    fn first_ready(&self) -> impl Iterator<Item = (Key<Member>, Key<Partition>)> {
        self.ready.iter().filter_map(|(member, ready)| Some((member, ready.find(List::first)?)))
    }

    /// Chooses the owner again for each of `keys` that `change` selects. A key_partition keeps its owner while that
    /// member holds a job of it.
    fn move_free(&mut self, keys: Vec<Key<Partition>>, change: Move, members: &Members) {
        let is_selected = |partition: &Partition| match change {
            Move::To(member) => partition.owner.is_none_or(|owner| members.outranks(member, owner, partition.token)),
            Move::From(member) => partition.owner == Some(member),
        };
        for key in keys {
            if self.all[key].next().is_some() && is_selected(&self.all[key]) {
                self.place(key, members, true);
            }
        }
    }

    /// Adds a key_partition to its owner's `ready` list if it has a job to deliver. Otherwise removes it from that
    /// list.
    ///
    /// Before adding the key_partition, chooses its owner again, unless a member holds one of its jobs. A
    /// key_partition that is already in the list keeps its owner and position, unless `is_free` is true.
    pub(super) fn place(&mut self, key: Key<Partition>, members: &Members, is_free: bool) {
        let has_next = self.all[key].next().is_some();
        if is_free || !has_next || self.all[key].priority != self.all[key].listed_priority {
            self.withdraw(key);
        }
        let partition = &mut self.all[key];
        if !has_next || partition.is_ready {
            return;
        }
        if partition.outstanding == 0 || Bug::MoveHeldPartition.is_planted() {
            partition.owner = members.owner_of(partition.token);
        }
        if let Some(owner) = partition.owner {
            partition.is_ready = true;
            partition.listed_priority = partition.priority;
            self.ready[owner].at(partition.priority).push_back(&mut self.all, key);
        }
    }

    fn withdraw(&mut self, key: Key<Partition>) {
        let partition = &mut self.all[key];
        if let Some(owner) = partition.owner.filter(|_| std::mem::take(&mut partition.is_ready)) {
            self.ready[owner].at(partition.listed_priority).remove(&mut self.all, key);
        }
    }
}
