//! Checks whether a node answers at an address, and to which cluster it belongs.
//!
//! An open connection proves little, because the kernel accepts connections for a paused node. So a probe asks for the
//! cluster map, which every node has. The client can then use the stream to follow the map.

use std::sync::Arc;

use broky_proto::frame::encode;
use broky_proto::id::ClusterId;
use broky_proto::v1::{ErrorCode, TopologyRequest};

use super::body::RequestBody;
use super::call::{Method, Responses};
use super::connection::Connection;
use super::kept::Lease;
use super::pool::Pool;
use super::status::CallError;
use crate::topology::decode_map;

/// Opens a stream on which the node sends its current cluster map, then each newer one.
pub(crate) async fn ask_topology(connection: &Connection, place: Lease) -> Result<Responses, CallError> {
    let request = RequestBody::Once(encode(&TopologyRequest {}));
    connection.call(Method::Topology, request, place).await
}

/// Checks that the node of a new connection belongs to `cluster`.
pub(super) async fn prove_cluster(connection: &Connection, cluster: ClusterId) -> Result<(), String> {
    let mut responses = ask_topology(connection, connection.map_lease()).await.map_err(|error| error.to_string())?;
    let found = decode_map(responses.next().await).map_err(|error| error.to_string())?.cluster_id;
    if found != cluster {
        return Err(format!("this published address leads to the cluster {found}, and not to {cluster}"));
    }
    Ok(())
}

impl Pool {
    /// Checks that a node answers at an address, by requesting the stream of cluster maps. Returns the connection and
    /// that stream. The stream is `None` when the node rejected the request.
    pub(crate) async fn probe(&self, address: &Arc<str>) -> Result<(Connection, Option<Responses>), String> {
        let limit = self.connect_timeout();
        let answered = async {
            let connection = self.dial(address).await?;
            match ask_topology(&connection, connection.map_lease()).await {
                Ok(responses) => Ok((connection, Some(responses))),
                // This user has too many connections to the node, so the node would also reject later calls. Fail the
                // probe, because another node may accept the user.
                Err(error) if error.code() == ErrorCode::Overloaded => Err(error.to_string()),
                // Any other error of the node proves that it is alive, so the probe succeeds.
                Err(error) if error.proves_life() => Ok((connection, None)),
                Err(error) => Err(error.to_string()),
            }
        };
        let answered = tokio::time::timeout(limit, answered).await;
        let answered = answered.unwrap_or_else(|_| Err(format!("no answer within {limit:?}")));
        match &answered {
            Ok(_) => self.handle_answer(address),
            Err(_) => self.handle_failure(address),
        }
        answered
    }
}
