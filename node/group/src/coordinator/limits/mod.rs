//! Sets the limits of a group from the memory of the nodes, and explains its problems.

mod problems;
mod room;

pub(super) use self::problems::{Facts, Problems, is_rejecting, why_full};
pub(super) use self::room::{GroupRoom, Heap, backlog_bytes_max, can_run, check_backlog_max, check_share, heap_bytes};
