//! Serving the data connections that other processes have dialled.

use std::convert::Infallible;
use std::future::Ready;
use std::rc::Rc;

use broky_net::tls::Stream;
use broky_proto::forward::FORWARD_BYTES_MAX;
use broky_proto::frame::Deframer;
use broky_proto::id::Member;
use broky_proto::replicate::FRAME_BYTES_MAX as MESSAGE_BYTES_MAX;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::Service;
use hyper_util::rt::TokioIo;
use tokio::task::spawn_local;

use super::consume::MemberBody;
use super::forward::ForwardLink;
use super::keep_alive::{PingTimer, SERVED_KEEP_ALIVE, SERVED_KEEP_ALIVE_TIMEOUT};
use super::outbound::poll_message;
use super::relay_bodies::{HistoryBody, RelayBody};
use super::{FRAME_BYTES_MAX, FrameQueue, Frames, Method, SERIAL, STREAM_WINDOW_BYTES};
use crate::task::LocalExecutor;
use crate::worker::Worker;

/// Serves the streams of one connection.
struct DataService {
    worker: Rc<Worker>,
    /// The process that has opened the connection.
    from: Member,
    timer: PingTimer,
}

impl Service<Request<Incoming>> for DataService {
    type Response = Response<Frames>;
    type Error = Infallible;
    type Future = Ready<Result<Response<Frames>, Infallible>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        let queue = FrameQueue::default();
        let mut response = Response::new(queue.frames());
        let method = Method::ALL.into_iter().find(|method| method.path() == request.uri().path());
        let (worker, from) = (self.worker.clone(), self.from);
        let serial = request.headers().get(SERIAL).and_then(|serial| serial.to_str().ok()?.parse().ok());
        let body = request.into_body();
        match method {
            Some(Method::Replicate) => {
                self.timer.adapt(Method::Replicate);
                spawn_local(follow(worker, from, body, queue));
            }
            Some(Method::Forward) => {
                let link = ForwardLink { from, serial: serial.unwrap_or_default() };
                spawn_local(take_forwards(worker, link, body, queue));
            }
            Some(Method::Relay) => *response.body_mut() = Frames::Relay(Box::new(RelayBody::new(worker, body))),
            Some(Method::History) => *response.body_mut() = Frames::History(Box::new(HistoryBody::new(worker, body))),
            Some(Method::Consume) => *response.body_mut() = Frames::Consume(Box::new(MemberBody::new(&worker, body))),
            None => {
                *response.status_mut() = StatusCode::NOT_FOUND;
                queue.close();
                return std::future::ready(Ok(response));
            }
        }
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        std::future::ready(Ok(response))
    }
}

/// Handles the replication frames of a leader, until the stream ends or a frame is invalid.
async fn follow(worker: Rc<Worker>, leader: Member, mut body: Incoming, queue: FrameQueue) {
    let mut deframer = Deframer::new(MESSAGE_BYTES_MAX);
    let (id, ended) = worker.open_inbound(leader, queue.clone());
    let taking = async {
        while let Some(message) = std::future::poll_fn(|cx| poll_message(&mut body, &mut deframer, cx)).await {
            worker.take_from_leader(id, message.map_err(|error| error.to_string())?)?;
        }
        Ok::<(), String>(())
    };
    tokio::select! {
        biased;
        _ = ended => {}
        taken = taking => if let Err(error) = taken {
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
async fn take_forwards(worker: Rc<Worker>, link: ForwardLink, mut body: Incoming, queue: FrameQueue) {
    let mut deframer = Deframer::new(FORWARD_BYTES_MAX);
    while worker.forwards.is_newest(link)
        && let Some(message) = std::future::poll_fn(|cx| poll_message(&mut body, &mut deframer, cx)).await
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
    }
    queue.close();
}

/// Serves another process' connection until it ends.
pub(crate) async fn serve(worker: Rc<Worker>, from: Member, stream: Stream) {
    let timer = PingTimer::default();
    let connection = http2::Builder::new(LocalExecutor)
        .timer(timer.clone())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(STREAM_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .keep_alive_interval(SERVED_KEEP_ALIVE)
        .keep_alive_timeout(SERVED_KEEP_ALIVE_TIMEOUT)
        .auto_date_header(false)
        .serve_connection(TokioIo::new(stream), DataService { worker, from, timer });
    if let Err(error) = connection.await {
        tracing::debug!(%from, %error, "a peer's connection broke");
    }
}
