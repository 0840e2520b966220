//! Pulls the cluster map from a peer. So a node that does not reach the raft leader still learns of the leader's
//! decisions.

use std::sync::Arc;

use broky_proto::id::MapVersion;
use broky_proto::peer_v1 as pb;
use broky_ring::level::Level;
use broky_ring::map::{ClusterMap, DiffError, MapDiff};
use thiserror::Error;

use super::Gossip;
use crate::ids::{member, pb_member};
use crate::peer::Client;
use crate::timing;

/// Why the map could not be pulled.
#[derive(Debug, Error)]
pub(crate) enum PullError {
    /// The peer did not answer.
    #[error("{0}")]
    Call(String),
    /// The peer's answer cannot be decoded as changes of a map.
    #[error("the answer cannot be read")]
    Malformed,
    /// The peer is in another generation, or this process in none. Their versions do not compare.
    #[error("the map is of another generation")]
    OtherGeneration,
    /// The peer's changes do not fit the map of this node, for example because the peer is in another cluster.
    #[error(transparent)]
    Diff(#[from] DiffError),
}

impl Gossip {
    /// Pulls the changes of the map from the peer at `address`, and exchanges clocks with it. Returns whether any changes
    /// were new to this node.
    pub(crate) async fn pull_map(self: &Arc<Self>, address: &str) -> Result<bool, PullError> {
        let diff = self.fetch_map(address, self.node.map().version()).await?;
        if self.node.generation() != Some(diff.ancestry.id()) {
            return Err(PullError::OtherGeneration);
        }
        Ok(self.node.merge(diff)?)
    }

    /// Gets the changes of a peer's map since a version, whatever its generation.
    pub(crate) async fn fetch_map(self: &Arc<Self>, address: &str, since: MapVersion) -> Result<MapDiff, PullError> {
        let response = self.ask_for_map(address, since).await?;
        decode_map(&response.diff, response.origin.as_ref()).ok_or(PullError::Malformed)
    }

    /// Gets a peer's map without the facts beside its bytes, so also from a release that is too old. `None` when that fails.
    pub(crate) async fn fetch_bare_map(self: &Arc<Self>, address: &str) -> Option<ClusterMap> {
        let response = self.ask_for_map(address, MapVersion(0)).await.ok()?;
        let (diff, _) = postcard::take_from_bytes(&response.diff).ok()?;
        let mut map = ClusterMap::default();
        map.merge(diff).ok()?;
        Some(map)
    }

    /// Asks a peer for the changes of its map, and exchanges clocks with it.
    pub(super) async fn ask_for_map(
        self: &Arc<Self>,
        address: &str,
        since: MapVersion,
    ) -> Result<pb::PullMapResponse, PullError> {
        // Read the clocks after the dial, so that the reading is fresh.
        let call = |mut client: Client| async move {
            let address = self.config.addresses.peer.clone();
            client.pull_map(pb::PullMapRequest { since: since.0, address, clocks: self.own_clocks() }).await
        };
        let response =
            self.peers.ask(address, timing::CALL, call).await.map_err(|error| PullError::Call(error.to_string()))?;
        self.handle_clocks(response.clocks.as_ref());
        Ok(response)
    }
}

/// The facts about a map that its bytes omit.
pub(crate) fn origin_of(diff: &MapDiff) -> pb::MapOrigin {
    pb::MapOrigin {
        ancestry: postcard::to_vec(&diff.ancestry).unwrap_or_default().into(),
        level: diff.level.0,
        aside: diff.aside.map(pb_member),
    }
}

/// Decodes the changes of a map, which its losses follow.
pub(crate) fn decode_map(bytes: &[u8], origin: Option<&pb::MapOrigin>) -> Option<MapDiff> {
    let origin = origin?;
    let (diff, losses) = postcard::from_bytes(bytes).ok()?;
    Some(MapDiff {
        ancestry: postcard::from_bytes(&origin.ancestry).ok()?,
        level: Level(origin.level),
        aside: origin.aside.as_ref().map(member),
        losses,
        ..diff
    })
}
