//! A call with one request and one response. When it breaks, the client repeats it until the connect timeout.

use std::sync::Arc;
use std::time::Duration;

use broky_proto::frame::encode;
use bytes::Bytes;
use prost::Message;

use super::{Call, LastFailure, OpenError, Opening};
use crate::client::Shared;
use crate::transport::{CallError, Method, RequestBody};

/// When a node does not answer for this long, the client tries another node.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

struct Question<W> {
    method: Method,
    request: Bytes,
    wanted: W,
}

/// Makes the call. `wanted` returns the address of the best node, if there is one.
pub(crate) async fn ask<R: Message + Default>(
    shared: &Arc<Shared>,
    method: Method,
    request: &impl Message,
    wanted: impl Fn() -> Option<Arc<str>> + Send + Sync + 'static,
) -> Result<R, OpenError> {
    let call = Question { method, request: encode(request), wanted };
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
        RequestBody::Once(self.request.clone())
    }

    fn wanted(&self) -> Option<Arc<str>> {
        (self.wanted)()
    }
}
