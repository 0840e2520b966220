//! Both sides of a plain connection, and peers that break its rules.

use std::convert::Infallible;
use std::future::{poll_fn, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body::Body;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::frame::header;
use super::*;
use crate::http2::{self, Broken, KeepAlive, Received, Window};

const SECOND: Duration = Duration::from_secs(1);
const KEEP_ALIVE: KeepAlive = KeepAlive { interval: Duration::from_secs(60), timeout: SECOND };
const WINDOW_BYTES: u32 = 64 << 10;

/// A body of equal chunks, which counts the bytes that it has given.
struct Chunks {
    chunk: Bytes,
    left: usize,
    given: Arc<AtomicUsize>,
}

impl Body for Chunks {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, Infallible>>> {
        let Some(left) = self.left.checked_sub(1) else { return Poll::Ready(None) };
        self.left = left;
        self.given.fetch_add(self.chunk.len(), Relaxed);
        Poll::Ready(Some(Ok(http_body::Frame::data(self.chunk.clone()))))
    }
}

fn chunks(count: usize, len: usize) -> Chunks {
    Chunks { chunk: vec![7; len].into(), left: count, given: Arc::default() }
}

type Accepted = mpsc::UnboundedReceiver<(Request<Received>, Outflow)>;

/// A server's calls and its end. It shuts down at a call of `/stop`.
fn serve(socket: DuplexStream) -> (Accepted, JoinHandle<Result<(), Broken>>) {
    let (calls, accepted) = mpsc::unbounded_channel();
    let served = tokio::spawn(async move {
        let mut server = Server::begin(socket, Window::fixed(WINDOW_BYTES), KEEP_ALIVE).await?;
        while let Some(call) = poll_fn(|cx| server.poll_call(cx)).await? {
            if call.0.uri().path() == "/stop" {
                server.shut_down();
            }
            drop(calls.send(call));
        }
        Ok(())
    });
    (accepted, served)
}

/// A client's bare socket after the opening.
async fn bare(window_bytes: u32) -> (DuplexStream, Accepted, JoinHandle<Result<(), Broken>>) {
    let (client, server) = duplex(16 << 10);
    let (accepted, served) = serve(server);
    let Ok(Agreed::Plain(client, WINDOW_BYTES)) = offer(client, window_bytes).await else { panic!("declined") };
    (client, accepted, served)
}

async fn pair() -> (Caller, Accepted, JoinHandle<Result<(), Broken>>) {
    let (client, accepted, served) = bare(WINDOW_BYTES).await;
    let (caller, running) = connect(Link::new(client, Window::fixed(WINDOW_BYTES), KEEP_ALIVE), WINDOW_BYTES);
    tokio::spawn(running);
    (caller, accepted, served)
}

fn call(caller: &Caller, path: &str, body: Chunks) -> impl Future<Output = Result<Response<Received>, Broken>> + use<> {
    let (response, outflow) = caller.call(&Request::post(path).header("name", "value").body(()).unwrap()).unwrap();
    tokio::spawn(send_body(body, outflow, |wire| wire.flush()));
    response
}

fn answer(outflow: Outflow, body: impl Body<Data = Bytes> + Send + Unpin + 'static) -> JoinHandle<()> {
    tokio::spawn(respond(outflow, ready(Response::new(body)), |wire| wire.flush()))
}

async fn length(mut body: Received) -> Result<usize, Broken> {
    let mut length = 0;
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        length += frame?.into_data().unwrap().len();
    }
    Ok(length)
}

fn frame(kind: Kind, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&header(kind, stream, payload.len())[..], payload].concat()
}

#[tokio::test(start_paused = true)]
async fn bodies_of_any_size_make_the_round_trip_and_the_connection_ends_with_its_callers() {
    let (caller, mut accepted, served) = pair().await;
    for (count, len) in [(0, 0), (1, 1), (20_000, 30), (3, 2_500_000)] {
        let response = call(&caller, "/echo", chunks(count, len));
        let (request, outflow) = accepted.recv().await.unwrap();
        assert_eq!((request.uri().path(), request.headers()["name"].as_bytes()), ("/echo", &b"value"[..]));
        answer(outflow, request.into_body());
        assert_eq!(length(response.await.unwrap().into_body()).await.unwrap(), count * len);
    }
    drop(caller);
    served.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn unread_stream_stops_its_sender_and_no_other_stream() {
    let (caller, mut accepted, _served) = pair().await;
    let endless = chunks(usize::MAX, 1_000);
    let given = endless.given.clone();
    let unread = call(&caller, "/unread", chunks(0, 0));
    let sending = answer(accepted.recv().await.unwrap().1, endless);
    let other = call(&caller, "/other", chunks(0, 0));
    answer(accepted.recv().await.unwrap().1, chunks(1_000, 1_000));
    assert_eq!(length(other.await.unwrap().into_body()).await.unwrap(), 1_000_000);
    assert_eq!(given.load(Relaxed), 67_000);
    drop(unread);
    sending.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn streams_take_turns_on_a_full_socket_and_a_peer_that_never_reads_holds_little() {
    let (mut client, mut accepted, _served) = bare(u32::MAX).await;
    let mut given = Vec::new();
    for stream in 1..=20 {
        client.write_all(&frame(Kind::Open, stream, b"/")).await.unwrap();
        let body = chunks(usize::MAX, 10_000);
        given.push(body.given.clone());
        answer(accepted.recv().await.unwrap().1, body);
    }
    sleep(SECOND).await;
    assert!(given.iter().map(|bytes| bytes.load(Relaxed)).sum::<usize>() < 600_000);
    client.read_exact(&mut vec![0; 10_000_000]).await.unwrap();
    assert!(given.iter().all(|bytes| bytes.load(Relaxed) > 100_000), "{given:?}");
}

#[tokio::test(start_paused = true)]
async fn peer_that_pings_and_never_reads_is_dropped() {
    let (mut client, _accepted, served) = bare(WINDOW_BYTES).await;
    let written = client.write_all(&frame(Kind::Ping, 0, b"").repeat(200_000)).await;
    assert!(written.is_err());
    assert!(matches!(served.await.unwrap(), Err(Broken::Plain(Fault::NotReading))));
}

#[tokio::test(start_paused = true)]
async fn each_fault_ends_the_connection_with_its_reason() {
    let open = frame(Kind::Open, 1, b"/");
    let full = frame(Kind::Data, 1, &[0; WINDOW_BYTES as usize]);
    let faults = [
        (vec![99; 8], Fault::Unknown(99)),
        (b"\0\xff\xff\xff\0\0\0\x01".to_vec(), Fault::TooLarge(Kind::Data, 0xff_ffff)),
        (frame(Kind::Open, 2, b"/\nno header"), Fault::Malformed(Kind::Open)),
        (frame(Kind::Credit, 1, b"?"), Fault::Malformed(Kind::Credit)),
        (open.clone(), Fault::Unexpected(Kind::Open, 1)),
        ([frame(Kind::End, 1, b""), frame(Kind::Data, 1, b"x")].concat(), Fault::Unexpected(Kind::Data, 1)),
        ([full, frame(Kind::Data, 1, b"x")].concat(), Fault::BeyondWindow(1)),
    ];
    for (bytes, fault) in faults {
        let (mut client, _accepted, served) = bare(WINDOW_BYTES).await;
        client.write_all(&[&open[..], &bytes].concat()).await.unwrap();
        let mut said = Vec::new();
        client.read_to_end(&mut said).await.unwrap();
        assert_eq!(said, frame(Kind::Fail, 0, fault.to_string().as_bytes()));
        assert!(matches!(served.await.unwrap(), Err(Broken::Plain(found)) if found == fault));
    }
}

#[tokio::test(start_paused = true)]
async fn call_beyond_the_limit_is_reset_and_the_others_continue() {
    let (caller, mut accepted, _served) = pair().await;
    let mut responses: Vec<_> = (0..257).map(|_| call(&caller, "/", chunks(0, 0))).collect();
    let error = responses.pop().unwrap().await.unwrap_err();
    assert_eq!(error.to_string(), "the stream was reset: a connection has at most 256 calls");
    answer(accepted.recv().await.unwrap().1, chunks(1, 5));
    assert_eq!(length(responses.remove(0).await.unwrap().into_body()).await.unwrap(), 5);
}

#[tokio::test(start_paused = true)]
async fn stopping_server_finishes_its_open_calls_and_gets_no_new_one() {
    let (caller, mut accepted, served) = pair().await;
    let response = call(&caller, "/stop", chunks(0, 0));
    let (_, outflow) = accepted.recv().await.unwrap();
    sleep(SECOND).await;
    assert!(caller.is_closed() && !served.is_finished());
    answer(outflow, chunks(100, 10_000));
    assert_eq!(length(response.await.unwrap().into_body()).await.unwrap(), 1_000_000);
    served.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn idle_connection_lives_and_a_silent_peer_ends_it() {
    let (caller, _accepted, served) = pair().await;
    sleep(1_000 * SECOND).await;
    assert!(!caller.is_closed() && !served.is_finished());
    let (_client, _accepted, served) = bare(WINDOW_BYTES).await;
    assert!(matches!(served.await.unwrap(), Err(Broken::Silent(silence)) if silence == 61 * SECOND));
}

#[tokio::test(start_paused = true)]
async fn server_of_http2_declines_the_offer_and_serves_the_same_connection() {
    let (client, server) = duplex(16 << 10);
    tokio::spawn(async move {
        let builder = h2::server::Builder::new();
        let mut server = http2::Server::begin(builder, server, Window::fixed(WINDOW_BYTES), KEEP_ALIVE).await.unwrap();
        while let Ok(Some((_, responder))) = poll_fn(|cx| server.poll_call(cx)).await {
            tokio::spawn(http2::respond(responder, ready(Response::new(chunks(100, 10_000)))));
        }
    });
    let Ok(Agreed::Http2(client)) = offer(client, WINDOW_BYTES).await else { panic!("accepted") };
    let connecting = http2::connect::<_, Bytes>(h2::client::Builder::new(), client, Window::fixed(1 << 17), KEEP_ALIVE);
    let (caller, running) = connecting.await.unwrap();
    tokio::spawn(running);
    let (response, _requests) = caller.call(Request::post("http://node/").body(()).unwrap()).unwrap();
    assert_eq!(length(response.await.unwrap().into_body()).await.unwrap(), 1_000_000);
}
