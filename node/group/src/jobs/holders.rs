//! Finds the job that holds a name.
//!
//! One hash table would rehash all names whenever it doubles. So the names are in many small tables, and the index splits or
//! merges one of them at a time (linear hashing). A sorted map would compare twenty names in each search.
//!
//! Users choose the names, so the hashes have random seeds. No decision depends on the order of the entries.

use std::hash::BuildHasher as _;

use foldhash::HashMap;
use foldhash::quality::RandomState;

use super::Job;
use crate::pool::Key;

/// The bounds for the average number of names in a table.
const AVERAGE_MIN: usize = 64;
const AVERAGE_MAX: usize = 192;

type Table = HashMap<Box<[u8]>, Key<Job>>;

#[derive(Default)]
pub(super) struct Holders {
    /// Empty until the first name.
    tables: Vec<Table>,
    /// Chooses the table of a name.
    hasher: RandomState,
    len: usize,
}

impl Holders {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, name: &[u8]) -> Option<Key<Job>> {
        self.tables.get(number_of(name, &self.hasher, self.tables.len()))?.get(name).copied()
    }

    /// Returns the earlier holder.
    pub(super) fn insert(&mut self, name: &[u8], key: Key<Job>) -> Option<Key<Job>> {
        if self.len >= self.tables.len() * AVERAGE_MAX {
            self.split();
        }
        let earlier = self.table_of(name).insert(name.into(), key);
        self.len += usize::from(earlier.is_none());
        earlier
    }

    /// Removes a name that has a holder.
    pub(super) fn remove(&mut self, name: &[u8]) {
        let holder = self.table_of(name).remove(name);
        assert!(holder.is_some(), "the name {name:?} has no holder");
        self.len -= 1;
        if self.len < (self.tables.len() - 1) * AVERAGE_MIN {
            for (name, key) in self.tables.pop().into_iter().flatten() {
                self.table_of(&name).insert(name, key);
            }
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], Key<Job>)> {
        self.tables.iter().flatten().map(|(name, key)| (&**name, *key))
    }

    pub(super) fn into_drops(self) -> impl Iterator<Item = ()> {
        self.tables.into_iter().flatten().map(drop)
    }

    /// Adds a table. Its names come from the table whose number lacks the highest bit.
    fn split(&mut self) {
        let new = self.tables.len();
        let mut table = Table::default();
        if let Some(source) = self.tables.get_mut(new - (new + 1).next_power_of_two() / 2) {
            table.reserve(AVERAGE_MAX);
            table.extend(source.extract_if(|name, _| number_of(name, &self.hasher, new + 1) == new));
        }
        self.tables.push(table);
    }

    fn table_of(&mut self, name: &[u8]) -> &mut Table {
        let number = number_of(name, &self.hasher, self.tables.len());
        self.tables.get_mut(number).unwrap_or_else(|| unreachable!("the index has no table {number}"))
    }
}

/// The table of a name, among this many tables.
#[expect(clippy::cast_possible_truncation, reason = "only the low bits of the hash count")]
fn number_of(name: &[u8], hasher: &RandomState, tables: usize) -> usize {
    if tables <= 1 {
        return 0;
    }
    let span = tables.next_power_of_two();
    let number = hasher.hash_one(name) as usize & (span - 1);
    if number < tables { number } else { number - span / 2 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::Pool;

    #[test]
    fn tables_stay_small_and_keep_each_name() {
        for count in [2_000_u32, 20_000] {
            let mut pool = Pool::default();
            let named: Vec<_> = (0..count).map(|number| (number.to_string(), pool.insert(()).cast())).collect();
            let mut holders = Holders::default();
            named.iter().for_each(|(name, key)| assert_eq!(holders.insert(name.as_bytes(), *key), None));
            assert!(holders.tables.iter().all(|table| table.len() < 4 * AVERAGE_MAX));
            for (name, key) in named {
                assert_eq!(holders.get(name.as_bytes()), Some(key));
                holders.remove(name.as_bytes());
                assert_eq!(holders.get(name.as_bytes()), None);
            }
            assert_eq!(holders.tables.len(), 1);
        }
    }
}
