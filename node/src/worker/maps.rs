//! Passes each cluster map to the components of a worker.

use std::sync::Arc;

use broky_ring::map::ClusterMap;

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

    /// Starts the groups and MQTT hosts of the vbuckets that the shard has opened.
    pub(crate) fn handle_recovered(self: &Arc<Self>) {
        self.note_recovered(&mut self.shard.write());
        Groups::of(self).handle_map();
        Mqtt::of(self).handle_map();
    }
}
