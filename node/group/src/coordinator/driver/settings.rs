//! The limits of a coordinator's groups, and their defaults for a node's memory.

use std::time::Duration;

use broky_proto::limits::MESSAGE_BYTES_MAX;

use crate::limit::{MESSAGE_BYTES_HELD_MAX, MESSAGES_HELD_MAX};

/// The memory of a running group without positions and messages, and that of its subscription at each shard.
const GROUP_BYTES: usize = 4 << 10;
const PART_BYTES: usize = 1 << 10;
/// The usual memory of the positions of an idle group.
const POSITIONS_BYTES: usize = 3 << 10;

/// The limits of a coordinator's groups.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Settings {
    /// After this time without members, a group counts as abandoned. It stays, and has a problem.
    pub idle_max: Duration,
    /// The limit of a backlog without the option `backlog_max`.
    pub backlog_bytes_max: usize,
    /// The most bytes that the members of a group hold. Responses are copies, which the node's budget does not count.
    pub outstanding_bytes_max: usize,
    /// When this many messages of a group are unsaved, the group saves them at once.
    pub unsaved_messages_max: usize,
    /// One push of records has at most this many bytes, unless it has only one record.
    pub request_bytes_max: usize,
    /// The largest message that a caller may enqueue.
    pub message_bytes_max: usize,
    /// The memory of a running group without positions and messages.
    pub group_bytes: usize,
    /// The most groups that run at the coordinator. The limit for records stops new groups earlier, so this one matters after a
    /// failover.
    pub groups_max: usize,
    /// The most groups that read old messages at a time after they have opened their subscriptions. At least one.
    pub catching_up_max: usize,
    /// One turn loads, queues, expires, moves or frees about this many jobs of a group. At least 1. A higher number makes the
    /// worker's other clients wait longer.
    pub step_jobs: usize,
}

impl Settings {
    /// The settings for a node with `memory_bytes`, of which each shard has `shard_bytes`.
    #[must_use]
    pub fn new(memory_bytes: usize, shard_bytes: usize, idle_max: Duration) -> Self {
        let shards = memory_bytes / shard_bytes;
        Self {
            idle_max,
            backlog_bytes_max: memory_bytes / 4,
            outstanding_bytes_max: MESSAGE_BYTES_HELD_MAX.min(shard_bytes / 4),
            unsaved_messages_max: MESSAGES_HELD_MAX,
            request_bytes_max: 1 << 20,
            message_bytes_max: MESSAGE_BYTES_MAX,
            group_bytes: group_bytes(shards),
            groups_max: groups_max(shards, shard_bytes),
            catching_up_max: 256,
            step_jobs: 256,
        }
    }
}

/// The memory of a running group without positions and messages, at a node with this many shards.
fn group_bytes(shards: usize) -> usize {
    GROUP_BYTES + shards * PART_BYTES
}

/// How many idle groups fill half of a shard's memory.
fn groups_max(shards: usize, shard_bytes: usize) -> usize {
    shard_bytes / 2 / (group_bytes(shards) + POSITIONS_BYTES)
}
