//! The backlog: all unsettled messages that a group has read, in the order of their arrival.
//!
//! The log evicts messages whether or not a group needs them. So the coordinator reads each matching message at once, and
//! keeps it. When a message stays unsettled, the group *saves* it: the message goes into a *chunk*, which is one of the
//! group's records ([`chunks`]). Records are replicated and never evicted. A group that keeps up saves nothing.
//!
//! **Invariant:** each unsettled message is in a committed chunk, or the committed progress shows it as unsettled or
//! unread. The group saves messages in the order of their arrival, so a vbucket's saved messages precede its unsaved ones.
//! A batch of records keeps the invariant, also when only its first records commit:
//!
//! 1. New chunks. A saved message counts only if it is below [`Progress::floor`](crate::Progress::floor).
//! 2. The progress, which now skips the saved messages. It also has the gaps for dropped messages.
//! 3. The states of older chunks, which show messages as settled or dropped, and the removals of chunks.
//!
//! [`limit`] decides what happens when the backlog is full, and [`restore`] loads it at a new coordinator.

#[path = "../progress/chunks.rs"]
mod chunks;
#[path = "../progress/codec.rs"]
mod codec;
#[path = "../limit.rs"]
mod limit;
#[path = "../progress/restore.rs"]
mod restore;

use std::time::Duration;

use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;
use bytes::Bytes;

use self::chunks::{Chunk, Chunks};
pub use self::codec::{BacklogRecord, CHUNK_PREFIX, STATES_PREFIX, SavedMessage, saved_messages};
pub(crate) use self::limit::Fill;
pub use self::limit::{Room, Stop};
use crate::group::{Group, MESSAGE_BYTES_HELD_MAX, MESSAGES_HELD_MAX};
use crate::message::Message;
use crate::outbox::Outbox;
use crate::pool::{Key, List, Pool};

/// The group saves a message that stays unsettled for between one and two of these periods.
pub const SAVE_PERIOD: Duration = Duration::from_millis(200);
/// One batch of records has about this many bytes of new chunks: 2 MiB.
const BATCH_BYTES: usize = 2 << 20;

/// Where the next coordinator finds a message.
#[derive(Clone, Copy)]
pub(crate) enum Place {
    /// In the log. This coordinator has not read the offset yet, so the message is not in the backlog.
    Log,
    /// In the log, until it is evicted. The message entered the backlog in this period ([`Backlog::period`]).
    Unsaved { period: u32 },
    /// In a chunk.
    Saved { chunk: Key<Chunk>, index: u16 },
}

/// A number of messages, and the bytes of their bodies.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Load {
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
}

#[derive(Default)]
pub(crate) struct Backlog {
    /// The saved messages, and then the unsaved ones.
    pub(crate) arrivals: List<Message, 1>,
    first_unsaved: Option<Key<Message>>,
    pub(crate) unsaved: Load,
    pub(crate) saved: Load,
    /// The number of the current [`SAVE_PERIOD`].
    period: u32,
    /// When the current period ends. `None` while no message waits to be saved.
    pub(crate) period_end: Option<Timestamp>,
    chunks: Chunks,
}

impl Load {
    pub(crate) fn add(&mut self, message: &Message) {
        self.messages += 1;
        self.bytes += message.body_len();
    }

    pub(crate) fn subtract(&mut self, message: &Message) {
        self.messages -= 1;
        self.bytes -= message.body_len();
    }
}

impl Backlog {
    /// Adds a message that the coordinator has read, or has passed in a gap.
    pub(crate) fn enter(&mut self, messages: &mut Pool<Message>, key: Key<Message>) {
        messages[key].place = Place::Unsaved { period: self.period };
        self.unsaved.add(&messages[key]);
        self.arrivals.push_back(messages, key);
        self.first_unsaved.get_or_insert(key);
    }

    /// Removes a message that needs no further delivery.
    pub(crate) fn remove(&mut self, messages: &mut Pool<Message>, key: Key<Message>) {
        match messages[key].place {
            Place::Log => return,
            Place::Unsaved { .. } => self.unsaved.subtract(&messages[key]),
            Place::Saved { chunk, index } => {
                self.saved.subtract(&messages[key]);
                self.chunks.release(chunk, index, messages[key].body_len());
            }
        }
        if self.first_unsaved == Some(key) {
            self.first_unsaved = self.arrivals.next(messages, key);
        }
        self.arrivals.remove(messages, key);
    }

    /// Starts or ends a [`SAVE_PERIOD`].
    pub(crate) fn handle_time(&mut self, now: Timestamp, may_save: bool) {
        if self.period_end.take_if(|end| *end <= now).is_some() {
            self.period = self.period.wrapping_add(1);
        }
        if may_save && self.first_unsaved.is_some() {
            self.period_end.get_or_insert(now.plus(SAVE_PERIOD));
        }
    }

    /// Makes all unsaved messages due to be saved.
    pub(crate) fn hasten(&mut self) {
        self.period = self.period.wrapping_add(2);
    }

    /// Whether the unsaved messages have reached their limits. The coordinator then reads no more until it has saved some.
    pub(crate) fn is_crowded(&self, room: &Room) -> bool {
        self.unsaved.messages >= room.unsaved_messages.min(MESSAGES_HELD_MAX)
            || self.unsaved.bytes >= MESSAGE_BYTES_HELD_MAX
    }

    /// Whether the states of chunks are outdated.
    pub(crate) fn is_dirty(&self) -> bool {
        self.chunks.is_dirty()
    }

    pub(crate) fn shrink(&mut self) {
        self.chunks.shrink();
    }

    pub(crate) fn has_chunks(&self) -> bool {
        !self.chunks.is_empty()
    }

    /// The memory of the chunks at each replica.
    pub(crate) fn record_bytes(&self) -> usize {
        self.chunks.stored_bytes()
    }

    /// The oldest unsaved message, if it has waited long enough to be saved.
    fn first_ripe(&self, messages: &Pool<Message>) -> Option<Key<Message>> {
        let is_ripe = |key: &Key<Message>| match messages[*key].place {
            Place::Unsaved { period } => self.period.wrapping_sub(period) >= 2,
            Place::Log | Place::Saved { .. } => false,
        };
        self.first_unsaved.filter(is_ripe)
    }

    pub(crate) fn check_invariants(&self, messages: &Pool<Message>) {
        let (mut saved, mut unsaved) = (Load::default(), Load::default());
        for key in self.arrivals.iter(messages) {
            match messages[key].place {
                Place::Log => panic!("message {} is in the backlog, and not read", messages[key].offset),
                Place::Unsaved { .. } => {
                    assert_eq!(unsaved.messages == 0, self.first_unsaved == Some(key), "the first unsaved message");
                    unsaved.add(&messages[key]);
                }
                Place::Saved { chunk, index } => {
                    assert_eq!(unsaved.messages, 0, "saved messages come first");
                    assert!(self.chunks.message(chunk, index) == Some(key), "the chunk has its message");
                    saved.add(&messages[key]);
                }
            }
        }
        assert_eq!((saved, unsaved), (self.saved, self.unsaved), "each message is counted");
    }
}

impl Group {
    /// Lets the saved messages of a chunk share the memory of its committed record, so that the node holds them once.
    /// `record` has the name from [`Outbox::saved`], and the node's own copy of the payload.
    pub fn share_record(&mut self, record: &BacklogRecord) {
        let Some(chunk) = record.chunk_number().and_then(|number| self.backlog.chunks.find(number)) else { return };
        for (saved, index) in saved_messages(&record.payload).unwrap_or_default().into_iter().zip(0..) {
            let Some(key) = self.backlog.chunks.message(chunk, index) else { continue };
            let message = &mut self.messages[key];
            // A client can overwrite a record, so compare the content.
            if message.body.as_ref() == Some(&saved.body) {
                message.body = Some(saved.body);
            }
        }
    }

    /// Whether the next batch of records must save messages.
    pub(crate) fn must_save(&self) -> bool {
        self.room.may_save && (self.backlog.is_crowded(&self.room) || self.backlog.first_ripe(&self.messages).is_some())
    }

    /// Records that the state of a message has changed, so that a later flush stores it.
    pub(crate) fn mark_changed(&mut self, key: Key<Message>) {
        match self.messages[key].place {
            Place::Saved { chunk, .. } => self.backlog.chunks.mark_dirty(chunk),
            Place::Log | Place::Unsaved { .. } => self.mark_dirty(self.messages[key].vbucket),
        }
    }

    /// Like [`Group::mark_changed`], but the very next batch of records has the state.
    pub(crate) fn mark_urgent(&mut self, key: Key<Message>) {
        self.mark_changed(key);
        if let Place::Saved { chunk, .. } = self.messages[key].place {
            self.backlog.chunks.mark_urgent(chunk);
        }
    }

    /// Puts the records of the backlog into `out`. Call this before the progress is encoded.
    pub(crate) fn store_backlog(&mut self, out: &mut Outbox) {
        out.saved.append(&mut self.backlog.chunks.repairs);
        let (is_crowded, mut bytes) = (self.backlog.is_crowded(&self.room), 0);
        while self.room.may_save && bytes < BATCH_BYTES {
            let keys = self.take_unsaved(is_crowded);
            if keys.is_empty() {
                break;
            }
            bytes += self.save(&keys, out);
        }
        for _ in 0..2 {
            let keys = self.backlog.chunks.take_sparse();
            if !keys.is_empty() {
                self.save(&keys, out);
            }
        }
        let (chunks, marks) = (&mut self.backlog.chunks, self.delays.marks(self.own_clock));
        chunks.store_states(&self.messages, marks, &mut out.settled);
        if Bug::ForgetChunks.is_planted() {
            out.saved.clear();
        }
    }

    /// Takes the messages for one new chunk from the unsaved ones. With `takes_young`, their age does not matter.
    fn take_unsaved(&mut self, takes_young: bool) -> Vec<Key<Message>> {
        let (mut keys, mut load) = (Vec::new(), Load::default());
        while let Some(key) =
            if takes_young { self.backlog.first_unsaved } else { self.backlog.first_ripe(&self.messages) }
            && Chunk::has_room(load, self.messages[key].body_len())
        {
            let message = &self.messages[key];
            load.add(message);
            self.backlog.unsaved.subtract(message);
            self.backlog.saved.add(message);
            self.backlog.first_unsaved = self.backlog.arrivals.next(&self.messages, key);
            let id = message.vbucket;
            self.vbuckets.at(id).saved_end = message.offset.plus(1);
            self.mark_dirty(id);
            keys.push(key);
        }
        keys
    }

    /// Writes messages into a new chunk. Returns the size of its record.
    fn save(&mut self, keys: &[Key<Message>], out: &mut Outbox) -> usize {
        let payload: Bytes = codec::encode_chunk(keys.iter().map(|key| &self.messages[*key]));
        let (chunks, marks) = (&mut self.backlog.chunks, self.delays.marks(self.own_clock));
        let bytes = payload.len();
        chunks.create(keys, payload, &mut self.messages, marks, &mut out.saved);
        bytes
    }
}
