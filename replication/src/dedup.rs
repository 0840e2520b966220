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
//! A replica keeps each producer and each key for the [retry window](crate::window). The caller decides when older ones go
//! ([`Dedup::forget_old_keys`]), and rejects new ones when it has no room.
//!
//! For a sequence below all known runs, the first matching rule gives the verdict:
//! - If the replica has dropped older runs of this producer, the message counts as a duplicate.
//! - If the replica has ever dropped any producer, the verdict is [`Verdict::Forgotten`]. It may have dropped this
//!   producer, and added it again later.
//! - Otherwise the verdict is [`Verdict::TooLow`].

use std::ops::Range;

use broky_proto::id::{Numbered, Offset, ProducerId};

use crate::order::ProducerOrder;
use crate::producer::{Producer, ProducerState, SequenceRun};
use crate::producer_map::ProducerMap;
use crate::retry_keys::{RetryKey, RetryKeys};
use crate::strangers::Strangers;
use crate::window::Window;

/// The end of a [`DedupPart`] that has all remaining entries.
const NO_END: Offset = Offset(u64::MAX);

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

/// The producers and keys whose latest messages lie in a range of offsets. A leader copies its state to a follower in such parts.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct DedupPart {
    /// The producers, by their latest message.
    pub producers: Vec<ProducerState>,
    /// The retry keys, by their offset.
    pub keys: Vec<RetryKey>,
    /// Whether the replica has ever dropped a producer.
    pub has_forgotten: bool,
    /// The ends of the log at the latest steps of the retry window, newest first.
    pub marks: Vec<Offset>,
}

/// The memory of a vbucket's deduplication state, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct DedupBytes {
    /// The producers with stored messages.
    pub producers: usize,
    /// The retry keys.
    pub keys: usize,
    /// The producers with only rejected messages. Their number is limited.
    pub strangers: usize,
}

/// The producers of one vbucket, each with the sequence numbers of its stored messages.
#[derive(Clone, Default, Debug)]
pub struct Dedup {
    producers: ProducerMap,
    /// How often a leader has sent its state. Each time ends the waits for rejected messages, because that leader has decided them.
    syncs: u32,
    /// Whether the state of any producer was ever dropped, here or at a leader.
    has_forgotten: bool,
    strangers: Strangers,
    retry_keys: RetryKeys,
    window: Window,
    /// The replica knows the producers and keys of the messages below this offset. A follower gets old messages without them.
    known_end: Offset,
}

impl Dedup {
    /// Whether a message is new. For [`Verdict::New`], call [`Dedup::stored`] or [`Dedup::refused`] next.
    #[inline]
    #[must_use]
    pub fn check(&self, message: Numbered) -> Verdict {
        if message.sequence.is_retry_key() {
            return match self.retry_keys.find(message.producer) {
                Some(key) if key.sequence == message.sequence => Verdict::Duplicate(Some(key.offset)),
                Some(_) => Verdict::TooLow,
                None => Verdict::New,
            };
        }
        let order = match self.producers.get(message.producer) {
            Some(known) if message.sequence.contradicts(known.last, message.epoch) => return Verdict::TooLow,
            Some(known) if message.sequence <= known.last => return known.find(message.sequence, self.has_forgotten),
            Some(known) if known.syncs == self.syncs => known.order,
            Some(_) => ProducerOrder::default(),
            None => self.strangers.order_of(message.producer),
        };
        if order.admits(message.epoch, message.sequence) { Verdict::New } else { Verdict::OutOfSequence }
    }

    /// Whether storing this message would add a producer or a key.
    #[must_use]
    pub fn is_unknown(&self, message: Numbered) -> bool {
        match message.sequence.is_retry_key() {
            true => self.retry_keys.find(message.producer).is_none(),
            false => self.producers.get(message.producer).is_none(),
        }
    }

    /// Whether the key of this message is stored, or its producer has stored this sequence or a higher one.
    #[must_use]
    pub fn has_reached(&self, message: Numbered) -> bool {
        match message.sequence.is_retry_key() {
            true => !self.is_unknown(message),
            false => self.producers.get(message.producer).is_some_and(|known| known.last >= message.sequence),
        }
    }

    /// If the messages are certainly new, records them as [`Dedup::stored`] does. Otherwise changes nothing, and
    /// returns false. They are certainly new if the producer is unknown, or if both conditions hold:
    /// - Their sequences are above the producer's last stored sequence.
    /// - The producer epoch has risen. Or it has not changed, and no rejected message of the producer awaits its retry.
    #[inline(always)]
    pub fn store_if_new(&mut self, message: Numbered, count: u64, offset: Offset, committed: Offset) -> bool {
        let Numbered { producer, epoch, sequence } = message;
        let syncs = self.syncs;
        let store = |known: &mut Producer| {
            if sequence <= known.last || sequence.contradicts(known.last, epoch) || known.syncs != syncs {
                return false;
            }
            let is_in_order = known.order.is_in_order(epoch);
            if !is_in_order && !known.order.is_before(epoch) {
                return false;
            }
            known.note_run(SequenceRun { first: sequence, count, offset }, committed);
            if !is_in_order {
                known.order.pass(epoch, known.last);
            }
            true
        };
        if !sequence.is_retry_key()
            && let Some(is_stored) = self.producers.change(producer, store)
        {
            return is_stored;
        }
        let is_new = !self.strangers.has(producer) && self.check(message) == Verdict::New;
        if is_new {
            self.stored(message, count, offset, committed);
        }
        is_new
    }

    /// Records that `count` new messages, starting with `message`, were stored from `offset` on. `committed` is the high
    /// watermark.
    pub fn stored(&mut self, message: Numbered, count: u64, offset: Offset, committed: Offset) {
        let Numbered { producer, epoch, sequence } = message;
        if sequence.is_retry_key() {
            return self.retry_keys.add(RetryKey { offset, id: producer, sequence });
        }
        let run = SequenceRun { first: sequence, count, offset };
        self.note_run(producer, run, committed, |known| known.order.pass(epoch, known.last));
    }

    /// Records messages that the leader stored and sent to this replica, as [`Dedup::stored`] does at the leader.
    pub fn replicated(&mut self, producer: ProducerId, run: SequenceRun, committed: Offset) {
        if run.first.is_retry_key() {
            self.retry_keys.replace(RetryKey { offset: run.offset, id: producer, sequence: run.first });
        } else if run.count > 0 {
            // The leader has forgotten this producer, and it has begun again.
            if self.producers.get(producer).is_some_and(|known| run.first <= known.last && known.used < run.offset) {
                self.producers.remove(producer);
                self.has_forgotten = true;
            }
            self.note_run(producer, run, committed, |known| known.order.pass_unseen(known.last));
        }
    }

    /// Records the retry of a message that the leader does not append, for example because it is a duplicate.
    ///
    /// If the leader has rejected `message` before, it has been rejecting the producer's later messages too, to wait
    /// for this retry. This call ends the wait for `message`.
    pub fn came_again(&mut self, message: Numbered) {
        let Numbered { producer, epoch, sequence } = message;
        if !sequence.is_retry_key()
            && !self.update(producer, |known| known.order.pass(epoch, sequence))
            && self.strangers.has(producer)
        {
            self.strangers.renew(producer).pass(epoch, sequence);
        }
    }

    /// Records a message that this node rejected before it became the leader. Until the producer retries the message,
    /// this replica rejects the producer's later messages.
    ///
    /// This applies even if the log already holds the message, from an attempt at the previous leader. `refused`
    /// ignores such a message.
    pub fn refused_before(&mut self, message: Numbered) {
        let Numbered { producer, epoch, sequence } = message;
        if !sequence.is_retry_key() && !self.update(producer, |known| known.order.refuse(epoch, sequence)) {
            self.strangers.renew(producer).refuse(epoch, sequence);
        }
    }

    /// Records that the leader has rejected a message, which the producer may retry. Later messages of the producer are
    /// rejected until the retry arrives.
    pub fn refused(&mut self, message: Numbered) {
        if !self.has_reached(message) {
            self.refused_before(message);
        }
    }

    /// Forgets all messages from offset `log_end` on, because the log was truncated there.
    pub fn truncate(&mut self, log_end: Offset) {
        self.window.truncate(log_end);
        self.retry_keys.0.take_from(log_end);
        for (id, mut known) in self.producers.take_from(log_end) {
            match known.truncate(log_end) {
                true => self.producers.insert(id, known),
                false => self.has_forgotten = true,
            }
        }
    }

    /// Records that the messages from offset `from` on now have the offsets from `to` on.
    pub(crate) fn move_from(&mut self, from: Offset, to: Offset) {
        self.window.truncate(from);
        self.retry_keys.move_from(from, to);
        for (id, mut known) in self.producers.take_from(from) {
            known.move_from(from, to);
            self.producers.insert(id, known);
        }
    }

    #[inline]
    fn note_run(&mut self, id: ProducerId, run: SequenceRun, committed: Offset, pass: impl Fn(&mut Producer)) {
        let note = |known: &mut Producer| {
            known.note_run(run, committed);
            pass(known);
        };
        if !self.update(id, note) {
            let mut known = Producer::new(run, self.strangers.take(id), self.syncs);
            pass(&mut known);
            self.producers.insert(id, known);
        }
    }

    /// Applies `change` to the state of a producer. Returns false when the producer is unknown.
    #[inline]
    fn update(&mut self, producer: ProducerId, change: impl FnOnce(&mut Producer)) -> bool {
        let syncs = self.syncs;
        let change = |known: &mut Producer| {
            if known.syncs != syncs {
                known.syncs = syncs;
                known.order = ProducerOrder::default();
            }
            change(known);
        };
        self.producers.change(producer, change).is_some()
    }
}

/// The memory.
impl Dedup {
    /// The number of remembered producers and keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.producers.len() + self.retry_keys.0.len()
    }

    /// Whether no producer and no key is remembered.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The memory that this state takes.
    #[inline]
    #[must_use]
    pub fn bytes(&self) -> DedupBytes {
        DedupBytes {
            producers: self.producers.bytes(),
            keys: self.retry_keys.0.bytes(),
            strangers: self.strangers.bytes(),
        }
    }

    pub(crate) fn age(&mut self, log_end: Offset) {
        self.strangers.age();
        self.producers.rest_if_below(self.window.start());
        if !self.is_empty() {
            self.window.step(log_end);
        }
    }

    /// Forgets a bounded number of keys that are older than the retry window. Returns false when there are none.
    pub fn forget_old_keys(&mut self) -> bool {
        self.retry_keys.0.forget_below(self.window.start(), |_| ())
    }

    /// The same for producers.
    pub fn forget_old_producers(&mut self) -> bool {
        let before = self.producers.len();
        let may_have_more = self.producers.forget_below(self.window.start());
        self.has_forgotten |= self.producers.len() < before;
        may_have_more
    }
}

/// Copies for a follower or a file.
impl Dedup {
    /// The offsets of the next part, which begins at `from` and has about `count` producers and as many keys. `None` when the
    /// [rest](Dedup::rest) is no larger.
    #[must_use]
    pub fn next_part(&self, from: Offset, count: usize) -> Option<Range<Offset>> {
        let ends = [self.producers.end_of(from, count), self.retry_keys.0.end_of(from, count)];
        Some(from..ends.into_iter().flatten().min()?)
    }

    /// The entries at these offsets, and the ages of all.
    #[must_use]
    pub fn part(&self, offsets: Range<Offset>) -> DedupPart {
        DedupPart {
            producers: self.producers.within(offsets.clone()),
            keys: self.retry_keys.within(offsets),
            has_forgotten: self.has_forgotten,
            marks: self.window.marks(),
        }
    }

    /// All entries from an offset on.
    #[must_use]
    pub fn rest(&self, from: Offset) -> DedupPart {
        self.part(from..NO_END)
    }

    /// An offset from which on there are at most about `count` producers and as many keys.
    #[must_use]
    pub fn start_of_newest(&self, count: usize) -> Offset {
        self.producers.start_of_newest(count).max(self.retry_keys.0.start_of_newest(count))
    }

    /// Adds the entries of a replica that has this replica's log.
    pub fn merge(&mut self, part: DedupPart) {
        let DedupPart { mut producers, mut keys, has_forgotten, marks } = part;
        self.has_forgotten |= has_forgotten;
        self.window.merge(&marks);
        // Files and leaders of 0.7.0 sort their entries by id, and include producers without messages.
        keys.sort_by_key(|key| key.offset);
        producers.sort_by_key(|known| known.used);
        keys.into_iter().for_each(|key| self.retry_keys.replace(key));
        for state in producers.into_iter().filter(|state| !state.runs.is_empty()) {
            self.producers.remove(state.id);
            self.producers.insert(state.id, Producer::of(state, self.syncs));
        }
    }

    /// Whether this replica or one of its leaders has ever dropped a producer. That happens after the retry window, or when a log
    /// truncation removes all known messages of the producer.
    #[must_use]
    pub fn has_forgotten(&self) -> bool {
        self.has_forgotten
    }

    /// The replica knows the producers and keys of all its messages below this offset.
    #[must_use]
    pub fn known_end(&self) -> Offset {
        self.known_end
    }

    /// Sets [`Dedup::known_end`].
    pub fn set_known_end(&mut self, end: Offset) {
        self.known_end = end;
    }

    /// Records that the replica has the whole state of its leader, and gets the producer of each further message.
    pub fn note_synced(&mut self) {
        self.syncs = self.syncs.wrapping_add(1);
        self.strangers = Strangers::default();
        self.note_complete();
    }

    pub(crate) fn note_complete(&mut self) {
        self.known_end = NO_END;
    }
}

#[cfg(test)]
#[path = "dedup_tests.rs"]
mod tests;
