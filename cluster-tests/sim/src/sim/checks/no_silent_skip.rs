//! Invariant I6 (no silent skip): a reader gets a gap notice for all messages that it misses.
//!
//! A reader of all keys must get every offset, so the simulator detects a skip at the next delivery. A reader with a
//! filter may skip an offset, but only if the message there does not match. This module records such skips, and checks
//! them at the end of the run, when the message at each offset is known. Every reader may skip an expired message.

use broky_proto::time::Timestamp;

use super::offsets::Offsets;
use super::time_to_live::TimeToLive;
use super::{Broken, Sight};

/// The offsets `[from, to)` that each reader skipped, with the [`TimeToLive::horizon`] of that moment.
#[derive(Default)]
pub(super) struct NoSilentSkip(Vec<(Sight, u64, u64, Timestamp)>);

impl NoSilentSkip {
    pub(super) fn note(&mut self, sight: Sight, from: u64, to: u64, horizon: Timestamp) {
        if from >= to {
            return;
        }
        match self.0.last_mut() {
            Some((last, _, end, then)) if (*last, *end, *then) == (sight, from, horizon) => *end = to,
            _ => self.0.push((sight, from, to, horizon)),
        }
    }

    pub(super) fn finish(&self, offsets: &Offsets, time_to_live: &TimeToLive) -> Result<(), Broken> {
        for &(sight, mut from, to, horizon) in &self.0 {
            let Sight { reader, vbucket, .. } = sight;
            while let Some(offset) = offsets.find(sight, from, to) {
                if !time_to_live.check_withheld(offsets.id_at(vbucket, offset).unwrap(), horizon)? {
                    let words =
                        format!("reader {reader} passed over offset {offset} of vbucket {vbucket} without a gap");
                    return Err(("no silent skip", words));
                }
                from = offset + 1;
            }
        }
        Ok(())
    }
}
