//! Keeps the messages of each `key_partition` in order, for consumer groups in the mode `key_affinity`. In this module,
//! a `Partition` is one key_partition with unsettled messages, comparable to a record key in Kafka.
//!
//! Each key_partition has one owner: the member that receives its messages. The owner may hold several messages at a
//! time. The owner changes only while it holds no message of the key_partition.
//!
//! A member's credit limits how many messages it receives. One key_partition gets only a part of that credit
//! ([`CREDIT_PARTS`]). Otherwise, the messages behind one stuck message could use all the credit, and stop the member's
//! other key_partitions too.
//!
//! When a delivery fails, the group redelivers that message first. New messages of its key_partition wait until the
//! failed message is settled. While a redelivery is delayed, or a dead letter is not yet committed, the group delivers
//! nothing of that key_partition.
//!
//! An exclusive group delivers in the order of arrival. Its key_partitions get an entry only from a failure on. They have no
//! share of the credit, and their new messages follow a redelivery at once.
//!
//! Two key_partitions with the same token (hash) count as one. Each keeps its order, but a failure in one blocks both.

use std::collections::BTreeMap;

use broky_proto::id::Token;
use broky_proto::planted::Bug;

use crate::members::{Member, Members};
use crate::message::{Message, Queue, State};
use crate::options::Mode;
use crate::pool::{Key, List, Pool};
use crate::priority::Ranked;

/// One key_partition may use only an eighth of a member's credit for new messages, so that it cannot stall the others.
const CREDIT_PARTS: usize = 8;

#[derive(Default)]
pub(crate) struct Partition {
    token: Token,
    queue: Queue,
    /// Whether new messages wait for `outstanding_max` and `retries`. False in an exclusive group.
    is_paced: bool,
    /// The member that receives the messages of this key_partition. The group may change the owner only while the owner
    /// holds none of these messages.
    owner: Option<Key<Member>>,
    /// Whether this key_partition is in its owner's `Member::ready`. That list holds the key_partitions with a message
    /// to deliver.
    is_ready: bool,
    /// The number of unsettled messages with this key_partition.
    unsettled: usize,
    /// The number of messages with this key_partition that the member `owner` has received and still holds.
    outstanding: usize,
    /// The limit for `outstanding`, at which new messages of the key_partition wait. Each delivery recomputes the limit
    /// as an eighth of the messages that the owner can hold. If the owner already holds messages of this key_partition,
    /// a delivery can raise the limit, but not lower it.
    outstanding_max: usize,
    /// The number of unsettled messages that a member gave back for redelivery, or did not settle in time. Until these
    /// messages are settled, new messages of the key_partition wait.
    retries: usize,
    /// The number of messages that wait for a delayed redelivery, a taker, the commit of their dead letter, or the answer to their
    /// recall. Meanwhile, all messages of the key_partition wait.
    suspended: usize,
    /// The number of unsettled messages for each priority above 0, and the highest of these priorities.
    urgent: BTreeMap<u8, u32>,
    priority: u8,
    /// The priority with which this key_partition is in its owner's `Member::ready`.
    listed_priority: u8,
}

impl Partition {
    fn next(&self) -> Option<Key<Message>> {
        if !self.is_paced {
            return self.queue.first().filter(|_| self.suspended == 0);
        }
        // Double the limit for redeliveries, to avoid a deadlock. Messages that follow the failed one may already fill
        // the normal limit. A member that processes in order cannot settle these messages until it receives the failed
        // one again.
        let (next, outstanding_max) = match self.retries {
            0 => (self.queue.first(), self.outstanding_max),
            _ => (self.queue.first_again(), 2 * self.outstanding_max),
        };
        next.filter(|_| self.suspended == 0 && self.outstanding < outstanding_max)
    }
}

#[derive(Default)]
pub(crate) struct Partitions {
    all: Pool<Partition>,
    by_token: BTreeMap<Token, Key<Partition>>,
}

impl Partitions {
    /// Adds one unsettled message to the key_partition with this token (hash). Creates the key_partition's entry if
    /// needed.
    pub(crate) fn admit(&mut self, token: Token, message: &Message, mode: Mode) -> Key<Partition> {
        let is_paced = mode == Mode::KeyAffinity;
        let queue = if is_paced { Queue::default() } else { Queue::single() };
        let new = || Partition { token, queue, is_paced, outstanding_max: 1, ..Partition::default() };
        let key = *self.by_token.entry(token).or_insert_with(|| self.all.insert(new()));
        let partition = &mut self.all[key];
        partition.unsettled += 1;
        partition.retries += usize::from(message.is_retry);
        if message.priority > 0 {
            *partition.urgent.entry(message.priority).or_default() += 1;
        }
        partition.priority = partition.priority.max(message.priority);
        key
    }

    /// Records a message's first failed delivery. New messages of the key_partition `key` then wait until that message
    /// is settled.
    pub(crate) fn handle_failed(&mut self, key: Key<Partition>) {
        self.all[key].retries += 1;
    }

    /// Stops the deliveries of a key_partition for one recalled message.
    pub(crate) fn suspend(&mut self, key: Key<Partition>, members: &mut Members) {
        self.all[key].suspended += 1;
        self.withdraw(key, members);
    }

    /// Undoes [`Partitions::suspend`]. The caller must place the key_partition afterwards.
    pub(crate) fn resume(&mut self, key: Key<Partition>) {
        self.all[key].suspended -= 1;
    }

    pub(crate) fn priority_of(&self, token: Token) -> Option<u8> {
        self.by_token.get(&token).map(|key| self.all[*key].priority)
    }

    /// The highest priority in a member's list.
    pub(crate) fn first_priority(&self, ready: &Ranked<List<Partition>>) -> Option<u8> {
        ready.find(List::first).map(|key| self.all[key].priority)
    }

    pub(crate) fn queues(&self) -> impl Iterator<Item = &Queue> {
        self.all.iter().map(|(_, partition)| &partition.queue)
    }

    pub(crate) fn contains(&self, token: Token) -> bool {
        self.by_token.contains_key(&token)
    }

    /// Whether a message that no member has received waits in the key_partition with this token (hash).
    pub(crate) fn has_fresh(&self, token: Token) -> bool {
        self.by_token.get(&token).is_some_and(|key| self.all[*key].queue.has_fresh())
    }

    /// The number of key_partitions with unsettled messages.
    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    /// Frees unused memory.
    pub(crate) fn trim(&mut self) {
        self.all.trim();
    }

    pub(crate) fn shrink(&mut self) {
        self.all.shrink();
    }

    /// Whether `member` may hold a message of the key_partition with this token (hash). Returns false while another
    /// member holds such a message.
    pub(crate) fn may_hold(&self, token: Token, member: Key<Member>) -> bool {
        let partition = self.by_token.get(&token).map(|key| &self.all[*key]);
        partition.is_none_or(|partition| partition.outstanding == 0 || partition.owner == Some(member))
    }

    /// Returns the next message to deliver, and the member that receives it. The key_partitions of a member take turns.
    /// A message for which `is_suspect` returns true waits until its member holds no other one.
    pub(crate) fn next(
        &mut self,
        members: &mut Members,
        is_suspect: impl Fn(Key<Message>) -> bool,
    ) -> Option<(Key<Message>, Key<Member>)> {
        let (member, key) = members.next_with_partition(|key| self.all[key].next().is_some_and(&is_suspect))?;
        let ready = members.all[member].ready.at(self.all[key].listed_priority);
        ready.remove(&mut self.all, key);
        ready.push_back(&mut self.all, key);
        Some((self.all[key].next()?, member))
    }

    pub(crate) fn queue(&mut self, key: Key<Partition>) -> &mut Queue {
        &mut self.all[key].queue
    }

    /// Updates a key_partition after one of its messages has changed its state. The caller must update the message's
    /// queue first.
    pub(crate) fn handle_transition(&mut self, key: Key<Partition>, from: State, to: State, members: &mut Members) {
        let partition = &mut self.all[key];
        match from {
            State::Outstanding { .. } => partition.outstanding -= 1,
            State::Delayed { .. } | State::Leased { .. } | State::DeadLetterDue | State::DeadLetterSent => {
                partition.suspended -= 1
            }
            State::Unread | State::Queued | State::Scheduled { .. } | State::Dead | State::Settled => {}
        }
        let is_free = partition.outstanding == 0 && matches!(from, State::Outstanding { .. });
        match to {
            State::Outstanding { holder, .. } => {
                partition.outstanding += 1;
                let least = if partition.outstanding > 1 { partition.outstanding_max } else { 1 };
                partition.outstanding_max = members.all[holder].capacity().div_ceil(CREDIT_PARTS).max(least);
                if partition.owner != Some(holder) {
                    self.withdraw(key, members);
                    self.all[key].owner = Some(holder);
                }
            }
            State::Delayed { .. } | State::Leased { .. } | State::DeadLetterDue | State::DeadLetterSent => {
                partition.suspended += 1
            }
            State::Unread | State::Queued | State::Scheduled { .. } | State::Dead | State::Settled => {}
        }
        self.place(key, members, is_free);
    }

    /// Decrements the counters of a key_partition for a settled message. Removes the key_partition when no unsettled
    /// message remains.
    pub(crate) fn handle_settled(&mut self, key: Key<Partition>, message: &Message, members: &mut Members) {
        let partition = &mut self.all[key];
        partition.unsettled -= 1;
        partition.retries -= usize::from(message.is_retry);
        if message.priority > 0 {
            partition.urgent.entry(message.priority).and_modify(|count| *count -= 1);
            partition.urgent.retain(|_, count| *count > 0);
            partition.priority = partition.urgent.keys().last().copied().unwrap_or(0);
        }
        if partition.unsettled > 0 {
            return self.place(key, members, false);
        }
        self.withdraw(key, members);
        let partition = self.all.remove(key);
        self.by_token.remove(&partition.token);
    }

    /// Moves key_partitions to a new or returning member, if rendezvous hashing prefers it to their present owner.
    pub(crate) fn handle_joined(&mut self, member: Key<Member>, members: &mut Members) {
        self.move_free(members, |partition, members| {
            partition.owner.is_none_or(|owner| members.outranks(member, owner, partition.token))
        });
    }

    /// Chooses the owner again for the key_partitions of `member`. The group calls this when the member leaves or seems
    /// to hang. It also calls this when the member rejoins, because the member's weight may have changed. A
    /// key_partition cannot move while the member holds one of its messages.
    pub(crate) fn handle_left(&mut self, member: Key<Member>, members: &mut Members) {
        self.move_free(members, |partition, _| partition.owner == Some(member));
    }

    /// Checks that each key_partition with a message to deliver is in its owner's `ready` list.
    pub(crate) fn check_invariants(&self) {
        for (_, partition) in self.all.iter() {
            let is_ready = partition.owner.is_some() && partition.next().is_some();
            assert!(partition.is_ready == is_ready, "partition {} is ready: {is_ready}", partition.token);
            assert!(partition.unsettled > 0, "partition {} is empty", partition.token);
        }
    }

    /// Chooses the owner again for each key_partition for which `moves` returns true. A key_partition keeps its owner
    /// while that member holds a message of it.
    fn move_free(&mut self, members: &mut Members, moves: impl Fn(&Partition, &Members) -> bool) {
        let ready = self.all.iter().filter(|(_, partition)| partition.next().is_some());
        let moving: Vec<_> = ready.filter(|(_, partition)| moves(partition, members)).map(|(key, _)| key).collect();
        moving.into_iter().for_each(|key| self.place(key, members, true));
    }

    /// Adds a key_partition to its owner's `ready` list if it has a message to deliver. Otherwise removes it from that
    /// list.
    ///
    /// Before adding the key_partition, chooses its owner again, unless a member holds one of its messages. A
    /// key_partition that is already in the list keeps its owner and position, unless `is_free` is true.
    pub(crate) fn place(&mut self, key: Key<Partition>, members: &mut Members, is_free: bool) {
        let has_next = self.all[key].next().is_some();
        if is_free || !has_next || self.all[key].priority != self.all[key].listed_priority {
            self.withdraw(key, members);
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
            members.all[owner].ready.at(partition.priority).push_back(&mut self.all, key);
        }
    }

    fn withdraw(&mut self, key: Key<Partition>, members: &mut Members) {
        let partition = &mut self.all[key];
        if let Some(owner) = partition.owner.filter(|_| std::mem::take(&mut partition.is_ready)) {
            members.all[owner].ready.at(partition.listed_priority).remove(&mut self.all, key);
        }
    }
}
