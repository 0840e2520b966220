//! Parses and validates the first request of a call. Nothing here serves a call.

mod access;
mod definition;
mod first;
mod jobs;
mod receipt;

pub(super) use self::access::{check_access, check_author, check_group_access};
pub use self::definition::group_name;
pub(super) use self::definition::{INTEREST_BYTES_MAX, define, definition, of_options};
pub(super) use self::first::{Asked, Change, ChangeKind, Joining, of_join};
pub use self::first::{First, Weighed};
pub(super) use self::jobs::{Caller, JobsAsked, Order, OrderKind, Scan, Task, Visit, place};
pub(super) use self::receipt::Receipts;
