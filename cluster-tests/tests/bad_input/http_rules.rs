//! What generic HTTP clients rely on: RFC 9110 and 9112, and statuses that make their retries safe.

use broky_cluster_tests::http::{EventStream, call, send};
use broky_cluster_tests::launch::embedded::{TestNode, first_offset};
use broky_cluster_tests::wait::{in_time, until};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Sends requests, closes this side of the connection, and returns the answers.
async fn send_and_close(node: &TestNode, lines: &[&str]) -> String {
    let mut socket = TcpStream::connect(node.address()).await.unwrap();
    let requests: String =
        lines.iter().map(|line| format!("{line} HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\n\r\n{{}}")).collect();
    socket.write_all(requests.as_bytes()).await.unwrap();
    socket.shutdown().await.unwrap();
    let mut answers = String::new();
    in_time("the node closes", socket.read_to_string(&mut answers)).await.unwrap();
    answers
}

/// A node that rejects pushes to the key `full`.
async fn with_full_backlog() -> TestNode {
    let node = TestNode::start(4);
    let created = call(
        node.address(),
        "POST /v1/groups/g/take?pattern=full&wait_ms=0&backlog_max=65536&when_full=reject",
        "",
        "",
    )
    .await;
    assert_eq!(created.status, 200, "{created:?}");
    for _ in 0..20 {
        until(
            "the backlog is full",
            async || call(node.address(), "POST /v1/push/full", "", [0; 32 << 10]).await.status,
            |it| *it == 429,
        )
        .await;
    }
    node
}

#[tokio::test]
async fn half_closed_client_gets_its_answers() {
    let node = TestNode::start(4);
    send_and_close(&node, &["POST /v1/groups/g/take?pattern=k&wait_ms=0"]).await;
    assert!(send_and_close(&node, &["POST /v1/groups/g/take?wait_ms=60000"]).await.ends_with("\"jobs\":[]}\n"));
    for _ in 0..25 {
        assert_eq!(send_and_close(&node, &["POST /v1/push/k"; 2]).await.matches("committed").count(), 2);
    }
    let answers = send_and_close(&node, &["POST /v1/push/k", "GET /v1/subscribe?pattern=k"]).await;
    let offset = first_offset(node.address()).await + 50;
    assert!(
        answers.contains(&format!("\"offset\":\"{offset}\""))
            && answers.ends_with("\r\n\r\n11\r\n{\"type\":\"ready\"}\n\r\n"),
        "{answers}"
    );
}

#[tokio::test]
async fn partly_stored_batch_invites_a_retry_only_if_that_is_safe() {
    let node = with_full_backlog().await;
    let full = format!("{{\"key\":\"full\",\"payload\":\"{}\"}}\n", "x".repeat(32 << 10));
    let both = format!("{{\"key\":\"k\"}}\n{full}");
    for (headers, body, status) in [("", &both, 422), ("idempotency-key: 1\r\n", &both, 429), ("", &full, 429)] {
        let answer = call(node.address(), "POST /v1/push", headers, body).await;
        assert_eq!((answer.status, answer.head.contains("retry-after")), (status, status == 429), "{answer:?}");
    }
}

#[tokio::test]
async fn producer_that_skips_a_rejected_message_learns_what_to_do() {
    let node = with_full_backlog().await;
    let push = async |rest| call(node.address(), &format!("POST /v1/push/{rest}&partition=p"), "", [0; 32 << 10]).await;
    assert_eq!(push("full?producer=9&sequence=1").await.status, 429);
    let next = push("k?producer=9&sequence=2").await;
    assert!(next.status == 409 && next.json()["retry"] == false && next.body.contains("new producer"), "{next:?}");
    assert_eq!(push("k?producer=10&sequence=1").await.status, 200);
}

#[tokio::test]
async fn null_equals_an_absent_field() {
    let node = TestNode::start(1);
    for (payload, status) in [("\"null\"", 200), ("null", 404)] {
        call(
            node.address(),
            "POST /v1/push",
            "",
            format!(r#"{{"key":"k","retain":true,"ttl_ms":null,"payload":{payload}}}"#),
        )
        .await;
        assert_eq!(call(node.address(), "GET /v1/values/k", "", "").await.status, status);
    }
}

#[tokio::test]
async fn heads_are_handled_as_the_standards_say() {
    let node = TestNode::start_with(1, |config| config.allowed_hosts = vec!["broky.shop".to_owned()]);
    call(node.address(), "POST /v1/push/k?retain", "", "abc").await;
    let cached = format!("host: x\r\nif-none-match: \"7\", W/\"{}\"", first_offset(node.address()).await);
    for (line, headers, status, words) in [
        ("HEAD /v1/values/k", "host: x", 200, "content-length: 3"),
        ("HEAD /v1/subscribe?pattern=k", "host: x", 200, "charset=utf-8"),
        ("HEAD /v1/broky.js", "host: x", 200, "text/javascript"),
        ("HEAD /v1/push/k", "host: x", 405, "allow: POST, OPTIONS"),
        ("GET /v1/values/k", &cached, 304, "etag"),
        ("GET /v1/values/k", "host: Broky.Shop:7400", 200, ""),
        ("POST /v1/push/k", "accept: */*", 400, ""),
        ("POST /v1/push/k", "host: x\r\nhost: y", 400, ""),
        ("POST /v1/push/k", "host: x y", 400, ""),
        ("POST /v1/push/k", "host: x\r\ntransfer-encoding: gzip, chunked", 501, ""),
        ("POST /v1/push/k", "host: x\r\ntransfer-encoding: gzip\r\ntransfer-encoding: chunked", 501, ""),
    ] {
        let answer =
            send(node.address(), format!("{line} HTTP/1.1\r\n{headers}\r\nconnection: close\r\n\r\n").as_bytes()).await;
        assert!(answer.status == status && answer.head.contains(words), "{line} {headers}: {answer:?}");
        assert!(answer.body.is_empty() || !line.starts_with("HEAD"), "{answer:?}");
    }
}

#[tokio::test]
async fn full_node_refuses_new_clients_and_serves_the_others() {
    let _room = crate::victim::room_for_many_connections().await;
    let node = TestNode::start_with(4, |config| config.connection_bytes = Some(4 << 20));
    let client = node.client().await;
    // Long patterns take memory, so that few connections fill the node.
    let long: String = (0..4).map(|number| format!("&pattern={number:01000}")).collect();
    let target = format!("/v1/subscribe?pattern=k{long}");
    let mut streams = Vec::new();
    loop {
        let mut stream = EventStream::open(node.address(), &target, "").await.unwrap();
        let news = stream.next_news().await;
        if news["code"] == "OVERLOADED" {
            assert_eq!(news["cause"], "CONNECTION_LIMIT");
            break;
        }
        streams.push(stream);
        assert!(streams.len() < 100, "the node has no limit");
    }
    assert_eq!(call(node.address(), "POST /v1/push/k", "", "").await.status, 429);
    let refused = broky_client::Client::builder().address(node.address().to_string()).connect().await.unwrap_err();
    assert!(refused.is_retryable() && refused.to_string().contains("--connection-memory"), "{refused}");
    client.push(&[broky_client::Message::new("k", "x")]).await.unwrap();
    for mut stream in streams {
        assert_eq!(stream.next_news().await["payload"], "x");
    }
    client.close().await;
    node.until_nothing_is_left().await;
}

#[tokio::test]
async fn value_of_a_key_that_is_longer_than_a_pattern_can_be_read() {
    let node = TestNode::start(1);
    let long = "*".repeat(2000);
    for end in ["a", "b"] {
        call(node.address(), &format!("POST /v1/push/{long}{end}?retain&partition=p"), "", end).await;
        assert_eq!(call(node.address(), &format!("GET /v1/values/{long}{end}?partition=p"), "", "").await.body, end);
    }
}
