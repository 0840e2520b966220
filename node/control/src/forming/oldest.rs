//! Keeps this process apart from the releases below [`Level::OLDEST`], whose protocol it does not speak.
//!
//! Their data directories still open, so a cluster can have a lower level. Four rules prevent that both kinds of processes serve it:
//!
//! 1. An older process gets no registration, and no promise.
//! 2. A starting process ends when it meets an older node of its cluster, or an older founder. To treat that answer as silence
//!    could found a second cluster. The process has not loaded its saved file yet, so another release can still start there.
//! 3. A starting process waits while the cluster's level is lower. A raft leader of 0.7.0 keeps it so for a dead older node.
//! 4. A raft leader that meets no older node raises the level before it registers any process. It awaits no dead node, because
//!    after a stop of all nodes each one is dead. That first registration can begin a loss, which a lower level would not record.
//!
//! **Invariant:** a process registers only at [`Level::OLDEST`] or above, unless it has founded the cluster together with 0.7.0.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use broky_proto::id::MapVersion;
use broky_ring::level::Level;
use broky_ring::map::{ClusterMap, Liveness};
use tokio::time::Instant;

use super::Forming;
use super::meet::Met;
use crate::local_node::End;
use crate::raft::group::RaftGroup;
use crate::raft::types::{GroupId, Peer};
use crate::sync::lock;

/// A raft leader usually raises the level within this time, so the log names only a longer wait.
const RAISED_WITHIN: Duration = Duration::from_secs(3);
/// The shortest time between two warnings about older processes.
const WARN_EVERY: Duration = Duration::from_mins(1);

/// The times that pace the log lines about older releases.
#[derive(Default)]
pub(super) struct OlderReleases {
    /// When a low level first kept this process from registering.
    waiting_since: OnceLock<Instant>,
    warned_at: Mutex<Option<Instant>>,
}

impl Forming {
    /// While this process's cluster has a low level: looks for older nodes, and as the raft leader raises the level without any.
    pub(super) async fn raise_low_level(self: &Arc<Self>) {
        let map = self.node.map();
        if self.node.generation().is_none() || map.level() >= self.config.oldest_level {
            return;
        }
        if map.nodes().next().is_none() {
            return self.raise_new_cluster().await;
        }
        let answers = self.answers_at(self.places()).await;
        if let Some(older) = self.older_node(&map, &answers) {
            return self.handle_older(older);
        }
        let Some(group) = self.led_group() else { return };
        // The next round repeats a failed proposal.
        if group.raise(|_| Some(self.config.oldest_level)).await == Ok(true) {
            tracing::info!(
                "this cluster has run a release before 0.7.0, which cannot return: start its other nodes with this release too"
            );
        }
    }

    /// Gives a cluster without nodes the lowest level of its founders. So its first clients already have the newest features.
    async fn raise_new_cluster(self: &Arc<Self>) {
        let Some(group) = self.led_group() else { return };
        let others = group.members().into_iter().filter(|peer| peer.name != self.config.name);
        let founders: Vec<Peer> = others.collect();
        let answers = self.answers_at(founders.iter().map(|peer| peer.address.clone())).await;
        let level_of = |founder: &Peer| {
            let answer = answers.iter().find(|met| met.address == founder.address);
            answer.map_or(Level(0), |met| Level(met.process.level))
        };
        let lowest = founders.iter().map(level_of).fold(self.config.level, Level::min);
        let level = lowest.max(self.config.oldest_level);
        // A restarted process may not have applied its log yet, so check the map again. The next round repeats a failed proposal.
        let _ = group.raise(|map| map.nodes().next().is_none().then_some(level)).await;
    }

    /// Whether the level of the cluster at `address` allows this process to register. Otherwise records why it waits, or ends it.
    pub(super) async fn is_level_high_enough(self: &Arc<Self>, address: &str, generation: GroupId) -> bool {
        // A raft leader of 0.7.0 gives a new cluster its level only when all founders have registered.
        let is_founder = self.groups.by_id(&generation.0).is_some_and(|group| group.seed.is_some());
        if is_founder || self.node.me().is_some() || self.node.map().level() >= self.config.oldest_level {
            return true;
        }
        let Ok(diff) = self.gossip.fetch_map(address, MapVersion(0)).await else { return false };
        if diff.level >= self.config.oldest_level {
            return true;
        }
        let mut map = ClusterMap::default();
        if map.merge(diff).is_err() {
            return false;
        }
        self.await_level(&map);
        let answers = self.answers_at(map.nodes().map(|(_, node)| node.addresses.peer.clone())).await;
        if let Some(older) = self.older_node(&map, &answers) {
            self.handle_older(older);
        }
        false
    }

    /// Ends this process because of an older one. A registered process may have the last copies, so it only warns.
    pub(super) fn handle_older(&self, older: &Met) {
        if self.node.me().is_some() {
            return self.warn_of_older(older);
        }
        self.node.end(End::OlderNode { name: older.process.name.clone(), address: older.address.clone() });
    }

    pub(super) fn warn_of_older(&self, older: &Met) {
        let mut warned_at = lock(&self.older_releases.warned_at);
        if warned_at.is_some_and(|at| at.elapsed() < WARN_EVERY) {
            return;
        }
        *warned_at = Some(Instant::now());
        tracing::warn!(
            node = older.process.name,
            address = older.address,
            "a process is older than 0.7.0, and cannot be a node of this cluster: start it with this release"
        );
    }

    fn await_level(&self, map: &ClusterMap) {
        let reason = low_level_reason(map, &self.config.name, self.config.oldest_level);
        if self.older_releases.waiting_since.get_or_init(Instant::now).elapsed() < RAISED_WITHIN {
            self.node.waiting.set_silently(reason);
        } else {
            self.node.waiting.set(reason);
        }
    }

    fn led_group(&self) -> Option<Arc<RaftGroup>> {
        self.groups.joined().filter(|group| group.is_leader())
    }

    fn older_node<'a>(&self, map: &ClusterMap, answers: &'a [Met]) -> Option<&'a Met> {
        answers.iter().find(|met| *met.answer.cluster == map.cluster().0 && self.config.is_too_old(&met.process))
    }

    async fn answers_at(self: &Arc<Self>, addresses: impl IntoIterator<Item = String>) -> Vec<Met> {
        let answers = self.meet_all(addresses).join_all().await;
        answers.into_iter().filter_map(|(address, answer)| Some(Met::new(address, answer.ok()?))).collect()
    }
}

/// The map does not show the release of a node. So the text names each node that can be the older one.
fn low_level_reason(map: &ClusterMap, own_name: &str, needed: Level) -> String {
    let others = map.nodes().map(|(_, node)| node).filter(|node| node.name != own_name);
    let dead: BTreeSet<&str> = others.filter(|node| node.liveness != Liveness::Alive).map(|node| &*node.name).collect();
    let level = map.level();
    let cause = format!(
        "the feature level {needed}: the cluster has {level} while it lists a node that is older than 0.7.0, or has died \
         during the founding"
    );
    match Vec::from_iter(dead).as_slice() {
        [] => format!("{cause}. If that was this node, start it with 0.7.0 first"),
        [name] => format!("{cause}. Start node {name} with 0.7.0, or remove it with `broky forget {name}`"),
        names => format!(
            "{cause}. Start each of the dead nodes {} with 0.7.0, or remove it with `broky forget`",
            names.join(", ")
        ),
    }
}
