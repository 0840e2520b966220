//! The state of a consumer group.
//!
//! Only `Group::transition` changes the state of a message. It also updates the lists and counters that depend on that
//! state.

use std::collections::BTreeSet;
use std::time::Duration;

use broky_proto::id::{Epoch, Lineage, Offset, VBucketId};
use broky_proto::time::Timestamp;

use crate::attempts::Delays;
use crate::backlog::{Backlog, Fill, Load, Room};
use crate::clock::Clock;
use crate::expiry::Expiries;
use crate::flush::Records;
use crate::gaps::Gaps;
use crate::leases::Leases;
use crate::members::{Member, MemberId, MemberStatus, Members};
use crate::message::{DeadReason, Message, Queue, State};
use crate::options::Options;
use crate::outbox::Gap;
use crate::parked::Parked;
use crate::partitions::Partitions;
use crate::pool::{Key, List, Pool};
use crate::priority::Ranked;
use crate::recall::{Recall, Recalls};
use crate::record::Timeline;
use crate::take_over::TakeOver;
use crate::vbucket::VBucket;
use crate::vbuckets::VBuckets;

/// When a group holds this many unsaved messages, its coordinator saves them before it reads on. This bounds the size of
/// the progress records.
pub const MESSAGES_HELD_MAX: usize = 65_536;
/// The same limit in bytes: 64 MiB. The members of a group hold at most as many bytes.
pub const MESSAGE_BYTES_HELD_MAX: usize = 64 << 20;

/// Counters of a group since the current coordinator started to run it. Also the number and size of the messages that
/// the group holds now.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Stats {
    /// Messages that the group has read from the log.
    pub received: u64,
    /// Number of messages that the group delivered to members. Each redelivery counts too.
    pub deliveries: u64,
    /// Number of deliveries of messages that the group had already delivered before.
    pub redeliveries: u64,
    /// Messages that a member acknowledged.
    pub acks: u64,
    /// Messages that no member received, because their time to live had passed.
    pub expired: u64,
    /// Messages that became dead letters. With a dead letter key, a message counts once its dead letter is committed.
    pub dead_letters: u64,
    /// The sum of [`Gap::messages`](crate::Gap::messages) over all gaps of known length.
    pub lost_messages: u64,
    /// The part of `lost_messages` that the group dropped because its backlog was full.
    pub dropped: u64,
    /// The part of `lost_messages` that the group dropped because the message alone exceeds `backlog_max`.
    pub oversized: u64,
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
    /// The part of `messages_held` that waits for the end of a nack's delay.
    pub messages_delayed: usize,
    /// The part of `messages_held` that is not due yet.
    pub messages_scheduled: usize,
    /// The part of `messages_held` that stays as dead letters.
    pub messages_dead: usize,
    /// Bytes of the messages that the group holds.
    pub message_bytes_held: usize,
    /// When the leader stored the oldest message of the backlog, in Unix nanoseconds. `None` without such a message.
    pub oldest_stored_at: Option<i64>,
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
    pub(crate) backlog: Backlog,
    pub(crate) room: Room,
    pub(crate) fill: Fill,
    pub(crate) delays: Delays,
    pub(crate) expiries: Expiries,
    pub(crate) recalls: Recalls,
    pub(crate) parked: Parked,
    pub(crate) leases: Leases,
    pub(crate) timeline: Timeline,
    /// The latest reading of the wall clock.
    pub(crate) clock: Clock,
    /// One reading of the group's own clock: see [`crate::clock`].
    pub(crate) own_clock: Clock,
    /// Whether the records from which the group has started have the end of a delay.
    pub(crate) has_found_delays: bool,
    /// While the group has no members: a time, and how long it has had none by then.
    pub(crate) idle: Option<(Timestamp, Duration)>,
    /// Set after a change of the coordinator, while the group waits for its previous members to rejoin.
    pub(crate) take_over: Option<TakeOver>,
    /// An empty list that [`Group::ack_to`] reuses, so that the call allocates no memory.
    pub(crate) scratch: Vec<Key<Message>>,
    /// The latest message that has failed often: see [`Group::failing`].
    pub(crate) failing: Option<(VBucketId, Offset)>,
    pub(crate) stats: Stats,
}

/// The messages of a group, listed by the event that they wait for. Only [`Group::transition`] changes these lists.
#[derive(Default)]
pub(crate) struct Schedule {
    /// Messages that wait for delivery to any member. Empty in the mode `key_affinity`, which uses [`Partitions`].
    queue: Ranked<Queue>,
    /// The messages that members hold. Each member has the list of its own.
    pub(crate) outstanding: Load,
    /// The dead letters that wait for their commit.
    pub(crate) dying: Load,
    /// Messages that members returned with a delay, sorted by the time of their redelivery.
    delayed: BTreeSet<(Timestamp, VBucketId, Offset)>,
    /// Messages that the next [`Group::flush`] pushes as dead letters.
    dead_letters: List<Message>,
    /// Whether the latest delivery was of a message that keeps failing. A new message is next then.
    pub(crate) owes_fresh: bool,
}

impl Schedule {
    pub(crate) fn first_queued(&self) -> Option<Key<Message>> {
        self.queue.find(Queue::first)
    }

    pub(crate) fn queues(&self) -> impl Iterator<Item = &Queue> {
        self.queue.iter()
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
    pub fn new(clock: Clock, epoch: Epoch, options: Options) -> Self {
        Self {
            options,
            epoch,
            members: Members::default(),
            messages: Pool::default(),
            vbuckets: VBuckets::default(),
            schedule: Schedule::default(),
            partitions: Partitions::default(),
            gaps: Gaps::default(),
            records: Records::new(),
            backlog: Backlog::default(),
            room: Room::default(),
            fill: Fill::default(),
            delays: Delays::default(),
            expiries: Expiries::default(),
            recalls: Recalls::default(),
            parked: Parked::default(),
            leases: Leases::default(),
            timeline: Timeline { started_at: clock.unix_ns, has_own_clock: true, ..Timeline::default() },
            clock,
            own_clock: clock,
            has_found_delays: false,
            idle: None,
            take_over: None,
            scratch: Vec::new(),
            failing: None,
            stats: Stats::default(),
        }
    }

    /// Tells the group the present time. The wall clock has no effect on durations.
    pub fn set_clock(&mut self, clock: Clock) {
        self.clock = clock;
    }

    /// The changes of the group.
    #[must_use]
    pub fn timeline(&self) -> Timeline {
        self.timeline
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
        let position = |id| self.vbuckets.position(id).map(|(lineage, next)| (id, lineage, next));
        self.vbuckets.ids().filter_map(position)
    }

    /// Frees the memory that the group's present work does not need. Call this about once a second.
    pub fn shrink(&mut self) {
        self.vbuckets.shrink();
        if self.messages.len() == 0 {
            self.messages.shrink();
            self.partitions.shrink();
            self.backlog.shrink();
            self.records.shrink();
            self.scratch = Vec::new();
        }
    }

    /// Whether the group holds the message at this offset, and has not settled it.
    #[must_use]
    pub fn is_unsettled(&self, vbucket: VBucketId, offset: Offset) -> bool {
        self.find_unsettled(vbucket, offset).is_some()
    }

    /// The member that holds the message at this offset.
    #[must_use]
    pub fn holder(&self, vbucket: VBucketId, offset: Offset) -> Option<MemberId> {
        self.messages[self.find_unsettled(vbucket, offset)?].holder().map(|member| self.members.all[member].id)
    }

    /// The current members of the group with their state, in no particular order.
    pub fn members(&self) -> impl Iterator<Item = MemberStatus> {
        self.members.statuses()
    }

    /// The group's counters, and the number and size of the messages that it holds.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let mut arrivals = self.backlog.arrivals.iter(&self.messages).map(|key| &self.messages[key]);
        Stats {
            messages_held: self.messages.len(),
            messages_delayed: self.schedule.delayed.len(),
            messages_scheduled: self.parked.scheduled.len(),
            messages_dead: self.parked.dead,
            message_bytes_held: self.backlog.saved.bytes + self.backlog.unsaved.bytes,
            oldest_stored_at: arrivals.find(|message| message.body.is_some()).map(|message| message.stored_at),
            ..self.stats
        }
    }

    /// Changes the state of a message, and updates all lists and counters that depend on the state.
    pub(crate) fn transition(&mut self, key: Key<Message>, to: State) {
        self.end_recall(key, Recall::None);
        let message = &mut self.messages[key];
        let from = std::mem::replace(&mut message.state, to);
        let Message { vbucket, offset, partition, priority, .. } = *message;
        match from {
            State::Queued => match partition {
                Some(partition) => self.partitions.queue(partition).remove(&mut self.messages, key),
                None => self.schedule.queue.at(priority).remove(&mut self.messages, key),
            },
            State::Outstanding { holder, since } => self.take_from(holder, key, since),
            State::Delayed { until } => {
                self.schedule.delayed.remove(&(until, vbucket, offset));
            }
            State::Scheduled { due_ns } => _ = self.parked.scheduled.remove(&(due_ns, vbucket, offset)),
            State::Dead => self.parked.dead -= 1,
            State::Leased { until } => {
                self.leases.by_deadline.remove(&(until, vbucket, offset));
                self.leases.load.subtract(&self.messages[key]);
            }
            State::DeadLetterDue => self.schedule.dead_letters.remove(&mut self.messages, key),
            State::DeadLetterSent => self.schedule.dying.subtract(&self.messages[key]),
            State::Unread if !self.delays.0.is_empty() => drop(self.delays.0.remove(&(vbucket, offset))),
            State::Unread | State::Settled => {}
        }
        match to {
            State::Queued => match partition {
                Some(partition) => self.partitions.queue(partition).push_in_order(&mut self.messages, key),
                None => self.schedule.queue.at(priority).push(&mut self.messages, key),
            },
            State::Outstanding { holder, .. } => {
                self.schedule.outstanding.add(&self.messages[key]);
                self.members.all[holder].held.push_back(&mut self.messages, key);
                self.members.all[holder].outstanding += 1;
                self.vbuckets.at(vbucket).handle_delivered(offset);
            }
            State::Delayed { until } => {
                self.schedule.delayed.insert((until, vbucket, offset));
            }
            State::Scheduled { due_ns } => _ = self.parked.scheduled.insert((due_ns, vbucket, offset)),
            State::Dead => self.parked.dead += 1,
            State::Leased { until } => {
                self.leases.by_deadline.insert((until, vbucket, offset));
                self.leases.load.add(&self.messages[key]);
                self.vbuckets.at(vbucket).handle_delivered(offset);
            }
            State::DeadLetterDue => self.schedule.dead_letters.push_back(&mut self.messages, key),
            State::DeadLetterSent => self.schedule.dying.add(&self.messages[key]),
            State::Unread | State::Settled => {}
        }
        if let Some(partition) = partition {
            self.partitions.handle_transition(partition, from, to, &mut self.members);
        }
    }

    /// Removes a message from the list of its holder. The deadline of the holder's next message runs from `since` at the
    /// earliest.
    fn take_from(&mut self, holder: Key<Member>, key: Key<Message>, since: Timestamp) {
        let member = &mut self.members.all[holder];
        if let Some(next) = member.held.next(&self.messages, key)
            && let State::Outstanding { since: next_since, .. } = &mut self.messages[next].state
        {
            *next_since = since.max(*next_since);
        }
        member.held.remove(&mut self.messages, key);
        member.outstanding -= 1;
        member.is_isolated = false;
        self.schedule.outstanding.subtract(&self.messages[key]);
    }

    /// Removes a message that needs no further delivery. The next stored record no longer lists the message as
    /// unsettled.
    pub(crate) fn settle(&mut self, key: Key<Message>) {
        self.transition(key, State::Settled);
        self.mark_changed(key);
        self.backlog.remove(&mut self.messages, key);
        let mut message = self.messages.remove(key);
        self.parked.set_error(&mut message, "");
        self.expiries.remove(&message);
        if let Some(partition) = message.partition {
            self.partitions.handle_settled(partition, &message, &mut self.members);
        }
        self.vbuckets.at(message.vbucket).settle(message.offset);
    }

    /// Queues a message for delivery, after the coordinator has read it or has taken it back from a member. With
    /// `until`, the delivery waits until that time.
    ///
    /// A message that a member has dead-lettered, or that has used up `max_attempts`, is queued as a dead letter
    /// instead.
    pub(crate) fn release(&mut self, key: Key<Message>, until: Option<Timestamp>) {
        let message = &mut self.messages[key];
        let has_attempts = self.options.max_attempts == 0 || message.failures < self.options.max_attempts;
        if !has_attempts && message.lease == 0 {
            message.dead.get_or_insert(DeadReason::Attempts);
        }
        let to = match (&message.body, message.dead, until) {
            (None, ..) => return self.release_unread(key, until),
            (Some(_), ..) if message.lease != 0 => State::Leased { until: self.inherited_lease_end(until) },
            (Some(_), ..) if message.is_kept_dead => return self.keep_dead(key),
            (Some(_), Some(_), _) if self.options.dead_letter_key.is_empty() => return self.keep_dead(key),
            (Some(_), Some(_), _) => State::DeadLetterDue,
            (Some(_), None, _) if message.expires_at < self.clock.cluster_ns => return self.expire(key),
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
    fn release_unread(&mut self, key: Key<Message>, until: Option<Timestamp>) {
        let (id, offset) = (self.messages[key].vbucket, self.messages[key].offset);
        let vbucket = self.vbuckets.at(id);
        if offset < vbucket.next {
            self.lose(key);
        } else if offset < vbucket.recorded {
            self.transition(key, State::Unread);
            self.delays.0.extend(until.map(|until| ((id, offset), until)));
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

    /// The next message to deliver, and the member that receives it.
    pub(crate) fn next_assignment(&mut self, now: Timestamp) -> Option<(Key<Message>, Key<Member>)> {
        loop {
            let fresh = if self.schedule.owes_fresh { self.schedule.queue.find(Queue::first_fresh) } else { None };
            if self.is_ordered() && fresh.is_none() && self.members.has_ready_partition() {
                let is_suspect = |key| self.messages[key].is_suspect(self.options.max_attempts);
                let (key, member) = self.partitions.next(&mut self.members, is_suspect)?;
                if self.gather_predecessors(key) {
                    continue;
                }
                return Some((key, member));
            }
            let key = fresh.or(self.schedule.first_queued())?;
            let message = &self.messages[key];
            if self.is_ordered() && self.partitions.contains(message.token) {
                // An earlier message of the key_partition has failed.
                self.move_to_partition(key);
            } else if message.is_suspect(self.options.max_attempts) {
                return Some((key, self.members.next_idle()?));
            } else if message.recall == Recall::Returned {
                return Some((key, self.members.least_busy()?));
            } else {
                return Some((key, self.members.next_in_turn(now)?));
            }
        }
    }

    /// Asserts that the group's counters agree with the messages that it holds. Meant for tests, because it visits
    /// every message.
    ///
    /// # Panics
    /// When a counter is wrong.
    pub fn check_invariants(&self) {
        let unsettled: usize = self.vbuckets.all_active().map(VBucket::unsettled).sum();
        assert_eq!(unsettled, self.messages.len(), "each message is in its vbucket");
        let mut outstanding = Load::default();
        for (_, member) in self.members.all.iter() {
            assert_eq!(member.held.iter(&self.messages).count(), member.outstanding, "messages of {:?}", member.id);
            let asked = member.held.iter(&self.messages).filter(|key| self.messages[*key].recall == Recall::Asked);
            assert_eq!(asked.count(), member.recalled, "recalls of {:?}", member.id);
            member.held.iter(&self.messages).for_each(|key| outstanding.add(&self.messages[key]));
        }
        assert_eq!(outstanding, self.schedule.outstanding, "each held message is counted");
        let count = |is_so: fn(State) -> bool| self.messages.iter().filter(|(_, message)| is_so(message.state)).count();
        assert_eq!(count(State::is_parked), self.parked.len(), "each parked message is counted");
        assert_eq!(
            count(|state| matches!(state, State::Leased { .. })),
            self.leases.by_deadline.len(),
            "each lease has a deadline"
        );
        self.backlog.check_invariants(&self.messages);
        self.partitions.check_invariants();
    }
}
