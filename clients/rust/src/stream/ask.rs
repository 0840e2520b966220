//! A call with one request and one response. When it breaks, the client repeats it until the connect timeout.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use broky_proto::frame::encode;
use bytes::Bytes;
use prost::Message;

use super::{Call, LastFailure, OpenError, Opening};
use crate::client::Shared;
use crate::transport::{CallError, Method, Outgoing, RequestBody};

/// When a node does not answer for this long, the client tries another node.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The kind of a request, as far as it changes the call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Asked {
    /// The node answers at once.
    Plain,
    /// A take. Its requests end only with the call, because their end would tell the coordinator that the taker has gone.
    Take,
    /// A change of a group. The coordinator may need longer than [`ANSWER_TIMEOUT`], and has a time limit of its own.
    Change,
}

struct Question<W> {
    method: Method,
    request: Bytes,
    asked: Asked,
    wanted: W,
}

/// A request body that does not end after its only request.
struct Lasting(Option<Bytes>);

/// Makes the call. `wanted` returns the address of the best node, if there is one.
pub(crate) async fn ask<R: Message + Default>(
    shared: &Arc<Shared>,
    method: Method,
    request: &impl Message,
    wanted: impl Fn() -> Option<Arc<str>> + Send + Sync + 'static,
) -> Result<R, OpenError> {
    ask_encoded(shared, method, encode(request), Asked::Plain, wanted).await
}

/// Like [`ask`], for a request with its gRPC prefix.
pub(crate) async fn ask_encoded<R: Message + Default>(
    shared: &Arc<Shared>,
    method: Method,
    request: Bytes,
    asked: Asked,
    wanted: impl Fn() -> Option<Arc<str>> + Send + Sync + 'static,
) -> Result<R, OpenError> {
    let call = Question { method, request, asked, wanted };
    let opening = Opening {
        shared: Arc::clone(shared),
        call,
        silence_timeout: ANSWER_TIMEOUT,
        backoff: shared.backoff,
        last_failure: LastFailure::default(),
    };
    R::decode(opening.open_first().await?.first).map_err(|error| OpenError::Refused(CallError::invalid(error)))
}

impl<W: Fn() -> Option<Arc<str>> + Send + Sync + 'static> Call for Question<W> {
    fn method(&self) -> Method {
        self.method
    }

    fn begin(&self) -> RequestBody {
        let request = self.request.clone();
        match self.asked {
            Asked::Take => RequestBody::Stream(Box::new(Lasting(Some(request)))),
            Asked::Plain | Asked::Change => RequestBody::Once(request),
        }
    }

    fn is_limited_by_node(&self) -> bool {
        self.asked == Asked::Change
    }

    fn wanted(&self) -> Option<Arc<str>> {
        (self.wanted)()
    }
}

impl Outgoing for Lasting {
    fn poll_next(&mut self, _: &mut Context<'_>) -> Poll<Option<Bytes>> {
        self.0.take().map_or(Poll::Pending, |request| Poll::Ready(Some(request)))
    }
}
