//! Shows a worker to the crate `mqtt`. The simulator uses this type too.

use broky_mqtt::{Cluster, Node, Rights, User};
use broky_proto::id::Member;
use broky_proto::time::Timestamp;
use broky_records::ShardView;
use broky_ring::map::ClusterMap;

use crate::access::MqttUser;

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
        Box::new(MqttUser::with(rights))
    }

    fn cluster(&self) -> &dyn Cluster {
        self.cluster
    }
}
