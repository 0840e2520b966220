//! The steps of a group that need several components. A handler has no state, and its signature shows the components
//! that it borrows.
//!
//! [`Lifecycle`] carries out the transitions and exits of jobs. The other handlers translate their inputs into these.

pub(crate) mod deliveries;
pub(crate) mod enqueue;
pub(crate) mod leases;
mod lifecycle;
pub(crate) mod membership;
pub(crate) mod names;
pub(crate) mod reading;
pub(crate) mod removals;
pub(crate) mod settlements;
pub(crate) mod take_over;
pub(crate) mod timeouts;

pub(crate) use self::lifecycle::Lifecycle;
