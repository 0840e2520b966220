//! Pulls the cluster map from a peer. So a node that does not reach the raft leader still learns of the leader's
//! decisions.

use std::sync::Arc;

use broky_proto::id::MapVersion;
use broky_proto::peer_v1 as pb;
use broky_ring::map::{DiffError, MapDiff};
use thiserror::Error;

use crate::Client;
use crate::shared::Shared;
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
    /// The peer's changes do not fit the map of this node, for example because the peer is in another cluster.
    #[error(transparent)]
    Diff(#[from] DiffError),
}

impl Shared {
    /// Pulls the changes of the map from the peer at `address`, and exchanges clocks with it. Returns whether any changes
    /// were new to this node.
    pub(crate) async fn pull_map(self: &Arc<Self>, address: &str) -> Result<bool, PullError> {
        let MapVersion(since) = self.node.map().version();
        // Read the clocks after the dial, so that the reading is fresh.
        let call = |mut client: Client| async move {
            let address = self.config.addresses.peer.clone();
            client.pull_map(pb::PullMapRequest { since, address, clocks: self.own_clocks() }).await
        };
        let response =
            self.ask(address, timing::CALL, call).await.map_err(|error| PullError::Call(error.to_string()))?;
        self.handle_clocks(response.clocks.as_ref());
        let diff: MapDiff = postcard::from_bytes(&response.diff).map_err(|_| PullError::Malformed)?;
        Ok(self.node.merge(diff)?)
    }
}
