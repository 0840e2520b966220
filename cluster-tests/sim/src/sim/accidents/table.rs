//! The rows of the table of accidents.
//!
//! All nodes have the same settings, so a row says only how its victims end, in the order of their return. The row's
//! seed chooses the nodes. Two orders that differ only in the names of the nodes are therefore one row.

use std::collections::BTreeSet;
use std::fmt;

/// One accident, and the way back from it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Accident {
    pub(super) nodes: usize,
    pub(super) storage: Storage,
    /// How each victim ends, in the order of return.
    pub(super) ends: Vec<End>,
    pub(super) course: Course,
}

/// The data that each node keeps on its disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Storage {
    Memory,
    /// `--data-dir`
    Folder,
    /// `--data-dir` and `--save-on-stop`
    Save,
}

/// The end of a process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum End {
    Killed,
    /// The machine loses its power.
    Silent,
    Stopped,
}

/// The events around the accident.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Course {
    /// The victims return one after the other.
    InTurn,
    AtOnce,
    /// During the recovery, a victim ends again.
    VictimAgain(End),
    /// During the recovery, a survivor ends.
    SurvivorNext(End),
    /// Two survivors fell behind at different moments before the accident.
    Tails,
    /// Like `Tails`, but the survivor with the longer logs answers only long after the victims have returned.
    BetterLate,
}

const ENDS: [End; 3] = [End::Killed, End::Silent, End::Stopped];

impl Accident {
    /// All rows.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let mut rows = BTreeSet::new();
        for nodes in [1, 3, 5] {
            for storage in [Storage::Memory, Storage::Folder, Storage::Save] {
                let courses = plain_courses(nodes, storage).into_iter().chain(hard_courses(nodes, storage));
                rows.extend(courses.map(|(ends, course)| Self { nodes, storage, ends, course }));
            }
        }
        rows.into_iter().collect()
    }
}

/// The ends that differ with this storage. A simulated stop without a save is the same as a kill.
fn distinct_ends(storage: Storage) -> &'static [End] {
    if storage == Storage::Save { &ENDS } else { &ENDS[..2] }
}

/// Every mixture of ends, with the orders of return. Up to three victims return in every order.
fn plain_courses(nodes: usize, storage: Storage) -> Vec<(Vec<End>, Course)> {
    let mut courses = Vec::new();
    let mut orders = vec![Vec::new()];
    for victims in 1..=nodes {
        let longer =
            |order: &Vec<End>| distinct_ends(storage).iter().map(|end| [&order[..], &[*end]].concat()).collect();
        orders = orders.iter().flat_map::<Vec<_>, _>(longer).collect();
        // Without a stop, `--save-on-stop` changes nothing.
        for ends in orders.iter().filter(|ends| storage != Storage::Save || ends.contains(&End::Stopped)) {
            if victims <= 3 || is_chosen_order(ends) {
                courses.push((ends.clone(), Course::InTurn));
            }
            if victims > 1 && ends.is_sorted() {
                courses.push((ends.clone(), Course::AtOnce));
            }
        }
    }
    courses
}

/// Whether the ends are sorted, reversed, or sorted except that the first has become the last or the last the first.
fn is_chosen_order(ends: &[End]) -> bool {
    let is_sorted_from = |start: usize| ends[start..].iter().chain(&ends[..start]).is_sorted();
    ends.iter().rev().is_sorted() || [0, 1, ends.len() - 1].into_iter().any(is_sorted_from)
}

/// Second accidents, and survivors with different tails.
fn hard_courses(nodes: usize, storage: Storage) -> Vec<(Vec<End>, Course)> {
    let mut courses = Vec::new();
    for first in distinct_ends(storage).iter().copied() {
        for second in distinct_ends(storage).iter().copied() {
            if storage == Storage::Save && first != End::Stopped && second != End::Stopped {
                continue;
            }
            courses.push((vec![first; nodes / 2 + 1], Course::VictimAgain(second)));
            courses.push((vec![first; nodes], Course::VictimAgain(second)));
            if nodes > 1 {
                courses.push((vec![first; nodes / 2 + 1], Course::SurvivorNext(second)));
            }
        }
        if nodes > 1 {
            courses.extend([Course::Tails, Course::BetterLate].map(|course| (vec![first; nodes - 2], course)));
        }
    }
    courses
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Killed => "killed",
            Self::Silent => "silent",
            Self::Stopped => "stopped",
        })
    }
}

/// The name of the row, such as `3/memory/silent,silent/in-turn`.
impl fmt::Display for Accident {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let storage = match self.storage {
            Storage::Memory => "memory",
            Storage::Folder => "folder",
            Storage::Save => "save",
        };
        let ends: Vec<String> = self.ends.iter().map(End::to_string).collect();
        write!(f, "{}/{storage}/{}/", self.nodes, ends.join(","))?;
        match self.course {
            Course::InTurn => f.write_str("in-turn"),
            Course::AtOnce => f.write_str("at-once"),
            Course::VictimAgain(end) => write!(f, "victim-{end}"),
            Course::SurvivorNext(end) => write!(f, "survivor-{end}"),
            Course::Tails => f.write_str("tails"),
            Course::BetterLate => f.write_str("better-late"),
        }
    }
}
