//! Estimates the retained values and records in uncommitted blocks. They count towards their limits before the commit.

use std::iter::Sum;

use broky_delivery::{Block, is_evictable, is_record};
use broky_proto::wire::{Fields, stored_messages};

/// The bytes of a block that may stay in memory after its eviction. Both figures can be too high.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Kept {
    /// Retained values of clients, without the evictable ones.
    pub(crate) value_bytes: usize,
    /// Records of consumer groups.
    pub(crate) record_bytes: usize,
}

impl Kept {
    /// The estimate for a sealed block. Scans the block only if it may hold values.
    pub(crate) fn of(block: &Block) -> Self {
        let mut kept = Self::default();
        if block.has_retained {
            for (_, message) in stored_messages(block.encoded()).flatten() {
                kept.add(message, message.len());
            }
        }
        kept
    }

    /// Counts a message that may have `retain`, and takes `bytes` in its block.
    pub(crate) fn add(&mut self, message: &[u8], bytes: usize) {
        match Fields::scan(message).ok().filter(|fields| fields.retain) {
            Some(fields) if is_record(message, &fields) => self.record_bytes += bytes,
            Some(fields) if fields.payload.len > 0 && !is_evictable(message, &fields) => self.value_bytes += bytes,
            Some(_) | None => {}
        }
    }
}

impl Sum for Kept {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, kept| Self {
            value_bytes: sum.value_bytes + kept.value_bytes,
            record_bytes: sum.record_bytes + kept.record_bytes,
        })
    }
}
