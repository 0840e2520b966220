//! The state of a consumer group.
//!
//! Only `Group::transition` changes the state of a message. It also updates the lists and counters that depend on that
//! state.

use std::collections::BTreeSet;

use broky_proto::id::{Epoch, Lineage, Offset, VBucketId};
use broky_proto::time::Timestamp;

use crate::flush::Records;
use crate::gaps::Gaps;
use crate::join::TakeOver;
use crate::members::{Member, MemberStatus, Members};
use crate::message::{DeadReason, Message, Queue, State};
use crate::options::{Mode, Options};
use crate::outbox::Gap;
use crate::partitions::Partitions;
use crate::pool::{Key, List, Pool};
use crate::postponed::{Policy, Postponed};
use crate::record::{Progress, Roster, UnsettledRun};
use crate::vbucket::VBuckets;

/// When a group holds this many messages, its coordinator stops reading the log. The number includes messages that wait
/// for a member, and messages that a member has not settled.
pub const MESSAGES_HELD_MAX: usize = 65_536;
/// When the messages that a group holds take this many bytes (64 MiB), its coordinator stops reading the log.
pub const MESSAGE_BYTES_HELD_MAX: usize = 64 << 20;

/// Counters of a group since the current coordinator started to run it. Also the number and size of the messages that
/// the group holds now.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Stats {
    /// Number of messages that the group delivered to members. Each redelivery counts too.
    pub deliveries: u64,
    /// Number of deliveries of messages that the group had already delivered before.
    pub redeliveries: u64,
    /// Messages that a member acknowledged.
    pub acks: u64,
    /// Messages that no member received, because their time to live had passed.
    pub expired: u64,
    /// Messages that became dead letters. A message counts once its dead letter is committed.
    pub dead_letters: u64,
    /// The sum of [`Gap::messages`](crate::Gap::messages) over all gaps of known length.
    pub lost_messages: u64,
    /// Number of gaps with an unknown number of lost messages.
    pub uncounted_gaps: u64,
    /// Acks and nacks without effect, because the message's deadline had passed, or the member had joined an earlier
    /// coordinator.
    pub late_acks: u64,
    /// Acks and nacks without effect, because the message was already settled, or does not match the group's patterns.
    pub duplicate_acks: u64,
    /// Acks and nacks without effect, because they came from a non-member, or another member got the message.
    pub foreign_acks: u64,
    /// Acks and nacks without effect, because no member has received the message.
    pub unknown_acks: u64,
    /// The current number of unsettled messages in the group.
    pub messages_held: usize,
    /// The current number of unsettled messages that the group has dropped from memory, and must read from the log
    /// again. They wait behind a failed message with the same `key_partition`. The count may omit messages that an
    /// earlier coordinator dropped.
    pub messages_postponed: u64,
    /// Bytes of the messages that the group holds in memory.
    pub message_bytes_held: usize,
}

/// One consumer group. The [crate documentation](crate) describes how to run a group.
pub struct Group {
    pub(crate) options: Options,
    /// The leader epoch of the vbucket that stores the group's progress. The leader of that vbucket is the group's
    /// coordinator, so each new coordinator has a higher epoch.
    pub(crate) epoch: Epoch,
    pub(crate) members: Members,
    pub(crate) messages: Pool<Message>,
    pub(crate) vbuckets: VBuckets,
    pub(crate) schedule: Schedule,
    /// The `key_partition`s with unsettled messages. Empty in all modes except `key_affinity`.
    pub(crate) partitions: Partitions,
    /// Gaps (lost messages) that no member has confirmed.
    pub(crate) gaps: Gaps,
    pub(crate) records: Records,
    /// Decides when the group drops messages from memory that wait behind a failed message of the same `key_partition`.
    /// The group reads them from the log again later.
    pub(crate) policy: Policy,
    /// Set after a change of the coordinator, while the group waits for its previous members to rejoin.
    pub(crate) take_over: Option<TakeOver>,
    /// An empty list that [`Group::ack_to`] reuses, so that the call allocates no memory.
    pub(crate) scratch: Vec<Key<Message>>,
    pub(crate) stats: Stats,
}

/// The messages of a group, listed by the event that they wait for. Only [`Group::transition`] changes these lists.
#[derive(Default)]
pub(crate) struct Schedule {
    /// Messages that wait for delivery to any member. Empty in the mode `key_affinity`, which uses [`Partitions`].
    queue: Queue,
    /// Messages that members hold, in the order of their deadlines. Appending keeps this order, because each deadline
    /// is `ack_deadline` after the delivery.
    deadlines: List<Message>,
    /// Messages that members returned with a delay, sorted by the time of their redelivery.
    delayed: BTreeSet<(Timestamp, VBucketId, Offset)>,
    /// Messages that the next [`Group::flush`] pushes as dead letters.
    dead_letters: List<Message>,
}

impl Schedule {
    pub(crate) fn first_outstanding(&self) -> Option<Key<Message>> {
        self.deadlines.first()
    }

    pub(crate) fn first_delayed(&self) -> Option<&(Timestamp, VBucketId, Offset)> {
        self.delayed.first()
    }

    pub(crate) fn first_dead_letter(&self) -> Option<Key<Message>> {
        self.dead_letters.first()
    }
}

impl Group {
    /// Creates a group without members. The group stores its progress as records in one vbucket, and the leader of that
    /// vbucket is the coordinator. `epoch` is the leader epoch of that vbucket.
    ///
    /// Next, call [`Group::handle_cursor`] with the start position of each vbucket, and store the records that the
    /// first [`Group::flush`] requests.
    ///
    /// Confirm the first member's join only when [`Group::is_stored`] returns true. Before that, a failover loses the
    /// start positions. The next coordinator would choose new ones, and could skip messages that were pushed after the
    /// join.
    #[must_use]
    pub fn new(epoch: Epoch, options: Options) -> Self {
        Self {
            options,
            epoch,
            members: Members::default(),
            messages: Pool::default(),
            vbuckets: VBuckets::default(),
            schedule: Schedule::default(),
            partitions: Partitions::default(),
            gaps: Gaps::default(),
            records: Records::default(),
            policy: Policy::default(),
            take_over: None,
            scratch: Vec::new(),
            stats: Stats::default(),
        }
    }

    /// Restores a group at a new coordinator, from the group's last committed records. The caller must resume the
    /// group's subscription at [`Group::positions`].
    ///
    /// The group delivers nothing until the members in `roster` have rejoined, or [`REJOIN_MAX`](crate::REJOIN_MAX) has
    /// passed.
    #[must_use]
    pub fn take_over(
        now: Timestamp,
        epoch: Epoch,
        roster: Roster,
        progress: impl IntoIterator<Item = (VBucketId, Progress)>,
    ) -> Self {
        let mut group = Self::new(epoch, roster.options);
        group.take_over = TakeOver::new(now, roster.members);
        for (id, progress) in progress {
            let vbucket = group.vbuckets.at(id);
            (vbucket.lineage, vbucket.next, vbucket.recorded) = (progress.lineage, progress.floor(), progress.end);
            vbucket.delivered = progress.end;
            (vbucket.stored_end, vbucket.stored_floor) = (Some(progress.end), progress.floor());
            vbucket.postponed = Postponed::new(progress.postponed);
            let delivered = progress.unsettled.iter().filter(|run| run.attempts > 0);
            vbucket.claimed = delivered.map(UnsettledRun::end).max().unwrap_or_default();
            for run in progress.unsettled {
                for index in 0..run.count {
                    let offset = run.first.plus(index);
                    vbucket.expect(offset, group.messages.insert(Message::new(id, offset, run.attempts)));
                }
            }
            progress.settled.into_iter().for_each(|offset| vbucket.expect_settled(offset));
            if let Some(gap) = progress.gap {
                group.note_gap(id, gap);
            }
        }
        group
    }

    /// The epoch that identifies this coordinator. Members send it with their settlements
    /// ([`Session`](crate::Session)).
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The group's options.
    #[must_use]
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// The positions at which the coordinator must subscribe. Each has a vbucket, its lineage, and the next offset to
    /// read.
    pub fn positions(&self) -> impl Iterator<Item = (VBucketId, Lineage, Offset)> {
        self.vbuckets.iter().map(|(id, vbucket)| (id, vbucket.lineage, vbucket.next))
    }

    /// Whether the coordinator should read more messages from the log. This is false while the group has no members,
    /// waits for members to rejoin after a failover, or holds too many messages. The coordinator reads messages in
    /// batches, so the group may exceed its limits by one batch.
    #[must_use]
    pub fn wants_more(&self) -> bool {
        self.take_over.is_none() && self.members.all.len() > 0 && self.has_room()
    }

    /// Whether the held messages are below the limits for their number and their size.
    pub(crate) fn has_room(&self) -> bool {
        self.messages.len() < MESSAGES_HELD_MAX && self.stats.message_bytes_held < MESSAGE_BYTES_HELD_MAX
    }

    /// Returns an offset below which every message is settled or lost. The offset comes from a committed record, so it
    /// still holds after a failover.
    #[must_use]
    pub fn stored_floor(&self, vbucket: VBucketId) -> Offset {
        self.vbuckets.get(vbucket).map_or(Offset::ZERO, |vbucket| vbucket.stored_floor)
    }

    /// The current members of the group with their state, in no particular order.
    pub fn members(&self) -> impl Iterator<Item = MemberStatus> {
        self.members.statuses()
    }

    /// The group's counters, and the number and size of the messages that it holds.
    #[must_use]
    pub fn stats(&self) -> Stats {
        Stats { messages_held: self.messages.len(), ..self.stats }
    }

    /// Changes the state of a message, and updates all lists and counters that depend on the state.
    pub(crate) fn transition(&mut self, key: Key<Message>, to: State) {
        let message = &mut self.messages[key];
        let from = std::mem::replace(&mut message.state, to);
        let (vbucket, offset, partition) = (message.vbucket, message.offset, message.partition);
        match from {
            State::Queued => match partition {
                Some(partition) => self.partitions.queue(partition).remove(&mut self.messages, key),
                None => self.schedule.queue.remove(&mut self.messages, key),
            },
            State::Outstanding { holder, .. } => {
                self.schedule.deadlines.remove(&mut self.messages, key);
                self.members.all[holder].outstanding -= 1;
            }
            State::Delayed { until } => {
                self.schedule.delayed.remove(&(until, vbucket, offset));
            }
            State::DeadLetterDue => self.schedule.dead_letters.remove(&mut self.messages, key),
            State::Unread | State::DeadLetterSent | State::Settled => {}
        }
        match to {
            State::Queued => match partition {
                Some(partition) => self.partitions.queue(partition).push_in_order(&mut self.messages, key),
                None => self.schedule.queue.push(&mut self.messages, key),
            },
            State::Outstanding { holder, .. } => {
                self.schedule.deadlines.push_back(&mut self.messages, key);
                self.members.all[holder].outstanding += 1;
                self.vbuckets.at(vbucket).handle_delivered(offset);
            }
            State::Delayed { until } => {
                self.schedule.delayed.insert((until, vbucket, offset));
            }
            State::DeadLetterDue => self.schedule.dead_letters.push_back(&mut self.messages, key),
            State::Unread | State::DeadLetterSent | State::Settled => {}
        }
        if let Some(partition) = partition {
            self.partitions.handle_transition(partition, from, to, &mut self.members);
        }
    }

    /// Removes a message that needs no further delivery. The next stored record no longer lists the message as
    /// unsettled.
    pub(crate) fn settle(&mut self, key: Key<Message>) {
        self.transition(key, State::Settled);
        let message = self.messages.remove(key);
        if let Some(partition) = message.partition {
            let token = self.partitions.token(partition);
            self.partitions.handle_settled(partition, message.is_retry, &mut self.members);
            self.note_settled(message.vbucket, token);
        }
        self.stats.message_bytes_held -= message.body.map_or(0, |body| body.len());
        self.vbuckets.at(message.vbucket).settle(message.offset);
        self.mark_dirty(message.vbucket);
    }

    /// Takes a message back from the member that holds it. The group redelivers the message at the time `until`, or at
    /// once if `until` is `None`.
    pub(crate) fn fail(&mut self, key: Key<Message>, until: Option<Timestamp>) {
        let message = &mut self.messages[key];
        message.last_holder = message.holder().map(|holder| self.members.all[holder].id);
        if !std::mem::replace(&mut message.is_retry, true)
            && let Some(partition) = message.partition
        {
            self.partitions.handle_failed(partition, self.policy.now);
        }
        let vbucket = message.vbucket;
        self.mark_dirty(vbucket);
        self.release(key, until);
    }

    /// Queues a message for delivery, after the coordinator has read it or has taken it back from a member. With
    /// `until`, the delivery waits until that time.
    ///
    /// A message that a member has dead-lettered, or that has used up `max_attempts`, is queued as a dead letter
    /// instead.
    pub(crate) fn release(&mut self, key: Key<Message>, until: Option<Timestamp>) {
        let message = &mut self.messages[key];
        let has_attempts = self.options.max_attempts == 0 || message.attempts < self.options.max_attempts;
        if !has_attempts {
            message.dead.get_or_insert(DeadReason::Attempts);
        }
        let to = match (&message.body, message.dead, until) {
            (None, ..) => return self.release_unread(key),
            (Some(_), Some(_), _) => State::DeadLetterDue,
            (Some(_), None, Some(until)) => State::Delayed { until },
            (Some(_), None, None) => State::Queued,
        };
        self.transition(key, to);
    }

    /// The part of `release` for a message whose bytes the coordinator lacks. For example, after a failover the
    /// coordinator knows only the offset that a rejoining member reported.
    ///
    /// If the coordinator has already read past that offset, the message is lost, and the group reports a gap.
    /// Otherwise the coordinator reads the message later.
    fn release_unread(&mut self, key: Key<Message>) {
        let (id, offset) = (self.messages[key].vbucket, self.messages[key].offset);
        let vbucket = self.vbuckets.at(id);
        if offset < vbucket.next {
            self.lose(key);
        } else if offset < vbucket.recorded {
            self.transition(key, State::Unread);
        } else {
            // A member claimed to hold this message, but no stored record lists it. Forget the message. If it exists,
            // the coordinator reads it later from the log, as a new message.
            self.settle(key);
            self.vbuckets.at(id).forget(offset);
        }
    }

    /// Removes a message that no member holds and that the coordinator can no longer read. Records the loss as a gap.
    pub(crate) fn lose(&mut self, key: Key<Message>) {
        let Message { vbucket, offset, .. } = self.messages[key];
        self.settle(key);
        self.note_gap(vbucket, Gap { from: offset, to: offset.plus(1), messages: 1 });
    }

    /// The messages that a member holds, in the order of their deadlines.
    pub(crate) fn held_by(&self, member: Key<Member>) -> Vec<Key<Message>> {
        let all = std::iter::successors(self.schedule.deadlines.first(), |key| self.messages.next(*key));
        all.filter(|key| self.messages[*key].holder() == Some(member)).collect()
    }

    /// The next message to deliver, and the member that receives it.
    pub(crate) fn next_assignment(&mut self, now: Timestamp) -> Option<(Key<Message>, Key<Member>)> {
        match self.options.mode {
            Mode::KeyAffinity => self.partitions.next(&mut self.members),
            Mode::RoundRobin | Mode::Exclusive => Some((self.schedule.queue.first()?, self.members.next_in_turn(now)?)),
        }
    }

    /// Asserts that the group's counters agree with the messages that it holds. Meant for tests, because it visits
    /// every message.
    ///
    /// # Panics
    /// When a counter is wrong.
    pub fn check_invariants(&self) {
        let unsettled: usize = self.vbuckets.iter().map(|(_, vbucket)| vbucket.unsettled()).sum();
        assert_eq!(unsettled, self.messages.len(), "each message is in its vbucket");
        let bytes: usize = self.messages.iter().filter_map(|(_, message)| message.body.as_ref()).map(|b| b.len()).sum();
        assert_eq!(bytes, self.stats.message_bytes_held, "each body is counted");
        for (key, member) in self.members.all.iter() {
            assert_eq!(self.held_by(key).len(), member.outstanding, "messages of {:?}", member.id);
        }
        let deadlines = std::iter::successors(self.schedule.deadlines.first(), |key| self.messages.next(*key));
        assert!(deadlines.map(|key| self.messages[key].deadline()).is_sorted(), "deadlines ascend");
        self.partitions.check_invariants();
    }
}
