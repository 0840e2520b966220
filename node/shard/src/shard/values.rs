//! The entry points for [retained values](crate::values). A removal is a message, so the shard pushes it like any other.

use broky_delivery::{Quota, displaced_max};
use broky_proto::id::VBucketId;
use broky_proto::time::PushTime;
use broky_proto::v1::{Acks, PushRequest};
use broky_proto::wire::scan_push;
use bytes::Bytes;
use prost::Message as _;

use super::Shard;
use crate::chores::Chore;
use crate::ids::{SessionId, Ticket, Waits};
use crate::outbox::Outbox;
use crate::room::Room;
use crate::store::ValueLimit;
use crate::values::{REMOVALS_PER_REQUEST, removal};

impl Shard {
    /// Counts a group of this worker with at least `bytes` in its share, instead of the previous claim.
    pub fn claim(&mut self, group: &str, bytes: usize) {
        self.delivery.retained_mut().claim(group.as_bytes(), bytes);
        self.publish_usage();
    }

    /// The size to which a share may grow now.
    #[must_use]
    pub fn limit_of(&self, share: &Quota) -> usize {
        share.bytes_max.min(share.used_bytes() + self.room().kept.free_bytes())
    }

    /// The room of this node. Takes O(shards + shares).
    #[must_use]
    pub fn room(&self) -> Room {
        Room::of(&self.config, self.delivery.retained(), self.memory.group_heap_bytes)
    }

    /// The rooms of this shard's followers that may have less than this node.
    pub fn rooms_of_followers(&self) -> impl Iterator<Item = Room> {
        self.leading.rooms(self.room()).map(|(_, room)| room)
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

    /// See [`Retained::compact`](broky_delivery::Retained::compact).
    pub fn compact_values(&mut self, moved_jobs: &mut Vec<Bytes>) -> bool {
        self.delivery.retained_mut().compact(moved_jobs)
    }

    /// Announces the expired values with `announce_expiry` in the vbuckets that this shard leads. Returns when to call this
    /// again, on the cluster clock.
    ///
    /// One call does one step. If the result is before `now`, call this again after the urgent work. Otherwise pause, so that
    /// the announcements can commit.
    pub fn announce_expired(&mut self, now: PushTime, out: &mut Outbox) -> Option<i64> {
        let step = self.retainer().begin_walk_step(now)?;
        // After a failure, the next walk finds the same values.
        let is_stored = step.due.is_empty() || self.announce(now, &step.due, out);
        Some(self.retainer().end_walk_step(now, &step, is_stored))
    }

    /// Appends the missing announcements of these values. Returns whether all of them are stored.
    fn announce(&mut self, now: PushTime, due: &[(VBucketId, Bytes)], out: &mut Outbox) -> bool {
        let newest = self.store().newest(due.iter().map(|(vbucket, message)| (*vbucket, &**message)));
        self.remove_values(now, due.iter().map(|(_, message)| message).filter(|it| newest.is(it)), "expired", out)
    }

    pub(super) fn free_dropped_values(&mut self, out: &mut Outbox) {
        self.delivery.retained_mut().free_dropped();
        self.publish_usage();
        if self.delivery.retained().has_dropped() {
            self.chores.defer(Chore::FreeValues, out);
        }
    }

    /// Sends a follower one frame of the values that it lacks. A chore fills the rest of the link's window.
    pub(super) fn send_values(&mut self, id: SessionId, out: &mut Outbox) {
        if self.leading.is_open(id) && self.leader().send_values(id, out) {
            self.chores.defer_once(Chore::SendValues(id), out);
        }
    }

    /// Evicts values for which this node or a follower has no room. Returns when to call this again, on the cluster clock. After
    /// `None`, wait for [`Outbox::has_expiring_values`].
    ///
    /// One call does one step. If the result is before `now`, call this again after the urgent work.
    pub fn evict_values(&mut self, now: PushTime, out: &mut Outbox) -> Option<i64> {
        if !self.retainer().has_evictable() {
            return None;
        }
        let has_more = self.evict(now, displaced_max(0, 0), out);
        Some(self.retainer().end_eviction_step(now, has_more))
    }

    /// Marks and removes up to `values_max` values. Returns whether another step can follow at once.
    pub(super) fn evict(&mut self, now: PushTime, values_max: usize, out: &mut Outbox) -> bool {
        let has_unmarked = self.retainer().mark_surplus(values_max);
        self.publish_usage();
        self.remove_surplus(now, values_max, out) && (has_unmarked || self.delivery.retained().evictable().has_due())
    }

    /// Appends the removals of up to `values_max` surplus values. Returns whether all of them are stored.
    fn remove_surplus(&mut self, now: PushTime, values_max: usize, out: &mut Outbox) -> bool {
        let mut due = self.retainer().next_surplus(values_max);
        if due.is_empty() {
            return true;
        }
        let newest = self.store().newest(due.iter().map(|(rank, message)| (rank.vbucket, &**message)));
        due.retain(|(_, message)| newest.is(message));
        let mut are_stored = true;
        for values in due.chunks(REMOVALS_PER_REQUEST) {
            let is_stored = self.remove_values(now, values.iter().map(|(_, message)| message), "evicted", out);
            are_stored &= is_stored;
            self.retainer().note_removals(now, values, is_stored);
        }
        are_stored
    }

    /// Appends a removal for each of these values. Returns whether all of them are stored.
    fn remove_values<'a>(
        &mut self,
        now: PushTime,
        values: impl Iterator<Item = &'a Bytes>,
        reason: &'static str,
        out: &mut Outbox,
    ) -> bool {
        let messages: Vec<_> = values.map(|message| removal(message, reason)).collect();
        messages.is_empty() || self.push_own(now, PushRequest { messages, ..PushRequest::default() }, out)
    }

    /// Appends messages of the shard itself. Returns whether all of them are stored.
    pub(super) fn push_own(&mut self, now: PushTime, request: PushRequest, out: &mut Outbox) -> bool {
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
