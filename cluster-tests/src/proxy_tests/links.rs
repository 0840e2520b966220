//! Tests that a connection through the proxy behaves like a direct connection, if there are no faults.

use std::io::ErrorKind;
use std::os::fd::OwnedFd;
use std::process::{Child, Command, Stdio};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::stand::{LINK, NOBODY, PEERS, Stand, pattern, read, write};
use crate::wait::{in_time, until};

async fn error_of(stream: &mut TcpStream) -> Option<ErrorKind> {
    in_time("it ends", stream.read_u8()).await.err().map(|error| error.kind())
}

#[tokio::test]
async fn bytes_go_both_ways() {
    let stand = Stand::new().await;
    let (mut client, mut node) = stand.connect().await;
    write(&mut client, b"there").await;
    assert_eq!(read(&mut node, 5).await, b"there");
    write(&mut node, b"back").await;
    assert_eq!(read(&mut client, 4).await, b"back");
    let counts = stand.until("bytes are counted", LINK, |counts| counts.bytes == 5).await;
    assert_eq!((counts.connections, counts.connections_open), (1, 1));
    assert_eq!(stand.proxy.strangers(), 0);
}

#[tokio::test]
async fn sender_waits_for_a_receiver_that_does_not_read() {
    const MUCH: usize = 64 << 20;
    let stand = Stand::new().await;
    let (mut client, mut node) = stand.connect().await;
    let sending = tokio::spawn(async move {
        client.write_all(&pattern(MUCH)).await.unwrap();
        client.shutdown().await.unwrap();
    });
    // The sender has more data than the proxy and the kernel can buffer, so it must wait for the receiver.
    let first = read(&mut node, 1).await;
    // Wait until the number of forwarded bytes stays the same for 60 polls. If the proxy did not slow the sender down,
    // the sender would have finished by then.
    let (mut seen, mut same) = (0, 0);
    let looks = async || {
        let now = stand.counts(LINK).bytes;
        (same, seen) = (if now == seen { same + 1 } else { 0 }, now);
        (same, seen)
    };
    let (_, passed) = until("nothing more passes", looks, |(same, passed)| *same >= 60 && *passed > 0).await;
    assert!(!sending.is_finished() && passed < MUCH as u64 / 2);
    let mut bytes = first;
    in_time("the rest comes", node.read_to_end(&mut bytes)).await.unwrap();
    assert_eq!(bytes, pattern(MUCH));
    sending.await.unwrap();
}

#[tokio::test]
async fn end_of_one_direction_leaves_the_other() {
    let stand = Stand::new().await;
    let (mut client, mut node) = stand.connect().await;
    write(&mut client, b"last").await;
    client.shutdown().await.unwrap();
    let mut bytes = Vec::new();
    in_time("the end comes", node.read_to_end(&mut bytes)).await.unwrap();
    assert_eq!(bytes, b"last");
    write(&mut node, b"answer").await;
    drop(node);
    let mut bytes = Vec::new();
    in_time("the answer comes", client.read_to_end(&mut bytes)).await.unwrap();
    assert_eq!(bytes, b"answer");
    stand.until("it is over", LINK, |counts| counts.connections_open == 0).await;
}

#[tokio::test]
async fn reset_is_a_reset_at_the_other_end() {
    let stand = Stand::new().await;
    let (client, mut node) = stand.connect().await;
    client.set_zero_linger().unwrap();
    drop(client);
    assert_eq!(error_of(&mut node).await, Some(ErrorKind::ConnectionReset));
    let (mut client, node) = stand.connect().await;
    node.set_zero_linger().unwrap();
    drop(node);
    assert_eq!(error_of(&mut client).await, Some(ErrorKind::ConnectionReset));
}

#[tokio::test]
async fn resetting_link_resets_open_and_new_connections() {
    let stand = Stand::new().await;
    let (mut client, mut node) = stand.connect().await;
    stand.set(crate::proxy::Faults::reset());
    assert_eq!(error_of(&mut client).await, Some(ErrorKind::ConnectionReset));
    assert_eq!(error_of(&mut node).await, Some(ErrorKind::ConnectionReset));
    // The reset can arrive before `connect` returns.
    let _client = TcpStream::connect(stand.address()).await;
    stand.until("it is reset", LINK, |counts| counts.connections_refused == 1).await;
    stand.proxy.heal();
    stand.connect().await;
}

#[tokio::test]
async fn sender_is_reset_when_the_receiver_is_gone() {
    let stand = Stand::new().await;
    let (mut client, node) = stand.connect().await;
    drop(node);
    assert_eq!(error_of(&mut client).await, Some(ErrorKind::UnexpectedEof));
    let written = async || client.write_all(b"too late").await.err().map(|error| error.kind());
    until("it is told", written, Option::is_some).await;
}

#[tokio::test]
async fn node_that_is_down_refuses() {
    let stand = Stand::new().await;
    let (mut client, _node) = stand.connect().await;
    stand.proxy.set_down(0);
    let refused = TcpStream::connect(stand.address()).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    assert_eq!(error_of(&mut client).await, Some(ErrorKind::ConnectionReset), "its connections are reset");
    stand.proxy.set_up(0, NOBODY).unwrap();
    stand.connect().await;
}

#[tokio::test]
async fn node_that_does_not_listen_yet_refuses() {
    let mut stand = Stand::new().await;
    stand.proxy.set_down(0);
    stand.stop_listening();
    stand.proxy.set_up(0, NOBODY).unwrap();
    let refused = TcpStream::connect(stand.address()).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    let listener = TcpListener::bind(stand.places[0].client).await.unwrap();
    until("it is reached", async || TcpStream::connect(stand.address()).await.is_ok(), |is_reached| *is_reached).await;
    drop(listener);
}

#[tokio::test]
async fn node_that_listens_no_more_resets() {
    let mut stand = Stand::new().await;
    stand.stop_listening();
    let mut client = TcpStream::connect(stand.address()).await.unwrap();
    assert_eq!(error_of(&mut client).await, Some(ErrorKind::ConnectionReset));
    assert_eq!(stand.counts(LINK).connections_refused, 1);
}

#[tokio::test]
async fn dialler_is_known_by_its_process() {
    let stand = Stand::new().await;
    let mut child = dial_as_child(&stand);
    stand.proxy.set_up(1, child.id()).unwrap();
    let mut node = stand.accept().await;
    assert_eq!(read(&mut node, 5).await, b"hello");
    assert_eq!(stand.counts(PEERS).connections, 1);
    let (_client, _other) = stand.connect().await;
    assert_eq!((stand.counts(PEERS).connections, stand.counts(LINK).connections), (1, 1));
    drop(child.stdin.take());
    child.wait().unwrap();
    // The next child process is not registered as a node, so the proxy treats it as a client.
    stand.proxy.set_down(1);
    let mut child = dial_as_child(&stand);
    stand.accept().await;
    assert_eq!((stand.counts(PEERS).connections, stand.counts(LINK).connections), (1, 2));
    assert_eq!(stand.proxy.strangers(), 1);
    drop(child.stdin.take());
    child.wait().unwrap();
}

/// Connects, and hands the connection to a new process, which keeps it until its standard input ends. The proxy runs on
/// the test's thread, so it sees the connection only after this call.
fn dial_as_child(stand: &Stand) -> Child {
    let mut stream = std::net::TcpStream::connect(stand.address()).unwrap();
    std::io::Write::write_all(&mut stream, b"hello").unwrap();
    Command::new("cat").stdin(Stdio::piped()).stdout(OwnedFd::from(stream)).spawn().unwrap()
}
