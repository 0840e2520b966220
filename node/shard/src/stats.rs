//! The counters of a shard.

use broky_proto::id::NodeId;

/// Counters of a shard since its start.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ShardStats {
    /// Messages that producers pushed and this shard stored.
    pub pushed_messages: u64,
    /// The part of `pushed_messages` that broky itself has written: records, events, and removals of values.
    pub own_messages: u64,
    /// Messages that this shard copied from leaders, as a follower.
    pub replicated_messages: u64,
    /// Messages that other nodes relayed for subscriptions at this node. Also counts messages that the shard copies
    /// from its own log, so that readers can switch from a relay to that log.
    pub relayed_messages: u64,
    /// Pushed messages that were not stored again, because an earlier attempt had stored them.
    pub duplicate_messages: u64,
    /// Pushed messages that this shard rejected.
    pub rejected_messages: u64,
    /// The part of `rejected_messages` that a group's [`crate::Gate`] rejected, because the group's backlog was full.
    pub backlog_full_messages: u64,
    /// The part of `rejected_messages` that did not fit into the node's room for the records of groups.
    pub records_full_messages: u64,
    /// The part of `rejected_messages` that did not fit into the node's room for values.
    pub values_full_messages: u64,
    /// The follower whose room has caused the latest of these two kinds of rejection. `None` for this node.
    pub full_follower: Option<NodeId>,
    /// How often this shard has declined or stopped to copy a vbucket, because the node has no room for its values.
    pub declined_copies: u64,
    /// The part of `rejected_messages` that did not fit into a user's limit for values.
    pub quota_full_messages: u64,
    /// Values that this shard has evicted as their leader.
    pub evicted_values: u64,
    /// The sum of the ages at which these values were evicted.
    pub evicted_value_ages_ms: u64,
    /// Blocks that this shard has committed, as leader or follower. A block that commits in parts adds one per part.
    pub blocks: u64,
    /// Bytes of the committed blocks that `blocks` counts.
    pub block_bytes: u64,
    /// Messages evicted from memory to stay within the budget.
    pub evicted_messages: u64,
    /// The part of `rejected_messages` whose new producer or retry key had no room.
    pub retries_full_messages: u64,
    /// The producers and retry keys that the shard has forgotten after their retry window.
    pub forgotten_producers: u64,
    /// Requests that have waited for room on the link to a follower.
    pub held_requests: u64,
}

impl ShardStats {
    /// The stored messages without broky's own.
    #[must_use]
    pub fn messages_of_clients(&self) -> u64 {
        self.pushed_messages - self.own_messages
    }
}
