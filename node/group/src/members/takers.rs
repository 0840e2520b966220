//! *Takers*: members that ask for their jobs, and need no connection while they work.
//!
//! A taker gets a *lease* for each job, as with the visibility timeout of SQS. The lease is part of the job's stored
//! state, so it survives a failover, and no coordinator waits for a taker to rejoin. A leased job blocks its
//! key_partition, because a taker runs its jobs side by side.
//!
//! A taker's credit is the number of jobs that its *polls* wait for. Otherwise the rules for all members apply: turns, blame
//! and isolation. A taker can also *join*: it keeps a call open, so that the coordinator notices its death.
//!
//! The leases of a numbered poll share one number, which follows from the taker and its sequence. So a new coordinator finds the
//! jobs of a lost answer, although the records name no taker.
//!
//! All callers without an identity are one taker, [`ANONYMOUS`]. That member holds no job, because the group does not know
//! which of their leases run in one process.

use std::collections::VecDeque;
use std::time::Duration;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::time::Timestamp;

use super::{JoinError, MEMBERS_MAX, Member, MemberId, Members, mix};
use crate::pool::Key;

/// The member that represents the callers without an identity. No client can have its id.
pub const ANONYMOUS: MemberId = MemberId(0);
pub(crate) const ANONYMOUS_NAME: &str = "HTTP workers";
/// A taker that has not joined leaves after this time without polls and leases.
const LINGER: Duration = Duration::from_secs(1);
/// The messages for one caller have at most this size, unless there is only one: 1 MiB.
pub(crate) const PAGE_BYTES: usize = 1 << 20;

/// Identifies a poll while it waits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PollId(pub u64);

/// A taker's request for jobs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Poll {
    /// Identifies the poll.
    pub id: PollId,
    /// The taker.
    pub member: MemberId,
    /// The taker repeats this number until jobs have arrived. 0 when it does not number its polls.
    pub sequence: u64,
    /// The most jobs that the taker wants, at least 1.
    pub max: u32,
}

/// The right to settle one delivery of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lease {
    /// The message's vbucket.
    pub vbucket: VBucketId,
    /// The message's offset.
    pub offset: Offset,
    /// Differs between the deliveries of the message, except for those to one numbered poll.
    pub number: u32,
}

impl Lease {
    /// Only the numbers from [`Lease::number_for`] have this bit.
    const NUMBERED: u32 = 1 << 31;

    /// The number of the leases for a numbered poll. The records hold it, so all releases must agree on it.
    pub(crate) fn number_for(member: MemberId, sequence: u64) -> u32 {
        let [a, b, c, d, ..] = mix(mix(member.0) ^ sequence).to_le_bytes();
        u32::from_le_bytes([a, b, c, d]) | Self::NUMBERED
    }

    pub(crate) fn is_of_numbered_poll(self) -> bool {
        self.number & Self::NUMBERED != 0
    }
}

/// The answer to a poll.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Taken {
    /// The poll, which waits no longer.
    pub poll: Poll,
    /// At least one.
    pub leases: Vec<Lease>,
}

/// The state that only a taker has.
#[derive(Default)]
pub(super) struct Taker {
    /// The polls in the order of their turns. Between two flushes, none has a lease.
    waiting: VecDeque<Waiting>,
    /// The lowest sequence that a poll may have.
    sequence: u64,
    /// The answer to the poll with that sequence. It may not have arrived.
    unconfirmed: Vec<Lease>,
    /// When the taker last waited or had a lease.
    used_at: Timestamp,
    has_joined: bool,
}

struct Waiting {
    taken: Taken,
    /// The size of the jobs in `taken`, as [`PAGE_BYTES`] counts it.
    bytes: usize,
}

impl Waiting {
    /// The number of further jobs that the poll wants.
    fn credit(&self) -> u64 {
        u64::from(self.taken.poll.max) - self.taken.leases.len() as u64
    }
}

impl Member {
    pub(crate) fn is_taker(&self) -> bool {
        self.taker.is_some()
    }

    /// The lowest sequence that a taker's poll may have.
    pub(crate) fn sequence(&self) -> u64 {
        self.taker.as_ref().map_or(0, |taker| taker.sequence)
    }

    /// The leases that may still be on their way to a taker.
    pub(crate) fn unconfirmed(&self) -> &[Lease] {
        self.taker.as_ref().map_or(&[], |taker| &taker.unconfirmed)
    }

    /// Whether the lease with this number may still be on its way to a taker.
    pub(crate) fn may_lack_lease(&self, number: u32) -> bool {
        self.unconfirmed().first().is_some_and(|lease| lease.number == number)
    }

    /// The waiting polls, in the order of their turns.
    pub(crate) fn polls(&self) -> impl Iterator<Item = Poll> {
        self.taker.iter().flat_map(|taker| &taker.waiting).map(|waiting| waiting.taken.poll)
    }
}

impl Members {
    pub(crate) fn find_taker(&self, id: MemberId) -> Option<Key<Member>> {
        self.find(id).filter(|key| self.all[*key].is_taker())
    }

    pub(crate) fn has_takers(&self) -> bool {
        !self.takers.is_empty()
    }

    /// Adds a taker, or notes a sign of its life. An empty name changes none.
    pub(crate) fn connect_taker(&mut self, now: Timestamp, id: MemberId, name: &str) -> Result<Key<Member>, JoinError> {
        let key = match self.find(id) {
            Some(key) if self.all[key].is_taker() => key,
            Some(key) => return Err(JoinError::InUse { holder: self.all[key].name.clone() }),
            None if id != ANONYMOUS && self.takers.len() >= MEMBERS_MAX => return Err(JoinError::Full),
            None => {
                let key = self.insert(id);
                self.all[key].name = if id == ANONYMOUS { ANONYMOUS_NAME.to_owned() } else { format!("{:x}", id.0) };
                self.all[key].confirms_gaps = true;
                self.all[key].taker = Some(Box::default());
                self.takers.push(key);
                key
            }
        };
        if id != ANONYMOUS && !name.is_empty() && !self.taker(key).has_joined {
            name.clone_into(&mut self.all[key].name);
        }
        self.taker(key).used_at = now;
        self.hear(now, key);
        Ok(key)
    }

    /// Notes whether a taker has an open call.
    pub(crate) fn set_joined(&mut self, key: Key<Member>, has_joined: bool) {
        self.taker(key).has_joined = has_joined;
    }

    /// Notes that the calls of all takers have ended.
    pub(crate) fn end_joins(&mut self) {
        for key in self.takers.clone() {
            self.set_joined(key, false);
        }
    }

    /// Adds a poll. The caller must grant the taker as much credit.
    pub(crate) fn add_poll(&mut self, key: Key<Member>, poll: Poll) {
        let taker = self.taker(key);
        taker.sequence = taker.sequence.max(poll.sequence);
        taker.unconfirmed = Vec::new();
        taker.waiting.push_back(Waiting { taken: Taken { poll, leases: Vec::new() }, bytes: 0 });
    }

    /// Notes the answer that an earlier coordinator has given to a taker.
    pub(crate) fn inherit_answer(&mut self, key: Key<Member>, sequence: u64, leases: Vec<Lease>) {
        let taker = self.taker(key);
        taker.sequence = sequence;
        taker.unconfirmed = leases;
    }

    /// Notes that a lease has arrived, and so its whole answer. A delayed copy of that poll must get no further job.
    pub(crate) fn confirm_arrival(&mut self, key: Key<Member>, lease: Lease) {
        if self.all[key].may_lack_lease(lease.number) {
            let taker = self.taker(key);
            taker.unconfirmed = Vec::new();
            taker.sequence = taker.sequence.saturating_add(1);
        }
    }

    /// Removes a poll, if it still waits.
    pub(crate) fn remove_poll(&mut self, poll: Poll) {
        let Some(key) = self.find_taker(poll.member) else { return };
        let waiting = &mut self.taker(key).waiting;
        let index = waiting.iter().position(|it| it.taken.poll.id == poll.id);
        if let Some(waiting) = index.and_then(|index| waiting.remove(index)) {
            self.all[key].credit -= waiting.credit();
        }
    }

    /// Removes and returns a taker's next poll if it cannot have a job of this size, or one that must come alone.
    pub(crate) fn pop_full_poll(&mut self, key: Key<Member>, page_bytes: usize, is_alone: bool) -> Option<Taken> {
        let is_full =
            |it: &mut Waiting| !it.taken.leases.is_empty() && (is_alone || it.bytes + page_bytes > PAGE_BYTES);
        let waiting = self.taker(key).waiting.pop_front_if(is_full)?;
        Some(self.finish_poll(key, waiting))
    }

    /// Gives a lease to a taker's next poll. Removes and returns that poll if it must get no further job.
    pub(crate) fn add_lease(
        &mut self,
        key: Key<Member>,
        lease: Lease,
        page_bytes: usize,
        is_alone: bool,
    ) -> Option<Taken> {
        let Some(mut waiting) = self.taker(key).waiting.pop_front() else { unreachable!("only polls give credit") };
        waiting.taken.leases.push(lease);
        waiting.bytes += page_bytes;
        if is_alone || waiting.credit() == 0 {
            return Some(self.finish_poll(key, waiting));
        }
        self.taker(key).waiting.push_back(waiting);
        None
    }

    /// Removes and returns the polls that have a lease. Call this after the deliveries.
    pub(crate) fn pop_served_polls(&mut self) -> Vec<Taken> {
        let mut served = Vec::new();
        for key in self.takers.clone() {
            while let Some(waiting) = self.taker(key).waiting.pop_back_if(|it| !it.taken.leases.is_empty()) {
                served.push(self.finish_poll(key, waiting));
            }
        }
        served
    }

    /// When a lease ends that is given until this time.
    pub(crate) fn lease_deadline(&self, until: Timestamp) -> Timestamp {
        until.max(self.leases_last_until)
    }

    /// Notes which takers are in use, and returns those that should leave.
    pub(crate) fn unused_takers(&mut self, now: Timestamp, has_anonymous_leases: bool) -> Vec<MemberId> {
        let mut unused = Vec::new();
        for key in &self.takers {
            let member = &mut self.all[*key];
            let Some(taker) = &mut member.taker else { unreachable!("{:?} is no taker", member.id) };
            let has_leases = member.outstanding > 0 || member.id == ANONYMOUS && has_anonymous_leases;
            if has_leases || taker.has_joined || !taker.waiting.is_empty() {
                taker.used_at = now;
            } else if now.since(taker.used_at) >= LINGER {
                unused.push(member.id);
            }
        }
        unused
    }

    /// Withdraws the credit that a poll has not used.
    fn finish_poll(&mut self, key: Key<Member>, waiting: Waiting) -> Taken {
        self.all[key].credit -= waiting.credit();
        if waiting.taken.poll.sequence > 0 {
            self.taker(key).unconfirmed.clone_from(&waiting.taken.leases);
        }
        waiting.taken
    }

    fn taker(&mut self, key: Key<Member>) -> &mut Taker {
        let member = &mut self.all[key];
        member.taker.as_mut().unwrap_or_else(|| unreachable!("{:?} is no taker", member.id))
    }
}
