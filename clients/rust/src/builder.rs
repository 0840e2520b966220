//! Settings of a [`Client`].

use std::sync::Arc;
use std::time::Duration;

use broky_net::http2::KeepAlive;
use broky_net::tls::ClientTls;
use broky_net::token::TokenFile;

use crate::backoff::Backoff;
use crate::client::Client;
use crate::name::ClientName;
use crate::timeout::TIMEOUT_MAX;
use crate::transport::{ConnectError, InvalidToken, Pool, Settings, Token};

/// Builds a [`Client`].
#[derive(Clone, Debug)]
pub struct ClientBuilder {
    addresses: Vec<String>,
    backoff: Backoff,
    settings: Settings,
}

impl Default for ClientBuilder {
    fn default() -> Self {
        let settings = Settings {
            name: ClientName::default(),
            connect_timeout: Duration::from_secs(5),
            stream_window_bytes: None,
            streams_per_connection: None,
            keep_alive: KeepAlive { interval: Duration::from_secs(10), timeout: Duration::from_secs(5) },
            is_grpc_only: std::env::var_os(GRPC_ONLY).is_some_and(|value| !value.is_empty() && value != "0"),
            zone: None,
            tls: None,
            token: None,
        };
        let backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));
        Self { addresses: Vec::new(), backoff, settings }
    }
}

/// The variable with the default of [`ClientBuilder::grpc_only`].
const GRPC_ONLY: &str = "BROKY_GRPC_ONLY";
/// The default flow-control window of HTTP/2, and the smallest one that the client allows. A smaller window would only
/// slow subscriptions down.
const STREAM_WINDOW_BYTES_MIN: u32 = 65_535;
/// Upper limit for the streams on one connection. Every HTTP/2 server should allow this many (RFC 9113, section 6.5.2).
const STREAMS_PER_CONNECTION_MAX: usize = 100;

impl ClientBuilder {
    /// Adds a node's client address, `host:port`.
    #[must_use]
    pub fn address(mut self, address: impl Into<String>) -> Self {
        self.addresses.push(address.into());
        self
    }

    /// Adds addresses at which nodes accept clients, `host:port` each.
    #[must_use]
    pub fn addresses(mut self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.addresses.extend(addresses.into_iter().map(Into::into));
        self
    }

    /// Names this client for operators. Its subscriptions and members have this name too, unless they state their own.
    /// Default: the variable `BROKY_CLIENT_NAME`, or `program@host`. A blank name keeps the default, and a name is cut
    /// after 128 bytes.
    #[must_use]
    pub fn name(mut self, name: impl AsRef<str>) -> Self {
        self.settings.name = ClientName::new(name.as_ref()).unwrap_or_default();
        self
    }

    /// Names the zone in which this program runs, as in `broky serve --zone`. Subscriptions then read from a node in
    /// that zone. While no node there answers, they read from any node, and return later. An empty name means no zone.
    ///
    /// Producers and members of groups still connect to the nodes that lead their data.
    #[must_use]
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.settings.zone = Some(zone.into()).filter(|zone| !zone.is_empty());
        self
    }

    /// Sets how long the client waits for an address to answer, and for a new subscription to be confirmed. Default 5
    /// s. With a higher value, [`ClientBuilder::connect`] waits longer at a dead node before it tries the next address.
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.settings.connect_timeout = timeout.min(TIMEOUT_MAX);
        self
    }

    /// Sets the wait between attempts to connect. The wait is random, from zero to a ceiling. The ceiling starts at
    /// `first` and doubles with each failure up to `max`. Default 20 ms and 2 s. Higher values delay reconnects and
    /// reduce the load on a struggling cluster. While the client holds a lock, it looks for a node every 25 ms.
    #[must_use]
    pub fn backoff(mut self, first: Duration, max: Duration) -> Self {
        self.backoff = Backoff::new(first, max.max(first));
        self
    }

    /// Sets the flow-control window of one stream: the number of bytes that a node may send before the
    /// subscription reads them. At least 65,535 bytes. With a higher value, slow subscriptions take more memory. By
    /// default, the window is 2 MiB, and grows up to 16 MiB on a fast and distant link.
    ///
    /// HTTP/2 limits the window of a connection to 2 GiB. So the client caps this setting at 2 GiB divided by
    /// [`ClientBuilder::streams_per_connection`].
    #[must_use]
    pub fn stream_window_bytes(mut self, bytes: u32) -> Self {
        self.settings.stream_window_bytes = Some(bytes.max(STREAM_WINDOW_BYTES_MIN));
        self
    }

    /// Sets the number of subscriptions that share a connection, from 1 to 100. A higher value means fewer connections,
    /// and less throughput for each busy subscription. By default the number is 8, and grows up to 96 with the number of
    /// connections.
    #[must_use]
    pub fn streams_per_connection(mut self, streams: usize) -> Self {
        self.settings.streams_per_connection = Some(streams.clamp(1, STREAMS_PER_CONNECTION_MAX));
        self
    }

    /// After `interval` without received data, the client pings a connection. When no byte arrives
    /// within `timeout`, the client closes the connection. Default 10 s and 5 s.
    #[must_use]
    pub fn keep_alive(mut self, interval: Duration, timeout: Duration) -> Self {
        self.settings.keep_alive = KeepAlive { interval: interval.min(TIMEOUT_MAX), timeout: timeout.min(TIMEOUT_MAX) };
        self
    }

    /// With true, the client speaks only gRPC. By default it offers broky's plain framing, which is faster for small
    /// messages. Behind a proxy, it falls back to gRPC by itself.
    ///
    /// The variable `BROKY_GRPC_ONLY=1` makes true the default, also for the Python package and the commands.
    #[must_use]
    pub fn grpc_only(mut self, is_grpc_only: bool) -> Self {
        self.settings.is_grpc_only = is_grpc_only;
        self
    }

    /// Uses TLS for all connections. Default: no TLS. A node's certificate must name the host that the client dials.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use broky_client::{Client, ClientTls};
    ///
    /// let tls = ClientTls::with_identity("tls/ca.pem", "tls/app.pem", "tls/app.key")?;
    /// let client = Client::builder().address("10.0.0.1:7400").tls(tls).connect().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn tls(mut self, tls: ClientTls) -> Self {
        self.settings.tls = Some(tls);
        self
    }

    /// Sends this access token with each call. Nodes identify the application's user by the token. Without TLS, the
    /// token is readable on the network.
    ///
    /// # Errors
    /// When the token is empty, or contains characters other than visible ASCII.
    pub fn token(mut self, token: impl AsRef<str>) -> Result<Self, InvalidToken> {
        self.settings.token = Some(Token::new(token.as_ref())?);
        Ok(self)
    }

    /// Does the same as [`ClientBuilder::token`], with the token in a file. The client follows changes of the file, so
    /// subscriptions, group members and producers outlive the replacement of a token.
    #[must_use]
    pub fn token_file(mut self, file: TokenFile) -> Self {
        self.settings.token = Some(Token::File(file));
        self
    }

    /// Does the same as [`ClientBuilder::token`], for signed tokens that expire. The client calls `fetch` for its first
    /// connection, and whenever a node has rejected the token. Subscriptions, members and producers then continue without a
    /// loss. When `fetch` fails or exceeds the connect timeout, the client retries as for an unreachable node.
    #[must_use]
    pub fn token_fn<F, E>(mut self, fetch: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: std::fmt::Display,
    {
        self.settings.token = Some(Token::function(Box::new(move || {
            let token = fetch();
            Box::pin(async move { token.await.map_err(|error| error.to_string()) })
        })));
        self
    }

    /// Connects: tries the addresses in random order until a node answers.
    ///
    /// # Errors
    /// When no node accepts the client; see [`ConnectError`]. For example, the nodes are down, or the client's user has
    /// reached its connection limit on all of them.
    pub async fn connect(self) -> Result<Client, ConnectError> {
        let client = self.connect_lazily()?;
        client.probe().await?;
        Ok(client)
    }

    /// Creates a client that connects when the application first uses it.
    ///
    /// # Errors
    /// When there is no address, or an address is not `host:port`.
    pub fn connect_lazily(self) -> Result<Client, ConnectError> {
        if self.addresses.is_empty() {
            return Err(ConnectError::NoAddress);
        }
        let addresses = self.addresses.into_iter().map(checked).collect::<Result<_, _>>()?;
        Ok(Client::new(Arc::new(Pool::new(addresses, self.settings)), self.backoff))
    }
}

/// Returns the address if it has the form `host:port`.
fn checked(address: String) -> Result<Arc<str>, ConnectError> {
    let is_valid = address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        && address.parse::<http::uri::Authority>().is_ok();
    if is_valid { Ok(address.into()) } else { Err(ConnectError::BadAddress(address)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_host_and_port() {
        for good in ["127.0.0.1:7400", "node-1:1", "[::1]:7400"] {
            assert!(checked(good.to_owned()).is_ok(), "{good}");
        }
        for bad in ["", "node", ":7400", "node:", "node:70000", "http://node:1", "a b:1"] {
            assert!(checked(bad.to_owned()).is_err(), "{bad}");
        }
    }
}
