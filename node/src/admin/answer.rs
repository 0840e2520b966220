//! The border between the admin HTTP server and the node.

use std::fmt::Display;
use std::pin::Pin;
use std::sync::Arc;

use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use serde_json::Value;

use super::metrics::text::MetricsText;

/// A future on the heap, which any thread can run.
pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The node behind the admin port.
pub(crate) trait Backend: Send + Sync {
    /// Answers a request. The server has already checked that the client may send it.
    fn answer(self: Arc<Self>, query: Query) -> BoxFuture<'static, Answer>;

    /// Checks that the client is an admin user. `certificate` is the name in the client's certificate, and `headers`
    /// can contain a token. The server calls this method only on a port with TLS.
    ///
    /// # Errors
    /// When the client is unknown, or is not an admin. The server sends the error to the client.
    fn authorize(&self, certificate: Option<&str>, headers: &HeaderMap) -> Result<(), Answer>;

    /// Whether the value of a `Host` header names this node.
    fn is_own_host(&self, host: &str) -> bool;
}

/// A parsed request to the admin port. `docs/monitoring.md` describes the URLs and the answers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Query {
    /// Report the metrics of this node.
    Metrics,
    /// Report whether this node is ready for clients.
    Ready,
    /// Report the counters of this node, and the state of its cluster.
    Status,
    /// Report the offset range of each vbucket log on this node.
    Logs,
    /// Report the data of the status page.
    Overview,
    /// List the subscribers of all nodes.
    Subscribers,
    /// List the consumer groups of all nodes.
    Groups,
    /// Report the vbucket of a message, its replicas, and the subscribers that would get the message.
    Explain {
        /// The key of the message.
        key: Vec<u8>,
        /// The key_partition of the message. When it is empty, the key takes its place.
        key_partition: Vec<u8>,
    },
    /// Report whether the cluster tolerates a stop of the node with this name.
    CanStop(String),
    /// Delete the consumer group with this name.
    DeleteGroup(String),
    /// Move all replicas from a node to other nodes.
    Drain {
        /// The name of the node.
        node: String,
        /// Whether to drain the node even if fewer than `min_isr` live nodes remain.
        force: bool,
    },
    /// Remove the node with this name from the cluster.
    Forget(String),
}

/// The response to a request to the admin port.
#[derive(Debug)]
pub(crate) enum Answer {
    /// A JSON document, with the status 200.
    Json(Value),
    /// Metrics for Prometheus, with the status 200.
    Metrics(MetricsText),
    /// A status, and one line of text for people.
    Text(StatusCode, String),
}

impl Answer {
    /// Creates an [`Answer::Text`].
    #[must_use]
    pub(crate) fn text(status: StatusCode, line: impl Display) -> Self {
        Self::Text(status, line.to_string())
    }

    pub(crate) fn into_response(self) -> Response<String> {
        let (status, kind, body) = match self {
            Self::Json(value) => (StatusCode::OK, "application/json", format!("{value}\n")),
            Self::Metrics(text) => (StatusCode::OK, "text/plain; version=0.0.4; charset=utf-8", text.into_string()),
            Self::Text(status, line) => (status, "text/plain; charset=utf-8", line + "\n"),
        };
        let mut response = Response::new(body);
        *response.status_mut() = status;
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
        response
    }
}
