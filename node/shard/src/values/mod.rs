//! Keeps the retained values of a shard up to date, and announces those that expire.
//!
//! An announcement is an ordinary message that removes the value. The leader appends it only while the expired value is the
//! last message of its key in the log. So it is committed once, also when the leader changes.
//! An [eviction](crate::eviction) is the same message with another reason.

pub(crate) mod eviction;

use broky_delivery::displaced_max;
use broky_proto::REASON_HEADER;
use broky_proto::id::{Offset, VBucketId};
use broky_proto::time::PushTime;
use broky_proto::v1::{Acks, Message, PushRequest};
use broky_proto::wire::{scan_push, stored_messages};
use broky_replication::Replica;
use bytes::Bytes;
use prost::Message as _;

use crate::chores::Chore;
use crate::ids::{SessionId, Ticket, Waits};
use crate::logs::block::{scan, stored_of};
use crate::outbox::Outbox;
use crate::shard::Shard;
use crate::store::ValueLimit;

/// At most this many announcements wait for their commit.
const ANNOUNCEMENTS_MAX: usize = 1_024;
/// While only other leaders have announcements to make, the shard looks again after this time: 100 ms.
const OTHERS_WAIT_NS: i64 = 100_000_000;
/// A request with this many removals fits into a block, with the longest keys. One step announces as many values.
pub(crate) const REMOVALS_PER_REQUEST: usize = 32;
/// One step examines this many expired values, including those of other leaders.
const EXAMINED_PER_STEP: usize = 1_024;

/// The progress of one walk through the expired values with `announce_expiry`.
#[derive(Default, Debug)]
pub(crate) struct Sweep {
    /// The entry at which the next step continues. `None` between two walks.
    next: Option<(i64, VBucketId, Offset)>,
    /// The number of visited values in vbuckets that this shard leads.
    found: usize,
}

impl Shard {
    /// Updates the retained values from a committed block. Only messages with the `retain` flag change a value.
    pub(crate) fn retain(&mut self, encoded: &[u8], out: &mut Outbox) {
        let mut values = 0;
        for stored in stored_of(encoded).filter(|stored| stored.is_retained && self.config.owns(stored.vbucket)) {
            // Copy each message, because a retained value must outlive its block. A slice would keep the block's memory
            // allocated after eviction.
            self.delivery.retained_mut().take(stored.vbucket, &Bytes::copy_from_slice(stored.bytes));
            out.has_expiring_values |= stored.has_ttl;
            values += 1;
        }
        if self.has_evictable() {
            self.mark_surplus(displaced_max(values, encoded.len()));
            out.has_expiring_values = true;
        }
    }

    /// Frees retained values that have expired, so that other shards can use their memory. Returns when the next value
    /// expires. Both times are on the cluster clock.
    ///
    /// One call does one step. If the result is below `cluster_ns`, call this again after the urgent work.
    pub fn expire_values(&mut self, cluster_ns: i64) -> Option<i64> {
        self.delivery.retained_mut().expire(cluster_ns);
        self.publish_usage();
        self.delivery.retained().next_expiry()
    }

    /// Drops the retained values of a vbucket. Called when this node discards its log of the vbucket.
    pub(crate) fn drop_values(&mut self, vbucket: VBucketId, out: &mut Outbox) {
        self.from_leaders.stop_awaiting_values(vbucket);
        self.delivery.drop_retained(vbucket, &mut out.woken_parts);
        if self.delivery.retained().has_dropped() {
            self.defer_once(Chore::FreeValues, out);
        }
    }

    pub(crate) fn free_dropped_values(&mut self, out: &mut Outbox) {
        self.delivery.retained_mut().free_dropped();
        self.publish_usage();
        if self.delivery.retained().has_dropped() {
            self.defer(Chore::FreeValues, out);
        }
    }

    /// Sends a follower one frame of the values that it lacks. A chore fills the rest of the link's window.
    pub(crate) fn send_values(&mut self, id: SessionId, out: &mut Outbox) {
        if self.leading.is_open(id) && self.leader().send_values(id, out) {
            self.defer_once(Chore::SendValues(id), out);
        }
    }

    /// Announces the expired values with `announce_expiry` in the vbuckets that this shard leads. Returns when to call this
    /// again, on the cluster clock.
    ///
    /// One call does one step. If the result is before `now`, call this again after the urgent work. Otherwise pause, so that
    /// the announcements can commit.
    pub fn announce_expired(&mut self, now: PushTime, out: &mut Outbox) -> Option<i64> {
        let sweep = std::mem::take(&mut self.sweep);
        let retained = self.delivery.retained();
        let (first_ns, ..) = retained.announced(None).next()?;
        let message = |(_, vbucket, offset)| Some((vbucket, self.value_at(vbucket, offset)?));
        let mut expired = retained.announced(sweep.next).take_while(|(at, ..)| *at < now.cluster_ns);
        let led = expired.by_ref().take(EXAMINED_PER_STEP).filter(|(_, vbucket, _)| self.can_append(*vbucket));
        let due: Vec<(VBucketId, Bytes)> = led.take(REMOVALS_PER_REQUEST).filter_map(message).collect();
        let found = sweep.found + due.len();
        let next = expired.next().filter(|_| found < ANNOUNCEMENTS_MAX);
        drop(expired);
        // After a failure, the next walk finds the same values.
        let is_stored = due.is_empty() || self.announce(now, &due, out);
        if let Some((next_ns, ..)) = next.filter(|_| is_stored) {
            self.sweep = Sweep { next, found };
            return Some(next_ns);
        }
        if found > 0 {
            return Some(now.cluster_ns);
        }
        Some(if first_ns < now.cluster_ns { now.cluster_ns + OTHERS_WAIT_NS } else { first_ns })
    }

    /// Appends the missing announcements of these values. Returns whether all of them are stored.
    fn announce(&mut self, now: PushTime, due: &[(VBucketId, Bytes)], out: &mut Outbox) -> bool {
        let newest = self.store().newest(due.iter().map(|(vbucket, message)| (*vbucket, &**message)));
        self.remove_values(now, due.iter().map(|(_, message)| message).filter(|it| newest.is(it)), "expired", out)
    }

    /// Whether this shard leads a vbucket that takes messages.
    pub(crate) fn can_append(&self, vbucket: VBucketId) -> bool {
        let is_open =
            |it: &Replica| it.leader().is_some_and(|leader| !leader.is_frozen() && leader.has_offsets(it.log().end()));
        self.replica(vbucket).is_some_and(is_open) && !self.cluster.is_closed(vbucket)
    }

    /// The message of a value. A dropped value is in the indexes, but absent here.
    pub(crate) fn value_at(&self, vbucket: VBucketId, offset: Offset) -> Option<Bytes> {
        let (_, stored) =
            self.delivery.retained().from(vbucket, offset).next().filter(|(found, _)| *found == offset)?;
        Some(stored.slice_ref(stored_messages(stored).next()?.ok()?.1))
    }

    /// Appends a removal for each of these values. Returns whether all of them are stored.
    pub(crate) fn remove_values<'a>(
        &mut self,
        now: PushTime,
        values: impl Iterator<Item = &'a Bytes>,
        reason: &'static str,
        out: &mut Outbox,
    ) -> bool {
        let removal = |message: &Bytes| {
            let fields = scan(message);
            Message {
                key_partition: message.slice_ref(fields.key_partition.of(message)),
                key: message.slice_ref(fields.key.of(message)),
                headers: [(REASON_HEADER.to_owned(), reason.into())].into(),
                retain: true,
                ..Message::default()
            }
        };
        let messages: Vec<_> = values.map(removal).collect();
        messages.is_empty() || self.push_own(now, PushRequest { messages, ..PushRequest::default() }, out)
    }

    /// Appends messages of the shard itself. Returns whether all of them are stored.
    pub(crate) fn push_own(&mut self, now: PushTime, request: PushRequest, out: &mut Outbox) -> bool {
        let request = PushRequest { acks: Acks::Leader.into(), ..request }.encode_to_vec();
        let Ok(push) = scan_push(&request, usize::MAX) else {
            unreachable!("the shard has encoded an invalid request")
        };
        // With these `acks`, the reply is the last effect of the call. No other component sees its ticket.
        let ticket = Ticket { home: self.config.shard, waits: Waits::Request(usize::MAX) };
        self.push_with(ValueLimit::Ignored, now, &request, &push, ticket, out);
        out.replies.pop().is_some_and(|reply| reply.outcome.exceptions.is_empty())
    }
}
