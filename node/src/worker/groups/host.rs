//! Answers the questions of a coordinator about its node.

use broky_control::ClusterTime;
use broky_group::{Clock, Demands, GroupName, GroupShare, Host, Options, Patterns, Zones, vbucket_of};
use broky_host::group::{NodePatterns, share_of};
use broky_host::shard_view::MappedShard;
use broky_proto::id::VBucketId;
use broky_records::ShardView;

use crate::allowances::Allowances;
use crate::facts::Facts;
use crate::memory::account::{Account, Crowding};
use crate::worker::now_unix_ns;
use crate::worker::peer::peers::Peers;
use crate::worker::service::Service;

pub(super) struct WorkerHost<'a> {
    pub(super) shard: &'a MappedShard<'a>,
    pub(super) peers: &'a Peers,
    pub(super) cluster_time: &'a ClusterTime,
    pub(super) facts: &'a Facts,
    pub(super) allowances: &'a Allowances,
    pub(super) service: &'a Service,
    pub(super) account: &'a Account,
}

impl Host for WorkerHost<'_> {
    fn clock(&self) -> Clock {
        let now = self.peers.now();
        let unix_ns = now_unix_ns();
        Clock {
            now,
            unix_ns,
            cluster_ns: self.cluster_time.now_ns(),
            calendar_ns: self.cluster_time.calendar_ns(unix_ns),
        }
    }

    fn zones(&self) -> Zones {
        Zones::new(self.facts.zones.clone())
    }

    fn shard(&self) -> &dyn ShardView {
        self.shard
    }

    fn share_of(&self, group: &GroupName) -> Option<GroupShare<'_>> {
        share_of(self.shard.0, group)
    }

    fn is_cut_from(&self, vbucket: VBucketId) -> bool {
        self.service.is_cut_from(self.shard.1, vbucket)
    }

    fn is_crowded(&self) -> bool {
        self.account.crowding() == Some(Crowding::Severe)
    }

    fn patterns(&self) -> &dyn Patterns {
        &NodePatterns
    }

    fn lost_groups(&self) -> Vec<GroupName> {
        // A worker without a shard can start no group, and its search would keep the other workers from the definitions.
        let config = self.shard.0.config();
        if config.shard.0 < config.shards {
            self.facts.definitions.all_lost(self.shard.1, config.me)
        } else {
            Vec::new()
        }
    }

    fn lost_options(&self, group: &GroupName) -> Option<Options> {
        self.facts.definitions.lost(group, self.shard.1, self.shard.0.config().me)
    }

    fn may_have_lost(&self, group: &GroupName) -> bool {
        let vbucket = vbucket_of(group, self.shard.vbuckets());
        let emptied_in = self.facts.losses.emptied_in(self.shard.1.losses(), vbucket);
        emptied_in.is_some_and(|lineage| !self.facts.definitions.has_followed(vbucket, lineage))
    }

    fn change_demands(&mut self, change: &mut dyn FnMut(&mut Demands)) {
        change(&mut self.allowances.demands());
    }
}
