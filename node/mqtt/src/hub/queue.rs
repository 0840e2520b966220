//! The waiting messages of sessions. A hub has one copy and at most one record of a message, for all its queues.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::codec::{Header, Options, PacketId, QoS};
use crate::driver::Ticket;
use crate::message::Message;
use crate::records::{Changes, Lane, Number};
use crate::table::{Key, Table, trim};

/// The memory of an entry, with the spare room of its queue.
const ENTRY_BYTES: usize = 48;
/// A search for expired messages visits the whole queue, so the next one waits this long.
const SEARCH_PAUSE_NS: i64 = 1_000_000_000;

#[derive(Default)]
pub(super) struct Pool {
    messages: Table<'m', Pooled>,
    /// The weight of all messages and entries, and its part that stored bodies make up.
    pub(super) bytes: usize,
    pub(super) body_bytes: usize,
}

pub(super) struct Pooled {
    pub(super) message: Arc<Message>,
    pub(super) number: Number,
    pub(super) keeper: Keeper,
    entries: usize,
}

/// The place in which a message survives its hub.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Keeper {
    None,
    Record,
    /// The consumer group that has delivered it on this call.
    Group(Ticket),
}

/// A message for one session. It must return to [`Pool::release`].
pub(super) struct Entry {
    key: Key<'m'>,
    pub(super) header: Header,
}

#[derive(Default)]
pub(super) struct Queue {
    entries: VecDeque<Entry>,
    pub(super) bytes: usize,
    /// From this time on the cluster clock, a search for expired messages is due.
    expires_ns: Option<i64>,
}

impl Pool {
    /// The caller must make at least one entry.
    pub(super) fn insert(&mut self, message: Arc<Message>, number: Number, keeper: Keeper) -> Key<'m'> {
        self.bytes += message.heap_bytes() + body_bytes(&message);
        self.body_bytes += body_bytes(&message);
        self.messages.insert(|_| Pooled { message, number, keeper, entries: 0 })
    }

    pub(super) fn entry(&mut self, key: Key<'m'>, header: Header) -> Entry {
        self.messages[key].entries += 1;
        self.bytes += header.cost();
        Entry { key, header }
    }

    pub(super) fn of(&self, entry: &Entry) -> &Pooled {
        &self.messages[entry.key]
    }

    /// The share of an entry in the limits of its session.
    pub(super) fn cost(&self, entry: &Entry) -> usize {
        self.of(entry).message.cost() + entry.header.cost()
    }

    pub(super) fn release(&mut self, Entry { key, header }: Entry, changes: &mut Changes) {
        self.bytes -= header.cost();
        self.messages[key].entries -= 1;
        if self.messages[key].entries == 0 {
            let Pooled { message, number, keeper, .. } = self.messages.remove(key);
            self.bytes -= message.heap_bytes() + body_bytes(&message);
            self.body_bytes -= body_bytes(&message);
            changes.released.extend(message.reference());
            if keeper == Keeper::Record {
                changes.remove_message(number);
            }
        }
    }

    pub(super) fn entries(&self) -> usize {
        self.messages.values().map(|pooled| pooled.entries).sum()
    }
}

fn body_bytes(message: &Message) -> usize {
    message.reference().map_or(0, |_| message.cost())
}

impl Queue {
    pub(super) fn push(&mut self, pool: &Pool, entry: Entry) {
        self.insert(pool, self.entries.len(), entry);
    }

    pub(super) fn insert(&mut self, pool: &Pool, index: usize, entry: Entry) {
        self.bytes += pool.cost(&entry);
        if let Some(at) = pool.of(&entry).message.expires_ns {
            self.expires_ns = Some(self.expires_ns.map_or(at, |known| known.min(at)));
        }
        self.entries.insert(index, entry);
    }

    pub(super) fn pop(&mut self, pool: &Pool) -> Option<Entry> {
        let entry = self.entries.pop_front()?;
        self.bytes -= pool.cost(&entry);
        Some(entry)
    }

    pub(super) fn extract(&mut self, pool: &Pool, is_meant: impl Fn(&Entry) -> bool) -> Vec<Entry> {
        let mut taken = Vec::new();
        for entry in std::mem::take(self).entries {
            if is_meant(&entry) { taken.push(entry) } else { self.push(pool, entry) }
        }
        taken
    }

    pub(super) fn extract_expired(&mut self, pool: &Pool, cluster_ns: impl Fn() -> i64) -> Vec<Entry> {
        let Some(now) = self.expires_ns.and_then(|at| Some(cluster_ns()).filter(|now| at < *now)) else {
            return Vec::new();
        };
        let taken = self.extract(pool, |entry| pool.of(entry).message.expires_ns.is_some_and(|at| at < now));
        self.expires_ns = self.expires_ns.map(|at| at.max(now.saturating_add(SEARCH_PAUSE_NS)));
        taken
    }

    pub(super) fn entries(&self) -> &VecDeque<Entry> {
        &self.entries
    }

    pub(super) fn trim(&mut self) {
        trim(&mut self.entries);
    }
}

impl Header {
    /// One copy for all matching filters of a session, with the highest QoS and all identifiers (3.3.4-2, 3.3.4-4).
    pub(super) fn merge<'a>(
        message: &Message,
        lane: Lane,
        filters: impl Iterator<Item = &'a Options> + Clone,
    ) -> Option<Self> {
        Some(Self {
            qos: filters.clone().map(|options| options.qos).max()?.min(message.qos),
            retain: message.retain
                && (lane == Lane::Values || filters.clone().any(|options| options.retain_as_published)),
            is_repeat: false,
            id: PacketId(0),
            identifiers: filters.filter_map(|options| options.identifier).collect(),
        })
    }

    pub(super) fn is_acknowledged(&self) -> bool {
        self.qos > QoS::AtMostOnce
    }

    pub(super) fn cost(&self) -> usize {
        ENTRY_BYTES + 4 * self.identifiers.len()
    }
}
