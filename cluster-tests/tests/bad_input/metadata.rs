//! The deadline of a call, `grpc-timeout`, and the length of its error text, `grpc-message`.

use broky_cluster_tests::grpc::{Call, Connection};
use broky_cluster_tests::wire::{Wire, framed};
use broky_proto::v1::subscribe_request::Request as Subscribe;
use broky_proto::v1::{ErrorCode, Open, SubscribeRequest};
use http::Request;

use crate::http_api::assert_nothing_stored;
use crate::victim::{Victim, push_good, request};

const DEADLINE_EXCEEDED: u16 = 4;

async fn call_within(connection: &mut Connection, path: &str, timeout: &str) -> Call {
    let head = Request::post(format!("http://test/{path}")).header("content-type", "application/grpc");
    connection.request(head.header("grpc-timeout", timeout).body(()).unwrap()).await
}

/// Reads a call to its end. A code would tell clients that the node has stored nothing.
async fn assert_exceeded(call: &mut Call) {
    let end = loop {
        if let Err(end) = call.next_bytes().await {
            break end;
        }
    };
    assert_eq!((end.status, end.code), (Some(DEADLINE_EXCEEDED), ErrorCode::Unspecified), "{end:?}");
}

#[tokio::test]
async fn every_call_ends_at_its_deadline() {
    let victim = Victim::start(1).await;
    let mut connection = victim.connect().await;
    let mut calls = Vec::new();
    for method in ["Push", "PushStream", "Consume", "Topology", "Upgraded", "Responders", "Value"] {
        calls.push(call_within(&mut connection, &format!("broky.v1.Broker/{method}"), "100m").await);
    }
    let mut subscription = call_within(&mut connection, "broky.v1.Broker/Subscribe", "100m").await;
    let open = Open { patterns: vec!["*".into()], ..Open::default() };
    subscription.try_send(broky_proto::frame::encode(&SubscribeRequest { request: Some(Subscribe::Open(open)) }));
    let mut watch = call_within(&mut connection, "grpc.health.v1.Health/Watch", "100m").await;
    watch.try_send(framed(0, b""));
    watch.half_close();
    calls.extend([subscription, watch]);
    for call in &mut calls {
        assert_exceeded(call).await;
    }
    drop((calls, connection));
    victim.assert_unharmed().await;
}

#[tokio::test]
async fn call_works_before_its_deadline() {
    let victim = Victim::start(1).await;
    let mut connection = victim.connect().await;
    for timeout in ["1H", "99999999H"] {
        let mut call = call_within(&mut connection, "broky.v1.Broker/PushStream", timeout).await;
        push_good(&mut call, "k").await;
        call.half_close();
        assert_eq!(call.end().await.status, Some(0), "{timeout}");
    }
    drop(connection);
    victim.assert_unharmed().await;
}

#[tokio::test]
async fn push_with_a_past_deadline_is_not_stored() {
    let victim = Victim::start(1).await;
    let mut connection = victim.connect().await;
    let mut call = call_within(&mut connection, "broky.v1.Broker/Push", "0n").await;
    call.try_send(framed(0, request(&["k"])));
    call.half_close();
    assert_exceeded(&mut call).await;
    drop((call, connection));
    assert_nothing_stored(&victim).await;
    victim.assert_unharmed().await;
}

#[tokio::test]
async fn error_that_quotes_a_long_request_fits_the_limits_of_proxies() {
    let victim = Victim::start(1).await;
    let mut connection = victim.connect().await;
    let long = "x".repeat(10_000);
    let mut reflection = connection.call_path("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo").await;
    // The field 4 is `file_containing_symbol`.
    reflection.send(framed(0, Wire::new().bytes(4, &long)));
    let words = reflection.end().await.words;
    assert!(words.len() <= 2_048 && words.ends_with("xxx..."), "{words}");
    drop((reflection, connection));
    victim.assert_unharmed().await;
}
