//! Subscriptions that start with the latest values. They first get the retained value of each matching key (its last
//! message with `retain`), then new messages.
//!
//! The reader gets the values that were committed before the subscription opened, in the order of their offsets. If a
//! newer message replaces a value before the reader gets it, the reader gets the newer message from the log. So the
//! reader gets every key, and no message twice.
//!
//! A reader that wants only the values sets `all_keys`. It also gets the values that are newer than its subscription.
//!
//! When the reader names keys, literal prefixes or key_partitions, a [`Lookup`] finds its values in the indexes.
//! Otherwise the reader scans its vbuckets. Both ways return the same values in the same order, so a reader can change
//! from the lookup to the scan at any location.

mod lookup;
#[cfg(test)]
mod tests;

use std::ops::ControlFlow;

use broky_proto::frame::{PREFIX_LEN, prefix};
use broky_proto::id::{Offset, VBucketId};
use broky_proto::vbucket_map::VBucketMap;
use bytes::Bytes;

use self::lookup::{Lookup, Next};
use crate::interest::Interest;
use crate::retained::{Location, Retained, Value};
use crate::work::Work;

/// The reader gets retained values in frames of about this size: 64 KiB.
const FRAME_BYTES: usize = 64 << 10;
/// The cost of examining one value. The unit of costs is one step to the next entry of an index.
const VALUE_COST: usize = 8;
/// The cost of finding a range of keys in an index.
const SEEK_COST: usize = 4 * VALUE_COST;
/// A poll examines at most 128 values, and a reader keeps at most 64 KiB of locations.
const LIMITS: Limits = Limits { work: Work::STEP_ENTRIES, batch_len: 4_096 };
/// The protobuf tag of the field `Delivery.retained`. Only this tag distinguishes an encoded retained value from an
/// entry of `Delivery.messages`.
pub(crate) const TAG_RETAINED: u8 = 6 << 3 | 2;

/// The progress of a subscription through the retained values.
#[derive(Debug)]
pub(crate) struct Latest {
    /// By vbucket: the subscription gets the retained values below this offset. Newer values arrive as ordinary
    /// messages. Zero makes the search skip a vbucket, for example when another node supplies its retained values.
    below: VBucketMap<Offset>,
    /// The search for retained values continues at this location.
    next: Location,
    method: Method,
}

#[derive(Debug)]
enum Method {
    /// The first read chooses the method, so that a lookup covers all values up to that moment.
    Undecided,
    Lookup(Box<Lookup>),
    Scan,
}

/// The bounds of one poll.
#[derive(Clone, Copy, Debug)]
struct Limits {
    /// The cost that the poll may still spend. A longer search would delay the other readers on this thread.
    work: usize,
    /// A lookup keeps at most this many locations.
    batch_len: usize,
}

/// The state of one call of [`Latest::read`].
struct Reading<'a> {
    retained: &'a Retained,
    interest: &'a Interest,
    allowance: u64,
    limits: Limits,
    values: Values,
    scratch: Vec<()>,
}

/// The retained values that a reader gets next.
#[derive(Debug)]
pub(crate) struct Values {
    framed: Vec<u8>,
    pub(crate) messages: u32,
    /// Whether these are the last retained values that this search finds for the reader.
    pub(crate) is_last: bool,
    /// The cost of finding these values, in entries of an index.
    pub(crate) cost: usize,
}

impl Latest {
    pub(crate) fn new(below: VBucketMap<Offset>) -> Self {
        Self { below, next: Location::FIRST, method: Method::Undecided }
    }

    /// Whether the reader still needs retained values of a vbucket.
    pub(crate) fn needs(&self, vbucket: VBucketId) -> bool {
        vbucket >= self.next.vbucket && *self.below.at(vbucket) > Offset::ZERO
    }

    /// Reads the next retained values that match the interest, at most `allowance` of them.
    pub(crate) fn read(&mut self, retained: &Retained, interest: &Interest, allowance: u64) -> Values {
        self.read_within(retained, interest, allowance, LIMITS)
    }

    fn read_within(&mut self, retained: &Retained, interest: &Interest, allowance: u64, limits: Limits) -> Values {
        if matches!(self.method, Method::Undecided) {
            self.method =
                Lookup::new(retained, interest, &self.below).map(Box::new).map_or(Method::Scan, Method::Lookup);
        }
        let values = Values { framed: vec![0; PREFIX_LEN], messages: 0, is_last: false, cost: 0 };
        let mut reading = Reading { retained, interest, allowance, limits, values, scratch: Vec::new() };
        while let Some(below) = self.below.get(self.next.vbucket).copied() {
            if self.look_up(&mut reading).is_break() || self.scan(below, &mut reading).is_break() {
                break;
            }
            self.next = Location { vbucket: VBucketId(self.next.vbucket.0 + 1), offset: Offset::ZERO };
        }
        let is_last = self.below.get(self.next.vbucket).is_none();
        Values { is_last, cost: limits.work - reading.limits.work, ..reading.values }
    }

    /// Reads the values that the lookup finds in the current vbucket. Breaks when the poll must end.
    fn look_up(&mut self, reading: &mut Reading<'_>) -> ControlFlow<()> {
        while let Method::Lookup(lookup) = &mut self.method {
            match lookup.peek(reading.retained, reading.interest, self.next, &mut reading.limits) {
                Next::At(location) if location.vbucket == self.next.vbucket => {
                    match reading.retained.at(location) {
                        Some(value) => reading.examine(value)?,
                        None if reading.limits.work == 0 => return ControlFlow::Break(()),
                        None => reading.limits.spend(VALUE_COST),
                    }
                    self.next.offset = location.offset.plus(1);
                }
                Next::At(_) | Next::End => {
                    self.next.offset = self.next.offset.max(lookup.end(self.next.vbucket));
                    break;
                }
                Next::Paused => return ControlFlow::Break(()),
                Next::GivenUp => self.method = Method::Scan,
            }
        }
        ControlFlow::Continue(())
    }

    /// Examines each remaining value of the current vbucket. Breaks when the poll must end.
    fn scan(&mut self, below: Offset, reading: &mut Reading<'_>) -> ControlFlow<()> {
        let Location { vbucket, offset: from } = self.next;
        let retained = reading.retained;
        if from < below.min(retained.extents().at(vbucket).end) && reading.interest.may_want_vbucket(vbucket) {
            for (offset, value) in retained.values_from(vbucket, from).take_while(|(offset, _)| *offset < below) {
                self.next.offset = offset;
                reading.examine(value)?;
            }
        }
        ControlFlow::Continue(())
    }
}

impl Limits {
    fn spend(&mut self, cost: usize) {
        self.work = self.work.saturating_sub(cost);
    }
}

impl Reading<'_> {
    /// Adds a value to the frame if the reader wants it. When the poll must end, breaks and leaves the value unread.
    fn examine(&mut self, value: &Value) -> ControlFlow<()> {
        let Self { interest, allowance, limits, values, scratch, .. } = self;
        if values.framed.len() >= FRAME_BYTES || u64::from(values.messages) >= *allowance || limits.work == 0 {
            return ControlFlow::Break(());
        }
        limits.spend(VALUE_COST);
        if interest.wants_partition(value.key_partition()) && interest.wants_key(value.key(), scratch) {
            values.framed.push(TAG_RETAINED);
            #[expect(clippy::indexing_slicing, reason = "a stored value has a tag in its first byte")]
            values.framed.extend_from_slice(&value.stored[1..]);
            values.messages += 1;
        }
        ControlFlow::Continue(())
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
