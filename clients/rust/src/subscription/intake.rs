//! Turns the bytes of a delivery into a [`Batch`]: scans and checks them, and drops duplicates. This module does no
//! I/O.
//!
//! A delivery contains messages, gaps (lost messages) and cursors (the node's read positions), encoded in any order.
//! All three advance the subscription's positions ([`super::cursors`]). The client must apply the gaps first, then the
//! messages, then the cursors. For example, a cursor that was applied first would make the messages look like
//! duplicates. So the client scans the whole delivery before it applies anything.
//!
//! **Invariant:** a message with a wrong checksum ends the subscription. The application gets the messages before it,
//! but neither the damaged message nor any later one. A resume starts with the damaged message.

use std::sync::{Arc, Mutex};

use broky_proto::checkpoint::Checkpoints;
use broky_proto::id::{Incarnation, Offset, VBucketId};
use broky_proto::v1;
use broky_proto::wire::{Fields, Part, scan_delivery};
use bytes::Bytes;
use prost::Message as _;

use super::cursors::{Admission, Cursors, Violation};
use super::delivery::{Batch, Entry, Spare};
use super::error::SubscribeError;
use super::slots::SharedPages;
use crate::backoff::random;
use crate::sync::lock;

/// The positions that the subscriptions of one client share.
#[derive(Debug)]
pub(crate) struct SharedPositions {
    /// The `Open.client_id`.
    pub(super) client_id: u64,
    checkpoints: Mutex<Checkpoints>,
    pages: Mutex<SharedPages>,
}

impl Default for SharedPositions {
    fn default() -> Self {
        Self { client_id: random().max(1), checkpoints: Mutex::default(), pages: Mutex::default() }
    }
}

/// The result of checking one delivery.
#[derive(Debug)]
pub(super) struct Taken {
    /// Messages and gaps for the application. `None` when the delivery has neither.
    pub(super) batch: Option<Batch>,
    /// Number of messages that the node sent, including messages that the client dropped. The node counts all of them
    /// against the credit.
    pub(super) messages: u64,
    /// The error that ends the subscription after this batch.
    pub(super) error: Option<SubscribeError>,
}

/// Checks deliveries and turns them into batches.
#[derive(Debug)]
pub(super) struct Intake {
    pub(super) cursors: Cursors,
    shared: Arc<SharedPositions>,
    /// The process that has confirmed the current stream.
    confirmed_by: Option<Incarnation>,
    /// Whether the subscription must ask for its cursors, because the node has named an unknown checkpoint.
    pub(super) lacks_cursors: bool,
    /// Whether the subscription waits for retained values. Until the subscription has all of them, it has no position
    /// to resume at.
    pub(super) awaits_latest: bool,
    /// Number of messages that the nodes left out because their time to live had passed.
    pub(super) expired: u64,
    spare: Arc<Spare>,
}

impl Intake {
    /// Set `awaits_latest` to true if the subscription starts with the retained values.
    pub(super) fn new(cursors: Cursors, awaits_latest: bool, shared: Arc<SharedPositions>) -> Self {
        Self {
            cursors,
            shared,
            confirmed_by: None,
            lacks_cursors: false,
            awaits_latest,
            expired: 0,
            spare: Arc::default(),
        }
    }

    /// Prepares for a new stream. The first delivery of that stream must confirm the subscription.
    pub(super) fn handle_open(&mut self) {
        self.confirmed_by = None;
        self.lacks_cursors = false;
    }

    /// Forgets the positions, because their cluster no longer exists. Returns a batch that reports all messages after
    /// these positions as lost.
    pub(super) fn abandon(&mut self) -> Batch {
        let gaps = self.cursors.abandon();
        Batch { bytes: Bytes::new(), entries: Vec::new(), gaps, has_latest: false, spare: Arc::clone(&self.spare) }
    }

    /// Checks a delivery, and advances the subscription's position in each of the delivery's vbuckets.
    ///
    /// # Errors
    /// When the delivery breaks the protocol. Then the application gets no message of this delivery.
    pub(super) fn handle_delivery(&mut self, bytes: Bytes) -> Result<Taken, SubscribeError> {
        let mut entries = self.spare.take();
        let mut damaged = None;
        // Create one hasher, and clone it for each message. That is faster than `Hasher::new`, which detects the CPU's
        // features on every call.
        let fresh = crc32fast::Hasher::new();
        let rest = scan_delivery(&bytes, |message, content, fields, part| {
            if damaged.is_none() {
                let actual = checksum(&fresh, content, &fields);
                if actual == fields.crc32 {
                    entries.push(Entry { message, fields, is_retained: part == Part::Retained });
                } else {
                    damaged = Some((fields, actual));
                }
            }
        });
        let rest = rest.map_err(invalid)?;
        let messages = entries.len() as u64;
        let error = damaged.map(|(fields, actual)| SubscribeError::Corrupted {
            vbucket: VBucketId(u16::try_from(fields.vbucket).unwrap_or(u16::MAX)),
            offset: Offset(fields.offset),
            expected: fields.crc32,
            actual,
        });
        let mut batch = Batch { bytes, entries, gaps: Vec::new(), has_latest: false, spare: Arc::clone(&self.spare) };
        self.apply(&rest, &mut batch, error.is_some())?;
        let is_empty = batch.entries.is_empty() && batch.gaps.is_empty() && !batch.has_latest;
        Ok(Taken { batch: (!is_empty).then_some(batch), messages, error })
    }

    fn apply(&mut self, rest: &[u8], batch: &mut Batch, is_damaged: bool) -> Result<(), SubscribeError> {
        // Most deliveries contain only messages, so there is nothing more to decode.
        let rest = match rest {
            [] => v1::Delivery::default(),
            rest => v1::Delivery::decode(rest).map_err(invalid)?,
        };
        if let Some(confirmed) = &rest.confirmed {
            self.cursors.handle_confirmed(confirmed).map_err(violation)?;
            self.confirmed_by = Some(Incarnation(confirmed.node_incarnation));
        }
        if self.confirmed_by.is_none() {
            return Err(invalid("a delivery before the confirmation"));
        }
        self.cursors.check(&rest, batch.entries.iter().map(|entry| entry.fields.vbucket).max()).map_err(violation)?;
        for gap in &rest.gaps {
            batch.gaps.extend(self.cursors.apply_gap(gap));
        }
        self.expired += rest.expired;
        // The damaged message may be a retained value, so the subscription does not have all of them.
        batch.has_latest = rest.has_latest && !is_damaged && std::mem::take(&mut self.awaits_latest);
        batch.entries.retain(|Entry { fields, is_retained, .. }| {
            *is_retained || self.cursors.admit(fields.vbucket, fields.epoch, fields.offset) == Admission::Fresh
        });
        // The delivery's cursors point past all its messages. Ignore the cursors when a message is damaged, because a
        // resume must start at that message.
        if !is_damaged && (rest.confirmed.is_some() || !rest.cursors.is_empty() || rest.checkpoint.is_some()) {
            self.apply_cursors(&rest);
        }
        Ok(())
    }

    fn apply_cursors(&mut self, delivery: &v1::Delivery) {
        delivery.cursors.iter().for_each(|cursor| self.cursors.apply_cursor(cursor));
        if let Some(checkpoint) = &delivery.checkpoint
            && let Some(origin) = self.cursors.cluster().zip(self.confirmed_by)
        {
            let cursors = lock(&self.shared.checkpoints).resolve(origin, checkpoint);
            match cursors {
                Some(cursors) => self.cursors.apply_checkpoint(&cursors),
                // A request would bring unreadable cursors again.
                None => self.lacks_cursors |= checkpoint.cursors.is_none(),
            }
        }
        self.cursors.share(&mut lock(&self.shared.pages));
    }

    /// The positions for a resume token. `unread` has the batches that the application has not read completely, in
    /// their order, as `(batch, first unread gap, first unread message)`. A resume delivers the unread parts again.
    ///
    /// `None` while retained values are missing, because a resumed subscription would not get them.
    pub(super) fn positions<'a>(
        &self,
        unread: impl IntoIterator<Item = (&'a Batch, usize, usize), IntoIter: DoubleEndedIterator>,
    ) -> Option<v1::Resume> {
        if self.awaits_latest {
            return None;
        }
        // Undo the unread items from last to first. The application reads a batch's gaps before its messages.
        let mut cursors = self.cursors.clone();
        for (batch, gap, message) in unread.into_iter().rev() {
            for Entry { fields, is_retained, .. } in batch.entries.iter().skip(message).rev() {
                if *is_retained {
                    return None;
                }
                let vbucket = VBucketId(u16::try_from(fields.vbucket).ok()?);
                cursors.rewind(vbucket, cursors.slot(vbucket).before_message(fields.epoch, fields.offset));
            }
            batch.gaps.iter().skip(gap).rev().for_each(|(gap, before)| cursors.rewind(gap.vbucket, *before));
        }
        cursors.positions()
    }
}

/// The CRC-32 over key_partition, key and payload.
#[inline]
pub(crate) fn checksum(fresh: &crc32fast::Hasher, message: &[u8], fields: &Fields) -> u32 {
    let mut crc = fresh.clone();
    if fields.key_partition.len > 0 {
        crc.update(fields.key_partition.of(message));
    }
    crc.update(fields.key.of(message));
    crc.update(fields.payload.of(message));
    crc.finalize()
}

fn violation(violation: Violation) -> SubscribeError {
    match violation {
        Violation::Foreign { .. } => SubscribeError::ForeignCluster(violation.to_string()),
        Violation::NoSuchVBucket(_) | Violation::Range { .. } | Violation::Count(_) | Violation::ClusterId => {
            invalid(violation)
        }
    }
}

fn invalid(reason: impl ToString) -> SubscribeError {
    SubscribeError::InvalidDelivery(reason.to_string())
}

#[cfg(test)]
#[path = "intake_tests.rs"]
mod tests;
