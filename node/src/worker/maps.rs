//! Passes changes of the cluster to the components of a worker: maps, cuts and recoveries.

use std::sync::Arc;

use broky_ring::map::ClusterMap;
use broky_ring::reach::Reach;

use super::requests::Caller;
use super::{Groups, Mqtt, Worker};

impl Worker {
    /// Applies a newer cluster map.
    pub(crate) fn take_map(self: &Arc<Self>, map: Arc<ClusterMap>) {
        self.last_older.note(self.peers.borrowed_map().level());
        self.peers.set_map(map.clone());
        self.drive(|core, node, out| core.handle_map(node, &map, out));
        self.prune_forwards();
        self.note_aside(map.aside() == Some(self.shard.read().config().me));
        Groups::of(self).handle_map();
        Mqtt::of(self).handle_map();
        self.link_followers();
        self.link_upstreams();
        self.peers.links_changed.notify_one();
    }

    pub(super) fn note_aside(&self, is_aside: bool) {
        if self.clients.service.set_aside(is_aside) {
            self.readers.wake_all();
        }
    }

    /// Takes the reach of this node while it is cut off, and otherwise `None`.
    pub(super) fn note_cut_off(&self, reach: Option<Arc<Reach>>) {
        if self.clients.service.set_reach(reach) {
            self.readers.wake_all();
            self.shard.core_mut().requests.callers_mut().for_each(Caller::wake);
        }
    }

    /// Starts the groups and MQTT hosts of the vbuckets that the shard has opened.
    pub(crate) fn handle_recovered(self: &Arc<Self>) {
        self.recoveries.take_finished(&mut self.shard.write(), &self.facts.losses);
        Groups::of(self).handle_map();
        Mqtt::of(self).handle_map();
    }
}
