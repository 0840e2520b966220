//! Chooses the member that gets a job or a gap notice.
//!
//! **Round robin** uses stride scheduling (Waldspurger and Weihl, 1995). Each member has a counter, its *pass*. A
//! delivery raises the pass by an amount that is inversely proportional to the member's weight. The member with the
//! lowest pass is next, so shares are exact to one job. A member that returns after a pause does not make up for
//! its missed turns.
//!
//! When the member with the highest weight runs out of credit, members with lower weights wait instead of taking its
//! turns. Otherwise, under load, a canary with 5% of the total weight would get far more than 5% of the jobs. The
//! wait has a limit, in case the awaited member hangs: twice as long as its previous stall.
//!
//! **Key affinity** uses weighted rendezvous hashing. Each member has a score for each key_partition, and the member
//! with the highest score owns it. The score depends only on the key_partition's token, the member's id and its weight.
//! So the next coordinator chooses the same owner. A key_partition moves only when its owner leaves or seems to hang,
//! or another member gets a higher score.
//!
//! Each choice of a member scans all members. Up to about a hundred members, that is faster than a heap.

use std::time::Duration;

use broky_proto::id::Token;
use broky_proto::time::Timestamp;

use super::{MEMBER_OUTSTANDING_MAX, Member, MemberId, Members, Presence};
use crate::pool::Key;

/// When the member with the highest weight is out of credit, the others wait so that they do not take its share. These
/// two constants bound the wait.
pub(super) const PATIENCE_MIN: Duration = Duration::from_millis(100);
const PATIENCE_MAX: Duration = Duration::from_secs(30);
/// Each delivery adds `STRIDE / weight` to the receiver's [`Member::pass`]. `STRIDE` is large to keep the rounding
/// error of this division small. A pass can overflow only after 2^64 deliveries.
const STRIDE: u128 = 1 << 64;

impl Members {
    /// Prepares the deliveries of a flush.
    ///
    /// Finds the members that were busy, for example out of credit, and can take jobs again. For each, sets how
    /// long members with lower weights may wait for it next time. That is twice the busy period that just ended,
    /// clamped between [`PATIENCE_MIN`] and [`PATIENCE_MAX`].
    pub(crate) fn begin_deliveries(&mut self, now: Timestamp) {
        self.waits_until = None;
        for (_, member) in self.all.iter_mut() {
            if member.credit > 0
                && member.outstanding < MEMBER_OUTSTANDING_MAX
                && let Some(since) = member.busy_since.take()
            {
                member.patience = (now.since(since) * 2).clamp(PATIENCE_MIN, PATIENCE_MAX);
            }
        }
    }

    /// Whether the group may hand a job to this member now.
    pub(crate) fn may_receive(&self, member: &Member) -> bool {
        let is_present = match member.presence {
            Presence::Active => true,
            Presence::Silent => self.active == 0,
            Presence::OutOfCredit | Presence::Leaving => false,
        };
        let is_apart = member.is_isolated() || member.is_reserved;
        is_present && !is_apart && member.credit > 0 && member.outstanding < MEMBER_OUTSTANDING_MAX
    }

    /// The member that gets the next job, by weighted round robin. `None` when no member can take a job.
    ///
    /// Also `None` when a member with the highest weight has its turn, but cannot take a job yet. Members with
    /// lower weights must then wait, so that they do not take its share. This call sets `waits_until` to the end of
    /// that wait.
    pub(crate) fn next_in_turn(&mut self, now: Timestamp) -> Option<Key<Member>> {
        let active = || self.all.iter().map(|(_, member)| member).filter(|member| member.presence == Presence::Active);
        let heaviest = active().map(|member| member.weight).max().unwrap_or_default();
        let busy = active().filter(|member| member.weight == heaviest && !self.may_receive(member));
        let awaited = busy.filter_map(|member| Some((self.turn(member), member.busy_since?.plus(member.patience))));
        let awaited = awaited.filter(|(_, until)| *until > now).min();
        let is_earlier = |member: &Member| awaited.is_none_or(|(turn, _)| self.turn(member) < turn);
        let next =
            self.first_in_turn(|member| self.may_receive(member) && (member.weight >= heaviest || is_earlier(member)));
        self.waits_until = awaited.filter(|_| next.is_none()).map(|(_, until)| until);
        next
    }

    /// The member that gets a returned job: the one that holds the fewest.
    pub(crate) fn least_busy(&self) -> Option<Key<Member>> {
        let ready = self.all.iter().filter(|(_, member)| self.may_receive(member));
        ready.min_by_key(|(_, member)| (member.load(), self.turn(member))).map(|(key, _)| key)
    }

    /// The number of the idle members, and their credit. `None` when there is none. Also `None` when weights differ,
    /// because the shares come first then.
    pub(crate) fn idle_peers(&self) -> Option<(usize, usize)> {
        let members = || self.all.iter().map(|(_, member)| member);
        let is_idle = |it: &&Member| it.presence == Presence::Active && it.load() == 0 && self.may_receive(it);
        let (idle, credit) =
            members().filter(is_idle).fold((0, 0), |(idle, credit), it| (idle + 1, credit + it.capacity()));
        let weight = members().next()?.weight;
        (idle > 0 && members().all(|member| member.weight == weight)).then_some((idle, credit))
    }

    /// Chooses the member that gets a gap notice: the next one in the round robin, even if it has no credit. Skips
    /// inactive members, unless no member is active.
    pub(crate) fn next_to_notify(&self) -> Option<MemberId> {
        let key = self.first_in_turn(|member| member.presence == Presence::Active || self.active == 0)?;
        Some(self.all[key].id)
    }

    /// The member after `previous` in the order of ids, wrapping around. The group resends an unconfirmed gap notice to
    /// this member.
    pub(crate) fn next_after(&self, previous: MemberId) -> Option<MemberId> {
        self.all.iter().map(|(_, member)| member.id).min_by_key(|id| (*id <= previous, *id))
    }

    /// The member that owns the `key_partition` with this token (hash), by weighted rendezvous hashing.
    pub(crate) fn owner_of(&self, token: Token) -> Option<Key<Member>> {
        let present = self.all.iter().filter(|(_, member)| member.presence != Presence::Leaving);
        present.max_by_key(|(_, member)| member.rank(token)).map(|(key, _)| key)
    }

    /// Whether rendezvous hashing prefers member `one` to `other` for the `key_partition` with this token (hash).
    /// A member that has left has the lowest rank.
    pub(crate) fn outranks(&self, one: Key<Member>, other: Key<Member>, token: Token) -> bool {
        let rank = |key| self.try_index(key).map(|member| member.rank(token));
        rank(one) > rank(other)
    }

    /// Records a delivery to a member: takes one credit, and schedules the member's next turn. The higher the weight,
    /// the sooner that turn comes.
    pub(crate) fn handle_delivered(&mut self, now: Timestamp, key: Key<Member>) {
        let member = &mut self.all[key];
        self.pass = self.pass.max(member.pass);
        self.served += 1;
        member.pass = self.pass + STRIDE / u128::from(member.weight);
        member.served = self.served;
        member.credit -= 1;
        let is_busy = member.credit == 0 || member.outstanding + 1 >= MEMBER_OUTSTANDING_MAX;
        member.busy_since = is_busy.then_some(now);
    }

    pub(super) fn first_in_turn(&self, may: impl Fn(&Member) -> bool) -> Option<Key<Member>> {
        let waiting = self.all.iter().filter(|(_, member)| may(member));
        waiting.min_by_key(|(_, member)| self.turn(member)).map(|(key, _)| key)
    }

    /// The sort key for weighted round robin. The member with the lowest key gets the next job.
    fn turn(&self, member: &Member) -> (u128, u64) {
        (member.pass.max(self.pass), member.served)
    }
}

impl Member {
    /// The rank of this member for the `key_partition` with this token (hash). The member with the highest rank owns
    /// the key_partition.
    fn rank(&self, token: Token) -> (bool, bool, u64, MemberId) {
        let hash = mix(mix(self.id.0) ^ u64::from(token.0));
        // Scale the top 53 bits of the hash to a number between 0 and 1; an `f64` has 53 bits of precision. Adding 0.5
        // avoids 0, whose logarithm is infinite.
        let uniform = ((hash >> 11) as f64 + 0.5) / (1_u64 << 53) as f64;
        let score = f64::from(self.weight) / -uniform.ln();
        // Use the bits of `score`, because `f64` is not `Ord`. The bits of positive floats sort like the floats.
        (self.presence == Presence::Active, self.presence == Presence::Silent, score.to_bits(), self.id)
    }
}

/// The finalizer of SplitMix64, by Sebastiano Vigna: each bit of the input affects each bit of the result.
pub(crate) fn mix(mut bits: u64) -> u64 {
    bits = bits.wrapping_add(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}
