//! Both sides of a connection, over a link in virtual time.

use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use http_body::Body as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, duplex, split};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const PATIENT: KeepAlive = KeepAlive { interval: Duration::from_secs(3600), timeout: SECOND };
const STRICT: KeepAlive = KeepAlive { interval: SECOND, timeout: SECOND };

/// One direction of a link with a round trip of 100 ms, and with an unlimited queue.
async fn carry(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin, bytes_per_second: u32) {
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let read = async {
        let mut free_at = Instant::now();
        let mut buffer = [0; 16 << 10];
        while let Ok(len @ 1..) = from.read(&mut buffer).await {
            free_at = free_at.max(Instant::now()) + SECOND * u32::try_from(len).unwrap() / bytes_per_second;
            sender.send((free_at + SECOND / 20, buffer[..len].to_vec())).unwrap();
        }
    };
    let write = async {
        while let Some((due, bytes)) = receiver.recv().await {
            sleep_until(due).await;
            let _ = to.write_all(&bytes).await;
        }
    };
    tokio::join!(read, write);
}

/// The time in which a server with `window` receives a request of this size.
async fn upload(bytes: usize, bytes_per_second: u32, window: Window) -> Duration {
    let (client, near) = duplex(1 << 20);
    let (server, far) = duplex(1 << 20);
    let (from_client, to_client) = split(near);
    let (from_server, to_server) = split(far);
    tokio::spawn(carry(from_client, to_server, bytes_per_second));
    tokio::spawn(carry(from_server, to_client, bytes_per_second));
    let begun = Instant::now();
    let (caller, running) = connect(h2::client::Builder::new(), client, Window::fixed(1 << 16), PATIENT).await.unwrap();
    tokio::spawn(running);
    let (_response, mut stream) = caller.call(http::Request::post("http://node/").body(()).unwrap()).unwrap();
    stream.send_data(Bytes::from(vec![0; bytes]), true).unwrap();
    let mut builder = h2::server::Builder::new();
    builder.max_frame_size(1 << 20).initial_connection_window_size(1 << 30);
    let mut server = Server::<_, Bytes>::begin(builder, server, window, STRICT).await.unwrap();
    let (mut request, _responder) = poll_fn(|cx| server.poll_call(cx)).await.unwrap().unwrap();
    tokio::spawn(async move { poll_fn(|cx| server.poll_call(cx)).await.is_ok() });
    let mut received = 0;
    while let Some(frame) = poll_fn(|cx| Pin::new(request.body_mut()).poll_frame(cx)).await {
        received += frame.unwrap().into_data().unwrap().len();
    }
    assert_eq!(received, bytes);
    begun.elapsed()
}

#[tokio::test(start_paused = true)]
async fn frame_that_outlasts_the_keep_alive_arrives() {
    assert!(upload(1 << 20, 50_000, Window::fixed(4 << 20)).await > 20 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn growing_window_fills_a_distant_link() {
    let growing = Window::growing(256 << 10, WindowBudget::new(usize::MAX));
    assert!(upload(50_000_000, 10_000_000, growing).await < 7 * SECOND);
    assert!(upload(50_000_000, 10_000_000, Window::fixed(256 << 10)).await > 15 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn connection_to_a_silent_peer_ends() {
    let (client, _server) = duplex(1 << 20);
    let window = Window::growing(1 << 16, WindowBudget::new(0));
    let (caller, running) = connect::<_, Bytes>(h2::client::Builder::new(), client, window, STRICT).await.unwrap();
    assert!(matches!(running.await, Err(Broken::Silent(silence)) if silence == 2 * SECOND));
    assert!(caller.is_closed());
}

#[tokio::test(start_paused = true)]
async fn bytes_count_as_life_while_the_answer_to_a_ping_waits_for_the_socket() {
    let (client, mut server) = duplex(1 << 10);
    let (caller, running) = connect(h2::client::Builder::new(), client, Window::fixed(1 << 16), STRICT).await.unwrap();
    let running = tokio::spawn(running);
    let (_response, mut stream) = caller.call(http::Request::post("http://node/").body(()).unwrap()).unwrap();
    stream.send_data(Bytes::from(vec![0; 1 << 20]), true).unwrap();
    for _ in 0..10 {
        tokio::time::sleep(SECOND).await;
        server.write_all(b"\0\0\x08\x06\0\0\0\0\0a ping..").await.unwrap();
    }
    assert!(!running.is_finished());
}

#[tokio::test]
async fn reading_gives_way_before_a_fast_sender_has_filled_a_large_window() {
    let mut stream = Traffic::new(32 << 20).meter(tokio::io::repeat(0));
    let mut buffer = vec![0; 512 << 10];
    let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
    let mut read = || Pin::new(&mut stream).poll_read(&mut cx, &mut tokio::io::ReadBuf::new(&mut buffer)).is_ready();
    assert_eq!([(); 6].map(|()| read()), [true, true, false, true, true, false]);
}
