//! Property tests of placement and of the cluster state.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "a failure here fails the test")]

mod model;
mod placement;
mod state;
