//! Keeps the retained values of a shard up to date, and announces those that expire.
//!
//! An announcement is an ordinary message that removes the value. The leader appends it only while the expired value is the
//! last message of its key in the log. So it is committed once, also when the leader changes.
//! An [`eviction`] is the same message with another reason.

mod eviction;

use broky_delivery::{Retained, displaced_max};
use broky_proto::REASON_HEADER;
use broky_proto::id::{Offset, VBucketId};
use broky_proto::time::PushTime;
use broky_proto::v1::Message;
use broky_proto::wire::stored_messages;
use broky_replication::Replica;
use bytes::Bytes;

use crate::cluster_view::ClusterView;
use crate::config::ShardConfig;
use crate::logs::Logs;
use crate::logs::block::scan;
use crate::outbox::Outbox;
use crate::stats::ShardStats;

/// At most this many announcements wait for their commit.
const ANNOUNCEMENTS_MAX: usize = 1_024;
/// While only other leaders have announcements to make, the shard looks again after this time: 100 ms.
const OTHERS_WAIT_NS: i64 = 100_000_000;
/// A request with this many removals fits into a block, with the longest keys. One step announces as many values.
pub(crate) const REMOVALS_PER_REQUEST: usize = 32;
/// One step examines this many expired values, including those of other leaders.
const EXAMINED_PER_STEP: usize = 1_024;

/// The progress of one walk through the expired values with `announce_expiry`.
#[derive(Clone, Copy, Default, Debug)]
struct Walk {
    /// The entry at which the next step continues. `None` between two walks.
    next: Option<(i64, VBucketId, Offset)>,
    /// The number of visited values in vbuckets that this shard leads.
    found: usize,
}

/// One step of a [`Walk`].
pub(crate) struct WalkStep {
    /// The messages of the values to announce.
    pub(crate) due: Vec<(VBucketId, Bytes)>,
    /// The earliest expiry of all values with `announce_expiry`.
    first_ns: i64,
    rest: Walk,
}

/// The progress of a shard in removing expired and surplus values.
#[derive(Default, Debug)]
pub(crate) struct Retention {
    walk: Walk,
    /// When the shard last visited the remaining surplus values again, on the cluster clock.
    revisited_ns: i64,
    /// Set while a shard with shares loads its saved values, because the shares may have changed since the stop.
    pub(crate) spares_new_values: bool,
}

/// Updates the retained values, and chooses those to remove. The caller appends the removals.
pub(crate) struct Retainer<'a> {
    pub(crate) config: &'a ShardConfig,
    pub(crate) cluster: &'a ClusterView,
    pub(crate) logs: &'a Logs,
    pub(crate) retained: &'a mut Retained,
    pub(crate) group_heap_bytes: usize,
    pub(crate) retention: &'a mut Retention,
    pub(crate) stats: &'a mut ShardStats,
}

impl Retainer<'_> {
    /// Updates the retained values from a committed block. Only messages with the `retain` flag change a value.
    pub(crate) fn retain(&mut self, encoded: &[u8], out: &mut Outbox) {
        let taken = self.retained.take_block(encoded, |vbucket| self.config.owns(vbucket));
        out.has_expiring_values |= taken.has_ttl;
        if self.has_evictable() {
            self.mark_surplus(displaced_max(taken.messages, encoded.len()));
            out.has_expiring_values = true;
        }
    }

    /// Finds the next expired values that this shard must announce. `None` when no value has `announce_expiry`.
    pub(crate) fn begin_walk_step(&mut self, now: PushTime) -> Option<WalkStep> {
        let walk = std::mem::take(&mut self.retention.walk);
        let retained = &*self.retained;
        let (first_ns, ..) = retained.announced(None).next()?;
        let message = |(_, vbucket, offset)| Some((vbucket, self.value_at(vbucket, offset)?));
        let mut expired = retained.announced(walk.next).take_while(|(at, ..)| *at < now.cluster_ns);
        let led = expired.by_ref().take(EXAMINED_PER_STEP).filter(|(_, vbucket, _)| self.can_append(*vbucket));
        let due: Vec<(VBucketId, Bytes)> = led.take(REMOVALS_PER_REQUEST).filter_map(message).collect();
        let found = walk.found + due.len();
        let next = expired.next().filter(|_| found < ANNOUNCEMENTS_MAX);
        Some(WalkStep { due, first_ns, rest: Walk { next, found } })
    }

    /// Returns when to do the next step. `is_stored` says whether all announcements of this step are stored.
    pub(crate) fn end_walk_step(&mut self, now: PushTime, step: &WalkStep, is_stored: bool) -> i64 {
        if let Some((next_ns, ..)) = step.rest.next.filter(|_| is_stored) {
            self.retention.walk = step.rest;
            return next_ns;
        }
        if step.rest.found > 0 {
            return now.cluster_ns;
        }
        if step.first_ns < now.cluster_ns { now.cluster_ns + OTHERS_WAIT_NS } else { step.first_ns }
    }

    /// Whether this shard leads a vbucket that takes messages.
    fn can_append(&self, vbucket: VBucketId) -> bool {
        let is_open =
            |it: &Replica| it.leader().is_some_and(|leader| !leader.is_frozen() && leader.has_offsets(it.log().end()));
        self.logs.replica(vbucket).is_some_and(is_open) && !self.cluster.is_closed(vbucket)
    }

    /// The message of a value. A dropped value is in the indexes, but absent here.
    fn value_at(&self, vbucket: VBucketId, offset: Offset) -> Option<Bytes> {
        let (_, stored) = self.retained.from(vbucket, offset).next().filter(|(found, _)| *found == offset)?;
        Some(stored.slice_ref(stored_messages(stored).next()?.ok()?.1))
    }
}

/// The message that removes the value in `message`.
pub(crate) fn removal(message: &Bytes, reason: &'static str) -> Message {
    let fields = scan(message);
    Message {
        key_partition: message.slice_ref(fields.key_partition.of(message)),
        key: message.slice_ref(fields.key.of(message)),
        headers: [(REASON_HEADER.to_owned(), reason.into())].into(),
        retain: true,
        ..Message::default()
    }
}
