//! Invariant I6 (no silent skip): a reader gets a gap notice for all messages that it misses.
//!
//! A reader of all keys must get every offset, so the simulator detects a skip at the next delivery. A reader with a
//! filter may skip an offset, but only if the message there does not match. This module records such skips, and checks
//! them at the end of the run, when the message at each offset is known.

use super::offsets::Offsets;
use super::{Broken, Sight};

/// The offsets `[from, to)` that each reader skipped.
#[derive(Default)]
pub(super) struct NoSilentSkip(Vec<(Sight, u64, u64)>);

impl NoSilentSkip {
    pub(super) fn note(&mut self, sight: Sight, from: u64, to: u64) {
        if from >= to {
            return;
        }
        match self.0.last_mut() {
            Some((last, _, end)) if *last == sight && *end == from => *end = to,
            _ => self.0.push((sight, from, to)),
        }
    }

    pub(super) fn finish(&self, offsets: &Offsets) -> Result<(), Broken> {
        for (sight, from, to) in &self.0 {
            if let Some(offset) = offsets.find(*sight, *from, *to) {
                let (reader, vbucket) = (sight.reader, sight.vbucket);
                let words = format!("reader {reader} passed over offset {offset} of vbucket {vbucket} without a gap");
                return Err(("no silent skip", words));
            }
        }
        Ok(())
    }
}
