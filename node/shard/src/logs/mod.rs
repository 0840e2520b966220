//! The logs of a shard: its replicas, and their uncommitted messages.
//!
//! A leader appends to an *open* block ([`writers`]). A *sealed* block, also one that a follower has received, waits until
//! the high watermarks of its vbuckets have passed its messages ([`pending`]). Then it leaves the logs for the feed.

pub(crate) mod block;
pub(crate) mod kept;
pub(crate) mod open_block;
pub(crate) mod pending;
pub(crate) mod producers;
pub(crate) mod replies;
pub(crate) mod reserved;
pub(crate) mod writers;

use std::collections::BTreeSet;

use broky_delivery::Feed;
use broky_proto::id::{Member, VBucketCount, VBucketId};
use broky_proto::planted::Bug;
use broky_proto::vbucket_map::VBucketMap;
use broky_replication::{Log, Replica};

use self::kept::Kept;
use self::open_block::Sealed;
use self::pending::{Pending, Progress};
use self::replies::Replies;
use self::reserved::Reserved;
use self::writers::Writers;
use crate::cluster_view::ClusterView;

/// The replicas of a shard, and their uncommitted messages.
#[derive(Debug)]
pub(crate) struct Logs {
    /// This shard's copy of each vbucket. `None` when another shard owns the vbucket, or this node holds no copy.
    pub(crate) replicas: VBucketMap<Option<Replica>>,
    pub(crate) writers: Writers,
    pub(crate) pending: Pending,
    pub(crate) replies: Replies,
    pub(crate) reserved: Reserved,
    /// Vbuckets whose retained values (the last `retain` message of each key) are incomplete at this follower. Its copy
    /// of the log starts after messages that the leader had already evicted. So the leader still has to send their
    /// retained values separately.
    lacks_values: BTreeSet<VBucketId>,
}

impl Logs {
    pub(crate) fn new(vbuckets: VBucketCount) -> Self {
        Self {
            replicas: VBucketMap::new(vbuckets, |_| None),
            writers: Writers::new(vbuckets),
            pending: Pending::default(),
            replies: Replies::default(),
            reserved: Reserved::default(),
            lacks_values: BTreeSet::new(),
        }
    }

    /// `None` also for a vbucket that does not exist, because the number can come from the messages of a faulty leader.
    pub(crate) fn replica(&self, vbucket: VBucketId) -> Option<&Replica> {
        self.replicas.get(vbucket).and_then(Option::as_ref)
    }

    pub(crate) fn log(&self, vbucket: VBucketId) -> Option<&Log> {
        self.replica(vbucket).map(Replica::log)
    }

    pub(crate) fn replica_mut(&mut self, vbucket: VBucketId) -> Option<&mut Replica> {
        self.replicas.get_mut(vbucket).and_then(Option::as_mut)
    }

    /// Records that the leader still has to send the older retained values of a vbucket.
    pub(crate) fn await_values(&mut self, vbucket: VBucketId) {
        self.lacks_values.insert(vbucket);
    }

    pub(crate) fn lacks_values(&self, vbucket: VBucketId) -> bool {
        self.lacks_values.contains(&vbucket)
    }

    /// Records that this follower needs no older retained values of a vbucket any more.
    pub(crate) fn stop_awaiting_values(&mut self, vbucket: VBucketId) {
        self.lacks_values.remove(&vbucket);
    }

    /// The retained values and records in this shard's uncommitted blocks.
    pub(crate) fn uncommitted(&self) -> Kept {
        self.writers.kept().chain([self.pending.kept()]).sum()
    }

    /// Removes the next block that is committed, and that continues `feed`.
    #[inline]
    pub(crate) fn next_committed(&mut self, feed: &Feed) -> Option<Sealed> {
        let replicas = &self.replicas;
        let committed = |replica: &Replica| match replica.leader() {
            // A deliberate bug that tests the simulator: a follower serves uncommitted messages.
            None if Bug::ServePastHw.is_planted() => replica.log().end(),
            Some(_) | None => replica.log().high_watermark(),
        };
        self.pending.next_committed(|vbucket| {
            // Use lookups that cannot panic: a faulty leader may have named a vbucket that does not exist.
            let replica = replicas.get(vbucket).and_then(Option::as_ref);
            Progress {
                readable: feed.find(vbucket).map(|view| view.log().end()).unwrap_or_default(),
                committed: replica.map(committed).unwrap_or_default(),
            }
        })
    }

    /// Stops waiting for the commit of each block that holds messages of the vbucket `id`. Producers get the outcome
    /// `unknown` for all messages in these blocks, even for those of other vbuckets.
    pub(crate) fn lose_waiters(&mut self, id: VBucketId) {
        let replies = &mut self.replies;
        let mut done = Vec::new();
        for sealed in self.pending.holding(id) {
            for origin in &mut sealed.origins {
                if let Some(reply) = origin.reply.take() {
                    replies.lose(reply, origin.index, origin.count);
                }
            }
            for waiter in &sealed.waiting {
                if let Some((index, _)) = waiter.duplicate {
                    replies.lose(waiter.reply, index, 1);
                }
            }
            done.append(&mut sealed.waiting);
        }
        for waiter in done {
            self.replies.done_later(waiter.reply);
        }
    }

    pub(crate) fn check_invariants(&self, me: Member, cluster: &ClusterView, feed: &Feed) {
        for (vbucket, replica) in self.replicas.iter() {
            let Some(replica) = replica else { continue };
            replica.check_invariants();
            let (log, readable) = (replica.log(), feed.view(vbucket).log());
            let (start, end) = (readable.start(), readable.end());
            // Readers must be able to read the whole log, and may have older messages too. `start` is below
            // `log.start()` after a follower has fallen behind its leader's log start. The follower then restarts its
            // log at a higher offset, but its older blocks stay readable.
            assert!(
                start <= log.start(),
                "readers of vbucket {vbucket} can read all of its log, from {}, not only from {start} to {end}",
                log.start()
            );
            assert!(end <= log.high_watermark(), "readers of vbucket {vbucket} see committed messages only");
        }
        // Outside the ISR, nothing bounds the wait for a commit.
        for sealed in self.pending.iter() {
            for vbucket in sealed.block.runs.iter().map(|run| run.vbucket) {
                let is_awaited = sealed.waiting.iter().any(|it| it.duplicate.is_none_or(|(_, own)| own == vbucket));
                let is_in_isr = cluster.assignment(vbucket).isr.contains(&me);
                assert!(is_in_isr || !is_awaited, "a push waits for vbucket {vbucket} at a node outside its ISR");
            }
        }
    }
}
