//! The path of a pushed message to its readers: the shard stores, seals, replicates, commits and delivers it.
//!
//! [`Store`](crate::store::Store) writes the messages into the open blocks, and [`Leader`](crate::leader::Leader) sends
//! the sealed blocks to followers. This module calls them in order.

use std::sync::Arc;

use broky_delivery::{Kind, displaced_max};
use broky_proto::id::VBucketId;
use broky_proto::time::PushTime;
use broky_proto::wire::{self, Push};
use bytes::Bytes;

use super::Shard;
use crate::chores::Chore;
use crate::ids::Ticket;
use crate::logs::open_block::Sealed;
use crate::logs::writers::SetId;
use crate::outbox::Outbox;
use crate::outcome::Reply;
use crate::relay::visible::{split_by_visibility, visibility};
use crate::store::held::{HeldPush, bytes_of};
use crate::store::{Storing, ValueLimit, room_needed};

/// Links count only sealed blocks. So the shard seals its blocks each time that it has released this many bytes.
const RELEASE_STEP_BYTES: usize = 16 << 10;

impl Shard {
    /// Stores the messages of a scanned request. This shard must own them ([`Shard::hand_out`]).
    ///
    /// `request` holds the scanned bytes. The shard adds a reply with `ticket` and
    /// the outcome to `out.replies`. With `Acks::Committed` this happens when all blocks with messages of the request
    /// are committed, otherwise at once.
    ///
    /// While a link to a follower is full, the request may wait. When the shard [has followers](Shard::has_followers),
    /// call [`Shard::handle_time`] first, because the shard measures its links.
    ///
    /// The shard answers a [read](Push::is_read) instead of storing it.
    pub fn push(&mut self, now: PushTime, request: &Bytes, push: &Push, ticket: Ticket, out: &mut Outbox) {
        if push.is_read {
            return self.leader().read(now, request, push, ticket, out);
        }
        let is_blocked = self.leading.full_links().any(|link| self.leading.carries(link, push, self.config.vbuckets));
        if self.admission.held.admit(push, is_blocked) {
            return self.push_with(ValueLimit::Enforced, now, request, push, ticket, out);
        }
        self.stats.held_requests += 1;
        self.admission.held.hold(HeldPush {
            arrival: (now, self.now),
            request: request.clone(),
            push: push.clone(),
            ticket,
        });
    }

    /// Whether this shard has a link to a follower.
    #[inline]
    #[must_use]
    pub fn has_followers(&self) -> bool {
        self.leading.has_links()
    }

    /// Stores the held pushes for which the links have room now.
    pub(super) fn release_held(&mut self, out: &mut Outbox) {
        let mut unsent_bytes = 0;
        while !self.admission.held.is_empty() {
            let full: Vec<_> = self.leading.full_links().collect();
            let needs = |push: &Push, link| self.leading.carries(link, push, self.config.vbuckets);
            let Some(held) = self.admission.held.release(&full, needs) else { return };
            self.push_with(ValueLimit::Enforced, held.time_at(self.now), &held.request, &held.push, held.ticket, out);
            self.config.memory.count_advance();
            unsent_bytes += bytes_of(&held.push);
            if unsent_bytes >= RELEASE_STEP_BYTES {
                unsent_bytes = 0;
                self.flush(out);
            }
        }
    }

    /// Whether the caller may read more pushes that other nodes forward. The node limits those of its own clients itself.
    #[must_use]
    pub fn takes_forwarded(&self) -> bool {
        self.admission.held.forwarded_bytes() < self.config.memory.forwarded_bytes_max()
    }

    /// The size of the pushes from other nodes that wait for a follower.
    #[must_use]
    pub fn held_forwarded_bytes(&self) -> usize {
        self.admission.held.forwarded_bytes()
    }

    /// Does the same as [`Shard::push`], with or without the limit for retained values. The request never waits.
    pub fn push_with(
        &mut self,
        value_limit: ValueLimit,
        now: PushTime,
        request: &[u8],
        push: &Push,
        ticket: Ticket,
        out: &mut Outbox,
    ) {
        if push.has_retained {
            self.delivery.retained_mut().expire_for(now.cluster_ns, request, push.entries.len());
            // The removals themselves ignore the limit, so this does not recurse.
            if value_limit == ValueLimit::Enforced && self.retainer().has_evictable() {
                self.evict(now, displaced_max(push.entries.len(), bytes_of(push)), out);
            }
        }
        let checked = self.check_gates_known(value_limit).and_then(|()| self.check_uncommitted(value_limit, push));
        if let Err(refusal) = checked.and_then(|()| self.make_room_for(push, out)) {
            let outcome = self.store().refuse(push, &refusal);
            out.replies.push(Reply { ticket, outcome });
            return;
        }
        self.allocator().watch_pins(out);
        let pushed_before = self.stats.pushed_messages;
        let other_form =
            push.other_form.map(|(producer, sequence)| Box::new(Push { producer, sequence, ..push.clone() }));
        let mut storing = self.store().begin(value_limit, now, request, (push, other_form.as_deref()), ticket);
        while let Some((vbucket, run)) = self.store().store_runs(&mut storing) {
            self.store_each(&mut storing, run, vbucket, out);
        }
        // No request has messages of both broky and a client.
        let first_key = push.entries.first().map(|entry| entry.key.of(entry.message.of(request)));
        if value_limit == ValueLimit::Ignored || first_key.is_some_and(broky_proto::system::is_own_key) {
            self.stats.own_messages += self.stats.pushed_messages - pushed_before;
        }
        if let Some(mut conditions) = storing.conditions.take() {
            let has_barriers = conditions.take_barriers().all(|barrier| self.push_own(now, barrier, out));
            self.store().reject_unmet(&mut storing, &conditions, has_barriers);
        }
        self.store().finish(storing, ticket, out);
        if push.has_retained {
            self.memory.has_pending_values = true;
            self.publish_usage();
        }
    }

    /// Rejects a client's push while a full node may not evict.
    #[inline]
    fn check_gates_known(&self, value_limit: ValueLimit) -> Result<(), Arc<str>> {
        let is_full = || self.config.memory.used_bytes() > self.config.memory.target_bytes();
        if self.memory.pins.awaits_gates && value_limit == ValueLimit::Enforced && is_full() {
            return Err("the node has just started, and does not know yet which messages it may evict".into());
        }
        Ok(())
    }

    /// Limits a client's push while a member of its ISR has no link. No window holds such a push back, and that follower
    /// later gets all uncommitted messages at once.
    #[inline]
    fn check_uncommitted(&self, value_limit: ValueLimit, push: &Push) -> Result<(), Arc<str>> {
        if self.logs.pending.is_empty() || self.logs.pending.bytes() <= self.config.memory.pending_bytes_max() {
            return Ok(());
        }
        let lacks_link = |entry: &wire::Entry| {
            let vbucket = self.config.vbuckets.vbucket_of(entry.token);
            let mut followers = self.cluster.assignment(vbucket).isr.iter().filter(|it| **it != self.config.me);
            followers.any(|member| !self.leading.is_live(*member, vbucket))
        };
        if value_limit == ValueLimit::Enforced && push.entries.iter().any(lacks_link) {
            return Err("too many messages wait for their replicas".into());
        }
        Ok(())
    }

    /// Makes room for a request in the open blocks to which its messages go.
    fn make_room_for(&mut self, push: &Push, out: &mut Outbox) -> Result<(), Arc<str>> {
        if let Some(set) = self.logs.writers.only() {
            return self.make_room(set, room_needed(bytes_of(push), push.entries.len()), out);
        }
        self.store().room_by_set(push).try_for_each(|(set, need)| self.make_room(set, need, out))
    }

    /// Makes room for `need` bytes in the open block of a replica set. If the bytes do not fit into the block or into
    /// its arena, seals the block and starts a new one.
    fn make_room(&mut self, set: SetId, need: usize, out: &mut Outbox) -> Result<(), Arc<str>> {
        let max = self.config.block_bytes_max;
        let open = self.logs.writers.open(set);
        let is_full = open.len() + need > max || open.room() < need;
        if is_full && !open.is_empty() {
            self.flush(out);
        }
        if self.logs.writers.open(set).room() >= need {
            return Ok(());
        }
        self.allocator().renew_arena(set, need, out)
    }

    /// The slow path: stores consecutive messages of a vbucket individually. It handles duplicates, rejections, gates
    /// and a full block.
    #[cold]
    fn store_each(&mut self, storing: &mut Storing<'_>, run: &[wire::Entry], vbucket: VBucketId, out: &mut Outbox) {
        let (set, checks_values) = (self.logs.writers.set_of(vbucket), self.store().may_exceed_values(storing));
        for entry in run {
            if !self.store().meets_condition(storing, entry, vbucket) {
                continue;
            }
            let Some(charges) = self.store().admit(storing, entry, vbucket, checks_values) else { continue };
            if self.store().is_full_for(set, entry) {
                self.flush(out);
            }
            self.store().store(storing, entry, vbucket, charges);
        }
    }

    /// Seals the open blocks, sends them to followers, and delivers all committed messages.
    ///
    /// Call this when all tasks that are ready to push have run. Under load, many tasks are ready, so their messages
    /// share one large block. On an idle shard, a single message is sent at once.
    pub fn flush(&mut self, out: &mut Outbox) {
        self.seal_blocks(out);
        self.advance(out);
    }

    /// Seals the open blocks, and sends them to followers.
    fn seal_blocks(&mut self, out: &mut Outbox) {
        for set in self.logs.writers.sets() {
            if let Some(sealed) = self.logs.writers.open(set).seal() {
                self.handle_sealed(set, sealed, out);
            }
        }
    }

    /// Delivers all committed messages, and evicts old ones if the memory budget is exceeded. As a follower, also
    /// acknowledges the frames that leaders have sent.
    fn advance(&mut self, out: &mut Outbox) {
        self.deliver_committed(out);
        self.defer_forgetting(out);
        self.allocator().enforce_budget(out);
        if self.memory.pins.has_abandoned {
            self.memory.pins.has_abandoned = false;
            self.turnover.copied.note_early_eviction(&self.config, &mut self.delivery);
        }
        self.follower().acknowledge(out);
    }

    /// Advances the retry window. Call this in pauses of at least [`broky_replication::retry_window_step`].
    pub fn age_retries(&mut self, out: &mut Outbox) {
        self.memory.fit_retries(&self.config, self.delivery.retained());
        self.memory.producers.age(&mut self.logs, self.config.vbuckets);
        self.defer_forgetting(out);
    }

    pub(super) fn forget_old_producers(&mut self, out: &mut Outbox) {
        self.memory.producers.forget_old(&mut self.logs, &mut self.stats);
        self.publish_usage();
        self.defer_forgetting(out);
    }

    #[inline]
    fn defer_forgetting(&mut self, out: &mut Outbox) {
        if self.memory.producers.must_forget() {
            self.chores.defer_once(Chore::ForgetProducers, out);
        }
    }

    fn handle_sealed(&mut self, set: SetId, mut sealed: Sealed, out: &mut Outbox) {
        self.memory.arenas.note_cut(sealed.block.arena);
        for run in sealed.block.runs.iter() {
            if let Some(replica) = self.logs.replicas.at_mut(run.vbucket) {
                replica.advance_high_watermark();
            }
            self.memory.producers.count(&self.logs, run.vbucket);
        }
        self.leader().send_block(set, &mut sealed, out);
        self.logs.pending.push(sealed);
    }

    /// Delivers all newly committed messages, and notifies followers.
    pub(super) fn deliver_committed(&mut self, out: &mut Outbox) {
        while let Some(sealed) = self.logs.next_committed(self.delivery.feed()) {
            self.deliver(sealed, out);
        }
        for arena in self.logs.pending.take_gone() {
            self.memory.arenas.note_gone(arena);
        }
        self.logs.reserved.release(&self.logs.replicas);
        self.logs.replies.take_done(&mut out.replies);
        self.publish_usage();
        self.leader().send_notices(out);
        self.serve_reads(out);
        self.delivery.begin_current(&mut out.woken_parts);
    }

    #[inline]
    pub(super) fn serve_reads(&mut self, out: &mut Outbox) {
        if !self.leading.reads.is_empty() && self.leader().serve_reads(out) {
            self.delivery.relays().pass();
            out.collect_woken_relays(&mut self.delivery);
        }
    }

    fn deliver(&mut self, sealed: Sealed, out: &mut Outbox) {
        self.leader().note_commit(&sealed);
        match visibility(self.delivery.feed(), &sealed.block) {
            Some(kind) => self.deliver_as(kind, sealed, out),
            None => {
                for (kind, part) in split_by_visibility(self.delivery.feed(), &mut self.memory.arenas, sealed) {
                    self.deliver_as(kind, part, out);
                }
            }
        }
        out.collect_woken_relays(&mut self.delivery);
    }

    fn deliver_as(&mut self, kind: Kind, sealed: Sealed, out: &mut Outbox) {
        let Sealed { block, mut entries, origins, waiting, .. } = sealed;
        if block.has_retained {
            self.retainer().retain(block.encoded(), out);
        }
        let set = block.runs.first().map(|run| self.logs.writers.set_of(run.vbucket));
        self.feeder().append_committed(kind, block, &mut entries, out);
        for waiter in &waiting {
            self.logs.replies.done(waiter.reply, &mut out.replies);
        }
        if let Some(set) = set {
            self.logs.writers.open(set).recycle(entries, origins, waiting);
        }
    }
}
