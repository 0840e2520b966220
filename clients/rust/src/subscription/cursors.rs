//! Tracks a subscription's position in each vbucket (partition), to drop duplicates and to resume after a reconnect.
//! This module does no I/O.
//!
//! A position, or [`Slot`], is the next offset that the application needs. After a resume, a node may repeat messages,
//! so the client drops messages below the position. Three items from a node advance the position:
//! - A new message moves it past that message.
//! - A *gap* moves it past lost messages.
//! - A *cursor* moves it past messages that do not match the subscription.
//!
//! Offsets never go back. Even when a vbucket loses all its messages, its new history (*lineage*) begins above all
//! earlier offsets. So the offset alone shows whether a message is new, and a cursor below the position has no effect.
//!
//! **Invariant:** a resume repeats no message that the application has received. It skips no matching message either,
//! unless the application has received a gap for that message.

use broky_proto::id::{ClusterId, Lineage, Offset, Token, VBucketCount, VBucketId};
use broky_proto::limits::COUNTED_GAP_MAX;
use broky_proto::v1::{self, GapReason};

use super::slots::{SharedPages, Slots};

/// Offsets `[from, to)` of a vbucket that this subscription will not get.
///
/// The range also covers messages that do not match the subscription's patterns. So its length is the maximum number of
/// missed messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Gap {
    /// The vbucket (partition) that the messages belong to.
    pub vbucket: VBucketId,
    /// The lineage (one unbroken history of the vbucket) that the range belongs to.
    pub lineage: Lineage,
    /// The first missed offset.
    pub from: Offset,
    /// The offset after the last missed message. `u64::MAX` when the cluster no longer exists; see
    /// [`Gap::is_cluster_lost`].
    pub to: Offset,
    /// Why the messages are missing.
    pub reason: GapReason,
}

impl Gap {
    /// Converts a gap from its protobuf form. Returns `None` when the vbucket number is out of range, or `from` is
    /// above `to`.
    pub(crate) fn new(gap: &v1::Gap) -> Option<Self> {
        let vbucket = VBucketId(u16::try_from(vbucket(gap.vbucket).ok()?).ok()?);
        let (lineage, from, to) = (Lineage(gap.lineage), Offset(gap.from), Offset(gap.to));
        (from <= to).then_some(Self { vbucket, lineage, from, to, reason: gap.reason() })
    }

    /// Maximum number of missed messages. `None` when the vbucket has lost all replicas: its offsets then jump far
    /// ahead, so the length of the range is meaningless.
    #[must_use]
    pub fn messages(&self) -> Option<u64> {
        Some(self.to.since(self.from)).filter(|messages| *messages < COUNTED_GAP_MAX)
    }

    /// Whether the vbucket's whole history is lost, because a new cluster has replaced the old one. Then the range has
    /// no end, and the number of missed messages is unknown. Only subscriptions that follow new clusters get such gaps;
    /// see `Subscription::follow_new_clusters`.
    #[must_use]
    pub fn is_cluster_lost(&self) -> bool {
        self.to == Offset(u64::MAX) && self.reason == GapReason::Lost
    }
}

/// A position in one vbucket: `next` is the next offset for the application.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Slot {
    lineage: u64,
    epoch: u64,
    next: u64,
    is_known: bool,
}

impl Slot {
    pub(super) const UNKNOWN: Self = Self { lineage: 0, epoch: 0, next: 0, is_known: false };

    /// Continues a hash of several positions.
    pub(super) fn add_to_hash(&self, hash: u64) -> u64 {
        (hash.rotate_left(5) ^ self.next ^ self.epoch.rotate_left(32)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    /// This position, moved back so that the message at `offset` comes next.
    pub(super) fn before_message(self, epoch: u64, offset: u64) -> Self {
        Self { epoch, next: offset, is_known: true, ..self }
    }
}

/// Whether the application needs a received message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Admission {
    /// The application has not received the message.
    Fresh,
    /// The application has already received the message.
    Duplicate,
}

/// How a node broke the protocol.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum Violation {
    #[error("vbucket {0} does not exist")]
    NoSuchVBucket(u32),
    #[error("a gap from {from} to {to}")]
    Range { from: u64, to: u64 },
    #[error("a vbucket count of {0}")]
    Count(u32),
    #[error("a cluster id that has not 16 bytes")]
    ClusterId,
    #[error("cluster {theirs}, not {ours}")]
    Foreign { ours: ClusterId, theirs: ClusterId },
}

/// The position of one subscription in each vbucket.
#[derive(Clone, Debug)]
pub(super) struct Cursors {
    cluster: Option<ClusterId>,
    slots: Slots,
    /// Whether the subscription matches every message. The offsets of the received messages must then be contiguous.
    is_complete: bool,
    /// Tokens (hashes) of the key_partitions that the subscription is limited to. Empty when the subscription reads all
    /// key_partitions.
    narrowed: Vec<Token>,
    /// Number of received messages that the client dropped, because the application already had them.
    pub(super) duplicates: u64,
    /// Number of offsets for which the client got neither a message nor a gap. Counted only when `is_complete` is set.
    pub(super) skipped: u64,
}

impl Cursors {
    pub(super) fn new(is_complete: bool, narrowed: Vec<Token>) -> Self {
        Self { cluster: None, slots: Slots::default(), is_complete, narrowed, duplicates: 0, skipped: 0 }
    }

    /// Replaces the positions by those of a resume token.
    pub(super) fn restore(&mut self, resume: &v1::Resume) -> Result<(), Violation> {
        self.cluster = Some(ClusterId::from_bytes(&resume.cluster_id).ok_or(Violation::ClusterId)?);
        self.slots.clear();
        for cursor in &resume.cursors {
            self.slots.grow(vbucket(cursor.vbucket)? + 1);
            self.apply_cursor(cursor);
        }
        Ok(())
    }

    /// Forgets every position, because the subscription starts again.
    pub(super) fn clear(&mut self) {
        self.cluster = None;
        self.slots.clear();
    }

    /// Forgets every position, because the cluster no longer exists. For each vbucket that the subscription reads,
    /// returns an open-ended gap and the position before that gap.
    pub(super) fn abandon(&mut self) -> Vec<(Gap, Slot)> {
        let slots = self.slots.iter().zip(self.wanted()).zip(0_u16..).filter(|((_, is_wanted), _)| *is_wanted);
        let gap = |slot: &Slot, vbucket: u16| Gap {
            vbucket: VBucketId(vbucket),
            lineage: Lineage(slot.lineage),
            from: Offset(slot.next),
            to: Offset(u64::MAX),
            reason: GapReason::Lost,
        };
        let gaps = slots.map(|((slot, _), vbucket)| (gap(slot, vbucket), *slot)).collect();
        self.clear();
        gaps
    }

    /// Where the next stream starts: at the known positions. Until there is something to resume, returns `wanted`, the
    /// start that the application requested.
    ///
    /// A stream can break while some vbuckets still have no position. If the resume request omitted such a vbucket, the
    /// node would send only its new messages. That is wrong for `Earliest`, so in that case the request names offset 0
    /// for each such vbucket.
    pub(super) fn start(&self, wanted: v1::start::Start) -> v1::Start {
        let Some(cluster) = self.cluster else { return v1::Start { start: Some(wanted) } };
        let is_earliest = matches!(wanted, v1::start::Start::Earliest(_));
        if is_earliest && !self.slots.iter().any(|slot| slot.is_known) {
            return v1::Start { start: Some(wanted) };
        }
        let unknown = if is_earliest { self.wanted() } else { vec![false; self.slots.len()] };
        let resume = resume(cluster, &self.slots, &unknown);
        v1::Start { start: Some(v1::start::Start::Resume(resume)) }
    }

    /// The positions for a resume token. `None` until a node has confirmed the subscription, unless the positions were
    /// restored from a token.
    pub(super) fn positions(&self) -> Option<v1::Resume> {
        Some(resume(self.cluster?, &self.slots, &vec![false; self.slots.len()]))
    }

    /// Replaces the position in a vbucket with an earlier one.
    pub(super) fn rewind(&mut self, vbucket: VBucketId, before: Slot) {
        if let Some(slot) = self.slots.get_mut(usize::from(vbucket.0)) {
            *slot = before;
        }
    }

    /// For each vbucket, whether the subscription reads it.
    pub(super) fn wanted(&self) -> Vec<bool> {
        let count = u32::try_from(self.slots.len()).ok().and_then(VBucketCount::new);
        let mut wanted = vec![self.narrowed.is_empty(); self.slots.len()];
        for vbucket in self.narrowed.iter().filter_map(|token| Some(count?.vbucket_of(*token))) {
            if let Some(wanted) = wanted.get_mut(usize::from(vbucket.0)) {
                *wanted = true;
            }
        }
        wanted
    }

    /// Applies a node's confirmation of the subscription: checks the cluster id, and creates a [`Slot`] for each
    /// vbucket.
    pub(super) fn handle_confirmed(&mut self, confirmed: &v1::Confirmed) -> Result<(), Violation> {
        let theirs = ClusterId::from_bytes(&confirmed.cluster_id).ok_or(Violation::ClusterId)?;
        let count = VBucketCount::new(confirmed.vbuckets).ok_or(Violation::Count(confirmed.vbuckets))?;
        match self.cluster {
            Some(ours) if ours != theirs => return Err(Violation::Foreign { ours, theirs }),
            Some(_) | None => self.cluster = Some(theirs),
        }
        if self.slots.len() > count.len() {
            return Err(Violation::Count(confirmed.vbuckets));
        }
        self.slots.grow(count.len());
        Ok(())
    }

    /// Checks the vbuckets and gap ranges of a delivery. `vbucket_max` is the highest vbucket of its messages.
    ///
    /// Call this before applying any part of the delivery. Otherwise an error halfway could leave positions past
    /// messages that the application never receives.
    pub(super) fn check(&self, delivery: &v1::Delivery, vbucket_max: Option<u32>) -> Result<(), Violation> {
        let gaps = delivery.gaps.iter().map(|gap| gap.vbucket);
        let cursors = delivery.cursors.iter().map(|cursor| cursor.vbucket);
        for number in gaps.chain(cursors).chain(vbucket_max) {
            if vbucket(number)? >= self.slots.len() {
                return Err(Violation::NoSuchVBucket(number));
            }
        }
        match delivery.gaps.iter().find(|gap| gap.from > gap.to) {
            Some(gap) => Err(Violation::Range { from: gap.from, to: gap.to }),
            None => Ok(()),
        }
    }

    /// Decides whether a received message is new. If so, advances the position past the message.
    #[inline]
    pub(super) fn admit(&mut self, vbucket: u32, epoch: u64, offset: u64) -> Admission {
        // The lookup cannot fail: `Cursors::check` has already rejected deliveries with an unknown vbucket.
        let Some(slot) = self.slots.get_mut(vbucket as usize) else { return Admission::Duplicate };
        if slot.is_known {
            if offset < slot.next {
                self.duplicates += 1;
                return Admission::Duplicate;
            }
            if self.is_complete {
                self.skipped = self.skipped.saturating_add(offset - slot.next);
            }
        }
        slot.is_known = true;
        slot.epoch = epoch;
        slot.next = offset.saturating_add(1);
        Admission::Fresh
    }

    /// Moves the position past a gap. Returns the part of the gap that is new to the application, and the position
    /// before the move. Returns `None` when no part is new.
    pub(super) fn apply_gap(&mut self, gap: &v1::Gap) -> Option<(Gap, Slot)> {
        let slot = self.slots.get_mut(gap.vbucket as usize)?;
        let before = *slot;
        let is_same_lineage = gap.lineage == 0 || gap.lineage == slot.lineage;
        // Drop a gap that ends at or before the position, because the application misses nothing. Still report a `Lost`
        // gap, or a gap in another lineage: the application must learn that the vbucket's history was lost.
        let is_lost = gap.reason() == GapReason::Lost;
        if slot.is_known && is_same_lineage && !is_lost && gap.to <= slot.next {
            return None;
        }
        let from = if slot.is_known { gap.from.max(slot.next.min(gap.to)) } else { gap.from };
        if slot.is_known && self.is_complete {
            self.skipped = self.skipped.saturating_add(from.saturating_sub(slot.next));
        }
        let next = if slot.is_known { gap.to.max(slot.next) } else { gap.to };
        let lineage = if gap.lineage == 0 { slot.lineage } else { gap.lineage };
        *slot = Slot { lineage, next, is_known: true, ..*slot };
        let news = Gap {
            vbucket: VBucketId(u16::try_from(gap.vbucket).ok()?),
            lineage: Lineage(lineage),
            from: Offset(from),
            to: Offset(gap.to),
            reason: gap.reason(),
        };
        let before = if before.is_known { before } else { Slot { lineage, next: from, is_known: true, epoch: 0 } };
        Some((news, before))
    }

    /// Applies a position that the node reports: the node has sent every matching message below this offset.
    pub(super) fn apply_cursor(&mut self, cursor: &v1::Cursor) {
        let Some(slot) = self.slots.get_mut(cursor.vbucket as usize) else { return };
        if slot.is_known && cursor.offset < slot.next {
            return;
        }
        if slot.is_known && self.is_complete {
            self.skipped = self.skipped.saturating_add(cursor.offset - slot.next);
        }
        *slot = Slot { lineage: cursor.lineage, epoch: cursor.epoch, next: cursor.offset, is_known: true };
    }

    /// Applies the cursors of a checkpoint. They can be older than the latest messages and gaps.
    pub(super) fn apply_checkpoint(&mut self, cursors: &[v1::Cursor]) {
        for cursor in cursors {
            let Some(slot) = self.slots.get(cursor.vbucket as usize) else { continue };
            if (cursor.offset, cursor.lineage, cursor.epoch) > (slot.next, slot.lineage, slot.epoch) {
                self.apply_cursor(cursor);
            }
        }
    }

    /// Shares the memory of positions that other subscriptions have too.
    pub(super) fn share(&mut self, shared: &mut SharedPages) {
        self.slots.share(shared);
    }

    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    pub(super) fn slot(&self, vbucket: VBucketId) -> Slot {
        self.slots.get(usize::from(vbucket.0)).copied().unwrap_or_default()
    }
}

/// Builds a `Resume` with a cursor for each vbucket whose position is known. A vbucket without a position is omitted,
/// unless `unknown[vbucket]` is true. In that case, the vbucket gets a cursor at offset 0.
fn resume(cluster: ClusterId, slots: &Slots, unknown: &[bool]) -> v1::Resume {
    let slots = slots.iter().zip(unknown).zip(0_u32..).filter(|((slot, unknown), _)| slot.is_known || **unknown);
    let cursors = slots.map(|((slot, _), vbucket)| v1::Cursor {
        vbucket,
        lineage: slot.lineage,
        epoch: slot.epoch,
        offset: slot.next,
    });
    v1::Resume { cluster_id: cluster.0.to_vec().into(), cursors: cursors.collect(), ..v1::Resume::default() }
}

/// Converts a received vbucket number to an index.
fn vbucket(vbucket: u32) -> Result<usize, Violation> {
    match u16::try_from(vbucket) {
        Ok(id) if id < 1 << 15 => Ok(usize::from(id)),
        Ok(_) | Err(_) => Err(Violation::NoSuchVBucket(vbucket)),
    }
}

#[cfg(test)]
#[path = "cursors_tests.rs"]
mod tests;
