//! One worker's share of the broker, without I/O: replication and delivery within the node's memory budget.
//!
//! A shard owns a vbucket when the vbucket's number modulo the number of shards equals the shard's number. It appends
//! pushed messages to an open block. When all tasks that are ready to push have run, the shard seals the block. The
//! block is committed when the high watermarks of its vbuckets have passed its messages. Then the node's readers
//! receive it. Towards other nodes, a shard leads a vbucket or follows it.
//!
//! A node can have more workers than shards. The [`Shard`] of such a worker owns no vbucket. It only hands out the pushes
//! and merges the subscriptions of the worker's connections.
//!
//! [`Shard`] consists of *components*, which hold its state. A *handler* borrows only the components that its subject
//! needs. Only the module `shard` sees all of them, and calls the handlers in order.
//!
//! A module imports only those before it in this list. `cluster-tests/sim/tests/check/walls.rs` reads the list, and checks that.
//!
//! | module | subject | component | handlers |
//! |---|---|---|---|
//! | `ids` | the ids of shards, links, requests and subscriptions | | |
//! | `budget` | the memory counters that all shards of a node share | | |
//! | `config` | the settings | | |
//! | `stats` | the counters | | |
//! | `outcome` | the result of each pushed message | | |
//! | `post` | the messages between the workers of a node | | |
//! | `outbox` | the actions for the caller | | |
//! | `route` | divides a request among shards and leaders ([`Router`]) | | |
//! | `shares` | the memory that a node reserves for users | | |
//! | `room` | the memory that a node cannot evict, and its limits | | |
//! | `cluster_view` | the cluster map, as this shard needs it | `ClusterView` | |
//! | `chores` | long work in steps | `Chores` | |
//! | `logs` | the replicas, and their uncommitted blocks | `Logs` | |
//! | `gates` | the allowances of groups that reject pushes | | |
//! | `pins` | the messages that such groups still need | `Pins` | |
//! | `readers` | subscriptions across the shards of a node | `Readers` | `Poster` |
//! | `memory` | arenas and eviction | `Memory` | `Allocator` |
//! | `feed` | appends blocks for the readers | `Turnover` | `Feeder` |
//! | `relay` | serves subscribers without an in-sync copy | `Upstreams` | `Relay`, `Fetcher`, `Switch` |
//! | `follower` | stores the blocks that leaders send | `FromLeaders` | `Follower` |
//! | `leader` | sends blocks, proposes ISR changes, and answers reads | `Leading` | `Leader` |
//! | `store` | admits pushes, and appends them to the open blocks | `Admission` | `Store` |
//! | `values` | retained values, their expiry and their eviction | `Retention` | `Retainer` |
//! | `roles` | creates, recovers and drops replicas | | `Roles` |
//! | `saved` | the records of a stopped shard | | |
//! | `copies` | the pages of a backup | | `Copies` |
//! | `shard` | the entry points | | |
//!
//! Words that this crate uses:
//!
//! - *Run*: a range of consecutive offsets of one vbucket in a block.
//! - *Replica set*: the nodes that hold copies of a vbucket.
//! - *Arena*: a large buffer that holds many blocks.
//! - *Feed*: the committed blocks of one shard, in the order in which readers see them.
//! - *Interest*: the patterns and key partitions that a subscription asks for.
//! - *Relay*: a node sends messages to a node with subscribers but without an in-sync copy.
//! - *Lineage*: one unbroken history of a vbucket. A new one begins when no copy is known to be complete.

#![deny(missing_docs)]

mod budget;
mod chores;
mod cluster_view;
mod config;
mod copies;
mod feed;
mod follower;
mod gates;
mod ids;
mod leader;
mod logs;
mod memory;
mod outbox;
mod outcome;
mod pins;
mod post;
mod readers;
mod relay;
mod roles;
mod room;
mod route;
mod saved;
mod shard;
mod shares;
mod stats;
mod store;
mod values;

pub use budget::{Budget, GroupUsage, MemoryTooSmall};
pub use config::ShardConfig;
pub use follower::{Arrivals, InboundError};
pub use gates::Gate;
pub use ids::{HistoryId, InboundId, PartId, ReaderId, SessionId, ShardId, Ticket, UpstreamId, Waits};
pub use leader::{DepartureReason, IDLE_PERIOD, LAG_MAX, LinkNotice, NOTICE_DELAY, TICK};
pub use outbox::{Frame, Outbox, Proposals};
pub use outcome::reason::Reason;
pub use outcome::{Collector, Exception, ExceptionKind, PartOutcome, Reply};
pub use pins::{GroupOffsets, Urgency};
pub use post::{Handed, Handling, Post};
pub use readers::HomeProgress;
pub use roles::recovery::{Recovered, Recovery};
pub use room::{Fill, Room};
pub use route::divide::divide;
pub use route::router::{Part, Routed, Router, Target, Whole};
pub use route::steps::PushSteps;
pub use saved::{InvalidRecords, Loaded, SavedRecord, Survey};
pub use shard::Shard;
pub use shard::saved::Loader;
pub use stats::ShardStats;
pub use store::ValueLimit;
