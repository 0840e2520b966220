//! A map from the producers of one vbucket to their state, optimized for a single busy producer.
//!
//! The map stores one producer *inline*: in a field of [`ProducerMap`], outside the hash table. Most vbuckets have only
//! one busy producer, so most lookups skip the table.
//!
//! That matters when consecutive messages go to different vbuckets. Each message would then read a different hash
//! table, at the cost of two CPU cache misses.

use broky_proto::id::ProducerId;
use rustc_hash::FxHashMap;

/// Number of consecutive updates in the hash table after which the next updated producer moves to the faster field
/// `inline`. Without this delay, two alternating producers would swap places on every update.
const MISSES_MAX: u8 = 16;

/// A value for each producer. The order of iteration is unspecified.
#[derive(Clone, Debug)]
pub(crate) struct ProducerMap<T> {
    inline: Option<(ProducerId, T)>,
    /// Number of updates of `others` since the last update of `inline`.
    misses: u8,
    /// Clients choose the ids, so they can make the hashes collide. That is tolerable only because a vbucket remembers
    /// at most [`PRODUCERS_MAX`](crate::dedup::PRODUCERS_MAX) producers.
    others: FxHashMap<ProducerId, T>,
}

impl<T> ProducerMap<T> {
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.others.len() + usize::from(self.inline.is_some())
    }

    #[inline]
    pub(crate) fn get(&self, id: ProducerId) -> Option<&T> {
        match &self.inline {
            Some((inline, value)) if *inline == id => Some(value),
            Some(_) | None => self.others.get(&id),
        }
    }

    /// Returns the value of a producer, to change it. May move a busy producer out of the hash table, to `inline`.
    #[inline]
    pub(crate) fn get_mut(&mut self, id: ProducerId) -> Option<&mut T> {
        if self.misses >= MISSES_MAX {
            self.move_inline(id);
        }
        match &mut self.inline {
            Some((inline, value)) if *inline == id => {
                self.misses = 0;
                Some(value)
            }
            Some(_) | None => {
                self.misses += 1;
                self.others.get_mut(&id)
            }
        }
    }

    #[cold]
    fn move_inline(&mut self, id: ProducerId) {
        self.misses = 0;
        if let Some(value) = self.others.remove(&id) {
            self.insert(id, value);
        }
    }

    /// Adds a producer that the map does not have.
    pub(crate) fn insert(&mut self, id: ProducerId, value: T) -> &mut T {
        debug_assert!(self.get(id).is_none(), "the map has producer {id:?}");
        self.others.extend(self.inline.take());
        &mut self.inline.insert((id, value)).1
    }

    pub(crate) fn remove(&mut self, id: ProducerId) -> Option<T> {
        let inline = self.inline.take_if(|(inline, _)| *inline == id);
        inline.map(|(_, value)| value).or_else(|| self.others.remove(&id))
    }

    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&mut T) -> bool) {
        self.inline.take_if(|(_, value)| !keep(value));
        self.others.retain(|_, value| keep(value));
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&ProducerId, &T)> {
        self.inline.iter().map(|(id, value)| (id, value)).chain(&self.others)
    }
}

impl<T: PartialEq> PartialEq for ProducerMap<T> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().all(|(id, value)| other.get(*id) == Some(value))
    }
}

impl<T> Default for ProducerMap<T> {
    fn default() -> Self {
        std::iter::empty().collect()
    }
}

impl<T> FromIterator<(ProducerId, T)> for ProducerMap<T> {
    fn from_iter<I: IntoIterator<Item = (ProducerId, T)>>(values: I) -> Self {
        Self { inline: None, misses: 0, others: values.into_iter().collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_producer_moves_inline_and_all_values_stay() {
        let (busy, idle) = (ProducerId(1), ProducerId(2));
        let mut map = ProducerMap::default();
        map.insert(busy, 0);
        map.insert(idle, 7);
        for _ in 0..100 {
            *map.get_mut(busy).unwrap() += 1;
        }
        assert_eq!((map.inline, map.get(idle), map.len()), (Some((busy, 100)), Some(&7), 2));
        assert_eq!((map.remove(busy), map.remove(busy), map.len()), (Some(100), None, 1));
    }
}
