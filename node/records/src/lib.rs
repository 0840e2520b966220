//! State that survives the death of its node, kept in *records*: retained values in one vbucket.
//!
//! The *owner* of some records is a consumer group, or a host of MQTT sessions. It runs at the worker that leads their
//! vbucket, and only for one leader epoch:
//!
//! 1. It waits until the records of its predecessor are readable, and loads them ([`Loader`], [`Partition`]).
//! 2. It reads messages from subscriptions ([`scan_frame`]).
//! 3. It stores its changes in batches ([`Writer`]).
//!
//! An owner sees its worker through [`ShardView`], and asks a *driver* to carry out [`Action`]s. The node and the simulator
//! each have one driver for all owners. [`broky_proto::system`] has the keys.
//!
//! **Invariant:** the shard rejects the records of an old epoch. So a deposed owner stores nothing, and the next one finds
//! whole batches, followed by a part of at most one more.

#![deny(missing_docs)]

mod contract;
mod frame;
mod paged;
mod partition;
mod writer;

pub use contract::{Action, Lead, NodeRoom, Route, ShardView, Value, WorkerAddress};
pub use frame::scan_frame;
pub use paged::PagedSlab;
pub use partition::{Loader, Partition};
pub use writer::{Backoff, Writer, check_committed};
