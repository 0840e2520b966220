//! Clients that send nothing or read nothing.

use std::time::{Duration, Instant};

use broky_client::Message;
use broky_cluster_tests::http::get;
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::outcomes::assert_all_ok;
use broky_cluster_tests::wait::in_time;
use broky_cluster_tests::wire::claimed;
use broky_cluster_tests::with_one_and_three_workers;
use broky_proto::id::{ClusterId, Incarnation, Member, NodeId};
use broky_proto::peer::{Hello, Purpose, REPLY_BYTES, Reply};
use broky_proto::v1::subscribe_request::Request;
use broky_proto::v1::{Delivery, ErrorCode, Open, SubscribeRequest};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::victim::{Victim, room_for_many_connections};

with_one_and_three_workers!(
    silent_connections_are_closed,
    stream_without_a_request_times_out,
    subscriber_that_never_reads_harms_nobody,
    credit_that_never_comes_holds_nothing,
);

/// More connections than the admin port allows, and than may wait for their hello at the peer port.
const SILENT_CONNECTIONS: u16 = 80;

async fn silent_connections_are_closed(workers: u16) {
    let victim = Victim::start(workers).await;
    let mut silent = Vec::new();
    for bytes in [&b""[..], b"PRI", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r", b"GET /v1/values HTTP/1.1\r\n"] {
        for _ in 0..3 {
            let mut stream = TcpStream::connect(victim.address()).await.unwrap();
            stream.write_all(bytes).await.unwrap();
            silent.push(stream);
        }
    }

    for mut stream in silent {
        let read = in_time("the node closes", stream.read(&mut [0; 16])).await;
        assert!(matches!(read, Ok(0) | Err(_)), "{read:?}");
    }
    victim.until(r#"broky_port_connections_timed_out_total{port="clients"}"#, |closed| closed >= 9.0).await;
    victim.assert_unharmed().await;
}

#[tokio::test]
async fn silent_connections_keep_nobody_from_the_admin_port() {
    let _room = room_for_many_connections().await;
    let victim = Victim::start(1).await;
    let mut silent = Vec::new();
    for number in 0..SILENT_CONNECTIONS {
        let mut stream = TcpStream::connect(victim.admin()).await.unwrap();
        let begun = [&b""[..], b"GET /metr", b"GET /metrics HTTP/1.1\r\n"][usize::from(number) % 3];
        // Ignore an error: the node closes the oldest connections to accept new ones.
        let _ = stream.write_all(begun).await;
        silent.push(stream);
    }
    assert_eq!(get(victim.admin(), "/healthz").await.status, 200);
    let metrics = victim.metrics().await;
    let of_admin = |name: &str| metrics.get(&format!("broky_port_connections_{name}{{port=\"admin\"}}"));
    assert!(of_admin("open") <= of_admin("max") && of_admin("max") < f64::from(SILENT_CONNECTIONS));
    assert!(
        of_admin("refused_total") >= f64::from(SILENT_CONNECTIONS) - of_admin("max"),
        "{}",
        of_admin("refused_total")
    );
    for mut stream in silent {
        let read = in_time("the node closes", stream.read(&mut [0; 16])).await;
        assert!(matches!(read, Ok(0) | Err(_)), "{read:?}");
    }
    let timed_out = "broky_port_connections_timed_out_total{port=\"admin\"}";
    victim.until(timed_out, |closed| closed >= 32.0).await;
    victim.assert_unharmed().await;
}

#[tokio::test]
async fn silent_connections_keep_no_node_from_the_peer_port() {
    let _room = room_for_many_connections().await;
    let victim = Victim::start(1).await;
    let mut silent = Vec::new();
    for _ in 0..SILENT_CONNECTIONS {
        silent.push(TcpStream::connect(victim.peer()).await.unwrap());
    }
    let me = Member { node: NodeId(7), incarnation: Incarnation(1) };
    let cluster = Some(ClusterId([7; 16]));
    let hello = Hello { purpose: Purpose::Control, shard: 0, cluster, from: Some(me), to: None };
    let mut stream = TcpStream::connect(victim.peer()).await.unwrap();
    stream.write_all(&hello.encode()).await.unwrap();
    let mut reply = [0; REPLY_BYTES];
    in_time("the node answers", stream.read_exact(&mut reply)).await.unwrap();
    assert_eq!(Reply::decode(&reply), Ok(Reply::OtherCluster));
    // The node closed this silent connection to accept a new one. It sends the reason first. Otherwise a real peer
    // could consider the node dead.
    in_time("the node answers", silent[0].read_exact(&mut reply)).await.unwrap();
    assert_eq!(Reply::decode(&reply), Ok(Reply::Busy));
    drop((silent, stream));
    victim.assert_unharmed().await;
}

async fn stream_without_a_request_times_out(workers: u16) {
    let victim = Victim::start(workers).await;
    let mut connection = victim.connect().await;
    let started = Instant::now();
    let mut silent = connection.call("Subscribe").await;
    // The time limit for the first request also applies when a part of the request has arrived.
    let mut begun = connection.call("Subscribe").await;
    begun.send([claimed(0, 100), vec![0; 50]].concat());
    // A push stream has no time limit for its first request.
    let mut idle = connection.call("PushStream").await;
    silent.end().await.assert_refused(ErrorCode::TimedOut, "10 s");
    begun.end().await.assert_refused(ErrorCode::TimedOut, "10 s");
    assert!(started.elapsed() >= Duration::from_secs(10), "{:?}", started.elapsed());
    crate::victim::push_good(&mut idle, "k").await;
    drop((silent, begun, idle, connection));
    victim.assert_unharmed().await;
}

/// A node with the minimum amount of memory, so that [`fill`] can push more than the memory holds.
async fn small(workers: u16) -> Victim {
    Victim::of(TestNode::start_with(workers, |config| config.memory_bytes = (16 << 20) * usize::from(workers))).await
}

async fn fill(victim: &Victim, workers: u16) {
    let client = broky_cluster_tests::launch::embedded::client_of(victim.address()).await;
    let payload = vec![0; 16 << 10];
    for _ in 0..34 * u32::from(workers) {
        let batch: Vec<_> = (0..60).map(|number| Message::new(format!("fill.{number}"), payload.clone())).collect();
        assert_all_ok(&client.push(&batch).await.unwrap());
    }
    client.close().await;
}

fn open(credit: u64) -> SubscribeRequest {
    let open = Open { patterns: vec!["fill.*".into()], credit, ..Open::default() };
    SubscribeRequest { request: Some(Request::Open(open)) }
}

async fn subscriber_that_never_reads_harms_nobody(workers: u16) {
    let victim = small(workers).await;
    let mut connection = victim.connect().await;
    let mut calls = Vec::new();
    for _ in 0..20 {
        let mut call = connection.call("Subscribe").await;
        call.send_message(&open(0));
        calls.push(call);
    }
    victim.until("broky_delivery_subscriptions", |open| open >= 21.0).await;
    fill(&victim, workers).await;
    let metrics = victim.metrics().await;
    let allowed = metrics.get("broky_memory_max_bytes") * 1.3;
    assert!(metrics.get("broky_memory_used_bytes") <= allowed, "{}", metrics.get("broky_memory_used_bytes"));
    drop((calls, connection));
    victim.assert_unharmed().await;
}

async fn credit_that_never_comes_holds_nothing(workers: u16) {
    let victim = small(workers).await;
    let mut connection = victim.connect().await;
    let mut call = connection.call("Subscribe").await;
    call.send_message(&open(1));
    assert!(call.next::<Delivery>().await.unwrap().confirmed.is_some());
    fill(&victim, workers).await;
    // The subscription gets one message, as its credit allows, and then gap notices, which need no credit.
    let (mut messages, mut missed) = (0, 0);
    while missed == 0 || messages == 0 {
        let delivery: Delivery = call.next().await.unwrap();
        messages += delivery.messages.len();
        missed += delivery.gaps.iter().map(|gap| gap.to - gap.from).sum::<u64>();
    }
    assert_eq!(messages, 1);
    drop((call, connection));
    victim.assert_unharmed().await;
}
