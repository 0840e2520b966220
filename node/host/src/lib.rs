//! Connects the pure crates of a node with each other.
//!
//! [`worker::Core`] joins a shard with its router, its waiting requests and its owners of records.
//!
//! `group`, `mqtt` and `records` import neither `shard` nor `ring`. They state their needs as traits, and this crate
//! implements those traits. It is pure too, so the simulator runs it without compiling a node.

#![deny(missing_docs)]

pub mod group;
pub mod mqtt;
pub mod permission;
pub mod shard_view;
pub mod topology;
pub mod worker;
