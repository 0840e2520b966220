//! Tests of a group through its public interface: claims by topic, and a random run against a model.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, clippy::print_stdout, reason = "a test may fail")]

mod bad_input;
mod coordinator;
mod gaps;
mod model;
mod settling;
mod sharing;
mod take_over;
mod world;
