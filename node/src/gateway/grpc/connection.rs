//! A client's connection with calls, in either framing.

use std::sync::Arc;
use std::time::Duration;

use broky_net::http2::{KeepAlive, Traffic, Window};
use broky_net::port::Permit;

use super::heartbeats::Coverage;
use super::service::ClientService;
use super::small::SmallFrames;
use super::standard::StandardServices;
use super::{http2, plain};
use crate::gateway::http::WebPages;
use crate::gateway::sniff::Replayed;
use crate::worker::Connection;

/// How many bytes a client may send on one stream before the node reads them. It grows for a fast and distant client.
const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// The time-out is long enough for a subscriber that is briefly suspended, for example by a debugger or a closed laptop lid.
pub(super) const KEEP_ALIVE: KeepAlive =
    KeepAlive { interval: Duration::from_secs(20), timeout: Duration::from_secs(40) };

/// Serves the calls of a connection until the connection ends.
pub(in crate::gateway) async fn serve(
    connection: Connection,
    stream: Replayed,
    mut permit: Permit,
    standard: StandardServices,
    pages: Arc<WebPages>,
) {
    let revoked = permit.revoked();
    let served = async {
        let stop = connection.stop_watch();
        let member_flag = stream.member_flag();
        let window = Window::growing(STREAM_WINDOW_BYTES, connection.window_budget());
        let service = |traffic: &Traffic, small: SmallFrames| {
            Arc::new(ClientService {
                connection: Arc::new(connection),
                permit,
                small,
                standard,
                pages,
                traffic: traffic.clone(),
                coverage: Coverage::default(),
                member_flag,
            })
        };
        match stream.offers_plain() {
            true => Box::pin(plain::serve(stream, window, stop, service)).await,
            false => Box::pin(http2::serve(stream, window, stop, service)).await,
        }
    };
    let ended = tokio::select! {
        ended = served => ended,
        // The port is at its limit of connections, and the client has made no call. So this connection closes in
        // favour of a new connection.
        () = revoked => return,
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a connection broke");
    }
}
