//! Tests of readers of a feed, one guarantee per test. Tests with random input are in `broky-shard`.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test may fail")]

mod claims;
mod crowds;
mod feed;
mod joined;
mod latest;
mod lookups;
mod relays;
mod steps;
mod thinning;
