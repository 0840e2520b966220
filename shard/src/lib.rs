//! One core's share of the broker, without I/O: replication and delivery under one memory budget.
//!
//! A shard owns a vbucket when the vbucket's number modulo the number of shards equals the shard's number. It appends
//! pushed messages to an open block ([`open_block`]). When all tasks that are ready to push have run, the shard seals
//! the block. The block is committed when the high watermarks of its vbuckets have passed its messages. Then the node's
//! readers receive it, on all shards.
//!
//! Towards other nodes, a shard leads a vbucket ([`leading`], [`catch_up`], [`isr`]) or follows it ([`following`]). The
//! cluster map decides which ([`roles`]).
//!
//! Words that this crate uses:
//!
//! - *Run*: a range of consecutive offsets of one vbucket in a block.
//! - *Replica set*: the nodes that hold copies of a vbucket ([`writers`]).
//! - *Arena*: a large buffer that holds many blocks ([`arena`]).
//! - *Feed*: the committed blocks of one shard, in the order in which readers see them.
//! - *Interest*: the patterns and key partitions that a subscription asks for.
//! - *Relay*: a node sends messages to a node with subscribers but without an in-sync copy ([`upstream`],
//!   [`downstream`]).
//! - *Lineage*: one unbroken history of a vbucket. A new one begins when all copies are lost.

#![deny(missing_docs)]

mod cluster_view;
mod commit;
mod config;
mod follower;
mod leader;
mod memory;
mod outbox;
mod post;
mod relay;
mod roles;
mod route;
mod shard;
mod store;

pub use config::{ConfigError, ShardConfig, ShardId};
pub use follower::InboundError;
pub use leader::NOTICE_DELAY;
pub use leader::followers::LAG_MAX;
pub use leader::isr::{IDLE_PERIOD, TICK};
pub use outbox::{Frame, HistoryId, InboundId, Outbox, Proposals, Reply, SessionId, Ticket, UpstreamId, Waits};
pub use post::{Post, Posts};
pub use route::router::{Part, PartId, RequestOutcome, Routed, Router, Target, Whole};
pub use shard::{Shard, ShardStats};
pub use store::outcome::{Collector, Exception, ExceptionKind, PartOutcome};
pub use store::push::{ValueLimit, shards_of};
