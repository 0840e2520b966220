//! Finds the filters that match a topic. A filter can have thousands of levels, so nothing here recurses.

use std::collections::BTreeMap;

use super::SessionKey;
use crate::codec::Options;
use crate::table::{Key, Table};
use crate::topic::is_hidden;

type LevelKey = Key<'t'>;

pub(super) struct Tree {
    levels: Table<'t', Level>,
    root: LevelKey,
    /// The levels that a search has reached, and those of its next step.
    scratch: [Vec<LevelKey>; 2],
}

#[derive(Default)]
struct Level {
    children: BTreeMap<Box<[u8]>, LevelKey>,
    /// The children `+` and `#` once more, for the search.
    any: Option<LevelKey>,
    rest: Option<LevelKey>,
    /// The sessions with a filter that ends here.
    sessions: BTreeMap<SessionKey, Options>,
}

impl Tree {
    pub(super) fn new() -> Self {
        let mut levels = Table::default();
        Self { root: levels.insert(|_| Level::default()), levels, scratch: Default::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.levels[self.root].children.is_empty()
    }

    /// Returns the number of new levels.
    pub(super) fn insert(&mut self, filter: &str, session: SessionKey, options: Options) -> usize {
        let before = self.levels.len();
        let mut at = self.root;
        for name in filter.split('/').map(str::as_bytes) {
            at = self.levels[at].children.get(name).copied().unwrap_or_else(|| {
                let child = self.levels.insert(|_| Level::default());
                self.levels[at].set_child(name, Some(child));
                child
            });
        }
        self.levels[at].sessions.insert(session, options);
        self.levels.len() - before
    }

    /// Returns the number of removed levels.
    pub(super) fn remove(&mut self, filter: &str, session: SessionKey) -> usize {
        let before = self.levels.len();
        let mut at = self.root;
        let mut path = Vec::new();
        for name in filter.split('/').map(str::as_bytes) {
            path.push((at, name));
            at = *self.levels[at].children.get(name).unwrap_or_else(|| unreachable!("the tree lacks {filter}"));
        }
        self.levels[at].sessions.remove(&session);
        while self.levels[at].sessions.is_empty()
            && self.levels[at].children.is_empty()
            && let Some((parent, name)) = path.pop()
        {
            self.levels.remove(at);
            self.levels[parent].set_child(name, None);
            at = parent;
        }
        before - self.levels.len()
    }

    /// Replaces `found` with one entry for each matching filter, sorted by session.
    pub(super) fn find(&mut self, topic: &[u8], found: &mut Vec<(SessionKey, Options)>) {
        let Self { levels, root, scratch: [reached, next] } = self;
        let sessions = |at: LevelKey| levels[at].sessions.iter().map(|(key, options)| (*key, *options));
        found.clear();
        reached.push(*root);
        let mut takes_wildcards = !is_hidden(topic);
        for name in topic.split(|byte| *byte == b'/') {
            for level in reached.drain(..).map(|at| &levels[at]) {
                next.extend(level.children.get(name).filter(|_| name != b"+"));
                if takes_wildcards {
                    next.extend(level.any);
                    level.rest.into_iter().for_each(|rest| found.extend(sessions(rest)));
                }
            }
            takes_wildcards = true;
            std::mem::swap(reached, next);
        }
        for at in reached.drain(..) {
            found.extend(sessions(at));
            found.extend(levels[at].rest.into_iter().flat_map(sessions).filter(|(_, options)| !options.skips_parent));
        }
        found.sort_by_key(|(key, _)| *key);
    }
}

impl Level {
    fn set_child(&mut self, name: &[u8], child: Option<LevelKey>) {
        match child {
            Some(child) => self.children.insert(name.into(), child),
            None => self.children.remove(name),
        };
        match name {
            b"+" => self.any = child,
            b"#" => self.rest = child,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::codec::{QoS, Retained};
    use crate::topic::matches;

    proptest! {
        #[test]
        fn tree_agrees_with_single_filters(
            filters in prop::collection::vec((r"((a|\$a|\+|)/){0,3}(a|b|\+|#)", any::<bool>()), 0..30),
            topic in r"((a|\$a|b|)/){0,3}(a|b|)",
        ) {
            let mut tree = Tree::new();
            let mut keys = Table::<'s', ()>::default();
            let mut all = Vec::new();
            for (filter, skips_parent) in filters {
                let options = Options {
                    qos: QoS::AtMostOnce,
                    no_local: false,
                    retain_as_published: false,
                    retained: Retained::Never,
                    identifier: None,
                    skips_parent,
                };
                let key = keys.insert(drop);
                tree.insert(&filter, key, options);
                all.push((key, options, filter));
            }
            while !all.is_empty() {
                let mut found = Vec::new();
                tree.find(topic.as_bytes(), &mut found);
                let wanted = all.iter().filter(|(_, options, filter)| matches(filter, options, topic.as_bytes()));
                prop_assert_eq!(found, wanted.map(|(key, options, _)| (*key, *options)).collect::<Vec<_>>());
                let (key, _, filter) = all.remove(0);
                tree.remove(&filter, key);
            }
            prop_assert_eq!(tree.levels.len(), 1);
        }
    }
}
