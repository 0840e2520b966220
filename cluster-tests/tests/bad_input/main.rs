//! Clients that break the protocol, by mistake or on purpose. Each one gets a clear error, and other clients are
//! unaffected.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test may fail")]
#![expect(clippy::print_stdout, reason = "the test runner shows it when a test fails")]

mod abandoned;
mod admin;
mod batches;
mod calls;
mod floods;
mod frames;
mod framing;
mod http_api;
mod http_rules;
mod lists;
mod messages;
mod metadata;
mod mqtt;
mod opening;
mod plain;
mod resume;
mod silence;
mod small_frames;
mod victim;
