//! Answers the questions of a coordinator about its simulated node. No node has a data directory.

use broky_group::{Clock, Demands, Group, GroupName, GroupShare, Host, Options, Patterns, Step};
use broky_host::group::{NodePatterns, share_of};
use broky_host::shard_view::MappedShard;
use broky_proto::id::{ClusterId, MapVersion, Offset, VBucketCount, VBucketId};
use broky_records::{Lead, NodeRoom, ShardView, Value, WorkerAddress};
use bytes::Bytes;

use super::observer::Observer;
use crate::sim::desk;

pub(super) struct SimHost<'a> {
    pub(super) clock: Clock,
    pub(super) shard: SimShard<'a>,
    pub(super) demands: &'a mut Demands,
    pub(super) observer: Observer<'a>,
}

/// A shard, as its groups see it.
pub(super) struct SimShard<'a> {
    pub(super) real: MappedShard<'a>,
    /// Whether the node reports the memory of the desk. Filling the smallest real budget would take ten times the work.
    pub(super) is_small: bool,
}

impl Host for SimHost<'_> {
    fn clock(&self) -> Clock {
        self.clock
    }

    fn shard(&self) -> &dyn ShardView {
        &self.shard
    }

    fn share_of(&self, group: &GroupName) -> Option<GroupShare<'_>> {
        share_of(self.shard.real.0, group)
    }

    fn patterns(&self) -> &dyn Patterns {
        &NodePatterns
    }

    fn lost_groups(&self) -> Vec<GroupName> {
        Vec::new()
    }

    fn lost_options(&self, _: &GroupName) -> Option<Options> {
        None
    }

    fn change_demands(&mut self, change: &mut dyn FnMut(&mut Demands)) {
        change(self.demands);
    }

    fn observe(&mut self, name: &GroupName, step: Step<'_>, group: &Group) {
        self.observer.observe(name, step, group);
    }
}

impl ShardView for SimShard<'_> {
    fn room(&self) -> NodeRoom {
        let real = self.real.room();
        if self.is_small {
            NodeRoom { memory_bytes: desk::MEMORY_BYTES, share_bytes: desk::MEMORY_BYTES / 3, ..real }
        } else {
            real
        }
    }

    fn cluster(&self) -> ClusterId {
        self.real.cluster()
    }

    fn vbuckets(&self) -> VBucketCount {
        self.real.vbuckets()
    }

    fn map_version(&self) -> MapVersion {
        self.real.map_version()
    }

    fn me(&self) -> WorkerAddress {
        self.real.me()
    }

    fn leader(&self, vbucket: VBucketId) -> Option<Lead> {
        self.real.leader(vbucket)
    }

    fn log_end(&self, vbucket: VBucketId) -> Offset {
        self.real.log_end(vbucket)
    }

    fn readable_end(&self, vbucket: VBucketId) -> Offset {
        self.real.readable_end(vbucket)
    }

    fn values<'a>(&'a self, vbucket: VBucketId, prefix: &'a [u8]) -> Box<dyn Iterator<Item = Value<'a>> + 'a> {
        self.real.values(vbucket, prefix)
    }

    fn value(&self, vbucket: VBucketId, key_partition: Bytes, key: Bytes) -> Option<&Bytes> {
        self.real.value(vbucket, key_partition, key)
    }
}
