//! Accepts the fake broker's connections, and dispatches their gRPC calls.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use broky_proto::HEARTBEATS_HEADER;
use broky_proto::frame::Deframer;
use broky_proto::v1::{self, ErrorCode};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::{Body, Frame};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::futures::OwnedNotified;
use tokio::sync::mpsc;

use super::{Broker, consume, push, subscribe};

pub(crate) async fn accept(broker: Broker, listener: TcpListener) {
    while let Ok((socket, _)) = listener.accept().await {
        broker.lock().connections += 1;
        broker.touch();
        // Register for the notification before the task starts, so that `cut_all` always closes this connection.
        let cut = std::sync::Arc::clone(&broker.cut).notified_owned();
        tokio::spawn(connection(broker.clone(), socket, cut));
    }
}

async fn connection(broker: Broker, socket: TcpStream, cut: OwnedNotified) {
    socket.set_nodelay(true).unwrap();
    let service = service_fn(move |request| call(broker.clone(), request));
    let serving = http2::Builder::new(TokioExecutor::new())
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(16 << 20)
        .max_frame_size(1 << 20)
        .serve_connection(TokioIo::new(socket), service);
    tokio::select! {
        _ = serving => {}
        () = cut => {}
    }
}

async fn call(broker: Broker, request: Request<Incoming>) -> Result<Response<Answer>, Infallible> {
    let (sender, receiver) = mpsc::channel(64);
    let answer = Sender(sender);
    broker.gate().await;
    let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
    let requests = Requests { body: request.into_body(), deframer: Deframer::new(8 << 20) };
    let has_heartbeats = broker.lock().has_heartbeats;
    match method.as_str() {
        "Heartbeats" if has_heartbeats => drop(tokio::spawn(heartbeats(answer))),
        "PushStream" | "Push" => drop(tokio::spawn(push::serve(broker, requests, answer))),
        "Subscribe" => drop(tokio::spawn(subscribe::serve(broker, requests, answer))),
        "Consume" => drop(tokio::spawn(consume::serve(broker, requests, answer))),
        "Topology" => drop(tokio::spawn(topology(broker, answer))),
        _ => answer.end(ErrorCode::Unimplemented, "no such method").await,
    }
    let mut response = Response::builder().header("content-type", "application/grpc");
    if has_heartbeats {
        response = response.header(HEARTBEATS_HEADER, "1");
    }
    Ok(response.body(Answer(receiver)).unwrap())
}

async fn heartbeats(answer: Sender) {
    let heartbeat = broky_proto::v1::ConnectionHeartbeat { hears_cluster: true, has_progress: false };
    while !answer.0.is_closed() {
        answer.send(broky_proto::frame::encode(&heartbeat)).await;
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }
}

async fn topology(broker: Broker, answer: Sender) {
    broker.lock().maps_asked_at[broker.place] += 1;
    broker.touch();
    let mut changed = broker.changed.subscribe();
    let mut told = None;
    loop {
        broker.gate().await;
        let response = map(&broker);
        let version = Some((response.cluster_id.clone(), response.map_version));
        if told != version {
            told = version;
            answer.send(broky_proto::frame::encode(&response)).await;
        }
        tokio::select! {
            changed = changed.changed() => changed.unwrap(),
            () = answer.0.closed() => return,
        }
    }
}

fn map(broker: &Broker) -> v1::TopologyResponse {
    let state = broker.lock();
    let node = |address: &String| v1::TopologyNode {
        name: address.clone(),
        incarnation: 1,
        address: address.clone(),
        zone: String::new(),
    };
    v1::TopologyResponse {
        cluster_id: state.map.cluster_id.to_vec().into(),
        map_version: state.map.version,
        vbuckets: super::log::VBUCKETS,
        nodes: state.map.nodes.iter().map(node).collect(),
        leaders: state.map.leaders.iter().map(|leader| leader.map_or(0, |at| u32::try_from(at + 1).unwrap())).collect(),
        epochs: vec![super::log::EPOCH; 4],
        groups: Vec::new(),
        ..v1::TopologyResponse::default()
    }
}

/// The requests of one gRPC call.
pub(crate) struct Requests {
    body: Incoming,
    deframer: Deframer,
}

impl Requests {
    pub(crate) async fn next(&mut self) -> Option<Bytes> {
        loop {
            if let Some(message) = self.deframer.next_message().unwrap() {
                return Some(message);
            }
            let frame = self.body.frame().await?.ok()?;
            if let Ok(chunk) = frame.into_data() {
                self.deframer.push(chunk);
            }
        }
    }
}

/// Sends the responses of one gRPC call.
pub(crate) struct Sender(mpsc::Sender<Frame<Bytes>>);

impl Sender {
    pub(crate) async fn send(&self, framed: Bytes) -> bool {
        self.0.send(Frame::data(framed)).await.is_ok()
    }

    pub(crate) async fn end(&self, code: ErrorCode, message: &str) {
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from(code.status() as u16));
        trailers.insert("grpc-message", HeaderValue::from_str(message).unwrap());
        trailers.insert("broky-code", HeaderValue::from_static(code.name()));
        let _ = self.0.send(Frame::trailers(trailers)).await;
    }

    pub(crate) async fn end_well(&self) {
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        let _ = self.0.send(Frame::trailers(trailers)).await;
    }

    pub(crate) async fn closed(&self) {
        self.0.closed().await;
    }
}

struct Answer(mpsc::Receiver<Frame<Bytes>>);

impl Body for Answer {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(cx).map(|frame| frame.map(Ok))
    }
}
