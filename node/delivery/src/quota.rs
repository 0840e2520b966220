//! The limits of users at one node: `retained_max`, and shares.

use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize};

use broky_proto::id::UserId;

/// A user's limit for retained values at one node. The shards of the node share it.
///
/// Stored messages name no user. So the quota counts the values under all keys that the user may push.
///
/// A quota can be a *share*. It then also counts the user's groups and evictable values, and applies to every writer. Its
/// content takes no room from other users. No two shares cover the same key or group.
pub struct Quota {
    /// The user whose pushes the limit applies to.
    pub user: UserId,
    /// The user's name, for errors and metrics.
    pub name: String,
    /// The limit, in bytes.
    pub bytes_max: usize,
    covers: Box<Covers>,
    used_bytes: AtomicUsize,
    has_rejected: AtomicBool,
    /// Only a share has this.
    covers_group: Option<Box<Covers>>,
    pub(crate) evictable_bytes: AtomicUsize,
    /// For each shard: when its oldest evictable value was stored. `i64::MAX` without one.
    oldest_ns: OnceLock<Box<[AtomicI64]>>,
}

type Covers = dyn Fn(&[u8]) -> bool + Send + Sync;

impl Quota {
    /// Creates an unused quota. `covers` says whether the user may push a key.
    pub fn new(
        user: UserId,
        name: String,
        bytes_max: usize,
        covers: impl Fn(&[u8]) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self {
            user,
            name,
            bytes_max,
            covers: Box::new(covers),
            used_bytes: AtomicUsize::new(0),
            has_rejected: AtomicBool::new(false),
            covers_group: None,
            evictable_bytes: AtomicUsize::new(0),
            oldest_ns: OnceLock::new(),
        }
    }

    /// Makes this quota a share. `covers_group` says whether the user may use the group with a name.
    #[must_use]
    pub fn into_share(self, covers_group: impl Fn(&[u8]) -> bool + Send + Sync + 'static) -> Self {
        Self { covers_group: Some(Box::new(covers_group)), ..self }
    }

    /// Whether the node reserves the limit for the user.
    #[must_use]
    pub fn is_share(&self) -> bool {
        self.covers_group.is_some()
    }

    pub(crate) fn covers(&self, key: &[u8]) -> bool {
        (self.covers)(key)
    }

    pub(crate) fn covers_group(&self, group: &[u8]) -> bool {
        self.covers_group.as_ref().is_some_and(|covers| covers(group))
    }

    /// The memory of a share's evictable values at all shards, without the surplus ones.
    #[must_use]
    pub fn evictable_bytes(&self) -> usize {
        self.evictable_bytes.load(Relaxed)
    }

    /// Publishes when the oldest evictable value of one of `shards` shards was stored. Returns the earliest such time of the others.
    pub fn exchange_oldest(&self, shard: usize, shards: u16, own_ns: Option<i64>) -> Option<i64> {
        let all = self.oldest_ns.get_or_init(|| (0..shards).map(|_| AtomicI64::new(i64::MAX)).collect());
        let own_ns = own_ns.unwrap_or(i64::MAX);
        if let Some(own) = all.get(shard).filter(|own| own.load(Relaxed) != own_ns) {
            own.store(own_ns, Relaxed);
        }
        let others = all.iter().enumerate().filter(|(at, _)| *at != shard);
        others.map(|(_, ns)| ns.load(Relaxed)).min().filter(|ns| *ns < i64::MAX)
    }

    /// The memory of the user's values at all shards, with the uncommitted and without the evictable ones. A share adds its groups.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Relaxed)
    }

    /// Notes that this limit has rejected a write.
    pub fn note_rejection(&self) {
        self.has_rejected.store(true, Relaxed);
    }

    /// Whether this limit has rejected a write since the last call.
    pub fn take_rejection(&self) -> bool {
        self.has_rejected.swap(false, Relaxed)
    }

    /// Counts more bytes as used.
    pub fn add(&self, bytes: usize) {
        self.used_bytes.fetch_add(bytes, Relaxed);
    }

    /// Takes back bytes that the caller has added.
    pub fn subtract(&self, bytes: usize) {
        self.used_bytes.fetch_sub(bytes, Relaxed);
    }
}

impl fmt::Debug for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Quota({}: {} of {} bytes)", self.name, self.used_bytes(), self.bytes_max)
    }
}
