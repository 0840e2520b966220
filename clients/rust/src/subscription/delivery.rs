//! [`Batch`] holds one delivery for the application, with verified checksums. [`MessageView`] and [`Received`] give
//! access to its messages.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex};

use broky_proto::id::{Epoch, Offset, VBucketId};
use broky_proto::wire::{Fields, Span, Terms, find_headers};
use broky_proto::{REASON_HEADER, v1};
use bytes::Bytes;
use prost::Message as _;

use super::cursors::{Gap, Slot};
use super::loss::Loss;
use crate::message::UID_BYTES;
use crate::sync::lock;

/// A message of a delivery: its range in the delivery's bytes, and its decoded fields.
#[derive(Clone, Copy, Debug)]
pub(super) struct Entry {
    pub(super) message: Span,
    pub(super) fields: Fields,
    /// Whether the message is one of the retained values that the subscription started with.
    pub(super) is_retained: bool,
}

/// Empty lists that later deliveries reuse, so that most deliveries allocate no list.
#[derive(Default, Debug)]
pub(super) struct Spare(Mutex<Vec<Vec<Entry>>>);

/// Number of lists that [`Spare`] keeps: one for the current batch, and one for the next batch.
const SPARE_MAX: usize = 2;

impl Spare {
    pub(super) fn take(&self) -> Vec<Entry> {
        lock(&self.0).pop().unwrap_or_default()
    }

    fn give(&self, mut entries: Vec<Entry>) {
        entries.clear();
        let mut spare = lock(&self.0);
        if spare.len() < SPARE_MAX {
            spare.push(entries);
        }
    }
}

/// The gaps and messages of one delivery. All checksums are verified, and duplicates are removed.
#[derive(Debug)]
pub struct Batch {
    pub(super) bytes: Bytes,
    pub(super) entries: Vec<Entry>,
    /// The gaps, each with the subscription's position before the gap.
    pub(super) gaps: Vec<(Gap, Slot)>,
    /// Whether this batch completes the retained values that the subscription starts with (`Opener::latest`).
    pub(super) has_latest: bool,
    pub(super) spare: Arc<Spare>,
}

impl Batch {
    /// Messages that the subscription will not get. The gaps come before the batch's messages.
    pub fn gaps(&self) -> impl ExactSizeIterator<Item = &Gap> {
        self.gaps.iter().map(|(gap, _)| gap)
    }

    /// The gaps of this batch as one report. `None` without gaps.
    #[must_use]
    pub fn loss(&self) -> Option<Loss> {
        let mut gaps = self.gaps().copied();
        Some(Loss::new(gaps.next()?, gaps))
    }

    /// The messages of this batch. Messages of the same vbucket are in the order of their offsets.
    pub fn messages(&self) -> impl ExactSizeIterator<Item = MessageView<'_>> + DoubleEndedIterator {
        self.entries.iter().map(|entry| self.view(entry))
    }

    /// The number of messages.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether the batch has no message. A batch without messages has at least one gap, or [`Batch::has_latest`] is
    /// true.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether this is the last batch of the initial retained values (`Opener::latest`). All later messages are
    /// live. Only one batch of a subscription returns true, and that batch may have no message.
    #[must_use]
    pub fn has_latest(&self) -> bool {
        self.has_latest
    }

    /// Returns the message at this index, without copying it. The returned value outlives the batch, and keeps the memory
    /// of the whole delivery.
    #[must_use]
    pub fn received(&self, at: usize) -> Option<Received> {
        let entry = self.entries.get(at)?;
        Some(Received { is_retained: entry.is_retained, ..Received::new(&self.bytes, entry.message, entry.fields) })
    }

    #[inline]
    fn view<'a>(&'a self, entry: &'a Entry) -> MessageView<'a> {
        MessageView { message: entry.message.of(&self.bytes), fields: &entry.fields, is_retained: entry.is_retained }
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        self.spare.give(std::mem::take(&mut self.entries));
    }
}

/// A delivered message, borrowed from its batch.
#[derive(Clone, Copy)]
pub struct MessageView<'a> {
    message: &'a [u8],
    fields: &'a Fields,
    is_retained: bool,
}

impl<'a> MessageView<'a> {
    /// The partition key. Empty when the producer set none. In that case, the message's key selected the vbucket.
    #[inline]
    #[must_use]
    pub fn key_partition(&self) -> &'a [u8] {
        self.fields.key_partition.of(self.message)
    }

    /// The message's key.
    #[inline]
    #[must_use]
    pub fn key(&self) -> &'a [u8] {
        self.fields.key.of(self.message)
    }

    /// The message's content.
    #[inline]
    #[must_use]
    pub fn payload(&self) -> &'a [u8] {
        self.fields.payload.of(self.message)
    }

    /// The producer's timestamp, in nanoseconds since the Unix epoch. Zero means no timestamp.
    #[must_use]
    pub fn ts_producer(&self) -> i64 {
        self.fields.ts_producer
    }

    /// When the leader stored the message, in nanoseconds since the Unix epoch.
    #[must_use]
    pub fn ts_broker(&self) -> i64 {
        self.fields.ts_broker
    }

    /// The message's unique id, a KSUID. `None` when the producer set no id.
    #[must_use]
    pub fn uid(&self) -> Option<[u8; UID_BYTES]> {
        self.fields.uid.of(self.message).try_into().ok()
    }

    /// The headers. Each call decodes them again, so keep the result.
    #[must_use]
    pub fn headers(&self) -> HashMap<String, Bytes> {
        if self.fields.headers == 0 {
            return HashMap::new();
        }
        // Decoding cannot fail here, because the client validated the message when the delivery arrived.
        v1::Message::decode(self.message).map(|message| message.headers).unwrap_or_default()
    }

    /// The values that [`MessageView::headers`] has for these names, without an allocation.
    pub(crate) fn find_headers<const N: usize>(&self, names: [&str; N]) -> [Option<&'a [u8]>; N] {
        find_headers(self.message, names)
    }

    /// The `retain` flag, as the producer gave it. With the flag, the message is the retained value of its key until
    /// another message with the flag replaces it.
    #[must_use]
    pub fn retain(&self) -> bool {
        self.fields.retain
    }

    /// Whether this is one of the retained values that the subscription started with (see `Opener::latest`). False for
    /// a message from the log, even if it has the `retain` flag.
    #[must_use]
    pub fn is_retained(&self) -> bool {
        self.is_retained
    }

    /// The time to live in milliseconds, as the producer set it. Zero means no limit.
    #[must_use]
    pub fn ttl_ms(&self) -> u32 {
        self.fields.ttl_ms
    }

    /// The priority, from 0 to 9.
    #[must_use]
    pub fn priority(&self) -> u8 {
        Terms::of(self.message, self.fields).priority
    }

    /// Whether the producer has set `Message::announce_expiry`.
    #[must_use]
    pub fn announces_expiry(&self) -> bool {
        Terms::of(self.message, self.fields).announce_expiry
    }

    /// Whether this message announces that the value of its key has expired.
    #[must_use]
    pub fn is_expiry(&self) -> bool {
        self.is_removal_for(b"expired")
    }

    /// Whether the producer has set `Message::evictable`.
    #[must_use]
    pub fn is_evictable(&self) -> bool {
        Terms::of(self.message, self.fields).evictable
    }

    /// Whether this message announces that the value of its key was evicted to make room.
    #[must_use]
    pub fn is_eviction(&self) -> bool {
        self.is_removal_for(b"evicted")
    }

    fn is_removal_for(&self, reason: &[u8]) -> bool {
        self.retain() && self.payload().is_empty() && self.find_headers([REASON_HEADER]) == [Some(reason)]
    }

    /// The whole message, as the protocol encodes it.
    #[must_use]
    pub fn encoded(&self) -> &'a [u8] {
        self.message
    }

    /// CRC-32 over key_partition, key and payload. The client has verified it.
    #[must_use]
    pub fn crc32(&self) -> u32 {
        self.fields.crc32
    }

    /// The vbucket (partition) that the message was stored in.
    #[inline]
    #[must_use]
    pub fn vbucket(&self) -> VBucketId {
        // The conversion cannot fail: the client has rejected deliveries with a vbucket number that is out of range.
        VBucketId(u16::try_from(self.fields.vbucket).unwrap_or(u16::MAX))
    }

    /// The message's offset in the vbucket's log.
    #[inline]
    #[must_use]
    pub fn offset(&self) -> Offset {
        Offset(self.fields.offset)
    }

    /// The epoch of the leader that stored the message.
    #[inline]
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        Epoch(self.fields.epoch)
    }
}

impl fmt::Debug for MessageView<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Message")
            .field("vbucket", &self.vbucket().0)
            .field("offset", &self.offset().0)
            .field("epoch", &self.epoch().0)
            .field("key", &self.key().escape_ascii().to_string())
            .field("payload_bytes", &self.payload().len())
            .finish_non_exhaustive()
    }
}

/// A delivered message that outlives its batch. It shares the memory of the whole delivery. If you keep a message for
/// long, copy it, so that this memory can be freed.
#[derive(Clone)]
pub struct Received {
    message: Bytes,
    fields: Fields,
    is_retained: bool,
}

impl Received {
    /// Creates a message from this range of a delivery. The message shares the delivery's memory.
    pub(crate) fn new(delivery: &Bytes, message: Span, fields: Fields) -> Self {
        let start = message.start as usize;
        Self { message: delivery.slice(start..start + message.len as usize), fields, is_retained: false }
    }

    /// Reads the result of [`MessageView::encoded`].
    #[doc(hidden)]
    #[must_use]
    pub fn decode(message: Bytes, is_retained: bool) -> Option<Self> {
        Some(Self { fields: Fields::scan(&message).ok()?, message, is_retained })
    }

    /// A view of every field of the message.
    #[inline]
    #[must_use]
    pub fn view(&self) -> MessageView<'_> {
        MessageView { message: &self.message, fields: &self.fields, is_retained: self.is_retained }
    }

    /// The message's key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        self.view().key()
    }

    /// The message's content.
    #[must_use]
    pub fn payload(&self) -> &[u8] {
        self.view().payload()
    }

    /// The message's content, without a copy.
    #[must_use]
    pub fn payload_bytes(&self) -> Bytes {
        self.message.slice_ref(self.payload())
    }

    /// The vbucket (partition) that the message was stored in.
    #[must_use]
    pub fn vbucket(&self) -> VBucketId {
        self.view().vbucket()
    }

    /// The message's offset in the vbucket's log.
    #[must_use]
    pub fn offset(&self) -> Offset {
        self.view().offset()
    }
}

impl fmt::Debug for Received {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.view().fmt(f)
    }
}

/// One item of a subscription's `Stream`.
#[derive(Clone, Debug)]
pub enum Event {
    /// A message that matches the subscription.
    Message(Received),
    /// Messages of one vbucket that the subscription will not get. `Subscription::loss` combines the gaps of one loss.
    Gap(Gap),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::Message;

    #[test]
    fn found_headers_equal_the_decoded_ones() {
        let first = Message::new("k", "p").header("twice", "old").header("empty", "").header("", "nameless");
        let second = Message::default().header("twice", "new");
        let message = Received::decode([first.encode(), second.encode()].concat().into(), false).unwrap();
        let names = ["twice", "empty", "", "absent"];
        let decoded = message.view().headers();
        assert_eq!(message.view().find_headers(names), names.map(|name| decoded.get(name).map(|value| &value[..])));
    }
}
