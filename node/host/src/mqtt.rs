//! Shows a worker to the crate `mqtt`.

use broky_mqtt::{Cluster, Node, Rights, User};
use broky_proto::id::{Member, UserId};
use broky_proto::time::Timestamp;
use broky_records::ShardView;
use broky_ring::map::ClusterMap;

use crate::permission::Permission;

/// A worker at one moment.
pub struct ShardNode<'a> {
    /// The worker's shard.
    pub shard: &'a dyn ShardView,
    /// The worker's cluster map.
    pub map: &'a ClusterMap,
    /// The facts of the whole node.
    pub cluster: &'a dyn Cluster,
    /// The monotonic clock.
    pub now: Timestamp,
    /// Reads the cluster clock.
    pub cluster_ns: &'a dyn Fn() -> i64,
}

/// The user of a stored session, made of its [`Rights`]. It has no name, and only reads.
struct Reader {
    subscribe: Permission,
    groups: Permission,
}

impl Node for ShardNode<'_> {
    fn now(&self) -> Timestamp {
        self.now
    }

    fn cluster_ns(&self) -> i64 {
        (self.cluster_ns)()
    }

    fn shard(&self) -> &dyn ShardView {
        self.shard
    }

    fn is_alive(&self, member: Member) -> bool {
        self.map.is_alive(member)
    }

    fn user(&self, rights: &Rights) -> Box<dyn User> {
        // An invalid list allows nothing.
        let parse = |texts| Permission::of_texts(texts).unwrap_or_default();
        Box::new(Reader { subscribe: parse(&rights.subscribe), groups: parse(&rights.groups) })
    }

    fn cluster(&self) -> &dyn Cluster {
        self.cluster
    }
}

impl User for Reader {
    fn identity(&self) -> (UserId, &str) {
        (UserId::default(), "")
    }

    fn may_push(&self, _: &[u8]) -> bool {
        false
    }

    fn may_subscribe(&self, pattern: &[u8]) -> bool {
        self.subscribe.allows_pattern(pattern)
    }

    fn may_join(&self, group: &str) -> bool {
        self.groups.allows(group.as_bytes())
    }

    fn has_topic_rules(&self) -> bool {
        self.subscribe.has_topic_rules()
    }

    fn may_read_some(&self, filter: &str) -> bool {
        self.subscribe.may_allow_part(filter)
    }

    fn may_read_all(&self, filter: &str) -> bool {
        self.subscribe.allows_filter(filter)
    }

    fn rights(&self) -> Rights {
        Rights { subscribe: self.subscribe.to_texts(), groups: self.groups.to_texts() }
    }
}
