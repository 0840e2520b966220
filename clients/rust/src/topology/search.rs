//! Finds a node that has the cluster map, and opens a stream on which this node sends each new map.
//!
//! The client asks one node after the other. A node that does not answer may be paused: its kernel still accepts
//! connections and requests. So after a short wait, the client also asks the next node, and uses the first answer. The
//! client skips a node with an older map than its own.

use std::sync::Arc;

use broky_proto::v1::TopologyResponse;
use bytes::Bytes;
use prost::Message as _;

use super::Topology;
use crate::transport::{CallError, Connection, Pool, Responses, ask_topology, first_success, within};

/// A stream of cluster maps.
pub(super) struct MapStream {
    pub(super) connection: Connection,
    pub(super) responses: Responses,
    /// The first map, if it was already received from the stream.
    pub(super) map: Option<Topology>,
}

/// Asks these addresses for the map. Returns the stream of the first node with a map no older than `known`.
pub(super) async fn search(
    pool: &Arc<Pool>,
    addresses: Vec<Arc<str>>,
    known: Option<Arc<Topology>>,
) -> Result<MapStream, String> {
    let mut reason = "no address is left to ask for the cluster map".to_owned();
    let attempt = |address| ask(Arc::clone(pool), address, known.clone());
    first_success(addresses, attempt, |error| reason = error).await.ok_or(reason)
}

async fn ask(pool: Arc<Pool>, address: Arc<str>, known: Option<Arc<Topology>>) -> Result<MapStream, String> {
    let (connection, place, is_new) = match pool.shared_at(&address) {
        Some((connection, place)) => (connection, place, false),
        None => {
            let connection = pool.dial(&address).await?;
            let place = connection.map_lease();
            (connection, place, true)
        }
    };
    let answered = async {
        let mut responses = ask_topology(&connection, place).await?;
        let map = decode(responses.next().await)?;
        Ok((responses, map))
    };
    let answered = within(pool.connect_timeout(), answered).await;
    if let Err(error) = &answered {
        pool.handle_call_error(&connection, error);
    }
    let (responses, map) = answered.map_err(|error| error.to_string())?;
    pool.handle_answer(&address);
    if is_new {
        pool.keep(&connection);
    }
    if known.is_some_and(|known| !map.is_as_new_as(&known)) {
        return Err(format!("{address} has an older map than another node"));
    }
    Ok(MapStream { connection, responses, map: Some(map) })
}

/// Decodes a map that a node has sent.
pub(crate) fn decode(message: Option<Result<Bytes, CallError>>) -> Result<Topology, CallError> {
    let message = message.ok_or_else(CallError::ended)??;
    Topology::new(TopologyResponse::decode(message).map_err(CallError::invalid)?)
}
