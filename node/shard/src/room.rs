//! The *room* of a node: the memory that it cannot evict, and the limits of that memory.
//!
//! Nodes can differ in their size, and with more nodes than copies also in their fill. So followers report their room, and a
//! leader admits a value only if each copy has room for it.
//!
//! A report is soon outdated, because all leaders fill the follower at once. But their values also reach the leader's own node.
//! So the leader adds the changes of its own node since the report. That is exact when each node holds each vbucket.

use broky_delivery::Retained;
use broky_proto::data_v1;

use crate::budget::GroupUsage;
use crate::config::ShardConfig;

/// The use and the limit of one part of a node's memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fill {
    /// The memory in use. It can exceed the limit, because copies and lowered limits remove nothing.
    pub used_bytes: usize,
    /// Above this memory, leaders reject growth.
    pub max_bytes: usize,
}

/// The memory of a node that eviction cannot free.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Room {
    /// The values outside shares, without the evictable ones.
    pub values: Fill,
    /// The groups and MQTT sessions outside shares.
    pub groups: Fill,
    /// Both, and the shares. This limit matters only while another part exceeds its own.
    pub kept: Fill,
}

/// A follower's latest report, and the room of the leader's node when it arrived.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Report {
    pub(crate) follower: Room,
    pub(crate) leader: Room,
}

impl Fill {
    /// The bytes that still fit.
    #[must_use]
    pub fn free_bytes(self) -> usize {
        self.max_bytes.saturating_sub(self.used_bytes)
    }
}

impl Room {
    /// The room of this node, without this shard's uncommitted values. Takes O(shards + shares).
    pub(crate) fn of(config: &ShardConfig, retained: &Retained, group_heap_bytes: usize) -> Self {
        let ShardConfig { memory, shard, .. } = config;
        let value_bytes = retained.value_bytes() + memory.sum_of_others(*shard).value_bytes;
        let own = GroupUsage { bytes: retained.common_group_bytes(group_heap_bytes), backlogs: 0 };
        let group_bytes = memory.group_usage(*shard, own).bytes;
        let in_shares: usize = retained.shares().iter().map(|share| share.used_bytes()).sum();
        Self {
            values: Fill { used_bytes: value_bytes, max_bytes: memory.retained_bytes_max() },
            groups: Fill { used_bytes: group_bytes, max_bytes: memory.group_bytes_max() },
            kept: Fill { used_bytes: value_bytes + group_bytes + in_shares, max_bytes: memory.kept_bytes_max() },
        }
    }

    pub(crate) fn decode(room: data_v1::Room) -> Self {
        // No sum overflows with the figures of a faulty follower.
        let size = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX).min(usize::MAX / 4);
        let fill = |used, max| Fill { used_bytes: size(used), max_bytes: size(max) };
        Self {
            values: fill(room.value_bytes, room.value_bytes_max),
            groups: fill(room.group_bytes, room.group_bytes_max),
            kept: fill(room.kept_bytes, room.kept_bytes_max),
        }
    }

    pub(crate) fn encode(&self, config: &ShardConfig) -> data_v1::Room {
        data_v1::Room {
            lacks_retry_room: config.memory.retries().is_full(),
            value_bytes: self.values.used_bytes as u64,
            value_bytes_max: self.values.max_bytes as u64,
            group_bytes: self.groups.used_bytes as u64,
            group_bytes_max: self.groups.max_bytes as u64,
            kept_bytes: self.kept.used_bytes as u64,
            kept_bytes_max: self.kept.max_bytes as u64,
        }
    }

    /// The memory that backlogs and MQTT sessions may fill: two thirds of the room that values leave to groups, and always enough
    /// to work. Small backlogs grow into the last third, and a restarted follower must be able to copy those too.
    #[must_use]
    pub fn backlog_share_bytes(&self) -> usize {
        let Fill { used_bytes, max_bytes } = self.groups;
        (used_bytes + self.kept.free_bytes()).clamp(max_bytes / 8, max_bytes) * 2 / 3
    }
}

impl Report {
    /// The present room of the follower, when the leader's node has the room `own`.
    pub(crate) fn estimate(&self, own: &Room) -> Room {
        let part = |of: fn(&Room) -> Fill| {
            let Fill { used_bytes, max_bytes } = of(&self.follower);
            Fill {
                used_bytes: (used_bytes + of(own).used_bytes).saturating_sub(of(&self.leader).used_bytes),
                max_bytes,
            }
        };
        Room { values: part(|it| it.values), groups: part(|it| it.groups), kept: part(|it| it.kept) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn margin_of_small_backlogs_fits_beside_the_values() {
        let share_bytes = |value_bytes| {
            let values = Fill { used_bytes: value_bytes, max_bytes: 120 };
            let groups = Fill { used_bytes: 50, max_bytes: 240 };
            Room { values, groups, kept: Fill { used_bytes: value_bytes + 50, max_bytes: 300 } }.backlog_share_bytes()
        };
        assert_eq!([0, 60, 120].map(share_bytes), [160, 160, 120]);
    }
}
