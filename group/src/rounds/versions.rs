//! Decides which records the groups of a node may store, from the answers of the other nodes.
//!
//! Any node can become a group's coordinator, so a group may store only records that all nodes read.

use super::Answer;
use crate::record::TABLE_VERSION;

/// The kinds of records that the cluster reads. No field becomes false again, because such records may exist by then.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Versions {
    /// Whether all living nodes know backlogs. Broky 0.2 answers no round.
    pub knows_backlogs: bool,
    /// Whether all nodes read tables of positions. A dead node may return with an older version.
    pub knows_tables: bool,
}

impl Versions {
    /// Applies the first answer of each living node, as far as it has answered. The cluster has `nodes` nodes, dead ones included.
    pub fn handle_answers(&mut self, living: &[Option<&Answer>], nodes: usize) {
        let current = living.iter().flatten().filter(|answer| answer.records_version >= TABLE_VERSION);
        self.knows_backlogs |= !living.is_empty() && living.iter().all(Option::is_some);
        self.knows_tables |= !living.is_empty() && current.count() == nodes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rounds::NodeRoom;

    #[test]
    fn tables_wait_for_silent_old_and_dead_nodes() {
        let room = NodeRoom { memory_bytes: 0, share_bytes: 0, used_bytes: 0, backlogs: 0 };
        let [old, new] =
            [0, TABLE_VERSION].map(|records_version| Answer { admitted: [].into(), room, records_version });
        let mut versions = Versions::default();
        for (living, knows_backlogs, knows_tables) in [
            (vec![], false, false),
            (vec![Some(&new), None], false, false),
            (vec![Some(&new), Some(&old)], true, false),
            (vec![Some(&new)], true, false),
            (vec![Some(&new), Some(&new)], true, true),
            (vec![Some(&new), None], true, true),
        ] {
            versions.handle_answers(&living, 2);
            assert_eq!(versions, Versions { knows_backlogs, knows_tables }, "{living:?}");
        }
    }
}
