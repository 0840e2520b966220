//! Shows a worker to the crate `mqtt`. The simulator uses this type too.

use broky_mqtt::{Node, Rights, User};
use broky_proto::id::Member;
use broky_proto::time::Timestamp;
use broky_records::ShardView;

use crate::access::MqttUser;
use crate::shard_view::MappedShard;

/// A worker at one moment.
pub struct ShardNode<'a> {
    /// The worker's shard.
    pub shard: MappedShard<'a>,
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
        &self.shard
    }

    fn is_alive(&self, member: Member) -> bool {
        self.shard.1.is_alive(member)
    }

    fn user(&self, rights: &Rights) -> Box<dyn User> {
        Box::new(MqttUser::with(rights))
    }
}
