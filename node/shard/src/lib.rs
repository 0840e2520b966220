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
//! Five modules have entry points of [`Shard`] that combine several subjects:
//!
//! - `push` stores, seals, commits and delivers messages.
//! - `links` handles the replication links and the periodic tick.
//! - `roles` applies the cluster map, which decides whether the shard leads or follows a vbucket.
//! - `values` updates the retained values, and announces those that expire.
//! - `saved` carries the replicas over a planned stop.
//!
//! Each folder has one subject. A *handler* borrows only those components of the shard that its subject needs.
//!
//! - `route` divides a request among the node's shards, and then among the leaders of its vbuckets ([`Router`]).
//! - `store` appends messages to the open blocks (handler `Store`).
//! - `commit` holds the sealed blocks until they are committed.
//! - `leader` sends blocks to followers, brings followers up to date, and proposes ISR changes (handler `Leader`).
//! - `follower` stores the blocks that leaders send (handler `Follower`).
//! - `read` answers reads at the leader, after its followers have confirmed the lead.
//! - `relay` serves subscribers whose node has no in-sync copy of a vbucket.
//! - `readers` merges the parts that a subscription has at several shards.
//! - `post` connects the workers of one node.
//! - `memory` keeps the memory budget.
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
mod ids;
mod leader;
mod logs;
mod memory;
mod outbox;
mod outcome;
mod post;
mod readers;
mod relay;
mod roles;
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
pub use ids::{HistoryId, InboundId, PartId, ReaderId, SessionId, ShardId, Ticket, UpstreamId, Waits};
pub use leader::{DepartureReason, IDLE_PERIOD, LAG_MAX, LinkNotice, NOTICE_DELAY, TICK};
pub use outbox::{Frame, Outbox, Proposals};
pub use outcome::reason::Reason;
pub use outcome::{Collector, Exception, ExceptionKind, PartOutcome, Reply};
pub use post::{Handed, Handling, Post};
pub use readers::HomeProgress;
pub use roles::recovery::{Recovered, Recovery};
pub use route::divide::divide;
pub use route::router::{Part, Routed, Router, Target, Whole};
pub use route::steps::PushSteps;
pub use saved::{InvalidRecords, Loaded, Loader, SavedRecord, Survey};
pub use shard::Shard;
pub use stats::ShardStats;
pub use store::ValueLimit;
pub use store::gates::Gate;
