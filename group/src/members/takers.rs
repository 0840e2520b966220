//! *Takers*: callers that ask for jobs once, and keep no connection while they work.
//!
//! A taker gets a *lease* for each job, as with the visibility timeout of SQS. The lease is part of the job's stored
//! state, so it survives a failover. A lease that reaches the group's deadline counts like a member's missed deadline.
//!
//! All takers together are one member, whose credit is the number of jobs that they wait for. So they share the work
//! with other members by the usual rules. A leased job blocks its key_partition, because takers know nothing of each
//! other.

use std::collections::VecDeque;
use std::time::Duration;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::time::Timestamp;

use super::{Member, MemberId, Members};
use crate::pool::Key;

/// The member that represents all takers. No client can have its id.
pub(crate) const TAKERS: MemberId = MemberId(0);
pub(crate) const TAKERS_NAME: &str = "HTTP workers";
/// That member leaves after this time without takers and leases.
const LINGER: Duration = Duration::from_secs(1);
/// The messages for one caller have at most this size, unless there is only one: 1 MiB.
pub(crate) const PAGE_BYTES: usize = 1 << 20;

/// Identifies a taker while it waits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TakerId(pub u64);

/// The right to settle one delivery of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lease {
    /// The message's vbucket.
    pub vbucket: VBucketId,
    /// The message's offset.
    pub offset: Offset,
    /// Differs between the deliveries of the message.
    pub number: u32,
}

/// The jobs of one taker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Taken {
    /// The taker, which waits no longer.
    pub taker: TakerId,
    /// At least one.
    pub leases: Vec<Lease>,
}

#[derive(Default)]
pub(super) struct Takers {
    member: Option<Key<Member>>,
    /// The takers in the order of their turns. Between two flushes, none has a lease.
    waiting: VecDeque<Taker>,
    /// After a pause of the coordinator, no lease ends before this time.
    grace_until: Timestamp,
    /// When a taker last waited or had a lease.
    used_at: Timestamp,
}

struct Taker {
    taken: Taken,
    /// The number of further jobs that the taker wants.
    credit: u64,
    /// The size of the jobs in `taken`, as [`PAGE_BYTES`] counts it.
    bytes: usize,
}

impl Takers {
    pub(super) fn postpone_deadlines(&mut self, until: Timestamp) {
        self.grace_until = self.grace_until.max(until);
    }
}

impl Members {
    /// The member that represents all takers, while it exists.
    pub(crate) fn takers_member(&self) -> Option<Key<Member>> {
        self.takers.member
    }

    /// Adds the member that represents all takers.
    pub(crate) fn connect_takers(&mut self) -> Key<Member> {
        let key = self.insert(TAKERS);
        TAKERS_NAME.clone_into(&mut self.all[key].name);
        self.all[key].confirms_gaps = true;
        self.takers.member = Some(key);
        key
    }

    /// Adds a taker that waits for up to `max` jobs. The caller must grant the takers' member as much credit.
    pub(crate) fn add_taker(&mut self, taker: TakerId, max: u32) {
        let taken = Taken { taker, leases: Vec::new() };
        self.takers.waiting.push_back(Taker { taken, credit: max.into(), bytes: 0 });
    }

    /// Removes a taker, if it still waits.
    pub(crate) fn remove_taker(&mut self, taker: TakerId) {
        let index = self.takers.waiting.iter().position(|waiting| waiting.taken.taker == taker);
        if let Some(taker) = index.and_then(|index| self.takers.waiting.remove(index)) {
            self.finish_taker(taker);
        }
    }

    /// Removes and returns the next taker if it cannot have a job of this size. A suspect job must come alone.
    pub(crate) fn pop_full_taker(&mut self, page_bytes: usize, is_suspect: bool) -> Option<Taken> {
        let is_full =
            |taker: &mut Taker| !taker.taken.leases.is_empty() && (is_suspect || taker.bytes + page_bytes > PAGE_BYTES);
        let taker = self.takers.waiting.pop_front_if(is_full)?;
        Some(self.finish_taker(taker))
    }

    /// Gives a lease to the next taker. Removes and returns that taker if it must get no further job.
    pub(crate) fn add_lease(&mut self, lease: Lease, page_bytes: usize, is_suspect: bool) -> Option<Taken> {
        let Some(mut taker) = self.takers.waiting.pop_front() else { unreachable!("only waiting takers have credit") };
        taker.taken.leases.push(lease);
        taker.credit -= 1;
        taker.bytes += page_bytes;
        if is_suspect || taker.credit == 0 {
            return Some(self.finish_taker(taker));
        }
        self.takers.waiting.push_back(taker);
        None
    }

    /// Removes and returns a taker that has a lease. Call this after the deliveries.
    pub(crate) fn pop_served_taker(&mut self) -> Option<Taken> {
        let taker = self.takers.waiting.pop_back_if(|taker| !taker.taken.leases.is_empty())?;
        Some(self.finish_taker(taker))
    }

    pub(crate) fn has_waiting_takers(&self) -> bool {
        !self.takers.waiting.is_empty()
    }

    /// Notes that a taker waits or has a lease.
    pub(crate) fn mark_takers_used(&mut self, now: Timestamp) {
        self.takers.used_at = now;
    }

    /// When a lease ends that is given until this time.
    pub(crate) fn lease_deadline(&self, until: Timestamp) -> Timestamp {
        until.max(self.takers.grace_until)
    }

    /// Whether the takers' member should leave, provided that no lease remains.
    pub(crate) fn are_takers_gone(&self, now: Timestamp) -> bool {
        self.takers.member.is_some() && self.takers.waiting.is_empty() && now.since(self.takers.used_at) >= LINGER
    }

    /// Call this after the removal of the takers' member.
    pub(crate) fn forget_takers(&mut self) {
        self.takers = Takers::default();
    }

    /// Withdraws the credit that a taker has not used.
    fn finish_taker(&mut self, taker: Taker) -> Taken {
        let Some(member) = self.takers.member else { unreachable!("taker {:?} has no member", taker.taken.taker) };
        self.all[member].credit -= taker.credit;
        taker.taken
    }
}
