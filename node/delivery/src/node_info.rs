//! The facts about a node that clients receive in confirmations and heartbeats.

use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::id::{ClusterId, Incarnation, MapVersion, Offset, VBucketCount};
use broky_proto::v1::{self, ErrorCode};
use bytes::Bytes;

use crate::live::{Stretch, frame_with_cursors};

/// Settings of a [`crate::Delivery`], fixed at its start.
#[derive(Clone, Debug)]
pub struct DeliveryConfig {
    /// The cluster's id. Confirmations carry it, and resume positions must match it.
    pub cluster: ClusterId,
    /// The offset at which all vbuckets of the cluster began. No message has had a lower one.
    pub first_offset: Offset,
    /// The incarnation of this process. Clients receive it in the confirmation of a subscription.
    pub incarnation: Incarnation,
    /// Number of vbuckets in the cluster.
    pub vbuckets: VBucketCount,
    /// The number of this shard. It carries the vbuckets whose number, modulo `shards`, equals this number.
    pub shard: u16,
    /// Number of shards of each node.
    pub shards: u16,
    /// How often heartbeats carry the cursors (next offsets) of a reader that has caught up: once per this many bytes
    /// of new blocks. These cursors advance the client's resume position while no message matches its subscription.
    pub cursor_interval_bytes: u64,
}

#[derive(Debug)]
pub(crate) struct NodeInfo {
    pub(crate) config: DeliveryConfig,
    pub(crate) map_version: MapVersion,
    /// The framed heartbeat without cursors (positions of the reader).
    pub(crate) heartbeat: Bytes,
}

impl NodeInfo {
    pub(crate) fn new(config: DeliveryConfig) -> Self {
        let mut info = Self { config, map_version: MapVersion(0), heartbeat: Bytes::new() };
        info.set_map_version(MapVersion(0));
        info
    }

    pub(crate) fn set_map_version(&mut self, version: MapVersion) {
        self.map_version = version;
        let heartbeat = Some(v1::Heartbeat { map_version: version.0 });
        self.heartbeat = frame::encode(&v1::Delivery { heartbeat, ..v1::Delivery::default() });
    }

    pub(crate) fn confirmation(&self, gaps: Vec<v1::Gap>, cursors: Vec<v1::Cursor>) -> Bytes {
        let confirmed = Some(v1::Confirmed {
            cluster_id: self.config.cluster.0.to_vec().into(),
            map_version: self.map_version.0,
            vbuckets: u32::from(self.config.vbuckets.get()),
            node_incarnation: self.config.incarnation.0,
            wants_progress: true,
            knows_latest: true,
            knows_packed: true,
        });
        frame::encode(&v1::Delivery { gaps, cursors, confirmed, ..v1::Delivery::default() })
    }

    /// The confirmation of a live subscription to all vbuckets. Only here, `confirmed` comes before the cursors. That lets the
    /// subscription's home join the parts without decoding them.
    pub(crate) fn live_confirmation(&self, stretches: &[Stretch]) -> Bytes {
        let confirmed = self.confirmation(Vec::new(), Vec::new()).slice(frame::PREFIX_LEN..);
        frame_with_cursors(&confirmed, stretches)
    }

    /// Checks that a resume position is from this cluster.
    pub(crate) fn check_cluster(&self, resume: &v1::Resume) -> Result<(), Refusal> {
        if ClusterId::from_bytes(&resume.cluster_id) == Some(self.config.cluster) {
            return Ok(());
        }
        let reason = format!("the position is not of this cluster, {}", self.config.cluster);
        Err(Refusal::new(ErrorCode::ForeignCluster, reason))
    }
}
