//! A new coordinator finds the newest committed records of its group among the retained values.

use std::collections::BTreeMap;

use broky_group::Progress;
use broky_proto::id::VBucketId;

use super::{Broken, Groups};

impl Groups {
    /// Checks that the positions that a new coordinator has found are the committed positions. `found` is `None` if the
    /// coordinator found no roster (the record of options and members), and so creates the group.
    pub(in crate::sim) fn check_found(
        &self,
        group: usize,
        found: Option<&BTreeMap<VBucketId, Progress>>,
    ) -> Result<(), Broken> {
        let facts = &self.0[group];
        let is_same = match found {
            Some(found) => facts.has_begun && *found == facts.stored,
            None => !facts.has_begun,
        };
        if is_same {
            return Ok(());
        }
        Err(("records are kept", format!("group {group}: found {found:?}, committed are {:?}", facts.stored)))
    }
}
