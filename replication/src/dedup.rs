//! Deduplication: remembers which messages of each producer a vbucket already holds.
//!
//! A producer numbers its messages and sends those of a vbucket in ascending order, over one stream at a time. When the
//! stream breaks, the producer raises its producer epoch and resends all unanswered messages in order. So a message
//! with a sequence above the last stored one is new. Any other message is a duplicate, or a delayed message that its
//! producer no longer retries.
//!
//! After a message is rejected, later messages of its producer are rejected too, until the producer retries it
//! ([`ProducerOrder`]). Rejections are not replicated. After a failover, the sender keeps the order: the client or
//! forwarding node knows which messages to resend first.
//!
//! Unlike in Kafka, a producer uses one sequence counter for all vbuckets. So a replica keeps the latest stored
//! sequences of each producer as ranges, called *runs* ([`SequenceRun`]). For example, it keeps 1-3 and 6-9 if messages
//! 4 and 5 went to other vbuckets. Each run has its first offset, so the replica can report the offset of a duplicate.
//!
//! Runs also protect messages when two processes use the same producer id by mistake. If the second process sends
//! sequence 4 in the example, the replica knows that it never stored 4, and rejects the message. With only the last
//! sequence, 9, the message would count as a duplicate, and would be lost silently.
//!
//! Pushes with a retry key are no producers. [`RetryKeys`] remembers them.
//!
//! Limits:
//! - At most [`PRODUCERS_MAX`] producers. The least recently used one is evicted first, also when the caller needs
//!   memory ([`Dedup::forget_oldest`]).
//! - At most [`RUNS_MAX`] runs per producer, plus the uncommitted ones. The number of uncommitted runs is limited by
//!   the number of blocks that wait for a commit.
//!
//! For a sequence below all known runs, the first matching rule gives the verdict:
//! - If the replica has dropped older runs of this producer, the message counts as a duplicate.
//! - If the replica has ever dropped any producer, the verdict is [`Verdict::Forgotten`]. It may have dropped this
//!   producer, and added it again later.
//! - Otherwise the verdict is [`Verdict::TooLow`].

use std::collections::VecDeque;

use broky_proto::id::{Numbered, Offset, ProducerId, Sequence};

use crate::order::ProducerOrder;
use crate::producer_map::ProducerMap;
use crate::retry_keys::RetryKeys;

/// The greatest number of producers that are remembered per vbucket.
pub(crate) const PRODUCERS_MAX: usize = 1024;
/// A replica remembers at most this many ranges of committed sequences ([`SequenceRun`]) per producer.
const RUNS_MAX: usize = 8;

/// Whether a message is new.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The message is not stored. Store it.
    New,
    /// An earlier attempt stored the message, at this offset. The offset is `None` if the replica has forgotten it.
    Duplicate(Option<Offset>),
    /// The message is certainly not stored. It follows a rejected message, or it has an old producer epoch.
    OutOfSequence,
    /// The message is not stored, and no retry can succeed. A higher sequence of its producer is already stored, so
    /// storing this message would break the order.
    ///
    /// For example, a vbucket loses all replicas, and its new log receives sequence 7 before the retry of sequence 5.
    ///
    /// Also the verdict for a retry key that belongs to another message or batch.
    TooLow,
    /// The replica cannot tell whether the message is stored. The message's sequence is below all remembered sequences,
    /// and the replica may have evicted earlier state of this producer.
    Forgotten,
}

/// Messages of one producer with consecutive sequence numbers and consecutive offsets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SequenceRun {
    /// Sequence of the first message.
    pub first: Sequence,
    /// Number of messages, at least one.
    pub count: u64,
    /// Offset of the first message.
    pub offset: Offset,
}

impl SequenceRun {
    #[inline]
    fn end(&self) -> Sequence {
        self.first.plus(self.count)
    }

    #[inline]
    fn offset_end(&self) -> Offset {
        self.offset.plus(self.count)
    }
}

/// The sequence numbers that a vbucket has stored from one producer. With this state, a follower that becomes the
/// leader recognises the producer's retries.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProducerState {
    /// The producer's id.
    pub id: ProducerId,
    /// The highest stored sequence. Zero when no message is stored.
    pub last: Sequence,
    /// The latest stored messages, as runs of consecutive sequence numbers, oldest first.
    pub runs: Vec<SequenceRun>,
    /// Whether the replica has dropped the oldest entries of `runs` to save memory.
    pub has_dropped: bool,
    /// When the producer was last active, as a log offset. The producer with the lowest value is evicted first.
    ///
    /// This is the offset of its latest stored message. For a producer with only rejected messages, it is the log end
    /// at the first rejection.
    pub used: Offset,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Producer {
    last: Sequence,
    order: ProducerOrder,
    runs: VecDeque<SequenceRun>,
    /// Whether the replica has dropped the oldest entries of `runs` to save memory.
    has_dropped: bool,
    /// Offset of the producer's latest stored message ([`ProducerState::used`]). The producer with the lowest value is
    /// evicted first.
    used: Offset,
}

/// The producers of one vbucket, each with the sequence numbers of its stored messages.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct Dedup {
    producers: ProducerMap<Producer>,
    /// Whether the state of any producer was ever dropped ([`Dedup::has_forgotten`]). When a follower copies the
    /// leader's producers, [`Dedup::restore`] also copies this flag.
    has_forgotten: bool,
    retry_keys: RetryKeys,
    oldest: Oldest,
}

/// The next producers to evict, the least recently used one last. An entry is void when its producer has been used since.
#[derive(Clone, Default, Debug)]
struct Oldest(Vec<(Offset, ProducerId)>);

/// The list only saves searches, so it distinguishes no replicas.
impl PartialEq for Oldest {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Dedup {
    /// Whether a message is new. For [`Verdict::New`], call [`Dedup::stored`] or [`Dedup::refused`] next.
    #[inline]
    #[must_use]
    pub fn check(&self, message: Numbered) -> Verdict {
        let Some(known) = self.producers.get(message.producer).filter(|_| !message.sequence.is_retry_key()) else {
            return self.check_key(message);
        };
        if message.sequence.contradicts(known.last, message.epoch) {
            return Verdict::TooLow;
        }
        if message.sequence <= known.last {
            return known.find(message.sequence, self.has_forgotten);
        }
        if known.order.admits(message.epoch, message.sequence) { Verdict::New } else { Verdict::OutOfSequence }
    }

    /// The verdict for a retry key, or for an unknown producer.
    ///
    /// Until an upgrade has ended, nodes send an `Idempotency-Key` as sequence 1 of a producer. Its retry can have the other form.
    ///
    /// The key of a signed token's subject has two forms too. Their ids differ by the bits of the producer epoch.
    fn check_key(&self, message: Numbered) -> Verdict {
        const OLDER_FORM: Sequence = Sequence(1);
        if message.sequence.is_retry_key()
            && message.epoch.0 != 0
            && let Some((sequence, offset)) =
                self.retry_keys.find(ProducerId(message.producer.0 ^ u64::from(message.epoch.0)))
            && sequence == message.sequence
        {
            return Verdict::Duplicate(Some(offset));
        }
        match (self.retry_keys.find(message.producer), self.producers.get(message.producer)) {
            (Some((sequence, offset)), _) if [sequence, OLDER_FORM].contains(&message.sequence) => {
                Verdict::Duplicate(Some(offset))
            }
            (Some(_), _) => Verdict::TooLow,
            (None, Some(known)) if known.last == OLDER_FORM => known.find(OLDER_FORM, self.has_forgotten),
            (None, _) => Verdict::New,
        }
    }

    /// If the messages are certainly new, records them as [`Dedup::stored`] does. Otherwise changes nothing, and
    /// returns false. They are certainly new if the producer is unknown, or if both conditions hold:
    /// - Their sequences are above the producer's last stored sequence.
    /// - The producer epoch has risen. Or it has not changed, and no rejected message of the producer awaits its retry.
    #[inline(always)]
    pub fn store_if_new(&mut self, message: Numbered, count: u64, offset: Offset, committed: Offset) -> bool {
        match self.producers.get_mut(message.producer).filter(|_| !message.sequence.is_retry_key()) {
            Some(known) if message.sequence.contradicts(known.last, message.epoch) => return false,
            Some(known) if known.order.is_in_order(message.epoch) && message.sequence > known.last => {
                known.note_run(SequenceRun { first: message.sequence, count, offset }, committed);
            }
            Some(known) if known.order.is_before(message.epoch) && message.sequence > known.last => {
                known.note_run(SequenceRun { first: message.sequence, count, offset }, committed);
                known.order.pass(message.epoch, known.last);
            }
            Some(_) => return false,
            None => {
                if self.check_key(message) != Verdict::New {
                    return false;
                }
                self.stored(message, count, offset, committed);
            }
        }
        true
    }

    /// Records that `count` messages, starting with `message`, were stored from `offset` on. `committed` is the high
    /// watermark.
    pub fn stored(&mut self, message: Numbered, count: u64, offset: Offset, committed: Offset) {
        if message.sequence.is_retry_key() {
            return self.retry_keys.add(message.producer, message.sequence, offset);
        }
        self.update(message.producer, offset, |known| {
            known.note_run(SequenceRun { first: message.sequence, count, offset }, committed);
            known.order.pass(message.epoch, known.last);
        });
    }

    /// Records messages that the leader stored and sent to this replica, as [`Dedup::stored`] does at the leader.
    pub fn replicated(&mut self, producer: ProducerId, run: SequenceRun, committed: Offset) {
        if run.first.is_retry_key() {
            self.retry_keys.add(producer, run.first, run.offset);
        } else if run.count > 0 {
            self.update(producer, run.offset, |known| {
                known.note_run(run, committed);
                known.order.pass_unseen(known.last);
            });
        }
    }

    /// Records the retry of a message that the leader does not append, for example because it is a duplicate.
    ///
    /// If the leader has rejected `message` before, it has been rejecting the producer's later messages too, to wait
    /// for this retry. This call ends the wait for `message`.
    pub fn came_again(&mut self, message: Numbered) {
        if let Some(known) = self.producers.get_mut(message.producer) {
            known.order.pass(message.epoch, message.sequence);
        }
    }

    /// Records a message that this node rejected before it became the leader. Until the producer retries the message,
    /// this replica rejects the producer's later messages.
    ///
    /// This applies even if the log already holds the message, from an attempt at the previous leader. `refused`
    /// ignores such a message.
    pub fn refused_before(&mut self, message: Numbered, log_end: Offset) {
        if message.sequence.is_retry_key() {
            return;
        }
        self.update(message.producer, log_end, |known| known.order.refuse(message.epoch, message.sequence));
    }

    /// Records that the leader has rejected a message, which the producer may retry. Later messages of the producer are
    /// rejected until the retry arrives.
    pub fn refused(&mut self, message: Numbered, log_end: Offset) {
        if message.sequence.is_retry_key() {
            return;
        }
        self.update(message.producer, log_end, |known| {
            if message.sequence > known.last {
                known.order.refuse(message.epoch, message.sequence);
            }
        });
    }

    /// Forgets all messages from offset `log_end` on, because the log was truncated there.
    pub fn truncate(&mut self, log_end: Offset) {
        self.oldest = Oldest::default();
        self.retry_keys.truncate(log_end);
        let before = self.producers.len();
        self.producers.retain(|known| known.truncate(log_end));
        self.has_forgotten |= self.producers.len() < before;
    }

    /// Records that the messages from offset `from` on now have the offsets from `to` on.
    pub(crate) fn move_from(&mut self, from: Offset, to: Offset) {
        self.oldest = Oldest::default();
        self.retry_keys.move_from(from, to);
        self.producers.retain(|known| {
            known.move_from(from, to);
            true
        });
    }

    /// The state of all producers, by id ascending.
    #[must_use]
    pub fn snapshot(&self) -> Vec<ProducerState> {
        let state = |(id, known): (&ProducerId, &Producer)| ProducerState {
            id: *id,
            last: known.last,
            runs: known.runs.iter().copied().collect(),
            has_dropped: known.has_dropped,
            used: known.used,
        };
        let mut all: Vec<ProducerState> = self.producers.iter().map(state).collect();
        all.sort_unstable_by_key(|known| known.id);
        all
    }

    /// Whether this replica has ever dropped a producer. That happens by eviction, or when a log truncation removes all
    /// known messages of the producer.
    #[must_use]
    pub fn has_forgotten(&self) -> bool {
        self.has_forgotten
    }

    /// Replaces the known producers by those of another replica. If there are more than [`PRODUCERS_MAX`], the most
    /// recently used ones stay.
    pub fn restore(&mut self, mut states: Vec<ProducerState>, has_forgotten: bool) {
        self.oldest = Oldest::default();
        self.has_forgotten = has_forgotten || states.len() > PRODUCERS_MAX;
        states.sort_unstable_by_key(|known| std::cmp::Reverse((known.used, known.id)));
        states.truncate(PRODUCERS_MAX);
        let producer = |known: ProducerState| {
            let ProducerState { id, last, runs, has_dropped, used } = known;
            (id, Producer { last, order: ProducerOrder::default(), runs: runs.into(), has_dropped, used })
        };
        self.producers = states.into_iter().map(producer).collect();
    }

    /// The remembered retry keys. They do not count as producers.
    #[inline]
    #[must_use]
    pub fn retry_keys(&self) -> &RetryKeys {
        &self.retry_keys
    }

    pub(crate) fn retry_keys_mut(&mut self) -> &mut RetryKeys {
        &mut self.retry_keys
    }

    /// The number of remembered producers.
    #[inline]
    #[must_use]
    pub fn len(&self) -> usize {
        self.producers.len()
    }

    /// Whether no producer is remembered.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Evicts the least recently used producer. Returns false when there is no producer.
    pub fn forget_oldest(&mut self) -> bool {
        while !self.is_empty() {
            let Some((used, id)) = self.oldest.0.pop() else {
                self.find_oldest();
                continue;
            };
            if self.producers.get(id).is_some_and(|known| known.used == used) {
                self.producers.remove(id);
                self.has_forgotten = true;
                return true;
            }
        }
        false
    }

    /// Lists the oldest eighth of the producers. So an eviction visits eight producers on average, however many there are.
    fn find_oldest(&mut self) {
        // The id breaks ties, so that the choice does not depend on the order of the hash map.
        let mut all: Vec<_> = self.producers.iter().map(|(id, known)| (known.used, *id)).collect();
        all.sort_unstable();
        self.oldest = Oldest(all.iter().take(all.len().div_ceil(8)).rev().copied().collect());
    }

    /// Applies `change` to the state of a producer. An unknown producer is added first, and counts as last used at the
    /// offset `log_end`.
    #[inline]
    fn update(&mut self, producer: ProducerId, log_end: Offset, change: impl FnOnce(&mut Producer)) {
        match self.producers.get_mut(producer) {
            Some(known) => change(known),
            None => change(self.add(producer, log_end)),
        }
    }

    fn add(&mut self, producer: ProducerId, used: Offset) -> &mut Producer {
        if self.producers.len() >= PRODUCERS_MAX {
            self.forget_oldest();
        }
        if self.oldest.0.first().is_some_and(|newest| (used, producer) < *newest) {
            self.oldest = Oldest::default();
        }
        let (order, runs) = (ProducerOrder::default(), VecDeque::with_capacity(1));
        self.producers.insert(producer, Producer { last: Sequence(0), order, runs, has_dropped: false, used })
    }
}

impl Producer {
    #[inline(always)]
    fn note_run(&mut self, run: SequenceRun, committed: Offset) {
        // These two flags are an optimization. They often avoid reading an element of `runs`, which usually misses the
        // CPU cache.
        // - `may_continue` is false if `run` skips sequences. Then `run` cannot be merged with the newest element.
        // - `is_all_committed` is true if the producer's previous message is committed. Then all elements are committed
        //   too.
        let may_continue = run.first <= self.last.plus(1);
        let is_all_committed = self.used < committed;
        self.used = Offset(run.offset_end().0.saturating_sub(1));
        self.last = self.last.max(Sequence(run.end().0.saturating_sub(1)));
        match self.runs.back_mut().filter(|_| may_continue) {
            Some(newest) if newest.end() == run.first && newest.offset_end() == run.offset => newest.count += run.count,
            _ => {
                self.drop_oldest(|run| is_all_committed || run.offset_end() <= committed);
                self.runs.push_back(run);
            }
        }
    }

    /// Drops the oldest sequence ranges from `runs`, to make room for a new one.
    ///
    /// The newest fully committed range always stays: a range is dropped only if the next range is committed. A log
    /// truncation can remove all uncommitted ranges. The replica then needs the committed range to know the last stored
    /// sequence and to recognise retries.
    #[inline]
    fn drop_oldest(&mut self, is_committed: impl Fn(&SequenceRun) -> bool) {
        while self.runs.len() >= RUNS_MAX && self.runs.get(1).is_some_and(&is_committed) {
            self.runs.pop_front();
            self.has_dropped = true;
        }
    }

    /// Forgets the producer's messages from offset `log_end` on. Returns whether to keep the producer: false if this
    /// call removed all of its remembered messages.
    fn truncate(&mut self, log_end: Offset) -> bool {
        let is_cut = self.runs.back().is_some_and(|run| run.offset_end() > log_end);
        while let Some(run) = self.runs.back_mut() {
            if run.offset_end() <= log_end {
                break;
            }
            run.count = log_end.since(run.offset);
            if run.count > 0 {
                break;
            }
            self.runs.pop_back();
        }
        if is_cut {
            let newest = self.runs.back();
            self.last = newest.map_or(Sequence(0), |run| Sequence(run.end().0.saturating_sub(1)));
            self.used = self.used.min(log_end);
        }
        !self.runs.is_empty() || !is_cut
    }

    fn move_from(&mut self, from: Offset, to: Offset) {
        let moved = |offset: Offset| if offset < from { offset } else { to.plus(offset.since(from)) };
        let split = |run: &SequenceRun| {
            let count = from.since(run.offset).min(run.count);
            let offset = moved(run.offset.plus(count));
            [
                SequenceRun { count, ..*run },
                SequenceRun { first: run.first.plus(count), count: run.count - count, offset },
            ]
        };
        self.runs = self.runs.iter().flat_map(split).filter(|run| run.count > 0).collect();
        self.used = moved(self.used);
    }

    fn find(&self, sequence: Sequence, has_forgotten: bool) -> Verdict {
        for run in self.runs.iter().rev() {
            if sequence >= run.first && sequence < run.end() {
                return Verdict::Duplicate(Some(run.offset.plus(sequence.0 - run.first.0)));
            }
        }
        match self.runs.front() {
            // The sequence lies between two remembered ranges, such as 4 between 1-3 and 6-9. So it was never stored.
            Some(oldest) if sequence > oldest.first => Verdict::TooLow,
            _ if self.has_dropped => Verdict::Duplicate(None),
            _ if has_forgotten => Verdict::Forgotten,
            _ => Verdict::TooLow,
        }
    }
}

#[cfg(test)]
#[path = "dedup_tests.rs"]
mod tests;
