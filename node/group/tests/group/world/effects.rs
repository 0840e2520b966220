//! Carries out the effects of the group, and checks each.

use broky_group::*;
use broky_proto::id::Offset;
use broky_proto::limits::BACKLOG_OVERHEAD_BYTES;
use broky_proto::v1::JobState;

use super::World;
use crate::store::{Place, batch};

impl World {
    pub(crate) fn flush(&mut self) {
        let (mut out, dropped) = (Outbox::default(), self.group.stats().dropped);
        self.group.flush(self.now, &mut out);
        out.assignments.iter().for_each(|assigned| self.assign(assigned));
        for dead in &out.dead_letters {
            let place = (dead.vbucket, dead.offset);
            let failures = self.failures.get(&place).copied().unwrap_or_default();
            let attempts_max = self.option("max_attempts").parse().unwrap();
            assert!(
                dead.reason == DeadReason::Rejected || failures >= attempts_max,
                "{place:?} failed {failures} times"
            );
            self.dead_letters.push(place);
        }
        self.check_dropped(self.group.stats().dropped - dropped);
        if out.has_records() {
            assert!(self.known.storing.is_empty(), "one batch of records at a time");
            self.known.storing = batch(&out).into();
        }
        self.group.check_invariants();
        assert_eq!(self.group.stats().lost_messages, self.known.lost, "each lost offset is counted once");
    }

    /// Commits at most this many records of the current batch. Each can be the last one before a failover.
    pub(crate) fn commit_records(&mut self, records: usize) {
        for _ in 0..records {
            let Some(record) = self.known.storing.pop_front() else { return };
            self.store.commit(record);
            let before = self.check_store();
            assert_eq!(before.difference(&self.stored).next(), None, "a record revives a settled message");
            if self.known.storing.is_empty() {
                self.group.handle_stored();
            }
        }
    }

    /// Stores a seek. Its records may revive and skip messages.
    pub(super) fn commit_seek(&mut self) {
        self.wait(STORE_INTERVAL);
        self.flush();
        self.known.storing.drain(..).for_each(|record| self.store.commit(record));
        self.group.handle_stored();
        self.check_store();
    }

    /// Checks that each message was settled or lost, and that neither the group nor its records hold one.
    pub(crate) fn check_drained(&self) {
        assert_eq!(self.places().find(|place| !self.stored.contains(place)), None, "a message is unsettled");
        assert_eq!(
            (self.group.stats().messages_held, self.group.backlog_bytes(), self.group.record_bytes()),
            (0, 0, 0)
        );
        assert_eq!(self.store.backlog.keys().next(), None, "a record of the backlog remains");
    }

    /// Checks that the committed records skip no unsettled message. Returns the offsets that the earlier records skipped.
    fn check_store(&mut self) -> std::collections::BTreeSet<Place> {
        let settled = self.store.settled();
        let skipped = settled.difference(&self.done).find(|place| self.token(**place).is_some());
        assert_eq!(skipped, None, "the records skip an unsettled message");
        std::mem::replace(&mut self.stored, settled)
    }

    /// Checks that the group has dropped this many messages, that they were the oldest waiting ones of their vbuckets, and
    /// that the backlog had no room for them.
    fn check_dropped(&mut self, count: u64) {
        let backlog = self.known.kept.iter().chain(&self.known.unreadable).copied();
        let dropped: Vec<_> = backlog.filter(|(vbucket, offset)| !self.group.is_unsettled(*vbucket, *offset)).collect();
        assert_eq!(dropped.len() as u64, count, "the group no longer holds {dropped:?}");
        for place in &dropped {
            assert!(!self.holdings.contains_key(place), "{place:?} is dropped, although a member holds it");
            self.lose(*place);
        }
        for place in &dropped {
            assert_eq!(self.option("when_full"), "drop_oldest");
            let free = self.room.backlog_bytes.saturating_sub(self.group.backlog_bytes());
            assert!(free < self.body.len() + BACKLOG_OVERHEAD_BYTES, "{place:?} is dropped with {free} free bytes");
            // While the coordinator waits for members, it does not reveal its dead letters.
            // It also keeps them back while it queues the unclaimed jobs.
            let is_queueing = self.group.glances().any(|job| job.is_unread);
            let is_dying = |other: Place| {
                is_queueing
                    && self.group.glances().any(|it| (it.vbucket, it.offset) == other && it.state == JobState::Running)
            };
            let is_waiting = |other: &&Place| {
                !self.holdings.contains_key(other) && !self.dead_letters.contains(other) && !is_dying(**other)
            };
            let older = self.known.kept.range((place.0, Offset::ZERO)..*place).find(is_waiting);
            assert!(older.is_none() || self.known.awaited.is_some(), "{place:?} is dropped before {older:?}");
        }
        self.coverage.dropped += dropped.len();
    }

    fn assign(&mut self, assigned: &Assignment) {
        let (place, member) = ((assigned.vbucket, assigned.offset), assigned.member);
        assert!(self.members.contains(&member), "{member:?} is no member");
        assert!(self.known.awaited.is_none(), "{place:?} is delivered while a member may claim it");
        assert!(!self.holdings.contains_key(&place), "{place:?} has a second holder");
        assert!(self.known.kept.contains(&place), "{place:?} is settled or unread");
        assert!(self.known.delays.remove(&place).is_none_or(|until| until <= self.now), "{place:?} is delayed");
        assert!(assigned.body == self.body, "{place:?} has another body");
        if self.has_affinity() {
            self.check_order(place, member);
        }
        self.delivered.insert(place);
        self.hold(place, member, assigned.attempt);
    }

    /// Checks that the member holds all earlier messages of the partition that are not settled, that no other member holds
    /// a later one, and that a new message waits for failed ones.
    fn check_order(&self, place: Place, member: MemberId) {
        let (offset, token) = (place.1, self.token(place));
        let open = self.known.kept.iter().chain(self.holdings.keys());
        for other in open.filter(|other| **other != place && self.token(**other) == token) {
            let holder = self.holdings.get(other).map(|holding| holding.member);
            let is_right = holder == Some(member) || (holder.is_none() && other.1 > offset);
            assert!(is_right, "{member:?} receives {place:?} while {holder:?} holds {}", other.1);
            let passes = other.1 < offset && self.known.failed.contains(other) && !self.delivered.contains(&place);
            assert!(!passes, "the new message {place:?} passes {}, which failed", other.1);
        }
    }
}
