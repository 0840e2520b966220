//! A node that stops notifies all clients, and stops quickly.

use std::time::{Duration, Instant};

use broky_client::{ConnectError, Message, SubscribeError, SubscribeOptions};
use broky_cluster_tests::grpc::Connection;
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::wait::{DEADLINE, in_time};
use broky_cluster_tests::with_one_and_three_workers;
use broky_proto::v1::subscribe_request::Request;
use broky_proto::v1::{
    Delivery, ErrorCode, Message as Pushed, Open, OutcomeKind, PushRequest, PushResponse, SubscribeRequest,
    TopologyRequest, TopologyResponse,
};

with_one_and_three_workers!(
    every_open_call_is_told,
    single_push_that_has_begun_is_served,
    stopped_node_takes_no_connections,
    node_without_clients_stops_at_once,
    silent_connection_does_not_delay_the_stop,
);

/// A node that waits for its open calls longer than the test does. So the test fails if the stop needs that timeout.
fn patient_node(workers: u16) -> TestNode {
    TestNode::start_with(workers, |config| config.stop_timeout = 10 * DEADLINE)
}

async fn every_open_call_is_told(workers: u16) {
    let node = patient_node(workers);
    let mut connections = Vec::new();
    let mut calls = Vec::new();
    for _ in 0..workers {
        let mut connection = Connection::open(node.address()).await;
        let mut subscribe = connection.call("Subscribe").await;
        let open = Open { patterns: vec!["*".into()], ..Open::default() };
        subscribe.send_message(&SubscribeRequest { request: Some(Request::Open(open)) });
        assert!(subscribe.next::<Delivery>().await.unwrap().confirmed.is_some());
        let mut push = connection.call("PushStream").await;
        push.send_message(&PushRequest { messages: vec![Pushed::default()], ..PushRequest::default() });
        push.next::<PushResponse>().await.unwrap();
        let mut topology = connection.call("Topology").await;
        topology.send_message(&TopologyRequest {});
        topology.next::<TopologyResponse>().await.unwrap();
        calls.extend([subscribe, push, topology]);
        connections.push(connection);
    }
    let stopping = tokio::spawn(node.stop());
    for mut call in calls {
        let end = loop {
            // Skip messages that arrive before the end of the call.
            if let Err(end) = call.next_bytes().await {
                break end;
            }
        };
        end.assert_refused(ErrorCode::ShuttingDown, "shutting down");
    }
    for connection in connections {
        connection.closed().await.unwrap();
    }
    in_time("the node stops", stopping).await.unwrap();
}

async fn single_push_that_has_begun_is_served(workers: u16) {
    let node = patient_node(workers);
    let mut connection = Connection::open(node.address()).await;
    let mut push = connection.call("Push").await;
    // The answer on a later call shows that the node has seen the first one. Its end shows that the stop has begun.
    let mut topology = connection.call("Topology").await;
    topology.send_message(&TopologyRequest {});
    topology.next::<TopologyResponse>().await.unwrap();
    let stopping = tokio::spawn(node.stop());
    while topology.next_bytes().await.is_ok() {}
    // The keys belong to all shards, so the push needs workers that have no call of their own.
    let messages =
        (0..100).map(|key| Pushed { key_partition: format!("k{key}").into(), ..Pushed::default() }).collect();
    push.send_message(&PushRequest { messages, ..PushRequest::default() });
    let outcomes = push.next::<PushResponse>().await.unwrap().outcomes;
    assert!(outcomes.iter().all(|outcome| outcome.kind() == OutcomeKind::Committed), "{outcomes:?}");
    in_time("the node stops", stopping).await.unwrap();
}

async fn stopped_node_takes_no_connections(workers: u16) {
    let node = TestNode::start_on_own_port(workers);
    let (address, client) = (node.address(), node.client().await);
    let mut subscription = client.subscribe(SubscribeOptions::new(["*"])).await.unwrap();
    client.push(&[Message::new("k", "x")]).await.unwrap();
    node.stop().await;
    // The subscription still returns the message that was delivered before the stop. The client then looks for another
    // node until the test closes the client.
    assert_eq!(in_time("the message", subscription.next_batch()).await.unwrap().unwrap().len(), 1);
    client.close().await;
    assert!(in_time("the end", subscription.next_batch()).await.is_none());
    let refused = broky_client::Client::connect([address.to_string()]).await.unwrap_err();
    assert!(matches!(refused, ConnectError::Unreachable { .. }), "{refused:?}");
    let refused = client.subscribe(SubscribeOptions::new(["*"])).await.unwrap_err();
    assert!(matches!(refused, SubscribeError::Connect(ConnectError::Closed)), "{refused:?}");
}

async fn node_without_clients_stops_at_once(workers: u16) {
    patient_node(workers).stop().await;
}

async fn silent_connection_does_not_delay_the_stop(workers: u16) {
    /// After this time, the node closes a silent connection anyway.
    const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
    let node = patient_node(workers);
    let connected = Instant::now();
    let _silent = std::net::TcpStream::connect(node.address()).unwrap();
    node.until(r#"broky_port_connections_open{port="clients"}"#, |open| open == 1.0).await;
    node.stop().await;
    assert!(connected.elapsed() < FIRST_REQUEST_TIMEOUT, "the stop waited for the connection");
}
