//! Tests the shards of a node against a model that keeps every stored message.
//!
//! The model ([`log`]) knows the message at each offset of each vbucket. Each reader ([`reader`]) has one offset per
//! vbucket, and may only move forward. It may pass a message that it was sent, a gap that it was notified of, or
//! messages that it did not ask for. Any other move is a loss or a repetition, and fails at once. The world ([`world`])
//! connects shards, readers and pushes as a node does, and takes random [`steps`].

#![expect(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing, reason = "a test may fail")]

mod across;
mod cluster;
mod copied;
mod crowds;
mod cursors;
mod eviction;
mod floods;
mod frames;
mod gates;
mod log;
mod memory;
mod model;
mod order;
mod outcomes;
mod pair;
mod pins;
mod pulls;
mod reader;
mod retries;
mod returns;
mod room;
mod router;
mod saved;
mod sizes;
mod steps;
mod values;
mod wants;
mod world;
