//! The memory budget of a node, which all its shards share.
//!
//! Each shard has an *account*: a few counters that only this shard writes, and that all shards read. A shard updates
//! its account when its memory changes by a [`GRAIN_BYTES`], so no message causes a shared write. A reader can see a
//! slightly outdated account.
//!
//! With several shards, the node aims at a *target* below its limit. A shard that needs memory may take it from the
//! reserve between the two, while the shard with the oldest blocks evicts them. So no shard waits for another one.

pub(crate) mod census;
pub(crate) mod retries;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize};

use thiserror::Error;

use self::census::{Census, PublishedCensus};
use self::retries::RetryRoom;
use crate::ids::ShardId;

/// An account rounds the memory in use up to a multiple of this size.
const GRAIN_BYTES: usize = 16 << 10;

/// The memory for the blocks, their index, the retained values and the producers of one node. Clones share it.
#[derive(Clone, Debug)]
pub struct Budget {
    limit_bytes: usize,
    evictable_cap_bytes: usize,
    fit: Arc<Fit>,
    /// See [`Budget::with_copy_report`].
    report_copy: fn(usize),
    /// The part of the limit that the rest of the process leaves to the shards.
    ceiling_bytes: Arc<AtomicUsize>,
    /// The sum of the users' shares.
    reserved_bytes: Arc<AtomicUsize>,
    accounts: Arc<[Account]>,
    /// The number of arenas that the node's shards have closed. It is the clock that compares the ages of arenas.
    closed: Arc<AtomicU64>,
    turnover: Arc<RoundCounters>,
    /// The bytes that the node has received from leaders. Each link adds to it a few times a second.
    replicated_bytes: Arc<AtomicU64>,
    advances: Arc<AtomicU64>,
    retries: RetryRoom,
}

/// See [`Budget::fit_into`].
#[derive(Debug)]
struct Fit {
    memory_bytes: AtomicUsize,
    kept_bytes: AtomicUsize,
}

/// The counters from which the shards derive their [`CursorRounds`].
#[derive(Default, Debug)]
struct RoundCounters {
    /// How often the node's log has been replaced, with 32 bits after the point.
    logs: AtomicU64,
    requests: AtomicU64,
    /// The least memory among the nodes of the cluster, in bytes. 0 while it is unknown.
    smallest_bytes: AtomicUsize,
}

/// The counts of the budget for which this shard has begun rounds.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct CursorRounds {
    /// The replaced quarters of the node's log.
    pub(crate) quarters: u64,
    /// The rounds that shards have requested.
    pub(crate) requests: u64,
}

/// The memory is below the minimum. Nothing was started; give the node more memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("each shard needs at least {min} bytes of memory, got {got}", min = Budget::SHARD_BYTES_MIN)]
pub struct MemoryTooSmall {
    /// The memory per shard, in bytes.
    pub got: usize,
}

/// The published [`Usage`] of one shard. The alignment keeps accounts in separate cache lines.
#[derive(Default, Debug)]
#[repr(align(128))]
struct Account {
    used_bytes: AtomicUsize,
    spare_bytes: AtomicUsize,
    pinned_bytes: AtomicUsize,
    value_bytes: AtomicUsize,
    evictable_bytes: AtomicUsize,
    /// `i64::MAX` stands for `None`. Has no meaning while `evictable_bytes` is 0.
    oldest_evictable_ns: AtomicI64,
    group_bytes: AtomicUsize,
    backlogs: AtomicUsize,
    saving_bytes: AtomicUsize,
    retained_bytes: AtomicUsize,
    promised_bytes: AtomicUsize,
    held_bytes: AtomicUsize,
    job_bytes: AtomicUsize,
    /// 0 stands for `None`.
    oldest: AtomicU64,
    census: PublishedCensus,
    is_short: AtomicBool,
}

/// When an arena was closed, by the clock of the node's [`Budget`]. The first stamp is 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Stamp(pub(crate) u64);

/// The memory of one or several shards.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Usage {
    /// All memory that counts towards the budget.
    pub(crate) used_bytes: usize,
    /// Empty arenas.
    pub(crate) spare_bytes: usize,
    /// Arenas of evicted blocks that transports may hold.
    pub(crate) pinned_bytes: usize,
    /// Retained values without evictable ones and the records of groups, including uncommitted values.
    pub(crate) value_bytes: usize,
    /// Evictable values that are not surplus.
    pub(crate) evictable_bytes: usize,
    /// When the oldest of these was stored, on the cluster clock.
    pub(crate) oldest_evictable_ns: Option<i64>,
    /// The oldest arena that eviction can free.
    pub(crate) oldest: Option<Stamp>,
}

/// The memory of consumer groups.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct GroupUsage {
    /// The committed records of groups, also copies, and the heap of the coordinators.
    pub bytes: usize,
    /// Number of groups that have a record with saved jobs.
    pub backlogs: usize,
}

/// The memory that decides whether a follower takes further copies.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct CopyUsage {
    /// All values and records, also evictable and dropped ones.
    pub(crate) retained_bytes: usize,
    /// The values and records that leaders have yet to send for accepted copies.
    pub(crate) promised_bytes: usize,
}

/// The memory that the [pins](crate::pins) of groups keep in the log.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct PinUsage {
    /// The messages from the first pinned one of each vbucket on.
    pub(crate) held_bytes: usize,
    /// The pinned messages themselves, as the backlogs of their groups will count them.
    pub(crate) job_bytes: usize,
}

impl Budget {
    /// The least memory for each shard: 16 MiB. It has room for two requests of maximum size, their index, and some
    /// older messages.
    pub const SHARD_BYTES_MIN: usize = 16 << 20;

    /// Creates the budget of a node with this many shards.
    ///
    /// # Errors
    /// `limit_bytes` has less than [`Budget::SHARD_BYTES_MIN`] for each shard.
    pub fn new(limit_bytes: usize, shards: u16) -> Result<Self, MemoryTooSmall> {
        let got = limit_bytes / usize::from(shards);
        if got < Self::SHARD_BYTES_MIN {
            return Err(MemoryTooSmall { got });
        }
        let accounts = (0..shards).map(|_| Account::default()).collect();
        Ok(Self {
            report_copy: |_| (),
            limit_bytes,
            evictable_cap_bytes: usize::MAX,
            fit: Arc::new(Fit { memory_bytes: limit_bytes.into(), kept_bytes: usize::MAX.into() }),
            ceiling_bytes: Arc::new(AtomicUsize::new(limit_bytes)),
            reserved_bytes: Arc::default(),
            accounts,
            closed: Arc::default(),
            turnover: Arc::default(),
            replicated_bytes: Arc::default(),
            advances: Arc::default(),
            retries: RetryRoom::new(limit_bytes),
        })
    }

    /// A number that grows while full links to followers make progress, and so do the pushes that wait for them.
    #[must_use]
    pub fn advances(&self) -> u64 {
        self.advances.load(Relaxed)
    }

    pub(crate) fn count_advance(&self) {
        self.advances.fetch_add(1, Relaxed);
    }

    #[inline]
    pub(crate) fn retries(&self) -> &RetryRoom {
        &self.retries
    }

    /// Keeps no producer or key beyond the retry window, and copies them in tiny parts. The simulator has too few for a real budget.
    #[must_use]
    pub fn with_lean_retries(mut self) -> Self {
        self.retries.old_producer_bytes_max = 0;
        self.retries.old_key_bytes_max = 0;
        self.retries.part_entries = 8;
        self
    }

    /// Counts bytes that have arrived from a leader, and returns the total of the node.
    pub(crate) fn count_replicated(&self, bytes: u64) -> u64 {
        self.replicated_bytes.fetch_add(bytes, Relaxed) + bytes
    }

    /// The most memory that the shards use together, in bytes.
    #[must_use]
    pub fn limit_bytes(&self) -> usize {
        self.limit_bytes
    }

    /// The memory that the shards use now, in bytes.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.accounts.iter().map(|account| account.used_bytes.load(Relaxed)).sum()
    }

    /// The part of the limit that the rest of the process leaves to the shards, in bytes.
    #[must_use]
    pub fn ceiling_bytes(&self) -> usize {
        self.ceiling_bytes.load(Relaxed)
    }

    /// Asks the shards to keep less history, or allows them more again. After lowering the ceiling, call
    /// [`Shard::give_room`](crate::Shard::give_room) at each shard.
    pub fn set_ceiling(&self, bytes: usize) {
        self.ceiling_bytes.store(bytes.min(self.limit_bytes), Relaxed);
    }

    /// An equal share of the limit for each shard, in bytes. It is the base for limits that each shard keeps alone.
    #[must_use]
    pub fn share_bytes(&self) -> usize {
        self.limit_bytes / self.accounts.len()
    }

    /// The most that the shares of users may reserve at a node with this limit: a quarter. A third of the rest then still holds
    /// one backlog of the default size.
    #[must_use]
    pub fn reserved_bytes_max(limit_bytes: usize) -> usize {
        limit_bytes / 4
    }

    pub(crate) fn reserve(&self, bytes: usize) {
        self.reserved_bytes.store(bytes, Relaxed);
    }

    /// The *common memory*: the limit without the shares of users.
    fn common_bytes(&self) -> usize {
        self.limit_bytes.saturating_sub(self.reserved_bytes.load(Relaxed))
    }

    /// The memory of values and groups when the largest shares and the common rooms are all full.
    pub(crate) fn kept_bytes_max(&self) -> usize {
        (self.limit_bytes / 16 * 13).min(self.fit.kept_bytes.load(Relaxed))
    }

    /// Adapts the budget to the limit of the process. A ceiling may then shorten the history as with a limit of `memory_bytes`.
    /// Leaders and followers keep at most `kept_bytes` of values and groups.
    pub fn fit_into(&self, memory_bytes: usize, kept_bytes: usize) {
        self.fit.memory_bytes.store(memory_bytes.min(self.limit_bytes), Relaxed);
        self.fit.kept_bytes.store(kept_bytes, Relaxed);
    }

    /// The part of the limit that fits into the process: see [`Budget::fit_into`].
    #[must_use]
    pub fn fitting_bytes(&self) -> usize {
        self.fit.memory_bytes.load(Relaxed)
    }

    /// Makes the shards call `report_copy` with the size of each block that they copy, as for an eviction. The allocator
    /// may keep the memory of the original, and one step of a shard can copy more than the process has left.
    #[must_use]
    pub fn with_copy_report(self, report_copy: fn(usize)) -> Self {
        Self { report_copy, ..self }
    }

    pub(crate) fn report_copy(&self, bytes: usize) {
        (self.report_copy)(bytes);
    }

    /// The memory that the retained values of clients may use: a quarter of the common memory, in bytes.
    #[must_use]
    pub fn retained_bytes_max(&self) -> usize {
        self.common_bytes() / 4
    }

    /// The memory that evictable values may use beside other values and groups.
    ///
    /// All three together may take half of the common memory. The history of the same writes fills the other half. Evictable values
    /// always have the rest of the room for values, and a sixteenth of the common memory, so that a new one can still be read.
    pub(crate) fn evictable_bytes_max(&self, value_bytes: usize, group_bytes: usize) -> usize {
        let unreserved_bytes = self.kept_bytes_max().saturating_sub(self.reserved_bytes.load(Relaxed));
        let half_bytes = (self.common_bytes() / 2).min(unreserved_bytes);
        let idle_bytes = half_bytes.saturating_sub(value_bytes + group_bytes);
        idle_bytes
            .max(self.retained_bytes_max().saturating_sub(value_bytes))
            .max(self.evictable_bytes_min())
            .min(self.evictable_cap_bytes)
    }

    fn evictable_bytes_min(&self) -> usize {
        self.common_bytes() / 16
    }

    /// Gives evictable values at most this much room. The simulator writes too few values to fill a real budget.
    #[must_use]
    pub fn with_evictable_cap(self, evictable_cap_bytes: usize) -> Self {
        Self { evictable_cap_bytes, ..self }
    }

    /// The memory that the records and backlogs of all groups share: a third of the common memory, in bytes.
    #[must_use]
    pub fn backlog_share_bytes(&self) -> usize {
        self.common_bytes() / 3
    }

    /// Above this memory of groups, the node accepts no new group: half of the common memory, in bytes. It exceeds the share
    /// of backlogs, so that full backlogs leave room for a new group.
    pub(crate) fn group_bytes_max(&self) -> usize {
        self.common_bytes() / 2
    }

    /// The memory above which shards evict blocks. With several shards, an eighth of the fitting memory is the reserve.
    pub(crate) fn target_bytes(&self) -> usize {
        if self.accounts.len() == 1 { self.limit_bytes } else { self.limit_bytes - self.fitting_bytes() / 8 }
    }

    /// The node may exceed its limit by so much while the shards spare messages in steps. One half is for new arenas, and the other for
    /// the copies of old ones.
    #[must_use]
    pub fn headroom_bytes(&self) -> usize {
        4 * self.arena_bytes() * self.accounts.len().min(8)
    }

    /// Whether a shard makes room more slowly than new messages need it. Further ones would soon evict inside their push.
    #[must_use]
    pub fn is_short_of_room(&self) -> bool {
        self.accounts.iter().any(|account| account.is_short.load(Relaxed))
    }

    pub(crate) fn publish_shortage(&self, shard: ShardId, is_short: bool) {
        let Some(account) = self.accounts.get(usize::from(shard.0)) else { return };
        if account.is_short.load(Relaxed) != is_short {
            account.is_short.store(is_short, Relaxed);
        }
    }

    /// The forwarded pushes that may wait at one shard for the link to a follower, in bytes.
    pub(crate) fn forwarded_bytes_max(&self) -> usize {
        self.share_bytes() / 8
    }

    /// The copies that one shard may hold for readers that want only a part of a block, in bytes.
    pub(crate) fn copied_bytes_max(&self) -> usize {
        self.share_bytes() / 16
    }

    /// The limits of the whole node in bytes, by their names in the manual.
    #[must_use]
    pub fn limits(&self) -> Vec<(&'static str, usize)> {
        let shards = self.accounts.len();
        vec![
            ("shares", Self::reserved_bytes_max(self.limit_bytes)),
            ("values", self.retained_bytes_max()),
            ("evictable", self.evictable_bytes_min()),
            ("queues", self.backlog_share_bytes()),
            ("groups", self.group_bytes_max()),
            ("retries", self.retries.share_bytes),
            ("producers", self.retries.old_producer_bytes_max),
            ("retry_keys", self.retries.old_key_bytes_max),
            ("reserve", self.limit_bytes - self.target_bytes()),
            ("forwarded", shards * self.forwarded_bytes_max()),
            ("copies", shards * self.copied_bytes_max()),
        ]
    }

    /// Size of an arena, in bytes. Each shard has some arenas that are only partly filled, so more shards get smaller
    /// arenas.
    pub(crate) fn arena_bytes(&self) -> usize {
        (self.limit_bytes / 64 / self.accounts.len().min(8)).clamp(64 << 10, 4 << 20)
    }

    /// The stamp for an arena that closes now.
    pub(crate) fn stamp(&self) -> Stamp {
        Stamp(self.closed.fetch_add(1, Relaxed) + 1)
    }

    /// Counts new blocks of this size, while the node keeps `kept_bytes` that it cannot evict. The measure is the log of the
    /// smallest node, because a group can continue there. Spared blocks shorten the log of the other keys.
    pub(crate) fn add_turnover(&self, bytes: usize, kept_bytes: usize, spared_bytes: usize) {
        let room_bytes = self.smallest_room_bytes(kept_bytes);
        let log_bytes = room_bytes - spared_bytes.min(three_quarters(room_bytes));
        self.turnover.logs.fetch_add(((bytes as u64) << 32) / log_bytes as u64, Relaxed);
    }

    /// The room for the history at the smallest node, beside `kept_bytes` that it cannot evict.
    fn smallest_room_bytes(&self, kept_bytes: usize) -> usize {
        let (limit, target) =
            self.smaller_bytes().map_or((self.limit_bytes, self.target_bytes()), |it| (it, it - it / 8));
        let lost_bytes = limit.saturating_sub(self.fitting_bytes());
        target.saturating_sub(kept_bytes).saturating_sub(lost_bytes).max(limit.min(self.fitting_bytes()).div_ceil(8))
    }

    /// The limits of a node's pins. They may hold half of the history. The backlogs exceed their share by the pinned jobs at most,
    /// and must stay below the limit of all groups.
    pub(crate) fn pins_max(&self, kept_bytes: usize) -> PinUsage {
        let job_bytes = self.smaller_bytes().unwrap_or(self.limit_bytes) / 8;
        PinUsage { held_bytes: self.smallest_room_bytes(kept_bytes) / 2, job_bytes }
    }

    /// Updates the pins in the account of the shard `me`, and returns those of the whole node.
    pub(crate) fn exchange_pins(&self, me: ShardId, own: PinUsage) -> PinUsage {
        let mut sum = PinUsage::default();
        for (shard, account) in (0..).map(ShardId).zip(self.accounts.iter()) {
            sum.held_bytes += exchange(&account.held_bytes, (shard == me).then_some(own.held_bytes));
            sum.job_bytes += exchange(&account.job_bytes, (shard == me).then_some(own.job_bytes));
        }
        sum
    }

    /// The limit of the cluster's smallest node, if that is below this node's.
    pub(crate) fn smaller_bytes(&self) -> Option<usize> {
        Some(self.turnover.smallest_bytes.load(Relaxed)).filter(|it| (1..self.limit_bytes).contains(it))
    }

    /// The uncommitted messages of one shard that the smallest node can hold, in bytes.
    pub(crate) fn uncommitted_bytes_max(&self) -> usize {
        (self.smaller_bytes().unwrap_or(self.limit_bytes) / self.accounts.len()).max(Self::SHARD_BYTES_MIN) / 2
    }

    /// The uncommitted bytes above which a shard rejects the pushes that no window limits.
    /// The window of another leader can still arrive.
    ///
    /// Among equal nodes, a small shard keeps room for several of the largest requests. The margin of the process covers those.
    pub(crate) fn pending_bytes_max(&self) -> usize {
        let least_bytes =
            if self.smaller_bytes().is_some() { Self::SHARD_BYTES_MIN / 2 } else { Self::SHARD_BYTES_MIN };
        (self.uncommitted_bytes_max() / 4 * 3).max(least_bytes)
    }

    pub(crate) fn set_smallest(&self, limit_bytes: usize) {
        self.turnover.smallest_bytes.store(limit_bytes, Relaxed);
    }

    pub(crate) fn request_round(&self) {
        self.turnover.requests.fetch_add(1, Relaxed);
    }

    pub(crate) fn rounds(&self) -> CursorRounds {
        CursorRounds {
            quarters: self.turnover.logs.load(Relaxed) >> 30,
            requests: self.turnover.requests.load(Relaxed),
        }
    }

    /// Whether the arena `own` is nearly as old as the arena `oldest`, or older. The tolerance of a quarter lets
    /// equally busy shards reuse their own arenas, without a word to one another.
    pub(crate) fn is_among_oldest(&self, own: Option<Stamp>, oldest: Option<Stamp>) -> bool {
        let now = self.closed.load(Relaxed);
        let age = |Stamp(closed)| now.saturating_sub(closed);
        own.is_some_and(|own| oldest.is_none_or(|oldest| 4 * age(own) >= 3 * age(oldest)))
    }

    /// Updates the account of a shard. Writes only the counters that have changed.
    pub(crate) fn publish(&self, shard: ShardId, usage: Usage) {
        let Some(account) = self.accounts.get(usize::from(shard.0)) else { return };
        let ns = usage.oldest_evictable_ns.unwrap_or(i64::MAX);
        if ns != account.oldest_evictable_ns.load(Relaxed) {
            account.oldest_evictable_ns.store(ns, Relaxed);
        }
        for (counter, bytes) in [
            (&account.used_bytes, usage.used_bytes.next_multiple_of(GRAIN_BYTES)),
            (&account.spare_bytes, usage.spare_bytes),
            (&account.pinned_bytes, usage.pinned_bytes),
            (&account.value_bytes, usage.value_bytes.next_multiple_of(GRAIN_BYTES)),
            (&account.evictable_bytes, usage.evictable_bytes.next_multiple_of(GRAIN_BYTES)),
        ] {
            if counter.load(Relaxed) != bytes {
                counter.store(bytes, Relaxed);
            }
        }
        let oldest = usage.oldest.map_or(0, |Stamp(closed)| closed);
        if account.oldest.load(Relaxed) != oldest {
            account.oldest.store(oldest, Relaxed);
        }
    }

    /// Like [`Budget::publish`], for the only shard of a node. No other shard reads its account.
    #[inline]
    pub(crate) fn publish_alone(&self, shard: ShardId, used_bytes: usize) {
        if let Some(account) = self.accounts.get(usize::from(shard.0)) {
            account.used_bytes.store(used_bytes, Relaxed);
        }
    }

    pub(crate) fn publish_census(&self, shard: ShardId, census: Census) {
        if let Some(account) = self.accounts.get(usize::from(shard.0)) {
            account.census.store(census);
        }
    }

    /// The histories of each shard except `me`.
    pub(crate) fn censuses(&self, me: ShardId) -> impl Iterator<Item = (ShardId, Census)> {
        let others = (0..).map(ShardId).zip(self.accounts.iter()).filter(move |(shard, _)| *shard != me);
        others.map(|(shard, account)| (shard, account.census.load()))
    }

    /// Updates the memory of groups in the account of a shard.
    pub(crate) fn publish_groups(&self, shard: ShardId, usage: GroupUsage) {
        let Some(account) = self.accounts.get(usize::from(shard.0)) else { return };
        for (counter, value) in
            [(&account.group_bytes, usage.bytes.next_multiple_of(GRAIN_BYTES)), (&account.backlogs, usage.backlogs)]
        {
            if counter.load(Relaxed) != value {
                counter.store(value, Relaxed);
            }
        }
    }

    /// Sets the size of the jobs that the groups of a shard are saving. Their records are not committed yet.
    pub fn set_saving_bytes(&self, shard: ShardId, bytes: usize) {
        self.accounts
            .get(usize::from(shard.0))
            .into_iter()
            .for_each(|account| account.saving_bytes.store(bytes, Relaxed));
    }

    /// The sum of [`Budget::set_saving_bytes`] over all shards.
    #[must_use]
    pub fn saving_bytes(&self) -> usize {
        self.accounts.iter().map(|account| account.saving_bytes.load(Relaxed)).sum()
    }

    /// The memory of groups at the whole node, when the shard `me` has `own`.
    pub(crate) fn group_usage(&self, me: ShardId, own: GroupUsage) -> GroupUsage {
        let others = (0..).map(ShardId).zip(self.accounts.iter()).filter(|(shard, _)| *shard != me);
        others.fold(own, |sum, (_, account)| GroupUsage {
            bytes: sum.bytes + account.group_bytes.load(Relaxed),
            backlogs: sum.backlogs + account.backlogs.load(Relaxed),
        })
    }

    /// Updates the copies in the account of the shard `me`, and returns those of the whole node.
    pub(crate) fn exchange_copies(&self, me: ShardId, own: CopyUsage) -> CopyUsage {
        let mut sum = CopyUsage::default();
        for (shard, account) in (0..).map(ShardId).zip(self.accounts.iter()) {
            sum.retained_bytes += exchange(&account.retained_bytes, (shard == me).then_some(own.retained_bytes));
            sum.promised_bytes += exchange(&account.promised_bytes, (shard == me).then_some(own.promised_bytes));
        }
        sum
    }

    /// The memory of each shard except `me`.
    pub(crate) fn others(&self, me: ShardId) -> impl Iterator<Item = (ShardId, Usage)> {
        let usage = |account: &Account| Usage {
            used_bytes: account.used_bytes.load(Relaxed),
            spare_bytes: account.spare_bytes.load(Relaxed),
            pinned_bytes: account.pinned_bytes.load(Relaxed),
            value_bytes: account.value_bytes.load(Relaxed),
            evictable_bytes: account.evictable_bytes.load(Relaxed),
            oldest_evictable_ns: (account.evictable_bytes.load(Relaxed) > 0)
                .then(|| account.oldest_evictable_ns.load(Relaxed))
                .filter(|ns| *ns < i64::MAX),
            oldest: Some(Stamp(account.oldest.load(Relaxed))).filter(|stamp| stamp.0 > 0),
        };
        let others = (0..).map(ShardId).zip(self.accounts.iter()).filter(move |(shard, _)| *shard != me);
        others.map(move |(shard, account)| (shard, usage(account)))
    }

    /// The memory that all shards but `me` use.
    #[inline]
    pub(crate) fn used_by_others(&self, me: ShardId) -> usize {
        let others = self.accounts.iter().enumerate().filter(|(shard, _)| *shard != usize::from(me.0));
        others.map(|(_, account)| account.used_bytes.load(Relaxed)).sum()
    }

    /// The memory of all shards except `me`.
    pub(crate) fn sum_of_others(&self, me: ShardId) -> Usage {
        self.others(me).fold(Usage::default(), |sum, (_, usage)| Usage {
            used_bytes: sum.used_bytes + usage.used_bytes,
            spare_bytes: sum.spare_bytes + usage.spare_bytes,
            pinned_bytes: sum.pinned_bytes + usage.pinned_bytes,
            value_bytes: sum.value_bytes + usage.value_bytes,
            evictable_bytes: sum.evictable_bytes + usage.evictable_bytes,
            oldest_evictable_ns: sum.oldest_evictable_ns.into_iter().chain(usage.oldest_evictable_ns).min(),
            oldest: sum.oldest.into_iter().chain(usage.oldest).min(),
        })
    }
}

/// Reads a counter of an account. The account's own shard first sets it.
fn exchange(counter: &AtomicUsize, own_bytes: Option<usize>) -> usize {
    if let Some(bytes) = own_bytes.map(|bytes| bytes.next_multiple_of(GRAIN_BYTES))
        && counter.load(Relaxed) != bytes
    {
        counter.store(bytes, Relaxed);
    }
    counter.load(Relaxed)
}

pub(crate) fn three_quarters(bytes: usize) -> usize {
    bytes - bytes / 4
}
