//! Generations: the successive raft groups of a cluster, and what a process does when it meets another one.
//!
//! Each re-founding ([`crate::majority`]) begins a generation, with a random id. Map versions compare only within one
//! generation, or from an ancestor to its descendant. Two generations of which neither continues the other are a *split*.
//!
//! **Invariant:** a process with copies changes its generation only if the founder has asked it. So no process ends, or drops a
//! copy, on the word of a generation that knew nothing of it. A process whose copies its own generation has replaced needs no
//! asking ([`ClusterMap::has_released`](crate::map::ClusterMap::has_released)).
//!
//! A generation's ancestry never changes. So it is no part of the replicated state, whose stored bytes have a fixed
//! layout. Nodes store it and send it beside that state.

use std::fmt;

use broky_proto::id::{ClusterId, Lineage, Offset};
use broky_proto::planted::Bug;
use serde::{Deserialize, Serialize};

use crate::level::Level;
use crate::lineage::{first_offset, lineage_base};
use crate::member::LogIndex;

/// An ancestry has at most this many generations. A process with copies is never more than one behind a founder that asks it.
const GENERATIONS_MAX: usize = 16;

/// The random id of a generation, and of its raft group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct GenerationId(pub [u8; 16]);

/// The numbers with which a generation begins. They are 0 for the first one, and for one from before [`Level::GENERATIONS`].
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Founding {
    /// The generation.
    pub id: GenerationId,
    /// Its map versions, epochs and incarnations begin here.
    pub index: LogIndex,
    /// The first lineage of all its vbuckets.
    pub lineage: Lineage,
    /// The first lineage of a new cluster, by the latest clock among the founders so far.
    pub period: Lineage,
    /// The distance of each lineage's first offset from the start of its stretch: see [`crate::lineage`].
    pub phase: u64,
    /// The cluster's level at the founding. Below [`Level::GENERATIONS`], `phase` is not used.
    pub level: Level,
}

/// A generation and its ancestors, the newest first.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Ancestry(Vec<Founding>);

/// The facts about a process that decide between two generations of one cluster.
#[derive(Clone, Copy, Debug)]
pub struct Standpoint<'a> {
    /// Its generation.
    pub ancestry: &'a Ancestry,
    /// The successors of that generation whose founders have asked it.
    pub consents: &'a [Founding],
    /// Whether it is registered, or has a saved file. Otherwise it has only a control log.
    pub has_copies: bool,
    /// Whether it is in contact with a raft leader.
    pub has_leader: bool,
}

/// The relation of a process to another one of the same cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Relation {
    /// Both are in one generation.
    Same,
    /// This process moves to the generation of the other one.
    Follow,
    /// The other process moves to this one's generation.
    Followed,
    /// Both stay, and keep their copies, until an operator chooses.
    Split,
}

impl Ancestry {
    /// A generation whose ancestors are unknown, or which has none.
    #[must_use]
    pub fn of(id: GenerationId) -> Self {
        Self(vec![Founding { id, ..Founding::default() }])
    }

    /// The ancestry of a generation that replaces this one.
    #[must_use]
    pub fn child(&self, founding: Founding) -> Self {
        Self(std::iter::once(founding).chain(self.0.iter().copied()).take(GENERATIONS_MAX).collect())
    }

    /// The founding of the generation itself.
    #[must_use]
    pub fn newest(&self) -> Founding {
        self.0.first().copied().unwrap_or_default()
    }

    /// The id of the generation itself.
    #[must_use]
    pub fn id(&self) -> GenerationId {
        self.newest().id
    }

    /// Whether `id` is this generation or one of its ancestors.
    #[must_use]
    pub fn contains(&self, id: GenerationId) -> bool {
        self.0.iter().any(|founding| founding.id == id)
    }

    /// The first index after an ancestor: that of the generation that has replaced it.
    pub(crate) fn end_of(&self, ancestor: GenerationId) -> Option<LogIndex> {
        self.0.iter().zip(self.0.iter().skip(1)).find(|(_, parent)| parent.id == ancestor).map(|(child, _)| child.index)
    }

    /// The offset of the first message of a lineage.
    #[must_use]
    pub fn first_offset(&self, cluster: ClusterId, lineage: Lineage) -> Offset {
        match self.0.iter().find(|founding| founding.level >= Level::GENERATIONS && founding.lineage <= lineage) {
            Some(founding) => Offset(lineage_base(lineage).0.saturating_add(founding.phase)),
            None => first_offset(cluster, lineage),
        }
    }
}

impl Standpoint<'_> {
    /// The relation of this process to `other`. The other process gets the mirrored result.
    #[must_use]
    pub fn relation_to(&self, other: &Self) -> Relation {
        let rank = |it: &Self| (it.ancestry.newest().index, it.ancestry.id());
        if self.ancestry.id() == other.ancestry.id() {
            return Relation::Same;
        }
        match (self.may_follow(other), other.may_follow(self)) {
            (true, true) if rank(self) < rank(other) => Relation::Follow,
            (true, false) => Relation::Follow,
            (_, true) => Relation::Followed,
            (false, false) => Relation::Split,
        }
    }

    fn may_follow(&self, other: &Self) -> bool {
        if self.consents.iter().any(|consent| other.ancestry.contains(consent.id)) {
            return true;
        }
        if self.has_leader || self.ancestry.contains(other.ancestry.id()) {
            return false;
        }
        // A deliberate bug that tests the simulation: a process with copies follows a generation that has not asked it.
        !self.has_copies || Bug::FollowUnasked.is_planted() && other.has_leader
    }
}

impl fmt::Display for GenerationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for GenerationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn founding(id: u8) -> Founding {
        Founding { id: GenerationId([id; 16]), index: LogIndex(id.into()), ..Founding::default() }
    }

    /// Every standpoint in a family of a root, its two children, and a grandchild.
    fn for_each_pair(check: impl Fn(&Standpoint<'_>, &Standpoint<'_>)) {
        let root = Ancestry::of(founding(1).id);
        let family =
            [root.child(founding(2)), root.child(founding(3)), root.child(founding(2)).child(founding(4)), root];
        let consent = [founding(2)];
        let mut all = Vec::new();
        for ancestry in &family {
            for bits in 0..8 {
                let has_consented = bits & 4 != 0 && ancestry.id() == founding(1).id;
                let consents = if has_consented { &consent[..] } else { &[] };
                all.push(Standpoint { ancestry, consents, has_copies: bits & 1 != 0, has_leader: bits & 2 != 0 });
            }
        }
        all.iter().for_each(|one| all.iter().for_each(|other| check(one, other)));
    }

    #[test]
    fn both_processes_find_the_same_relation() {
        for_each_pair(|one, other| {
            let mirrored = match one.relation_to(other) {
                Relation::Follow => Relation::Followed,
                Relation::Followed => Relation::Follow,
                same @ (Relation::Same | Relation::Split) => same,
            };
            assert_eq!(other.relation_to(one), mirrored, "{one:?} {other:?}");
        });
    }

    #[test]
    fn process_with_copies_follows_exactly_the_descendants_of_its_consent() {
        for_each_pair(|one, other| {
            let is_asked = !one.consents.is_empty() && other.ancestry.contains(founding(2).id);
            assert!(!one.has_copies || (one.relation_to(other) == Relation::Follow) == is_asked, "{one:?} {other:?}");
        });
    }

    #[test]
    fn lineage_keeps_the_first_offset_of_the_generation_that_began_it() {
        let cluster = ClusterId([1; 16]);
        let begin = |id, lineage, phase, level| Founding { lineage: Lineage(lineage), phase, level, ..founding(id) };
        let mixed = Ancestry::of(founding(1).id).child(begin(2, 10, 5, Level(0)));
        let ancestry = mixed.child(begin(3, 20, 6, Level::GENERATIONS)).child(begin(4, 30, 7, Level::GENERATIONS));
        let phase = |lineage| ancestry.first_offset(cluster, Lineage(lineage)).since(lineage_base(Lineage(lineage)));
        assert_eq!([0, 10, 20, 29, 30, 31].map(phase), [0, 0, 6, 6, 7, 7]);
    }
}
