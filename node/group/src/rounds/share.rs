//! The room of a group in a user's share. Such a group competes only with the values and the other groups of that share.
//!
//! The gates of a share's *rivals* get equal parts of its free room. Each group with `reject` is a rival, except for a queue
//! without recent pushes. So idle queues do not slow a busy one.

use broky_proto::planted::Bug;
use serde::{Deserialize, Serialize};

/// A user's share at one node.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ShareRoom {
    /// The number in the [`UserId`](broky_proto::id::UserId) of the share's user.
    pub user: u64,
    /// The size to which the share may grow now.
    pub limit_bytes: usize,
    /// The memory of its groups, and of its values that are not evictable.
    pub used_bytes: usize,
}

/// The share of a group, at the node of its coordinator.
#[derive(Clone, Copy, Debug)]
pub struct GroupShare<'a> {
    /// The name of the share's user.
    pub name: &'a str,
    /// The size of the share in the access file.
    pub bytes_max: usize,
    /// The present state of the share.
    pub room: ShareRoom,
    /// The group's own part of [`ShareRoom::used_bytes`].
    pub own_bytes: usize,
}

impl ShareRoom {
    /// The size to which a group may grow that now counts with `own_bytes`.
    #[must_use]
    pub fn left_for(self, own_bytes: usize) -> usize {
        if Bug::BacklogTakesShare.is_planted() {
            return self.limit_bytes;
        }
        self.limit_bytes.saturating_sub(self.used_bytes.saturating_sub(own_bytes))
    }
}
