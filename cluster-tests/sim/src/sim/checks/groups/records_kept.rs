//! Checks that a new coordinator finds its group's newest committed records, which are stored as retained values.

use super::{Broken, Groups, Stored};

impl Groups {
    /// Checks that a new coordinator has loaded exactly the committed records of its group.
    pub(in crate::sim) fn check_found(&self, group: usize, found: &Stored) -> Result<(), Broken> {
        let committed = &self.0[group].stored;
        if found == committed {
            return Ok(());
        }
        Err(("records are kept", format!("group {group}: found {found:?}, committed are {committed:?}")))
    }
}
