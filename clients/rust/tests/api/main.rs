//! Tests of the client's public API against fake nodes.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, clippy::expect_used, reason = "a failure here fails the test")]

mod back_pressure;
mod client;
mod cluster;
mod group;
mod group_changes;
mod proxy;
mod push;
mod request;
mod settings;
mod subscribe;
mod support;
