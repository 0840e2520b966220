//! The interests of one relay. A relay can have a million of them, so no operation visits them all.

use std::collections::BTreeMap;
use std::collections::hash_map::Entry;

use rustc_hash::FxHashMap;

use crate::blocks::BlockSeq;
use crate::interest::{InterestId, Interests};
use crate::pattern::Pattern;

#[derive(Default, Debug)]
pub(crate) struct Asked {
    /// By the relay's number for the interest. Each entry is one user of its interest.
    by_name: BTreeMap<u64, InterestId>,
    /// The number of names of each interest.
    counts: FxHashMap<InterestId, u32>,
    /// The feed has matched the blocks from this one on with all these interests.
    pub(crate) since: BlockSeq,
}

impl Asked {
    #[inline]
    pub(crate) fn contains(&self, interest: InterestId) -> bool {
        self.counts.contains_key(&interest)
    }

    /// The patterns of all interests.
    pub(crate) fn patterns<'a>(&'a self, interests: &'a Interests) -> impl Iterator<Item = &'a Pattern> + Clone {
        self.by_name.values().flat_map(|id| &interests.at(*id).key.patterns)
    }

    /// Adds an interest under an unused name. `since` is the first block that the feed has matched with it.
    pub(crate) fn insert(&mut self, name: u64, interest: InterestId, since: BlockSeq) {
        self.by_name.insert(name, interest);
        *self.counts.entry(interest).or_default() += 1;
        self.since = self.since.max(since);
    }

    pub(crate) fn remove(&mut self, name: u64) -> Option<InterestId> {
        let interest = self.by_name.remove(&name)?;
        let Entry::Occupied(mut count) = self.counts.entry(interest) else { unreachable!("{interest:?} has a name") };
        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
        }
        Some(interest)
    }

    /// Removes any one name, and returns its interest.
    pub(crate) fn pop(&mut self) -> Option<InterestId> {
        self.remove(*self.by_name.keys().next()?)
    }
}
