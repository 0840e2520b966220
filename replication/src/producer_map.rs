//! A map from the producers of one vbucket to their state, optimized for a single busy producer.
//!
//! The map stores one producer *inline*: in a field of [`ProducerMap`], outside the hash table. Most vbuckets have only
//! one busy producer, so most lookups skip the table.
//!
//! That matters when consecutive messages go to different vbuckets. Each message would then read a different hash
//! table, at the cost of two CPU cache misses.

use std::ops::Range;

use broky_proto::id::{Offset, ProducerId};

use crate::pages::Pages;
use crate::producer::{Producer, ProducerState};

/// Number of consecutive updates in the hash table after which the next updated producer moves to the faster field
/// `inline`. Without this delay, two alternating producers would swap places on every update.
const MISSES_MAX: u8 = 16;

/// The producers that have stored messages.
#[derive(Clone, Default, Debug)]
pub(crate) struct ProducerMap {
    inline: Option<(ProducerId, Producer)>,
    /// Number of updates of `others` since the last update of `inline`.
    misses: u8,
    others: Pages<Producer>,
    /// The sum of [`Producer::heap_bytes`] in `others`.
    heap_bytes: usize,
}

impl ProducerMap {
    pub(crate) fn len(&self) -> usize {
        self.others.len() + usize::from(self.inline.is_some())
    }

    /// The memory without the inline producer, which is part of each replica.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.others.bytes() + self.heap_bytes
    }

    #[inline]
    pub(crate) fn get(&self, id: ProducerId) -> Option<&Producer> {
        match &self.inline {
            Some((inline, known)) if *inline == id => Some(known),
            Some(_) | None => self.others.get(id).map(|(known, _)| known),
        }
    }

    /// Calls `change` with the state of a producer. May move a busy producer out of the hash table, to `inline`.
    #[inline(always)]
    pub(crate) fn change<T>(&mut self, id: ProducerId, change: impl FnOnce(&mut Producer) -> T) -> Option<T> {
        if self.misses >= MISSES_MAX {
            self.move_inline(id);
        }
        if let Some((_, known)) = self.inline.as_mut().filter(|(inline, _)| *inline == id) {
            self.misses = 0;
            return Some(change(known));
        }
        self.misses += 1;
        self.others.change(id, |known| {
            let before = known.heap_bytes();
            let result = change(known);
            self.heap_bytes += known.heap_bytes() - before;
            result
        })
    }

    #[cold]
    fn move_inline(&mut self, id: ProducerId) {
        self.misses = 0;
        if let Some(known) = self.remove(id) {
            self.insert(id, known);
        }
    }

    /// Adds a producer that the map does not have.
    pub(crate) fn insert(&mut self, id: ProducerId, known: Producer) {
        debug_assert!(self.get(id).is_none(), "the map has producer {id:?}");
        self.rest_if_below(Offset(u64::MAX));
        self.inline = Some((id, known));
    }

    /// Moves the inline producer to the others, if its latest message lies below this offset.
    pub(crate) fn rest_if_below(&mut self, below: Offset) {
        if let Some((id, known)) = self.inline.take_if(|(_, known)| known.used < below) {
            self.heap_bytes += known.heap_bytes();
            self.others.insert(id, known.used, known);
        }
    }

    pub(crate) fn remove(&mut self, id: ProducerId) -> Option<Producer> {
        let inline = self.inline.take_if(|(inline, _)| *inline == id);
        let other = || self.others.remove(id).inspect(|known| self.heap_bytes -= known.heap_bytes());
        inline.map(|(_, known)| known).or_else(other)
    }

    /// Removes the producers that have a message from this offset on.
    pub(crate) fn take_from(&mut self, from: Offset) -> Vec<(ProducerId, Producer)> {
        let mut taken: Vec<_> = self.others.take_from(from).into_iter().map(|(_, id, known)| (id, known)).collect();
        self.heap_bytes -= taken.iter().map(|(_, known)| known.heap_bytes()).sum::<usize>();
        taken.extend(self.inline.take_if(|(_, known)| known.used >= from));
        taken
    }

    /// See [`Pages::forget_below`].
    pub(crate) fn forget_below(&mut self, below: Offset) -> bool {
        self.others.forget_below(below, |known| self.heap_bytes -= known.heap_bytes())
    }

    /// The producers whose latest messages have these offsets, in the order of these messages.
    pub(crate) fn within(&self, offsets: Range<Offset>) -> Vec<ProducerState> {
        let inline = self.inline.iter().filter(|(_, known)| offsets.contains(&known.used));
        let mut states: Vec<_> = inline.map(|(id, known)| known.state(*id)).collect();
        states.extend(self.others.within(offsets).map(|(_, id, known)| known.state(id)));
        states.sort_unstable_by_key(|state| (state.used, state.id));
        states
    }

    /// See [`Pages::end_of`].
    pub(crate) fn end_of(&self, from: Offset, count: usize) -> Option<Offset> {
        self.others.end_of(from, count)
    }

    /// See [`Pages::start_of_newest`].
    pub(crate) fn start_of_newest(&self, count: usize) -> Offset {
        self.others.start_of_newest(count)
    }
}
