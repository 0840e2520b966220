//! Tests that each fault of the proxy has its documented effect, and no other effect.

use std::time::{Duration, Instant};

use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

use super::stand::{BACK, LINK, PEERS, Stand, pattern, read, write};
use crate::proxy::Faults;
use crate::wait::in_time;

#[tokio::test]
async fn one_way_cut_holds_bytes_and_heal_releases_them_in_order() {
    let stand = Stand::new().await;
    let (mut client, mut node) = stand.connect().await;
    stand.proxy.cut(LINK.0, LINK.1);
    write(&mut client, &pattern(1_000)).await;
    stand.until("they are held", LINK, |counts| counts.bytes_taken == 1_000).await;
    write(&mut client, &pattern(500)).await;
    stand.until("they are held", LINK, |counts| counts.bytes_taken == 1_500).await;
    // The opposite direction still works.
    write(&mut node, b"back").await;
    assert_eq!(read(&mut client, 4).await, b"back");
    assert_eq!(stand.counts(LINK).bytes, 0);
    stand.proxy.heal();
    assert_eq!(read(&mut node, 1_500).await, [pattern(1_000), pattern(500)].concat());
}

#[tokio::test]
async fn end_does_not_come_through_a_cut() {
    let stand = Stand::new().await;
    let (mut client, mut node) = stand.connect().await;
    stand.proxy.cut(LINK.0, LINK.1);
    write(&mut client, b"last").await;
    drop(client);
    stand.until("it is held", LINK, |counts| counts.bytes_taken == 4).await;
    assert!(tokio::time::timeout(Duration::from_millis(50), node.read_u8()).await.is_err());
    stand.proxy.heal();
    let mut bytes = Vec::new();
    in_time("it ends", node.read_to_end(&mut bytes)).await.unwrap();
    assert_eq!(bytes, b"last");
}

#[tokio::test]
async fn connection_dialled_during_a_cut_arrives_after_the_cut() {
    let stand = Stand::new().await;
    stand.proxy.cut(LINK.0, LINK.1);
    let mut client = TcpStream::connect(stand.address()).await.unwrap();
    write(&mut client, b"hello").await;
    // This client closes its connection while the link is blocked, so the node never sees the connection.
    drop(TcpStream::connect(stand.address()).await.unwrap());
    stand.until("one is given up", LINK, |counts| (counts.connections, counts.connections_open) == (2, 1)).await;
    let listener = stand.listener.as_ref().unwrap();
    assert!(tokio::time::timeout(Duration::from_millis(50), listener.accept()).await.is_err());
    stand.proxy.heal();
    assert_eq!(read(&mut stand.accept().await, 5).await, b"hello");
    assert!(tokio::time::timeout(Duration::from_millis(50), listener.accept()).await.is_err());
}

#[tokio::test]
async fn isolated_node_is_cut_off_from_nodes_only() {
    let stand = Stand::new().await;
    let is_cut = |(from, to)| stand.proxy.faults(from, to) == Faults::cut();
    stand.proxy.isolate(0);
    assert!(is_cut(PEERS) && is_cut((PEERS.1, PEERS.0)) && !is_cut(LINK) && !is_cut(BACK));
    stand.proxy.heal();
    assert!(!is_cut(PEERS));
}

#[tokio::test]
async fn order_is_kept_under_delay_jitter_and_stalls() {
    const LEN: usize = 20_000;
    let stand = Stand::new().await;
    let (mut client, mut node) = stand.connect().await;
    let (delay, jitter) = (Duration::from_millis(10), Duration::from_millis(10));
    stand.set(Faults { delay, jitter, stall: 0.02, ..Faults::default() });
    let bytes = pattern(LEN);
    let sending = tokio::spawn(async move {
        for part in pattern(LEN).chunks(200) {
            write(&mut client, part).await;
            tokio::task::yield_now().await;
        }
        client
    });
    assert_eq!(read(&mut node, LEN).await, bytes);
    sending.await.unwrap();
}

#[tokio::test]
async fn delay_is_waited_for() {
    let stand = Stand::new().await;
    let (mut client, mut node) = stand.connect().await;
    stand.set(Faults::delayed(Duration::from_millis(60), Duration::ZERO));
    let begun = Instant::now();
    write(&mut client, b"x").await;
    read(&mut node, 1).await;
    assert!(begun.elapsed() >= Duration::from_millis(60));
}

#[tokio::test]
async fn stalled_chunk_is_held() {
    let stand = Stand::new().await;
    let (mut client, mut node) = stand.connect().await;
    stand.set(Faults { stall: 1.0, ..Faults::default() });
    let begun = Instant::now();
    write(&mut client, b"x").await;
    read(&mut node, 1).await;
    assert!(begun.elapsed() >= Duration::from_millis(200));
}
