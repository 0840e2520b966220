//! Stores pushed messages in the open blocks, or rejects them.

use std::sync::Arc;

use broky_delivery::Retained;
use broky_proto::frame::PREFIX_LEN;
use broky_proto::id::{Epoch, Offset, VBucketCount, VBucketId};
use broky_proto::limits::DELIVERY_BYTES_MAX;
use broky_proto::time::PushTime;
use broky_proto::v1::{self, Acks, ErrorCode};
use broky_proto::wire::{self, Push, stored_len_max};
use broky_replication::{Append, Replica};
use broky_ring::lineage::lineage_at;

use super::Admission;
use super::admit::Charges;
use super::conditions::Conditions;
use crate::cluster_view::ClusterView;
use crate::config::ShardConfig;
use crate::ids::Ticket;
use crate::leader::Leading;
use crate::logs::Logs;
use crate::logs::open_block::{OpenBlock, Source, StoredAt, Waiter};
use crate::logs::replies::{Replies, ReplyKey};
use crate::logs::writers::SetId;
use crate::outbox::Outbox;
use crate::outcome::reason::Reason;
use crate::outcome::{Exception, ExceptionKind, PartOutcome, Reply, exception};
use crate::pins::Pins;
use crate::stats::ShardStats;

/// The state of one push request while the shard stores its messages.
pub(crate) struct Storing<'a> {
    pub(super) now: PushTime,
    pub(super) request: &'a [u8],
    pub(super) push: &'a Push,
    /// The request, and the same under its [other identity](Push::other_form). `None` when it needs no [`Store::admit_identity`].
    pub(super) forms: Option<(&'a Push, Option<&'a Push>)>,
    /// The messages at which [`Store::store_runs`] continues.
    rest: &'a [wire::Entry],
    /// The reply that waits for the request's blocks; `None` when the producer does not wait for the commit.
    pub(super) reply: Option<ReplyKey>,
    pub(super) value_limit: ValueLimit,
    /// Whether the gate of a group wants a message of the request, or pins may reject one.
    pub(super) is_gated: bool,
    /// Whether the request is gated, or has retained values. Other requests need no check of single messages.
    pub(super) has_limits: bool,
    pub(super) outcome: PartOutcome,
    /// `None` when no message of the request has a condition.
    pub(crate) conditions: Option<Box<Conditions>>,
}

/// Whether the limits for the memory of retained values and of groups apply to a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ValueLimit {
    /// The shard rejects retained values and records that would exceed their memory limit.
    Enforced,
    /// The shard stores retained values even beyond the limit. The node uses this for the state of existing consumer
    /// groups, and for other messages of its own. No gate applies either.
    Ignored,
}

/// Stores pushed messages. Borrows only the necessary components of [`crate::Shard`], and never seals a block.
pub(crate) struct Store<'a> {
    pub(crate) config: &'a ShardConfig,
    pub(crate) cluster: &'a ClusterView,
    pub(crate) retained: &'a Retained,
    pub(crate) pins: &'a Pins,
    pub(crate) logs: &'a mut Logs,
    pub(crate) admission: &'a mut Admission,
    pub(crate) leading: &'a mut Leading,
    /// The heap that the coordinators of this worker use.
    pub(crate) group_heap_bytes: usize,
    pub(crate) stats: &'a mut ShardStats,
}

impl Store<'_> {
    /// Begins to store a request. With [`Acks::Committed`], creates the reply that waits for the request's blocks.
    #[inline]
    pub(crate) fn begin<'a>(
        &mut self,
        value_limit: ValueLimit,
        now: PushTime,
        request: &'a [u8],
        (push, other_form): (&'a Push, Option<&'a Push>),
        ticket: Ticket,
    ) -> Storing<'a> {
        let reply = match push.acks {
            Acks::Committed => Some(self.logs.replies.begin(ticket)),
            Acks::Leader | Acks::None => None,
        };
        let (rest, outcome) = (push.entries.as_slice(), PartOutcome::default());
        let conditions = push.has_conditions.then(|| self.begin_conditions(request, rest));
        let is_gated = value_limit == ValueLimit::Enforced
            && (self.pins.is_crowded() || self.admission.gates.want_any(request, rest));
        let has_limits = is_gated || push.has_retained;
        let forms = self.minds_identity(push).then_some((push, other_form));
        Storing { now, request, push, forms, rest, reply, value_limit, is_gated, has_limits, outcome, conditions }
    }

    /// Stores the remaining messages of a request, run by run. Stops at a run that needs the slow path, and returns
    /// that run. The caller must store it with [`Store::store`], and then call this method again.
    #[inline]
    pub(crate) fn store_runs<'a>(&mut self, storing: &mut Storing<'a>) -> Option<(VBucketId, &'a [wire::Entry])> {
        let (push, mut rest) = (storing.push, storing.rest);
        while let Some(first) = rest.first() {
            let vbucket = self.config.vbuckets.vbucket_of(first.token);
            let at = push.entries.len() - rest.len();
            let run;
            (run, rest) = rest.split_at(run_len(push, at, self.config.vbuckets));
            storing.outcome.messages += u32::try_from(run.len()).unwrap_or(u32::MAX);
            if let Some(epoch) = push.epochs.get(at).filter(|epoch| !self.leads_in(vbucket, **epoch)) {
                self.reject_run(storing, run, *epoch, vbucket);
                continue;
            }
            let is_admitted = storing.forms.is_none() || self.admit_identity(storing, run, vbucket);
            if is_admitted && (self.needs_checks(storing, run) || !self.store_run(storing, run, vbucket)) {
                storing.rest = rest;
                return Some((vbucket, run));
            }
        }
        None
    }

    /// Ends the storing of a request. Replies at once, unless the reply waits for a commit.
    #[inline]
    pub(crate) fn finish(&mut self, storing: Storing<'_>, ticket: Ticket, out: &mut Outbox) {
        match storing.reply {
            Some(key) => self.logs.replies.settle(key, storing.outcome, &mut out.replies),
            None => out.replies.push(Reply { ticket, outcome: storing.outcome }),
        }
    }

    /// Rejects consecutive messages of one vbucket, because this shard does not lead the vbucket in `epoch`.
    #[cold]
    fn reject_run(&mut self, storing: &mut Storing<'_>, run: &[wire::Entry], epoch: Epoch, vbucket: VBucketId) {
        self.stats.rejected_messages += run.len() as u64;
        let push = storing.forms.map_or(storing.push, |(own, _)| own);
        for entry in run {
            let is_noted = self.note_early(push, entry, epoch, vbucket);
            let refused = if is_noted { exception(entry.index, Append::NotLeader) } else { Some(forgotten(entry)) };
            storing.outcome.exceptions.extend(refused);
        }
    }

    /// Whether the open block of a replica set must be sealed before it can take this message.
    pub(crate) fn is_full_for(&mut self, set: SetId, entry: &wire::Entry) -> bool {
        let open = self.logs.writers.open(set);
        !fits(std::slice::from_ref(entry), open) && !open.is_empty()
    }

    /// Remembers a rejected message if it was sent for a leader `epoch` that this shard's cluster map does not have
    /// yet. The sender has a newer map, in which this shard is the leader. Once this shard leads, it rejects the
    /// producer's later messages until the remembered message is resent. That keeps the producer's order.
    ///
    /// Returns false only when `self.admission.early` has no room for the message.
    fn note_early(&mut self, push: &Push, entry: &wire::Entry, epoch: Epoch, vbucket: VBucketId) -> bool {
        let is_ahead = self.cluster.assignment(vbucket).epoch < epoch;
        let message = push.message_of(entry.index).filter(|it| is_ahead && !it.sequence.is_retry_key());
        message.is_none_or(|message| self.admission.early.note(vbucket, epoch, message))
    }

    /// Whether this shard leads a vbucket in exactly this epoch.
    fn leads_in(&self, vbucket: VBucketId, epoch: Epoch) -> bool {
        let leader = self.logs.replicas.at(vbucket).as_ref().and_then(Replica::leader);
        leader.is_some_and(|leader| leader.epoch() == epoch)
    }

    /// The bytes that a request needs in the open block of each replica set.
    pub(crate) fn room_by_set(&self, push: &Push) -> impl Iterator<Item = (SetId, usize)> + use<> {
        let mut needs: Vec<(SetId, usize, usize)> = Vec::new();
        for entry in &push.entries {
            let vbucket = self.config.vbuckets.vbucket_of(entry.token);
            let (set, len) = (self.logs.writers.set_of(vbucket), entry.len_to_store());
            match needs.iter_mut().find(|need| need.0 == set) {
                Some(need) => (need.1, need.2) = (need.1 + len, need.2 + 1),
                None => needs.push((set, len, 1)),
            }
        }
        needs.into_iter().map(|(set, bytes, messages)| (set, room_needed(bytes, messages)))
    }

    /// The fast path: stores consecutive messages of one vbucket together. Returns false, and changes nothing, in these
    /// cases:
    /// - The messages do not fit into the open block.
    /// - One of them is a duplicate, or has to be rejected.
    ///
    /// With many key_partitions, `run` often has only one message, so each call must be cheap. Hence the function looks
    /// up the replica and the block only once.
    #[inline(always)]
    fn store_run(&mut self, storing: &mut Storing<'_>, run: &[wire::Entry], vbucket: VBucketId) -> bool {
        let open = self.logs.writers.open(self.logs.writers.set_of(vbucket));
        if let (Some(first), Some(replica)) = (run.first(), self.logs.replicas.at_mut(vbucket))
            && fits(run, open)
            && let Some(offset) = replica.append_run(storing.push.message_of(first.index), run.len() as u64)
        {
            storing.write(run, (vbucket, offset), replica, open, &mut self.logs.replies);
            self.stats.pushed_messages += run.len() as u64;
            return true;
        }
        false
    }

    /// Stores one message that [`Store::admit`] has admitted, or records why it is not stored.
    pub(crate) fn store(
        &mut self,
        storing: &mut Storing<'_>,
        entry: &wire::Entry,
        vbucket: VBucketId,
        charges: Charges,
    ) {
        let set = self.logs.writers.set_of(vbucket);
        let Storing { push, outcome, .. } = storing;
        let Some(replica) = self.logs.replicas.at_mut(vbucket) else {
            outcome.exceptions.extend(exception(entry.index, Append::NotLeader));
            self.stats.rejected_messages += 1;
            return;
        };
        let append = replica.append(push.message_of(entry.index));
        outcome.exceptions.extend(exception(entry.index, append));
        match append {
            Append::Stored(offset) => {
                let (run, open) = (std::slice::from_ref(entry), self.logs.writers.open(set));
                storing.write(run, (vbucket, offset), replica, open, &mut self.logs.replies);
                self.stats.pushed_messages += 1;
                self.charge(storing.request, entry, (vbucket, offset), charges);
                if let Some(conditions) = &mut storing.conditions {
                    conditions.note_stored(entry.message.of(storing.request), offset, storing.now.cluster_ns);
                }
            }
            Append::Duplicate(offset) => {
                // The position proves a duplicate, even when its leader epoch is evicted.
                let is_reported = |offset: &Offset| push.needs_proof() || replica.epoch_at(*offset).is_some();
                if let Some(offset) = offset.filter(|_| push.want_positions).filter(is_reported) {
                    note_positions(outcome, (entry.index, 1), vbucket, replica, offset);
                }
                let is_committed = replica.log().is_committed();
                self.stats.duplicate_messages += 1;
                if let Some(key) = storing.reply.filter(|_| !is_committed) {
                    self.wait_for_last_of(vbucket, set, Waiter { reply: key, duplicate: Some((entry.index, vbucket)) });
                }
            }
            Append::OutOfSequence
            | Append::TooLow
            | Append::Forgotten
            | Append::NotEnoughReplicas
            | Append::NotLeader => {
                self.stats.rejected_messages += 1;
            }
        }
    }

    /// Delays the reply to a duplicate message until the vbucket's newest block is committed. By then, the original
    /// message is committed too.
    pub(super) fn wait_for_last_of(&mut self, vbucket: VBucketId, set: SetId, waiter: Waiter) {
        let open = self.logs.writers.open(set);
        let waiting = if open.has(vbucket) { Some(&mut open.waiting) } else { self.logs.pending.last_of(vbucket) };
        if let Some(waiting) = waiting {
            waiting.push(waiter);
            self.logs.replies.wait(waiter.reply);
        }
    }

    /// Rejects the messages of a request as `Overloaded`. To keep the order, the shard also rejects the
    /// producer's later messages for the same vbuckets, until the producer retries.
    pub(crate) fn refuse(&mut self, push: &Push, reason: &Arc<str>) -> PartOutcome {
        let mut exceptions = Vec::new();
        for (at, entry) in push.entries.iter().enumerate() {
            let vbucket = self.config.vbuckets.vbucket_of(entry.token);
            if let Some(epoch) = push.epochs.get(at) {
                self.note_early(push, entry, *epoch, vbucket);
            }
            if let Some(replica) = self.logs.replicas.at_mut(vbucket)
                && let Some(message) = push.message_of(entry.index)
            {
                replica.refuse(message);
            }
            self.stats.rejected_messages += 1;
            let kind = ExceptionKind::Rejected { code: ErrorCode::Overloaded, reason: Reason::Shared(reason.clone()) };
            exceptions.push(Exception { index: entry.index, kind });
        }
        let messages = u32::try_from(exceptions.len()).unwrap_or(u32::MAX);
        PartOutcome { messages, exceptions, positions: Vec::new() }
    }
}

impl Storing<'_> {
    /// Writes messages into the open block. The replica has already assigned their offsets, which start at `offset`.
    #[inline(always)]
    fn write(
        &mut self,
        run: &[wire::Entry],
        (vbucket, offset): (VBucketId, Offset),
        replica: &Replica,
        open: &mut OpenBlock,
        replies: &mut Replies,
    ) {
        let Some(first) = run.first() else { unreachable!("an empty run in vbucket {vbucket}") };
        let Self { push, reply, now, .. } = *self;
        if push.want_positions {
            let count = u32::try_from(run.len()).unwrap_or(u32::MAX);
            note_positions(&mut self.outcome, (first.index, count), vbucket, replica, offset);
        }
        if let Some(reply) = reply {
            let waiter = Waiter { reply, duplicate: None };
            if open.waiting.last() != Some(&waiter) {
                open.waiting.push(waiter);
                replies.wait(reply);
            }
        }
        let sequence = push.sequence.plus(u64::from(first.index));
        let source = Source { producer: push.producer, sequence, index: first.index, reply };
        open.append(self.request, run, StoredAt { time: now, epoch: replica.epoch(), vbucket, offset }, source);
        if push.has_retained {
            open.note_retained(self.request, run);
        }
        open.has_ttl |= push.has_ttl;
    }
}

/// Builds the rejection for a message that was sent for a leader epoch that this shard does not know yet. Used only
/// when [`super::early`] has no room to remember the message.
///
/// The code is `Overloaded`, so that the forwarding node reports the rejection to the producer. With the usual
/// `NotLeader`, that node would resend the message itself. This shard has no record of the message, so it could store
/// the producer's later messages before the resend arrives.
fn forgotten(entry: &wire::Entry) -> Exception {
    let reason = "the node does not lead yet, and has rejected too many messages to remember them".into();
    Exception { index: entry.index, kind: ExceptionKind::Rejected { code: ErrorCode::Overloaded, reason } }
}

/// Bytes that messages need in blocks, including their broker-assigned fields and the gRPC prefix of each block.
pub(crate) fn room_needed(bytes: usize, messages: usize) -> usize {
    let bytes = bytes + messages * stored_len_max(0);
    bytes + PREFIX_LEN * (1 + bytes / (DELIVERY_BYTES_MAX / 2))
}

/// Number of consecutive messages that have the same vbucket and leader epoch, starting at `push.entries[at]`.
#[inline]
fn run_len(push: &Push, at: usize, vbuckets: VBucketCount) -> usize {
    let Some((first, rest)) = push.entries.get(at..).and_then(<[_]>::split_first) else {
        unreachable!("no message {at} among {}", push.entries.len())
    };
    let vbucket = vbuckets.vbucket_of(first.token);
    let follows = |(index, next): &(u32, &wire::Entry)| {
        next.index == *index && (next.token == first.token || vbuckets.vbucket_of(next.token) == vbucket)
    };
    let followers = (first.index + 1..).zip(rest).take_while(follows).count();
    let Some((epoch, epochs)) = push.epochs.get(at..).and_then(<[_]>::split_first) else { return 1 + followers };
    1 + epochs.iter().take(followers).take_while(|next| *next == epoch).count()
}

/// Whether the open block, with these messages added, stays within the maximum size of a delivery. Subscribers can
/// receive a whole block as one gRPC message.
#[inline]
fn fits(run: &[wire::Entry], open: &OpenBlock) -> bool {
    let bytes: usize = run.iter().map(|entry| stored_len_max(entry.len_to_store())).sum();
    open.len() + bytes <= DELIVERY_BYTES_MAX
}

/// Records in `outcome` where `count` consecutive messages are stored. The first of them has the index `first` in the
/// request, and `offset` in the log.
///
/// Records nothing if the replica no longer knows the leader epoch at `offset`. This happens for a duplicate of a very
/// old message.
fn note_positions(
    outcome: &mut PartOutcome,
    (first, count): (u32, u32),
    vbucket: VBucketId,
    replica: &Replica,
    offset: Offset,
) {
    let Epoch(epoch) = replica.epoch_at(offset).unwrap_or_default();
    if let Some(last) = outcome.positions.last_mut()
        && last.epoch == epoch
        && last.first + last.count == first
        && last.vbucket == u32::from(vbucket.0)
        && last.offset + u64::from(last.count) == offset.0
    {
        last.count += count;
        return;
    }
    outcome.positions.push(v1::Position {
        first,
        count,
        vbucket: u32::from(vbucket.0),
        lineage: lineage_at(offset, replica.log().lineage()).0,
        epoch,
        offset: offset.0,
    });
}
