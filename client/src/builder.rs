//! Settings of a [`Client`].

use std::sync::Arc;
use std::time::Duration;

use broky_tls::ClientTls;

use crate::backoff::Backoff;
use crate::client::Client;
use crate::timeout::TIMEOUT_MAX;
use crate::transport::{ConnectError, InvalidToken, Pool, Settings, Token};

/// Builds a [`Client`].
#[derive(Clone, Debug)]
pub struct ClientBuilder {
    addresses: Vec<String>,
    connect_timeout: Duration,
    backoff_first: Duration,
    backoff_max: Duration,
    stream_window_bytes: u32,
    streams_per_connection: usize,
    keep_alive_interval: Duration,
    keep_alive_timeout: Duration,
    tls: Option<ClientTls>,
    token: Option<Token>,
}

impl Default for ClientBuilder {
    fn default() -> Self {
        Self {
            addresses: Vec::new(),
            connect_timeout: Duration::from_secs(5),
            backoff_first: Duration::from_millis(20),
            backoff_max: Duration::from_secs(2),
            stream_window_bytes: 2 << 20,
            streams_per_connection: 8,
            keep_alive_interval: Duration::from_secs(10),
            keep_alive_timeout: Duration::from_secs(5),
            tls: None,
            token: None,
        }
    }
}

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

    /// Adds client addresses, `host:port` each.
    #[must_use]
    pub fn addresses(mut self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.addresses.extend(addresses.into_iter().map(Into::into));
        self
    }

    /// Sets how long the client waits for an address to answer, and for a new subscription to be confirmed. Default 5
    /// s. With a higher value, [`ClientBuilder::connect`] waits longer at a dead node before it tries the next address.
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout.min(TIMEOUT_MAX);
        self
    }

    /// Sets the wait between attempts to connect. The wait is random, from zero to a ceiling. The ceiling starts at
    /// `first` and doubles with each failure up to `max`. Default 20 ms and 2 s. Higher values delay reconnects and
    /// reduce the load on a struggling cluster.
    #[must_use]
    pub fn backoff(mut self, first: Duration, max: Duration) -> Self {
        (self.backoff_first, self.backoff_max) = (first, max.max(first));
        self
    }

    /// Sets the HTTP/2 flow-control window of one stream: the number of bytes that a node may send before the
    /// subscription reads them. Default 2 MiB, at least 65,535 bytes. With a higher value, slow subscriptions take more
    /// memory. HTTP/2 limits the window of a connection to 2 GiB. So the client uses at most 2 GiB divided by
    /// [`ClientBuilder::streams_per_connection`].
    #[must_use]
    pub fn stream_window_bytes(mut self, bytes: u32) -> Self {
        self.stream_window_bytes = bytes.max(STREAM_WINDOW_BYTES_MIN);
        self
    }

    /// Sets the number of subscriptions that share a connection. Default 8, from 1 to 100. The flow-control window of a
    /// connection is this number times the stream window, at least 64 MiB. A higher value means fewer connections, and
    /// less throughput for each busy subscription.
    #[must_use]
    pub fn streams_per_connection(mut self, streams: usize) -> Self {
        self.streams_per_connection = streams.clamp(1, STREAMS_PER_CONNECTION_MAX);
        self
    }

    /// After `interval` without received data, the client pings a connection that has open streams. Without an answer
    /// within `timeout`, the client closes the connection. Default 10 s and 5 s.
    #[must_use]
    pub fn keep_alive(mut self, interval: Duration, timeout: Duration) -> Self {
        (self.keep_alive_interval, self.keep_alive_timeout) = (interval.min(TIMEOUT_MAX), timeout.min(TIMEOUT_MAX));
        self
    }

    /// Uses TLS for all connections. Default: no TLS. The addresses must be in the certificates of the nodes.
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
        self.tls = Some(tls);
        self
    }

    /// Sends this access token with each call. Nodes identify the application's user by the token. Without TLS, the
    /// token is readable on the network.
    ///
    /// # Errors
    /// When the token is empty, or contains characters other than visible ASCII.
    pub fn token(mut self, token: impl AsRef<str>) -> Result<Self, InvalidToken> {
        self.token = Some(Token::new(token.as_ref())?);
        Ok(self)
    }

    /// Connects: tries the addresses in random order until a node answers.
    ///
    /// # Errors
    /// When no address answers, or the user is at its limit of connections at each node; see [`ConnectError`].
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
        let settings = Settings {
            tls: self.tls,
            token: self.token,
            connect_timeout: self.connect_timeout,
            stream_window_bytes: self.stream_window_bytes,
            streams_per_connection: self.streams_per_connection,
            keep_alive_interval: self.keep_alive_interval,
            keep_alive_timeout: self.keep_alive_timeout,
        };
        let addresses = self.addresses.into_iter().map(checked).collect::<Result<_, _>>()?;
        let pool = Arc::new(Pool::new(addresses, settings));
        let backoff = Backoff::new(self.backoff_first, self.backoff_max);
        Ok(Client::new(pool, self.connect_timeout, backoff))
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
