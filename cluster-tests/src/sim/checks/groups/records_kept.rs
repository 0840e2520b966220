//! Checks that a new coordinator finds its group's newest committed records, which are stored as retained values.

use std::collections::BTreeMap;

use broky_group::Progress;
use broky_proto::id::VBucketId;

use super::{Broken, Groups};

impl Groups {
    /// Checks that a new coordinator has loaded exactly the committed progress of its group. `found` is `None` if the
    /// coordinator found no stored group, and therefore creates a new one.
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
