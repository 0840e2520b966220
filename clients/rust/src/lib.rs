//! The Rust client of broky: a clustered, in-memory push/subscribe broker.
//!
//! [`Client::connect`] returns a handle that is cheap to clone.
//!
//! - Push: [`Client::producer`] opens pipelined, deduplicated push streams to the leaders. [`Producer::push`] appends
//!   the message to the open batch for its leader, and returns a [`Ticket`] for the outcome. After a reconnect the
//!   producer resends every message that has no answer.
//! - Subscribe: [`Client::subscribe`] returns a [`Subscription`], a `Stream` of [`Event`]s.
//!   [`Subscription::next_batch`] is faster. After a reconnect the subscription resumes at its position. Messages that
//!   the cluster no longer holds are reported as a [`Gap`].
//! - Run jobs: [`Client::enqueue`] gives a job to a queue, with a name or a schedule. [`Client::work`] runs a handler for the
//!   jobs of a queue.
//! - Share work: [`Client::group`] joins a consumer group. A [`GroupMember`] receives a share of the messages, and
//!   settles each of them. [`Client::create_group`], [`Client::update_group`] and [`Client::seek_group`] manage groups.
//!   [`Client::jobs`] lists, retries and deletes their jobs.
//! - Keep state: [`Client::value`] and [`Client::set_value`] read and write retained values. [`Client::lock`] takes a lock.
//! - Ask another program: [`Client::request`] sends a request and waits for the reply. [`Client::reply`] sends the
//!   reply.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use broky_client::{Client, Message, SubscribeOptions};
//!
//! let client = Client::connect(["127.0.0.1:7400"]).await?;
//! let mut orders = client.subscribe(SubscribeOptions::new(["orders.*"])).await?;
//!
//! let producer = client.producer()?;
//! producer.send(Message::new("orders.eu", "one chair")).await?;
//!
//! while let Some(batch) = orders.next_batch().await {
//!     for message in batch?.messages() {
//!         println!("{:?}", message.payload());
//!     }
//! #   break;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Every timeout of the client accepts `Duration::MAX`. The client shortens it to 30 years, or 49 days for a request.
//!
//! A *vbucket* is a partition of the message log, as in Kafka: it has one leader, and it keeps the order of its
//! messages. The client needs a tokio runtime with I/O and time enabled. The main modules are `producer` (batching and
//! resending), `subscription` (deliveries and positions), `group` (members and settlements) and `request` (requests and
//! replies). `message` and `encode` hold pushed messages and their encoding, and `topology` the cluster map. `stream`
//! opens and reopens streams, and `transport` makes HTTP/2 connections and gRPC calls.

#![deny(missing_docs)]

mod backoff;
mod builder;
mod client;
mod copies;
mod encode;
mod group;
mod lock;
mod message;
mod name;
mod producer;
mod request;
mod stream;
mod subscription;
mod sync;
mod timeout;
mod topology;
mod transport;
mod values;

pub use broky_net::tls::{ClientTls, TlsError};
pub use broky_net::token::{TokenFile, TokenFileError};
pub use broky_proto::id::{ClusterId, Epoch, Lineage, MapVersion, Offset, VBucketId};
pub use broky_proto::resume::TokenError;
pub use broky_proto::v1::{Acks, ErrorCode, GapReason};
pub use builder::ClientBuilder;
pub use client::Client;
#[doc(hidden)]
pub use group::membership;
pub use group::{
    Cancellation, Enqueue, EnqueueError, EnqueueOutcome, Enqueued, GroupBuilder, GroupChangeBuilder, GroupChangeError,
    GroupChanged, GroupDefinition, GroupError, GroupEvent, GroupMember, GroupMessage, GroupMode, GroupSeek, GroupStart,
    HandlerError, InvalidJobId, Job, JobCounts, JobId, JobPage, JobState, Jobs, Resend, Schedule, Taken, TakenJob,
    Task, Verdict, WhenFull, Work,
};
pub use lock::{Lock, LockBuilder, LockError};
pub use message::{AsMessage, Message, MessageRef};
#[doc(hidden)]
pub use producer::pure as pure_producer;
pub use producer::{
    FlushSummary, OnBacklogFull, Position, Producer, ProducerOptions, PushError, PushNumbers, Receipt, Ticket,
};
pub use request::{ReplyError, Request, RequestError};
pub use subscription::{
    Batch, Event, Gap, Loss, MessageView, OnSlow, Opener, Outage, Received, ResumeToken, Start, SubscribeError,
    SubscribeOptions, Subscription, SubscriptionStats,
};
pub use topology::{Topology, TopologyError, TopologyNode, TopologyWatch};
#[doc(hidden)]
pub use transport::ON_SOCKET;
pub use transport::{Attempt, CallError, ConnectError, InvalidToken};
