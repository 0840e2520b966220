//! The two framings of a connection. Calls have the same headers and messages in both.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Waker};

use broky_net::http2::{self, Broken, Received, Traffic};
use broky_net::plain::{self, Agreed, Link};
use bytes::Bytes;
use http::{Request, Response};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;

use super::body::RequestBody;
use super::connection::Settings;
use super::reader::Reader;
use super::sending::Sending;

/// Largest DATA frame that the client accepts. A whole delivery fits into one frame, so the client need not copy its
/// parts together.
const FRAME_BYTES_MAX: u32 = 1 << 20;

type Answer = Pin<Box<dyn Future<Output = Result<Response<Received>, Broken>> + Send>>;

/// Makes calls on a connection.
#[derive(Clone)]
pub(super) enum Caller {
    Plain(plain::Caller),
    Http2(http2::Caller<Bytes>),
}

impl Caller {
    /// Agrees on the framing with the other side, and starts the task of the connection.
    pub(super) async fn offer_plain(
        address: &Arc<str>,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        settings: &Settings,
    ) -> Result<(Self, Reader), Broken> {
        let (window, _) = settings.windows();
        match plain::offer(stream, window.bytes()).await.map_err(Broken::Io)? {
            Agreed::Plain(stream, peer_window) => {
                let (caller, running) = plain::connect(Link::new(stream, window, settings.keep_alive), peer_window);
                Ok((Self::Plain(caller), Reader::spawn(address, running)))
            }
            Agreed::Http2(stream) => Self::begin_http2(address, stream, settings).await,
        }
    }

    /// Starts the task of a connection in HTTP/2.
    pub(super) async fn begin_http2(
        address: &Arc<str>,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        settings: &Settings,
    ) -> Result<(Self, Reader), Broken> {
        let (window, connection_window_bytes) = settings.windows();
        let mut builder = h2::client::Builder::new();
        builder.initial_connection_window_size(connection_window_bytes).max_frame_size(FRAME_BYTES_MAX);
        // h2 counts each late frame of a cancelled call as an error, and would close the connection after 1,024 of them.
        builder.max_local_error_reset_streams(None);
        let (caller, running) = http2::connect(builder, stream, window, settings.keep_alive).await?;
        Ok((Self::Http2(caller), Reader::spawn(address, running)))
    }

    /// Starts a call. A task in `sending` sends its body.
    pub(super) fn call(
        &self,
        request: Request<()>,
        body: RequestBody,
        sending: &mut JoinSet<()>,
    ) -> Result<Answer, Broken> {
        match self {
            Self::Plain(caller) => {
                let (response, outflow) = caller.call(&request)?;
                let is_single = matches!(body, RequestBody::Once(_));
                let task = Sending::task(body, |body| plain::send_body(body, outflow, |wire| wire.flush()));
                let mut task = Box::pin(task);
                // Most single requests fit into the socket, and need no task.
                if !is_single || task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
                    sending.spawn(task);
                }
                Ok(Box::pin(response))
            }
            Self::Http2(caller) => {
                let (response, mut stream) = caller.call(request)?;
                match body {
                    // The response reports a broken stream.
                    RequestBody::Once(request) => drop(stream.send_data(request, true)),
                    body @ RequestBody::Stream(_) => {
                        sending.spawn(Sending::task(body, |body| http2::send_body(body, stream)));
                    }
                }
                Ok(Box::pin(async { Ok(response.await?) }))
            }
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        match self {
            Self::Plain(caller) => caller.is_closed(),
            Self::Http2(caller) => caller.is_closed(),
        }
    }

    pub(super) fn traffic(&self) -> &Traffic {
        match self {
            Self::Plain(caller) => caller.traffic(),
            Self::Http2(caller) => caller.traffic(),
        }
    }
}
