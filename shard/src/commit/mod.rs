//! The path of an open block to its readers: the shard seals, replicates, commits and delivers it.

pub(crate) mod block;
pub(crate) mod pending;
pub(crate) mod retained;

use broky_delivery::{FeedId, Kind, SubscriptionId};
use broky_proto::error::Refusal;
use broky_proto::planted::Bug;
use broky_proto::v1::Open;
use broky_replication::Replica;

use self::block::entries_of;
use self::pending::Progress;
use crate::memory::cost;
use crate::outbox::Outbox;
use crate::post::Item;
use crate::shard::Shard;
use crate::store::open_block::Sealed;
use crate::store::writers::SetId;

impl Shard {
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
        for set in self.writers.sets() {
            if let Some(sealed) = self.writers.open(set).seal() {
                self.handle_sealed(set, sealed, out);
            }
        }
    }

    /// Delivers all committed messages, and evicts old ones if the memory budget is exceeded. As a follower, also
    /// acknowledges the frames that leaders have sent.
    fn advance(&mut self, out: &mut Outbox) {
        self.deliver_committed(out);
        self.forget_producers();
        self.enforce_budget(out);
        self.acknowledge(out);
        self.from_leaders.is_turn_due = false;
    }

    fn handle_sealed(&mut self, set: SetId, mut sealed: Sealed, out: &mut Outbox) {
        self.memory.arenas.note_cut(sealed.block.arena);
        for run in sealed.block.runs.iter() {
            if let Some(replica) = self.replicas.at_mut(run.vbucket) {
                replica.advance_high_watermark();
            }
            self.count_producers(run.vbucket);
        }
        self.send_block(set, &mut sealed, out);
        self.pending.push(sealed);
    }

    /// Delivers all newly committed messages, and notifies followers.
    pub(crate) fn deliver_committed(&mut self, out: &mut Outbox) {
        while let Some(sealed) = self.next_committed() {
            self.deliver(sealed, out);
        }
        for arena in self.pending.take_gone() {
            self.memory.arenas.note_gone(arena);
        }
        self.replies.take_done(&mut out.replies);
        self.send_notices(out);
    }

    fn next_committed(&mut self) -> Option<Sealed> {
        let (replicas, feeds) = (&self.replicas, self.delivery.feeds());
        let committed = |replica: &Replica| match replica.leader() {
            // A deliberate bug that tests the simulator: a follower serves uncommitted messages.
            None if Bug::ServePastHw.is_planted() => replica.log().end(),
            Some(_) | None => replica.log().high_watermark(),
        };
        self.pending.next_committed(|vbucket| {
            // Use lookups that cannot panic: a faulty leader may have named a vbucket that does not exist.
            let replica = replicas.get(vbucket).and_then(Option::as_ref);
            Progress {
                readable: feeds.find(vbucket).map(|view| view.log().end()).unwrap_or_default(),
                committed: replica.map(committed).unwrap_or_default(),
            }
        })
    }

    fn deliver(&mut self, sealed: Sealed, out: &mut Outbox) {
        self.note_commit(&sealed);
        match self.visibility(&sealed.block) {
            Some(kind) => self.deliver_as(kind, sealed, out),
            None => {
                for (kind, part) in self.split_by_visibility(sealed) {
                    self.deliver_as(kind, part, out);
                }
            }
        }
        self.wake_relays(out);
    }

    fn deliver_as(&mut self, kind: Kind, sealed: Sealed, out: &mut Outbox) {
        let Sealed { block, mut entries, waiting, .. } = sealed;
        let feed = self.feed();
        if block.has_retained {
            self.retain(block.encoded(), out);
        }
        self.memory.overhead_bytes += cost(&block);
        self.stats.blocks += 1;
        self.stats.block_bytes += block.framed.len() as u64;
        self.memory.arenas.note_delivered(block.arena, self.delivery.feeds().tail(feed));
        if entries.is_empty() && kind != Kind::Hidden && self.delivery.needs_entries(&block) {
            entries = entries_of(&block);
        }
        self.publish_block(kind, block, &entries, out);
        self.writers.recycle(entries);
        for waiter in waiting {
            self.replies.done(waiter.reply, &mut out.replies);
        }
    }

    /// Opens a subscription.
    ///
    /// # Errors
    /// See [`broky_delivery::Delivery::open`].
    pub fn open_subscription(&mut self, open: &Open, out: &mut Outbox) -> Result<SubscriptionId, Refusal> {
        let opened = self.delivery.open(open);
        self.settle_subscriptions(out);
        opened
    }

    /// Closes a subscription at the reader's request.
    pub fn close_subscription(&mut self, id: SubscriptionId, out: &mut Outbox) {
        self.delivery.close(id);
        self.settle_subscriptions(out);
    }

    /// Acts on opened and closed subscriptions. Notifies all shards of this node of the added and removed interests
    /// (subscription filters). If a subscription starts in the past and this node lacks the older messages, requests
    /// them from other nodes.
    pub(crate) fn settle_subscriptions(&mut self, out: &mut Outbox) {
        let wants = self.delivery.take_wants();
        if !wants.is_empty() {
            self.post_to_all(|| Item::Wants(wants.clone()), out);
            self.handle_wants(self.config.shard, wants, out);
        }
        self.ask_for_histories(out);
    }

    pub(crate) fn feed(&self) -> FeedId {
        FeedId(self.config.shard.0)
    }
}
