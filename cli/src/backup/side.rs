//! Keeps a backup on one side of a split. A client follows the newest map that it finds, also when the other side has sent it.

use std::sync::Arc;
use std::time::Duration;

use broky_client::{Client, Topology};
use broky_proto::id::VBucketId;
use broky_ring::majority::REFOUNDING_GAP;
use broky_shell::connect::connect;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

use super::cluster::Cluster;

/// The wait for the map of a node that may be dead.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// The addresses of the given nodes and their side, when that side cannot serve alone and a node of its map is on another one.
pub(super) async fn incomplete(cluster: &Cluster<'_>) -> Option<Vec<String>> {
    let own = known_map(&cluster.client).await?;
    let can_serve = |side: &[String]| {
        let is_led = |id| own.leader(VBucketId(id)).is_some_and(|(leader, _)| side.contains(&leader.address));
        side.len() * 2 > own.nodes.len() && (0..own.vbuckets()).all(is_led)
    };
    find(cluster, &own, can_serve).await
}

/// The addresses of the given nodes and their side, when a node of their map `own` is on another one.
pub(super) async fn of(cluster: &Cluster<'_>, own: Option<&Topology>) -> Option<Vec<String>> {
    find(cluster, own?, |_| false).await
}

/// Returns `None` as soon as the nodes that have answered are enough, so that a silent node causes no wait.
async fn find(cluster: &Cluster<'_>, own: &Topology, is_enough: impl Fn(&[String]) -> bool) -> Option<Vec<String>> {
    let mut answers: FuturesUnordered<_> =
        own.nodes.iter().map(|node| async move { (&node.address, map_at(&node.address).await) }).collect();
    let (mut side, mut is_split) = (Vec::new(), false);
    while let Some((address, map)) = answers.next().await {
        // Through a tunnel, a published address can lead to an unrelated cluster. That proves no split.
        match map.filter(|map| map.cluster_id == own.cluster_id) {
            Some(map) if is_beyond(&map, own) || is_beyond(own, &map) => is_split = true,
            Some(_) => side.push(address.clone()),
            None => {}
        }
        if is_enough(&side) {
            return None;
        }
    }
    is_split.then(|| [&cluster.nodes.server[..], &side].concat())
}

/// Fails when the client has moved to a side on which none of the given nodes is.
pub(super) async fn check_kept(cluster: &Cluster<'_>, first: Option<Arc<Topology>>) -> anyhow::Result<()> {
    let Some((first, last)) = first.zip(known_map(&cluster.client).await) else { return Ok(()) };
    if is_beyond(&last, &first) {
        let given = join_all(cluster.nodes.server.iter().map(|address| map_at(address))).await;
        anyhow::ensure!(
            given.iter().flatten().any(|map| !is_beyond(&last, map)),
            "the backup has reached nodes of another generation or cluster; see broky status, and try again"
        );
    }
    Ok(())
}

/// The map that a client has already. A new request could go to a silent node.
pub(super) async fn known_map(client: &Client) -> Option<Arc<Topology>> {
    timeout(ANSWER_TIMEOUT, client.watch_topology().ok()?.next()).await.ok()?
}

async fn map_at(address: &str) -> Option<Arc<Topology>> {
    known_map(&timeout(ANSWER_TIMEOUT, connect([address])).await.ok()?.ok()?).await
}

/// Whether `map` is of another cluster than `own`, or of a later generation.
fn is_beyond(map: &Topology, own: &Topology) -> bool {
    map.cluster_id != own.cluster_id || map.map_version.0.saturating_sub(own.map_version.0) >= REFOUNDING_GAP / 2
}
