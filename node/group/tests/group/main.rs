//! Tests of a group through its public interface: claims by topic, and a random run against a model.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, clippy::print_stdout, reason = "a test may fail")]

mod attempts;
mod backlog;
mod bad_input;
mod changes;
mod coordinator;
mod fair;
mod gaps;
mod limit;
mod model;
mod parked;
mod recalls;
mod records;
mod scheduled;
mod settling;
mod sharing;
mod steps;
mod store;
mod take_over;
mod workers;
mod world;
