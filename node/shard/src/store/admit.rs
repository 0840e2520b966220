//! Checks a pushed message against the gates of groups and the limits for retained values, before it is stored.
//!
//! Only the slow path checks single messages. The fast path asks whether a whole run may need such a check.
//!
//! **Invariant:** a duplicate of a stored message is neither rejected nor charged, and only stored messages are charged.

use std::sync::Arc;

use broky_delivery::{Quota, is_evictable, is_record};
use broky_proto::id::{Epoch, Member, Offset, VBucketId};
use broky_proto::limits::BACKLOG_OVERHEAD_BYTES;
use broky_proto::system::is_own_key;
use broky_proto::v1::ErrorCode;
use broky_proto::wire::{Entry, Fields, Stored, Terms, stored_len};
use broky_replication::Verdict;

use super::{Store, Storing, ValueLimit};
use crate::gates::Gate;
use crate::logs::block::scan;
use crate::logs::kept::Kept;
use crate::outcome::reason::Reason;
use crate::outcome::{Exception, ExceptionKind};
use crate::room::{Fill, Room};

/// The charges for an admitted message. They are due when the message is stored.
#[derive(Default, Debug)]
pub(crate) struct Charges {
    /// The cost at each gate that wants the message. `None` when no gate wants it.
    gate_bytes: Option<usize>,
    /// For a job from a backup: the only group that reads it.
    restored_for: Option<String>,
    /// The quota of the pushing user, and the memory that the value adds to it.
    quota: Option<(Arc<Quota>, usize)>,
    /// The same for the share of the value's key.
    share: Option<(Arc<Quota>, usize)>,
}

type Rejection = (ErrorCode, Reason);

impl Store<'_> {
    /// Whether a message of this run may be rejected or charged by [`Store::admit`].
    #[inline]
    pub(super) fn needs_checks(&mut self, storing: &Storing<'_>, run: &[Entry]) -> bool {
        storing.has_limits
            && (storing.conditions.is_some()
                || self.may_exceed_values(storing)
                || storing.is_gated && (self.pins.is_crowded() || self.admission.gates.want_any(storing.request, run)))
    }

    /// Whether the request may contain retained values that exceed a limit.
    pub(crate) fn may_exceed_values(&self, storing: &Storing<'_>) -> bool {
        if !storing.push.has_retained || storing.value_limit == ValueLimit::Ignored {
            return false;
        }
        let Kept { value_bytes, record_bytes } = self.logs.uncommitted();
        let bytes = storing.request.len();
        let is_short = |room: Room| {
            value_bytes + bytes > room.values.free_bytes()
                || record_bytes + bytes > room.groups.free_bytes()
                || value_bytes + record_bytes + bytes > room.kept.free_bytes()
        };
        let own = Room::of(self.config, self.retained, self.group_heap_bytes);
        is_short(own)
            || self.leading.rooms(own).any(|(_, room)| is_short(room))
            || self.quota_of(storing).is_some()
            || !self.retained.shares().is_empty()
    }

    /// Checks a message. Returns `None` after rejecting it. `checks_values` is the result of
    /// [`Store::may_exceed_values`].
    pub(crate) fn admit(
        &mut self,
        storing: &mut Storing<'_>,
        entry: &Entry,
        vbucket: VBucketId,
        checks_values: bool,
    ) -> Option<Charges> {
        let mut charges = Charges::default();
        let replica = self.logs.replicas.at(vbucket).as_ref().filter(|replica| replica.leader().is_some());
        let Some(replica) = replica.filter(|_| checks_values || storing.is_gated) else { return Some(charges) };
        let (numbered, epoch) = (storing.push.message_of(entry.index), replica.epoch());
        let is_in_order = match numbered.map_or(Verdict::New, |message| replica.dedup().check(message)) {
            Verdict::New => true,
            // The first rejected message of a batch puts the others out of sequence. They get its code too, so that the
            // producer sees one cause.
            Verdict::OutOfSequence => false,
            Verdict::Duplicate(_) | Verdict::TooLow | Verdict::Forgotten => return Some(charges),
        };
        let mut checked = if checks_values { self.check_value(storing, entry, vbucket, &mut charges) } else { Ok(()) };
        if storing.is_gated && checked.is_ok() {
            checked = self.check_gates(storing, entry, (vbucket, epoch), &mut charges);
        }
        let Err((code, reason)) = checked else { return Some(charges) };
        if let (Some(replica), Some(message)) = (self.logs.replicas.at_mut(vbucket), numbered) {
            match is_final(code, entry.message.of(storing.request)) {
                // An earlier message awaits its retry. So the replica rejects this one too, and it arrives again.
                true if !is_in_order => return Some(charges),
                true => replica.dismiss(message),
                false => replica.refuse(message),
            }
        }
        self.stats.rejected_messages += 1;
        self.stats.backlog_full_messages += u64::from(code == ErrorCode::BacklogFull);
        let kind = ExceptionKind::Rejected { code, reason };
        storing.outcome.exceptions.push(Exception { index: entry.index, kind });
        None
    }

    /// Charges a message that was stored at `place`.
    pub(super) fn charge(&mut self, request: &[u8], entry: &Entry, place: (VBucketId, Offset), charges: Charges) {
        if let Some(bytes) = charges.gate_bytes {
            let reads = |gate: &&Gate| charges.restored_for.as_ref().is_none_or(|group| group == gate.group());
            self.admission.gates.of(request, entry).filter(reads).for_each(|gate| gate.charge(bytes));
        }
        for (quota, bytes) in charges.quota.into_iter().chain(charges.share) {
            self.logs.reserved.add(quota, place, bytes);
        }
    }

    fn check_gates(
        &mut self,
        storing: &Storing<'_>,
        entry: &Entry,
        (vbucket, epoch): (VBucketId, Epoch),
        charges: &mut Charges,
    ) -> Result<(), Rejection> {
        let stored = Stored {
            crc32: 0,
            ts_broker: 0,
            ts_cluster: entry.is_timed.then_some(0),
            epoch,
            vbucket,
            offset: Offset::ZERO,
        };
        let bytes = stored_len(entry.message.len as usize, &stored) + BACKLOG_OVERHEAD_BYTES;
        let message = entry.message.of(storing.request);
        let restored = storing.push.has_terms.then(|| Terms::of(message, &scan(message)).restored(message)).flatten();
        let mut gates = self
            .admission
            .gates
            .of(storing.request, entry)
            .filter(|gate| restored.as_ref().is_none_or(|it| it.group == gate.group()));
        if let Some(gate) = gates.clone().find(|gate| bytes > gate.message_bytes_max()) {
            return Err((ErrorCode::MessageTooLarge, gate.too_large.clone()));
        }
        // Jobs from a backup may exceed the limit. `broky restore` has asked the group for its room.
        if let Some(gate) = gates.clone().find(|gate| restored.is_none() && !gate.is_open()) {
            return Err((ErrorCode::BacklogFull, gate.full.clone()));
        }
        charges.gate_bytes = gates.next().map(|_| bytes);
        drop(gates);
        if let Some(reason) = self.pins.rejects(vbucket, self.admission.gates.numbers_of(storing.request, entry))
            && !is_own_key(entry.key.of(message))
        {
            return Err((ErrorCode::BacklogFull, reason.clone()));
        }
        charges.restored_for = restored.as_ref().map(|it| it.group.clone());
        Ok(())
    }

    /// Admits every message that removes a value, or replaces it without growth. An evictable value needs no room, but must
    /// not exceed its user's limit alone.
    fn check_value(
        &mut self,
        storing: &Storing<'_>,
        entry: &Entry,
        vbucket: VBucketId,
        charges: &mut Charges,
    ) -> Result<(), Rejection> {
        let message = entry.message.of(storing.request);
        let Some(fields) = Fields::scan(message).ok().filter(|fields| fields.retain && fields.payload.len > 0) else {
            return Ok(());
        };
        let gives_way = is_evictable(message, &fields);
        let growth = if gives_way { message.len() } else { self.retained.growth(vbucket, message, &fields) };
        if growth == 0 {
            return Ok(());
        }
        let full = |reason: String| Err((ErrorCode::RetainedFull, reason.into()));
        let share = self.retained.share_of(message, &fields).cloned();
        let is_restored = || Terms::of(message, &fields).restored(message).is_some();
        let lack = |share: &Arc<Quota>| self.lack_in(share, vbucket, growth, (gives_way, is_restored()));
        if let Some(reason) = share.as_ref().and_then(lack) {
            self.stats.quota_full_messages += 1;
            share.iter().for_each(|share| share.note_rejection());
            return full(reason);
        }
        let is_record = is_record(message, &fields);
        let is_common = share.is_none() && !gives_way;
        let lacking = is_common.then(|| self.lacking_common(vbucket, is_record, message.len())).flatten();
        if is_record {
            let Some((member, Fill { used_bytes, max_bytes })) = lacking else { return Ok(()) };
            self.stats.records_full_messages += 1;
            let node = self.note_full(member);
            return full(format!(
                "groups use {used_bytes} of {max_bytes} bytes at node {node}; delete a group, reduce backlogs, or raise --memory"
            ));
        }
        let quota = self.quota_of(storing).cloned();
        let is_exceeded = |quota: &&Quota| growth + if gives_way { 0 } else { quota.used_bytes() } > quota.bytes_max;
        if let Some(quota @ Quota { name, bytes_max, .. }) = quota.as_deref().filter(is_exceeded) {
            quota.note_rejection();
            self.stats.quota_full_messages += 1;
            return full(format!(
                "the retained values of {name} would exceed {bytes_max} bytes at this node; \
                 remove values, or raise retained_max in the access file"
            ));
        }
        if gives_way {
            return Ok(());
        }
        if let Some((member, Fill { used_bytes, max_bytes })) = lacking {
            self.stats.values_full_messages += 1;
            let node = self.note_full(member);
            return full(format!(
                "retained values use {used_bytes} of {max_bytes} bytes at node {node}, and the message does not fit"
            ));
        }
        charges.quota = quota.map(|quota| (quota, growth));
        charges.share = share.map(|share| (share, growth));
        Ok(())
    }

    /// Why a share has no room for `growth` more bytes in a vbucket, and the cure. `None` when they fit.
    ///
    /// A value from a backup is a little larger than its original. So such values may exceed the share by an eighth.
    fn lack_in(
        &mut self,
        share: &Quota,
        vbucket: VBucketId,
        growth: usize,
        (gives_way, is_restored): (bool, bool),
    ) -> Option<String> {
        const CURE: &str = "remove values or jobs of this user, or raise its share in the access file";
        let bytes_max = share.bytes_max + if is_restored { share.bytes_max / 8 } else { 0 };
        let cause = if growth > bytes_max {
            "is smaller than this value; raise the share in the access file".to_owned()
        } else if gives_way {
            return None;
        } else if share.used_bytes() + growth > bytes_max {
            format!("is full; {CURE}")
        } else if let Some(member) = self.leading.with_full_share(share.user, vbucket).filter(|_| !is_restored) {
            format!("is full at node {}; {CURE}", self.cluster.name_of(member.node))
        } else if let Some((member, _)) = self.lacking(vbucket, |room| room.kept, growth) {
            let node = self.note_full(member);
            format!(
                "is not free yet, because older data of other users fills node {node}; remove that, or raise --memory"
            )
        } else {
            return None;
        };
        Some(format!("the share of {} ({} bytes) {cause}", share.name, share.bytes_max))
    }

    fn quota_of(&self, storing: &Storing<'_>) -> Option<&Arc<Quota>> {
        self.retained.quotas().iter().find(|quota| quota.user == storing.push.user)
    }

    /// A node that lacks the room for `bytes` more in one part, and the fill of that part. Considers this node and the followers
    /// that get the messages of the vbucket.
    fn lacking(&self, vbucket: VBucketId, part: fn(&Room) -> Fill, bytes: usize) -> Option<(Member, Fill)> {
        let own = Room::of(self.config, self.retained, self.group_heap_bytes);
        let has_copy = |member: Member| {
            self.cluster.assignment(vbucket).isr.contains(&member) || self.leading.is_live(member, vbucket)
        };
        let fills = [(self.config.me, own)].into_iter().chain(self.leading.rooms(own));
        let mut fills = fills.map(|(member, room)| (member, part(&room))).filter(|(_, fill)| bytes > fill.free_bytes());
        fills.find(|(member, _)| *member == self.config.me || has_copy(*member))
    }

    /// Like [`Store::lacking`], for a value or a record outside the shares. It needs room in its own part, and beside the other parts.
    fn lacking_common(&self, vbucket: VBucketId, is_record: bool, bytes: usize) -> Option<(Member, Fill)> {
        let Kept { value_bytes, record_bytes } = self.logs.uncommitted();
        let in_part = match is_record {
            true => self.lacking(vbucket, |room| room.groups, record_bytes + bytes),
            false => self.lacking(vbucket, |room| room.values, value_bytes + bytes),
        };
        in_part.or_else(|| self.lacking(vbucket, |room| room.kept, value_bytes + record_bytes + bytes))
    }

    /// Notes that the room of a node has rejected a message. Returns the name of that node.
    fn note_full(&mut self, member: Member) -> &str {
        let follower = Some(member).filter(|member| *member != self.config.me);
        self.leading.full_follower = follower.or(self.leading.full_follower);
        self.stats.full_follower = follower.map(|member| member.node);
        self.cluster.name_of(member.node)
    }
}

/// Whether the producer gives a rejected message up. An owner of records retries them, and needs their order.
fn is_final(code: ErrorCode, message: &[u8]) -> bool {
    code == ErrorCode::MessageTooLarge || code == ErrorCode::RetainedFull && !is_record(message, &scan(message))
}
