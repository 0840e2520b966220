//! Gates reject pushes for a consumer group whose backlog is full (`when_full = reject`).
//!
//! The group's coordinator grants each node an *allowance* of bytes. Leaders charge each matching message to it, and
//! reject matching messages when it is used up. The last message may overdraw the allowance, so that a large message
//! does not wait for ever behind small ones. Shards do not wait for one another, so each may admit such a message.
//!
//! A gate also rejects messages while its group has too many [pinned](crate::pins) ones.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};

use broky_delivery::{InterestKey, Selector};
use broky_proto::wire::Entry;

use crate::outcome::reason::Reason;

/// The allowance of one group at one node. The shards of the node share it.
#[derive(Debug)]
pub struct Gate {
    group: String,
    interest: InterestKey,
    message_bytes_max: usize,
    /// While the group reads its history: when that ended, in Unix nanoseconds. Older messages get no pin.
    pub(crate) history_until: Option<i64>,
    pub(crate) full: Reason,
    pub(crate) too_large: Reason,
    pub(crate) unread: Reason,
    /// Negative after an overdraft.
    allowance_bytes: AtomicI64,
    /// The bytes that shards have charged since the latest grant.
    charged_bytes: AtomicU64,
}

impl Gate {
    /// Creates a gate without allowance. A message that costs more than `message_bytes_max` is rejected for good.
    #[must_use]
    pub fn new(group: String, interest: InterestKey, message_bytes_max: usize) -> Self {
        let full = format!(
            "the backlog of group {group} is full; wait for its members, delete dead jobs, or raise its backlog_max; if \
             the group is unused, run `broky groups delete {group}`"
        );
        let too_large = format!(
            "the message needs more than the {message_bytes_max} bytes that the backlog of group {group} may hold; \
             push smaller messages, or raise its backlog_max"
        );
        let unread = format!(
            "the node keeps too many messages until group {group} has read them; retry, and if that lasts, start members \
             of that group or delete it"
        );
        let (full, too_large) = (full.into(), too_large.into());
        let (allowance_bytes, charged_bytes) = (AtomicI64::new(0), AtomicU64::new(0));
        Self {
            group,
            interest,
            message_bytes_max,
            full,
            too_large,
            allowance_bytes,
            charged_bytes,
            history_until: None,
            unread: unread.into(),
        }
    }

    /// Pins no message that was stored before this time, in Unix nanoseconds. A group may never have room for its history.
    #[must_use]
    pub fn with_history_until(self, history_until: Option<i64>) -> Self {
        Self { history_until, ..self }
    }

    /// Replaces the general advice for a rejected producer, unless `cure` is empty.
    #[must_use]
    pub fn with_cure(self, cure: &str) -> Self {
        if cure.is_empty() {
            return self;
        }
        Self { full: format!("the backlog of group {} is full; {cure}", self.group).into(), ..self }
    }

    /// Replaces the allowance. Returns the bytes that were charged since the previous grant.
    pub fn grant(&self, bytes: u64) -> u64 {
        // In this order, a concurrent charge is in the result, or reduces the new allowance, or both.
        self.allowance_bytes.store(i64::try_from(bytes).unwrap_or(i64::MAX), Relaxed);
        self.charged_bytes.swap(0, Relaxed)
    }

    /// The name of the group.
    #[must_use]
    pub fn group(&self) -> &str {
        &self.group
    }

    /// The patterns and key_partitions of the group.
    #[must_use]
    pub fn interest(&self) -> &InterestKey {
        &self.interest
    }

    /// The highest cost of a message that the gate ever admits, in bytes.
    #[must_use]
    pub fn message_bytes_max(&self) -> usize {
        self.message_bytes_max
    }

    /// Whether both gates pin the same messages.
    pub(crate) fn wants_the_same(&self, other: &Self) -> bool {
        self.interest == other.interest && self.history_until == other.history_until
    }

    pub(crate) fn is_open(&self) -> bool {
        self.allowance_bytes.load(Relaxed) > 0
    }

    pub(crate) fn charge(&self, bytes: usize) {
        self.charged_bytes.fetch_add(bytes as u64, Relaxed);
        self.allowance_bytes.fetch_sub(i64::try_from(bytes).unwrap_or(i64::MAX), Relaxed);
    }
}

/// The gates that one shard applies.
#[derive(Debug)]
pub(crate) struct Gates {
    gates: Vec<Arc<Gate>>,
    selector: Selector,
}

impl Gates {
    pub(crate) fn new(gates: Vec<Arc<Gate>>) -> Self {
        Self { selector: Selector::new(gates.iter().map(|gate| &gate.interest)), gates }
    }

    /// Whether a gate wants one of these messages of a request.
    #[inline]
    pub(crate) fn want_any(&mut self, request: &[u8], entries: &[Entry]) -> bool {
        !self.gates.is_empty() && self.search(request, entries)
    }

    #[inline(never)]
    fn search(&mut self, request: &[u8], entries: &[Entry]) -> bool {
        entries.iter().any(|entry| !self.selector.find(request, entry).is_empty())
    }

    /// The numbers of the gates that want a message.
    pub(crate) fn numbers_of(&mut self, request: &[u8], entry: &Entry) -> impl Iterator<Item = usize> {
        self.selector.find(request, entry).iter().copied()
    }

    /// The gates that want a message.
    #[expect(clippy::indexing_slicing, reason = "the selector numbers these gates")]
    pub(crate) fn of(&mut self, request: &[u8], entry: &Entry) -> impl Iterator<Item = &Gate> + Clone {
        self.selector.find(request, entry).iter().map(|at| &*self.gates[*at])
    }
}
