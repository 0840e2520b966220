//! One replica of one vbucket, without I/O: the bounds of its log, its role as leader or follower, the epochs in the
//! log, and the producers of the messages.
//!
//! A replica decides *whether* a message is stored, at *which offset*, and *when* it is committed. It sees offsets
//! only, not the bytes of messages: the shard keeps these in blocks.
//!
//! The module [`link`] decides about the links to followers: their windows, their time-outs, and which followers lag.

#![deny(missing_docs)]

mod dedup;
mod epoch;
mod follower;
mod leader;
pub mod link;
mod log;
mod order;
mod pages;
mod producer;
mod producer_map;
mod recovery;
mod replica;
mod retry_keys;
mod strangers;
mod window;

pub use dedup::{Dedup, DedupBytes, DedupPart, Verdict};
pub use epoch::EpochHistory;
pub use follower::{AcceptError, AttachError, Attachment, Following, LogSummary};
pub use leader::{Isr, Leader, Proposal};
pub use log::Log;
pub use order::ProducerOrder;
pub use producer::{ProducerState, SequenceRun};
pub use recovery::Survey;
pub use replica::{Append, Replica, Role};
pub use retry_keys::RetryKey;
pub use window::retry_window_step;
