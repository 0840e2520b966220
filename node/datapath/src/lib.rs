//! The data path of a node: the worker threads, which move the bytes of messages between sockets and shards.
//!
//! Each worker owns a shard, which holds a subset of the vbuckets. It serves a share of the client connections
//! (`grpc`), and its shard's links to other nodes (`data`), without a lock.
//!
//! The rest of the node starts a worker with [`spawn`], and then talks to it only through messages: [`ToWorker`] and
//! [`FromWorker`].

#![deny(missing_docs)]

mod data;
mod grpc;
mod sniff;
mod task;
mod worker;

pub use task::AbortOnDrop;
pub use worker::{
    Deletion, FromWorker, GroupReport, HeldLog, Inbox, Lag, Latencies, MemberCall, MemberReport, ReaderReport,
    ToWorker, WorkerConfig, WorkerStats, group_name, spawn, vbucket_of_group,
};
