//! Serving the data connections that other processes have dialled.

use std::future::{poll_fn, ready};
use std::pin::pin;
use std::sync::Arc;

use broky_control::DataConnection;
use broky_net::dormant::rarely;
use broky_net::http2::{Broken, Received, Server, Window, respond};
use broky_net::tls::Stream;
use broky_proto::data_v1::Forwarded;
use broky_proto::forward::FORWARD_BYTES_MAX;
use broky_proto::frame::{self, Deframer};
use broky_proto::id::Member;
use broky_proto::peer::Purpose;
use broky_proto::replicate::FRAME_BYTES_MAX as MESSAGE_BYTES_MAX;
use broky_shard::{Arrivals, InboundId, TICK};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response, StatusCode};
use tokio::sync::oneshot;

use super::consume::MemberBody;
use super::forward::ForwardLink;
use super::keep_alive::SERVED;
use super::outbound::poll_message;
use super::paths::{self, Receiver};
use super::relay_bodies::{HistoryBody, RelayBody};
use super::shared::ShareId;
use super::{
    FORWARD_WINDOW_BYTES, FRAME_BYTES_MAX, FrameQueue, Frames, Method, SERIAL, SHARE, STREAM_WINDOW_BYTES, STREAMS_MAX,
};
use crate::memory::account::PRESSED_BYTES_MAX;
use crate::memory::process::{Pressure, pressure};
use crate::threads::{Movable, spawn};
use crate::worker::Worker;
use crate::worker::{Groups, Mqtt};

const HEADER_BYTES_MAX: u32 = 16 << 10;

/// Serves the streams of one connection.
struct DataService {
    worker: Arc<Worker>,
    /// The process that has opened the connection.
    from: Member,
    /// `None` when the other process sends little.
    upload: Option<Upload>,
    arrivals: Arrivals,
}

/// A stream whose sender must learn that its bytes are arriving.
enum Upload {
    Blocks(InboundId),
    Pushes(FrameQueue),
}

impl Worker {
    /// Serves a connection that another node has opened to this worker, for example to replicate blocks or forward
    /// pushes.
    pub(crate) fn serve_peer(self: &Arc<Self>, connection: DataConnection) {
        let DataConnection { stream, hello, permit } = connection;
        let (Some(leader), Ok(stream)) = (hello.from, stream.attach()) else { return };
        let worker = self.clone();
        spawn(async move {
            match hello.purpose == Purpose::Shared {
                true => worker.peers.accept_shared(leader, stream).await,
                false => serve(worker, leader, stream).await,
            }
            drop(permit);
        });
    }
}

/// Serves another process' connection until it ends.
async fn serve(worker: Arc<Worker>, from: Member, stream: Stream) {
    let service = DataService { worker, from, upload: None, arrivals: Arrivals::default() };
    if let Err(error) = service.run(stream).await {
        tracing::debug!(%from, %error, "a peer's connection broke");
    }
}

impl DataService {
    async fn run(mut self, stream: Stream) -> Result<(), Broken> {
        let mut builder = h2::server::Builder::new();
        builder
            .initial_connection_window_size(STREAM_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX)
            .max_concurrent_streams(STREAMS_MAX)
            .max_header_list_size(HEADER_BYTES_MAX);
        // Late frames and resets of ended calls must not end the other calls.
        builder.max_local_error_reset_streams(None).max_pending_accept_reset_streams(usize::MAX);
        // A window cannot shrink, so it starts with the size for forwarded pushes.
        let window = Window::growing(FORWARD_WINDOW_BYTES, self.worker.peers.windows.clone());
        let mut server = Server::begin(builder, Movable::new(stream), window, SERVED).await?;
        let mut _link = None;
        loop {
            let next = poll_fn(|cx| {
                let before = server.traffic().received_bytes();
                let call = server.poll_call(cx);
                if server.traffic().received_bytes() > before {
                    self.report_arrivals(server.traffic().received_bytes());
                }
                call
            });
            let Some((request, responder)) = next.await? else { return Ok(()) };
            let method = Method::ALL.into_iter().find(|method| method.path() == request.uri().path());
            server.set_keep_alive(method.map_or(SERVED, Method::served_keep_alive));
            if method != Some(Method::Forward) {
                server.widen(STREAM_WINDOW_BYTES);
            }
            if method == Some(Method::Replicate) {
                _link = Some(self.worker.peers.dialler.data_links.add(self.from, server.traffic().clone()));
            }
            spawn(respond(responder, ready(self.call(method, request))));
        }
    }

    fn report_arrivals(&mut self, total_bytes: u64) {
        let Some(upload) = &self.upload else { return };
        let Some(bytes) = self.arrivals.handle_bytes(self.worker.peers.now(), total_bytes) else { return };
        match upload {
            Upload::Blocks(id) => self.worker.act(|shard, _| shard.handle_arrival(*id, bytes)),
            Upload::Pushes(answers) => answers.push(frame::encode(&Forwarded::default()).into()),
        }
    }

    fn call(&mut self, method: Option<Method>, request: Request<Received>) -> Response<Frames> {
        let queue = FrameQueue::default();
        let mut response = Response::new(queue.frames());
        let worker = self.worker.clone();
        let serial = request.headers().get(SERIAL).and_then(|serial| serial.to_str().ok()?.parse().ok());
        let share = request.headers().get(SHARE).and_then(|number| number.to_str().ok()?.parse().ok());
        let body = request.into_body();
        match method {
            Some(Method::Replicate) => {
                let share = share.and_then(|number| worker.peers.share(self.from, ShareId(number)));
                if let Some(share) = &share {
                    response.headers_mut().insert(SHARE, share.id.0.into());
                }
                let (sender, receiver) = paths::open(queue.clone(), share);
                let (id, ended) = worker.open_inbound(self.from, sender);
                self.upload = Some(Upload::Blocks(id));
                spawn(follow(worker, self.from, (id, ended), (body, receiver), queue));
            }
            Some(Method::Forward) => {
                let link = ForwardLink { from: self.from, serial: serial.unwrap_or_default() };
                self.upload = Some(Upload::Pushes(queue.clone()));
                spawn(take_forwards(worker, link, body, queue));
            }
            Some(Method::Relay) => *response.body_mut() = Frames::Relay(Box::new(RelayBody::new(worker, body))),
            Some(Method::History) => *response.body_mut() = Frames::History(Box::new(HistoryBody::new(worker, body))),
            Some(Method::Consume) => {
                let member = MemberBody::new(&worker, body, |call| Groups::of(&worker).serve(call));
                *response.body_mut() = Frames::Consume(Box::new(member.with_review()));
            }
            Some(Method::Mqtt) => {
                *response.body_mut() =
                    Frames::Consume(Box::new(MemberBody::new(&worker, body, |call| Mqtt::of(&worker).accept(call))))
            }
            None => {
                *response.status_mut() = StatusCode::NOT_FOUND;
                queue.close();
                return response;
            }
        }
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        response
    }
}

/// Handles the replication frames of a leader, until the stream ends or a frame is invalid.
async fn follow(
    worker: Arc<Worker>,
    leader: Member,
    (id, ended): (InboundId, oneshot::Receiver<()>),
    (mut body, mut receiver): (Received, Receiver),
    queue: FrameQueue,
) {
    let mut deframer = Deframer::new(MESSAGE_BYTES_MAX);
    let taking = pin!(async {
        while let Some(message) =
            poll_fn(|cx| receiver.poll_next(cx, |cx| poll_message(&mut body, &mut deframer, cx))).await
        {
            worker.take_from_leader(id, message.map_err(|error| error.to_string())?)?;
        }
        Ok::<(), String>(())
    });
    tokio::select! {
        biased;
        _ = rarely(ended) => {}
        taken = worker.with_flushes(taking) => if let Err(error) = taken {
            tracing::info!(leader = worker.peers.name_of(leader), error, "a replication link begins anew");
        },
    }
    worker.close_inbound(id);
    queue.close();
}

/// Stores the pushes that another node forwards on one stream. Stops when the stream ends, a frame is invalid, or the
/// sender has opened a newer stream.
///
/// The last condition keeps the pushes in order. The sender resends its unanswered pushes on the newer stream. A later
/// push that is still in transit on the old stream must not be stored before them.
async fn take_forwards(worker: Arc<Worker>, link: ForwardLink, mut body: Received, queue: FrameQueue) {
    let mut deframer = Deframer::new(FORWARD_BYTES_MAX);
    while worker.forwards.is_newest(link)
        && let Some(message) = poll_fn(|cx| poll_message(&mut body, &mut deframer, cx)).await
        && worker.forwards.is_newest(link)
    {
        let taken = message.map_err(|error| error.to_string());
        let taken = taken.and_then(|it| worker.take_forwarded(it, &queue).map_err(|error| error.to_string()));
        if let Err(error) = taken {
            tracing::warn!(
                from = worker.peers.name_of(link.from),
                error,
                "a node forwards messages that cannot be read"
            );
            break;
        }
        while !takes_forwarded(&worker) {
            tokio::time::sleep(TICK).await;
        }
    }
    queue.close();
}

/// Whether to read another forwarded push. The shard's own limit exceeds the margin of a process that is short of memory.
///
/// Some pushes pass even then. Their senders may be short of memory too, and only an answer frees theirs.
fn takes_forwarded(worker: &Worker) -> bool {
    let shard = worker.shard.read();
    shard.takes_forwarded() && (shard.held_forwarded_bytes() < PRESSED_BYTES_MAX || pressure() == Pressure::None)
}
