//! Subscriptions that start with the latest values. They first get the retained value of each matching key (its last
//! message with `retain`), then new messages.
//!
//! The reader gets the values that were committed before the subscription opened, in the order of their offsets. If a
//! newer message replaces a value before the reader gets it, the reader gets the newer message from the log. So the
//! reader gets every key, and no message twice.
//!
//! A reader that wants only the values sets `all_keys`. It also gets the values that are newer than its subscription.

use broky_proto::frame::{PREFIX_LEN, prefix};
use broky_proto::id::{Offset, VBucketId};
use broky_proto::vbucket_map::VBucketMap;
use bytes::Bytes;

use crate::interest::Interest;
use crate::matching::scan_stored;
use crate::retained::Retained;

/// The reader gets retained values in frames of about this size: 64 KiB.
const FRAME_BYTES: usize = 64 << 10;
/// `Latest::read` examines at most this many retained values per call. A longer search would delay the other readers on
/// this thread.
const SEARCHED_MAX: usize = 4_096;
/// The protobuf tag of the field `Delivery.retained`. Only this tag distinguishes an encoded retained value from an
/// entry of `Delivery.messages`.
pub(crate) const TAG_RETAINED: u8 = 6 << 3 | 2;

/// The progress of a subscription through the retained values.
#[derive(Debug)]
pub(crate) struct Latest {
    /// By vbucket: the subscription gets the retained values below this offset. Newer values arrive as ordinary
    /// messages. Zero makes the search skip a vbucket, for example when another node supplies its retained values.
    below: VBucketMap<Offset>,
    /// The search for retained values continues in this vbucket, at offset `next`.
    vbucket: VBucketId,
    next: Offset,
}

/// The retained values that a reader gets next.
#[derive(Debug)]
pub(crate) struct Values {
    framed: Vec<u8>,
    pub(crate) messages: u32,
    /// Whether these are the last retained values that this search finds for the reader.
    pub(crate) is_last: bool,
}

impl Latest {
    pub(crate) fn new(below: VBucketMap<Offset>) -> Self {
        Self { below, vbucket: VBucketId(0), next: Offset::ZERO }
    }

    /// Whether the reader still needs retained values of a vbucket.
    pub(crate) fn needs(&self, vbucket: VBucketId) -> bool {
        vbucket >= self.vbucket && *self.below.at(vbucket) > Offset::ZERO
    }

    /// Reads the next retained values that match the interest, at most `allowance` of them.
    pub(crate) fn read(&mut self, retained: &Retained, interest: &Interest, allowance: u64) -> Values {
        let mut values = Values { framed: vec![0; PREFIX_LEN], messages: 0, is_last: false };
        let (mut searched, mut scratch) = (0, Vec::new());
        while let Some(below) = self.below.get(self.vbucket).copied() {
            let below = if interest.may_want_vbucket(self.vbucket) { below } else { Offset::ZERO };
            for (offset, stored) in retained.from(self.vbucket, self.next).take_while(|(offset, _)| *offset < below) {
                let is_full = values.framed.len() >= FRAME_BYTES || u64::from(values.messages) >= allowance;
                if is_full || searched >= SEARCHED_MAX {
                    self.next = offset;
                    return values;
                }
                searched += 1;
                if scan_stored(stored).is_some_and(|(message, fields)| interest.wants(message, &fields, &mut scratch)) {
                    values.framed.push(TAG_RETAINED);
                    #[expect(clippy::indexing_slicing, reason = "the scan found a tag in the first byte")]
                    values.framed.extend_from_slice(&stored[1..]);
                    values.messages += 1;
                }
            }
            (self.vbucket, self.next) = (VBucketId(self.vbucket.0 + 1), Offset::ZERO);
        }
        values.is_last = true;
        values
    }
}

impl Values {
    /// Encodes the values as a framed delivery. Returns `None` if there is nothing to send.
    pub(crate) fn into_frame(mut self) -> Option<Bytes> {
        let header = prefix(self.framed.len() - PREFIX_LEN);
        self.framed.first_chunk_mut::<PREFIX_LEN>()?.copy_from_slice(&header);
        (self.framed.len() > PREFIX_LEN).then(|| self.framed.into())
    }
}
