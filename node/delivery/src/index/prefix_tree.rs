//! A radix tree of byte strings. It finds all entries that are a prefix of a given text.
//!
//! One walk from the root finds them all. The walk ends as soon as the text differs from all entries. Most keys without
//! a match already differ in their first byte. A walk never takes more steps than the text has bytes.
//!
//! A tree node is called a *knot*. It keeps its values in a *slot*.
//!
//! **Invariant:** every knot except the root has values, or at least two children. So the tree has fewer than two knots
//! per entry. The depth of an entry is at most its length in bytes.

use super::text_map::Slot;

/// A radix tree that maps byte strings to collections of values (*slots*).
#[derive(Debug)]
pub(super) struct PrefixTree<T> {
    root: Knot<T>,
}

#[derive(Debug)]
struct Knot<T> {
    /// The bytes that this tree node adds to the text of its parent. Only the root adds none.
    label: Box<[u8]>,
    slot: Option<T>,
    /// The children, each with the first byte of its label. Ascending by that byte.
    below: Vec<(u8, Box<Knot<T>>)>,
}

impl<T: Slot> PrefixTree<T> {
    /// Calls `visit` for each stored prefix of `text`, shortest first. `visit` gets the values of the prefix, and the
    /// part of `text` after the prefix.
    pub(super) fn visit_prefixes_of<'a>(&self, mut text: &'a [u8], mut visit: impl FnMut(&T, &'a [u8])) {
        let mut knot = &self.root;
        loop {
            if let Some(slot) = &knot.slot {
                visit(slot, text);
            }
            let Some(below) = text.first().and_then(|first| knot.get(*first)) else { return };
            let Some(rest) = text.strip_prefix(&*below.label) else { return };
            (knot, text) = (below, rest);
        }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.root.is_hollow()
    }

    /// The values under this text. For a new text, creates an empty entry, to which the caller must add a value.
    pub(super) fn get_or_default(&mut self, mut text: &[u8]) -> &mut T {
        let mut knot = &mut self.root;
        while let Some(first) = text.first() {
            let below = knot.get_or_insert(*first, text);
            let shared = below.label.iter().zip(text).take_while(|(left, right)| left == right).count();
            if shared < below.label.len() {
                below.split(shared);
            }
            (_, text) = text.split_at(shared);
            knot = below;
        }
        knot.slot.get_or_insert_default()
    }

    /// Calls `remove` with the values under this text, and drops the entry if none is left. Returns the result of
    /// `remove`, or false if there is no entry.
    pub(super) fn edit(&mut self, text: &[u8], remove: impl FnOnce(&mut T) -> bool) -> bool {
        self.root.edit(text, remove)
    }

    /// Panics when an invariant is broken. Calls `check` with each slot.
    pub(super) fn check_invariants(&self, mut check: impl FnMut(&T)) {
        let mut knots = vec![&self.root];
        while let Some(knot) = knots.pop() {
            assert!(knot.below.is_sorted_by(|left, right| left.0 < right.0), "knots out of order");
            if let Some(slot) = &knot.slot {
                assert!(!slot.is_empty(), "an empty slot is kept");
                check(slot);
            }
            for (first, below) in &knot.below {
                assert_eq!(below.label.first(), Some(first), "a knot is under another byte");
                assert!(below.slot.is_some() || below.below.len() > 1, "a knot without a slot does not branch");
                knots.push(below);
            }
        }
    }
}

impl<T> Default for PrefixTree<T> {
    fn default() -> Self {
        Self { root: Knot::new(&[]) }
    }
}

impl<T> Knot<T> {
    fn new(label: &[u8]) -> Self {
        Self { label: label.into(), slot: None, below: Vec::new() }
    }

    fn get(&self, first: u8) -> Option<&Self> {
        let at = self.position(first).ok()?;
        self.below.get(at).map(|(_, below)| &**below)
    }

    /// Returns the child whose label begins with `first`. If there is none, creates a child with the label `label`.
    #[expect(clippy::indexing_slicing, reason = "there is a knot at the position where one was found or inserted")]
    fn get_or_insert(&mut self, first: u8, label: &[u8]) -> &mut Self {
        let at = self.position(first).unwrap_or_else(|at| {
            self.below.insert(at, (first, Box::new(Self::new(label))));
            at
        });
        &mut self.below[at].1
    }

    /// Splits this tree node after `at` bytes of its label. The node's values, its children and the rest of its label
    /// move to a new child. Does nothing if `at` is the length of the label.
    fn split(&mut self, at: usize) {
        let (upper, lower) = self.label.split_at(at);
        let Some(&first) = lower.first() else { return };
        let lower = Self { label: lower.into(), slot: self.slot.take(), below: std::mem::take(&mut self.below) };
        self.label = upper.into();
        self.below = vec![(first, Box::new(lower))];
    }

    /// Merges this tree node with its child, if the node has no values and only one child.
    fn join(&mut self) {
        if self.slot.is_some() || self.below.len() != 1 {
            return;
        }
        let Some((_, lower)) = self.below.pop() else { return };
        let label = [&*self.label, &lower.label].concat();
        *self = Self { label: label.into(), ..*lower };
    }

    fn is_hollow(&self) -> bool {
        self.slot.is_none() && self.below.is_empty()
    }

    fn position(&self, first: u8) -> Result<usize, usize> {
        self.below.binary_search_by_key(&first, |(first, _)| *first)
    }
}

impl<T: Slot> Knot<T> {
    /// Implements [`PrefixTree::edit`]. The recursion is at most as deep as `text` is long. On the way back, it removes
    /// tree nodes that have no values and fewer than two children.
    fn edit(&mut self, text: &[u8], remove: impl FnOnce(&mut T) -> bool) -> bool {
        let Some(first) = text.first() else {
            let is_removed = self.slot.as_mut().is_some_and(remove);
            self.slot.take_if(|slot| slot.is_empty());
            return is_removed;
        };
        let Ok(at) = self.position(*first) else { return false };
        let Some((_, below)) = self.below.get_mut(at) else { return false };
        let Some(rest) = text.strip_prefix(&*below.label) else { return false };
        let is_removed = below.edit(rest, remove);
        if below.is_hollow() {
            self.below.remove(at);
            if self.below.len() < self.below.capacity() / 4 {
                self.below.shrink_to(self.below.len() * 2);
            }
        } else {
            below.join();
        }
        is_removed
    }
}
