//! Tests of the history checker.
//!
//! The checker must name the fault in histories with exactly one fault, and find nothing in correct histories. When a
//! test changes one thing in a correct history, the checker must reject it.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test may fail")]

mod files;
mod fixtures;
mod properties;
mod sources;
mod unusable;
mod walls;
