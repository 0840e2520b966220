//! Dialling the shards of other processes.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use broky_control::{DialError, Dialler, Way};
use broky_net::http2::{Caller, Received, Traffic, Window, connect, send_body};
use broky_proto::frame::Deframer;
use broky_proto::peer::Hello;
use broky_proto::replicate::{FRAME_BYTES_MAX as MESSAGE_BYTES_MAX, PeerError};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, StatusCode};
use http_body::Body as _;

use super::frames::FrameBuf;
use super::shared::ShareId;
use super::{FRAME_BYTES_MAX, FrameQueue, Method, READER_WINDOW_BYTES, SERIAL, SHARE, STREAM_WINDOW_BYTES};
use crate::threads::{Cell, Movable, OwnedTask, spawn};

/// The pause between two attempts to reach a process directly, while a stream uses a detour.
const DIRECT_PAUSE: Duration = Duration::from_secs(2);

/// A stream that this worker opened to another process. This value reads the responses; a [`FrameQueue`] supplies the
/// outgoing frames. Dropping it ends the stream. To stop sending but still receive, close that queue.
pub(crate) struct Outbound {
    /// The stream's number on the shared connection, if the peer has accepted it.
    pub(super) share: Option<ShareId>,
    body: Received,
    deframer: Deframer,
    _sending: OwnedTask,
    connection: Arc<Connection>,
}

/// A connection to a worker of another process. Dropping it closes the connection.
pub(super) struct Connection {
    route: Route,
    method: Method,
    caller: Caller<FrameBuf>,
    /// For a connection through a third node: the task that ends when the process answers directly.
    direct: Option<OwnedTask>,
    dial_time: Duration,
    latest_serial: Cell<u64>,
    _running: OwnedTask,
}

/// How to reach a process.
#[derive(Clone)]
pub(super) struct Route {
    pub(super) dialler: Dialler,
    pub(super) address: String,
    pub(super) hello: Hello,
    /// The addresses of the nodes that may carry the connection, when the process does not answer directly.
    pub(super) vias: Vec<String>,
    /// The number that a replication stream offers for the shared connection.
    pub(super) share: Option<ShareId>,
    /// The time for each of two steps, unless the process is known to be slow: the connection, and the response.
    pub(super) timeout: Duration,
}

impl Route {
    /// Opens a connection for streams of this method.
    pub(super) async fn dial(self, method: Method, window: Window) -> Result<Arc<Connection>, DialError> {
        let begun = Instant::now();
        let (stream, way) = self.dialler.greet_around(&self.address, &self.hello, &self.vias, self.timeout).await?;
        let mut builder = h2::client::Builder::new();
        builder.initial_connection_window_size(STREAM_WINDOW_BYTES).max_frame_size(FRAME_BYTES_MAX);
        // A late frame of an ended call counts as an error, and must not end the other calls.
        builder.max_local_error_reset_streams(None);
        let stream = if way == Way::Detour { Movable::staying(stream) } else { Movable::new(stream) };
        let (caller, running) = connect(builder, stream, window, method.dialled_keep_alive()).await.map_err(broken)?;
        let running = OwnedTask(spawn(async move {
            if let Err(error) = running.await {
                tracing::debug!(%error, "a data link ended");
            }
        }));
        Ok(Arc::new(Connection {
            direct: (way == Way::Detour).then(|| OwnedTask(spawn(self.clone().until_direct()))),
            route: self,
            method,
            caller,
            dial_time: begun.elapsed(),
            latest_serial: Cell::default(),
            _running: running,
        }))
    }

    async fn until_direct(self) {
        loop {
            tokio::time::sleep(DIRECT_PAUSE).await;
            if self.dialler.greet_around(&self.address, &self.hello, &[], self.timeout).await.is_ok() {
                return;
            }
        }
    }
}

impl Connection {
    /// Opens a stream, and begins to send the frames of `queue`. After an error, the process may still have received some
    /// frames: see [`FrameQueue::has_given`].
    ///
    /// `serial` lets the receiver recognise the newest stream. It must grow with each stream that this worker opens.
    pub(super) async fn open(self: &Arc<Self>, serial: u64, queue: &FrameQueue) -> Result<Outbound, DialError> {
        self.open_within(self.route.timeout, serial, queue).await
    }

    /// Like [`Connection::open`], but gives up as soon as a new connection may be faster.
    pub(super) async fn reuse(self: &Arc<Self>, serial: u64, queue: &FrameQueue) -> Option<Outbound> {
        self.open_within(self.route.timeout / 4 + 2 * self.dial_time, serial, queue).await.ok()
    }

    async fn open_within(
        self: &Arc<Self>,
        timeout: Duration,
        serial: u64,
        queue: &FrameQueue,
    ) -> Result<Outbound, DialError> {
        self.latest_serial.set(serial);
        let Route { dialler, address, share, .. } = &self.route;
        let mut request = Request::post(format!("http://{address}{}", self.method.path()))
            .header(CONTENT_TYPE, HeaderValue::from_static("application/grpc"))
            .header(SERIAL, HeaderValue::from(serial))
            .body(())
            .map_err(broken)?;
        if let Some(ShareId(number)) = *share {
            request.headers_mut().insert(SHARE, number.into());
        }
        let (response, requests) = self.caller.call(request).map_err(broken)?;
        let sending = OwnedTask(spawn(send_body(queue.frames(), requests)));
        let limit = dialler.limit(address, timeout);
        let response =
            tokio::time::timeout(limit, response).await.map_err(|_| DialError::Silent(limit))?.map_err(broken)?;
        if response.status() != StatusCode::OK {
            return Err(broken(format!("a peer answered {}", response.status())));
        }
        Ok(Outbound {
            share: share.filter(|_| response.headers().contains_key(SHARE)),
            body: response.into_body(),
            deframer: Deframer::new(MESSAGE_BYTES_MAX),
            _sending: sending,
            connection: self.clone(),
        })
    }

    /// Whether this connection is as good for a further stream as a new one.
    pub(super) fn takes_streams(&self) -> bool {
        // Only the end of a connection returns a grown window to the budget.
        let has_grown = self.method == Method::History && self.caller.traffic().window_bytes() > READER_WINDOW_BYTES;
        !has_grown && !self.is_needless_detour() && !self.caller.is_closed()
    }

    pub(super) fn latest_serial(&self) -> u64 {
        self.latest_serial.get()
    }

    fn is_needless_detour(&self) -> bool {
        self.direct.as_ref().is_some_and(|task| task.0.is_finished())
    }
}

fn broken(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> DialError {
    DialError::Io(std::io::Error::other(error))
}

impl Outbound {
    /// Whether this stream goes through a third node, although a new stream would not need to.
    pub(crate) fn is_needless_detour(&self) -> bool {
        self.connection.is_needless_detour()
    }

    pub(super) fn connection(&self) -> &Arc<Connection> {
        &self.connection
    }

    pub(super) fn traffic(&self) -> &Traffic {
        self.connection.caller.traffic()
    }

    /// Whether the peer has ended the stream itself. False after a reset or a broken connection.
    pub(crate) fn has_ended_in_order(&self) -> bool {
        self.body.is_end_stream()
    }

    /// The peer's next message; `None` when the stream has ended.
    pub(crate) async fn next(&mut self) -> Option<Result<Bytes, PeerError>> {
        std::future::poll_fn(|cx| self.poll_next(cx)).await
    }

    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, PeerError>>> {
        poll_message(&mut self.body, &mut self.deframer, cx)
    }
}

/// The next message of a stream, without its gRPC prefix.
pub(super) fn poll_message(
    body: &mut Received,
    deframer: &mut Deframer,
    cx: &mut Context<'_>,
) -> Poll<Option<Result<Bytes, PeerError>>> {
    loop {
        match deframer.next_message() {
            Ok(Some(message)) => return Poll::Ready(Some(Ok(message))),
            Ok(None) => {}
            Err(error) => return Poll::Ready(Some(Err(PeerError::Malformed(error.to_string())))),
        }
        match ready!(Pin::new(&mut *body).poll_frame(cx)) {
            Some(Ok(frame)) => {
                if let Ok(chunk) = frame.into_data() {
                    deframer.push(chunk);
                }
            }
            Some(Err(_)) | None => return Poll::Ready(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{poll_fn, ready};

    use broky_net::http2::{Server, respond};
    use broky_proto::id::{Incarnation, Member, NodeId};
    use broky_proto::peer::{HELLO_BYTES, Purpose, Reply};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::worker::peer::keep_alive::SERVED;

    async fn accept(listener: &TcpListener) -> Server<TcpStream, FrameBuf> {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.read_exact(&mut [0; HELLO_BYTES]).await.unwrap();
        stream.write_all(&Reply::Ok.encode()).await.unwrap();
        Server::begin(h2::server::Builder::new(), stream, Window::fixed(1 << 16), SERVED).await.unwrap()
    }

    fn open(listener: &TcpListener, queue: FrameQueue) -> tokio::task::JoinHandle<Outbound> {
        let member = Some(Member { node: NodeId(1), incarnation: Incarnation(1) });
        let route = Route {
            dialler: Dialler::default(),
            address: listener.local_addr().unwrap().to_string(),
            hello: Hello { purpose: Purpose::Data, shard: 0, cluster: None, from: member, to: member },
            vias: Vec::new(),
            share: None,
            timeout: Duration::from_secs(60),
        };
        tokio::task::spawn_local(async move {
            route.dial(Method::Forward, Window::fixed(1 << 16)).await.unwrap().open(1, &queue).await.unwrap()
        })
    }

    #[tokio::test]
    async fn link_to_a_peer_that_falls_silent_ends() {
        let scene = async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let opening = open(&listener, FrameQueue::default());
            let mut peer = accept(&listener).await;
            let (_request, responder) = poll_fn(|cx| peer.poll_call(cx)).await.unwrap().unwrap();
            tokio::task::spawn_local(respond(responder, ready(http::Response::new(FrameQueue::default().frames()))));
            let mut link = tokio::select! {
                link = opening => link.unwrap(),
                _ = poll_fn(|cx| peer.poll_call(cx)) => panic!("the connection has ended"),
            };
            tokio::time::pause();
            let ended = tokio::time::timeout(Duration::from_secs(15), link.next()).await;
            assert!(matches!(ended, Ok(None)), "{ended:?}");
        };
        crate::threads::enter_worker();
        tokio::task::LocalSet::new().run_until(scene).await;
    }

    #[tokio::test]
    async fn frames_count_as_sent_before_the_peer_answers_the_request() {
        let scene = async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let queue = FrameQueue::default();
            queue.push(Bytes::from_static(b"a part").into());
            let opening = open(&listener, queue.clone());
            let _peer = accept(&listener).await;
            tokio::time::timeout(Duration::from_secs(15), queue.until_shorter_than(1)).await.unwrap();
            assert!(queue.has_given());
            assert!(!opening.is_finished());
        };
        crate::threads::enter_worker();
        tokio::task::LocalSet::new().run_until(scene).await;
    }
}
