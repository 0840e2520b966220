//! A slow link is not a dead one, and an idle subscription needs no heartbeats.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use broky_client::{Client, Message, SubscribeOptions};
use broky_cluster_tests::grpc::{Call, Connection};
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::wait::in_time;
use broky_proto::{HEARTBEATS_HEADER, v1};
use futures_util::FutureExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

const TRICKLES_FROM: usize = 1 << 30;

/// Forwards connections to `target` at 80 kB/s, and counts their bytes in both directions. From a count of [`TRICKLES_FROM`]
/// on, it forwards one byte a second.
async fn narrow_link(target: SocketAddr, carried: Arc<AtomicUsize>) -> SocketAddr {
    async fn pump(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, carried: Arc<AtomicUsize>) {
        let mut buffer = [0; 8_000];
        loop {
            let (bytes_max, micros_per_byte) =
                if carried.load(Ordering::Relaxed) < TRICKLES_FROM { (8_000, 12) } else { (1, 1_000_000) };
            let Ok(len @ 1..) = from.read(&mut buffer[..bytes_max]).await else { return };
            let Ok(()) = to.write_all(&buffer[..len]).await else { return };
            carried.fetch_add(len, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_micros(len as u64 * micros_per_byte)).await;
        }
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (from_client, to_client) = client.into_split();
            let (from_node, to_node) = TcpStream::connect(target).await.unwrap().into_split();
            tokio::spawn(pump(from_client, to_node, carried.clone()));
            tokio::spawn(pump(from_node, to_client, carried.clone()));
        }
    });
    address
}

#[tokio::test]
async fn message_that_outlasts_the_silence_timeouts_crosses_once_in_each_direction() {
    const BYTES: usize = 400_000;
    let node = TestNode::start(4);
    let carried = Arc::default();
    let link = narrow_link(node.address(), Arc::clone(&carried)).await;
    let client = Client::connect([link.to_string()]).await.unwrap();
    let mut subscription = client.subscribe(SubscribeOptions::new(["large"])).await.unwrap();
    let producer = client.producer().unwrap();
    let _ticket = producer.push(&Message::new("large", vec![7; BYTES])).await.unwrap();
    in_time("the message", subscription.next_batch()).await.unwrap().unwrap();
    let carried = carried.load(Ordering::Relaxed);
    assert!((2 * BYTES..2 * BYTES + BYTES / 4).contains(&carried), "{carried} bytes");
}

#[tokio::test]
async fn subscription_leaves_a_node_that_trickles() {
    let node = TestNode::start(4);
    let carried = Arc::default();
    let link = narrow_link(node.address(), Arc::clone(&carried)).await;
    let client = Client::connect([link.to_string()]).await.unwrap();
    let mut subscription = client.subscribe(SubscribeOptions::new(["large"])).await.unwrap();
    carried.store(TRICKLES_FROM, Ordering::Relaxed);
    let direct = Client::connect([node.address().to_string()]).await.unwrap();
    direct.push(&[Message::new("large", vec![7; 100_000])]).await.unwrap();
    // The cluster map has given the client the node's own address.
    in_time("the message", subscription.next_batch()).await.unwrap().unwrap();
}

async fn call(connection: &mut Connection, method: &str, header: &str) -> Call {
    let request = http::Request::post(format!("http://test/broky.v1.Broker/{method}"));
    let request = request.header("content-type", "application/grpc").header(HEARTBEATS_HEADER, header);
    connection.request(request.body(()).unwrap()).await
}

/// Opens a subscription, and reads its confirmation and its first heartbeat.
async fn subscribe(connection: &mut Connection, header: &str) -> Call {
    let mut call = call(connection, "Subscribe", header).await;
    let open = v1::Open { patterns: vec!["idle".into()], ..v1::Open::default() };
    call.send_message(&v1::SubscribeRequest { request: Some(v1::subscribe_request::Request::Open(open)) });
    assert!(call.next::<v1::Delivery>().await.unwrap().confirmed.is_some());
    assert!(call.next::<v1::Delivery>().await.unwrap().heartbeat.is_some());
    call
}

#[tokio::test]
async fn heartbeats_of_a_connection_replace_only_those_of_its_own_subscriptions() {
    let node = TestNode::start(4);
    let mut connection = Connection::open(node.address()).await;
    let mut heartbeats = call(&mut connection, "Heartbeats", "own").await;
    let mut covered = subscribe(&mut connection, "own").await;
    let mut foreign = subscribe(&mut connection, "another client of a proxy").await;
    for _ in 0..4 {
        assert!(heartbeats.next::<v1::ConnectionHeartbeat>().await.unwrap().hears_cluster);
        assert!(foreign.next::<v1::Delivery>().await.unwrap().heartbeat.is_some());
    }
    assert!(covered.next_bytes().now_or_never().is_none());
    call(&mut connection, "Heartbeats", "second")
        .await
        .end()
        .await
        .assert_refused(v1::ErrorCode::LimitExceeded, "at most one");
}
