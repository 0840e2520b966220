//! HTTP clients get the same promises as gRPC clients.

use std::collections::BTreeSet;
use std::time::Duration;

use broky_client::{Event, Message, SubscribeOptions};
use broky_cluster_tests::http::{EventStream, call};
use broky_cluster_tests::launch::embedded::{TestNode, first_offset};
use broky_cluster_tests::outcomes::assert_all_ok;
use broky_cluster_tests::wait::in_time;
use broky_cluster_tests::with_one_and_three_workers;
use broky_ring::member::Copies;
use futures_util::StreamExt as _;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

with_one_and_three_workers!(
    pushed_bytes_reach_both_kinds_of_subscriber_unchanged,
    repeated_push_is_stored_once,
    each_line_has_its_own_outcome,
    stream_continues_at_its_last_id,
    stream_that_resumes_too_late_gets_one_exact_gap,
    stream_has_no_id_before_all_values,
    stopping_node_ends_the_stream_with_its_position,
    quiet_stream_has_the_heartbeats_that_it_asks_for,
    take_names_the_ack_deadline,
    request_gets_its_reply_or_the_cause,
    requests_that_share_an_inbox_get_their_own_replies,
    routes_also_work_over_http2,
);

const ALL: &str = "/v1/subscribe?pattern=k*";

async fn push(node: &TestNode, target: &str, payload: &str) -> Value {
    let answer = call(node.address(), &format!("POST /v1/push/{target}"), "", payload).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    answer.json()
}

async fn subscribe(node: &TestNode, target: &str, last_id: &str) -> EventStream {
    EventStream::open(node.address(), target, &format!("last-event-id: {last_id}\r\n")).await.unwrap()
}

/// The events up to the first one of this type, exclusive.
async fn read_until(stream: &mut EventStream, kind: &str) -> Vec<Value> {
    let mut events = Vec::new();
    loop {
        let event = stream.next_news().await;
        if event["type"] == kind {
            return events;
        }
        events.push(event);
    }
}

async fn pushed_bytes_reach_both_kinds_of_subscriber_unchanged(workers: u16) {
    let node = TestNode::start(workers);
    let mut grpc = node.client().await.subscribe(SubscribeOptions::new(["k*"])).await.unwrap();
    let mut events = subscribe(&node, ALL, "").await;
    assert_eq!(events.next_news().await["type"], "ready");
    let forged = "a\r\n\r\nid: 1\nevent: gap\ndata: {}\n\n\0";
    let outcome = push(&node, "k/%0A%0A+x?partition=p+%FF&header=a=%0D%0Ab=c&ttl_ms=600000", forged).await;

    let mut event = events.next_news().await;
    let time_ms = event.as_object_mut().unwrap().remove("time_ms").unwrap().as_i64().unwrap();
    assert!(time_ms > 1 << 40);
    let expected = json!({
        "type": "message", "key": "k/\n\n+x", "partition_base64": "cCD/", "headers": {"a": "\r\nb=c"}, "ttl_ms": 600_000,
        "vbucket": outcome["vbucket"], "offset": outcome["offset"], "payload": forged, "expires_ms": time_ms + 600_000,
    });
    assert_eq!(event, expected);
    let batch = in_time("the message", grpc.next_batch()).await.unwrap().unwrap();
    let message = batch.messages().next().unwrap();
    assert_eq!((message.key(), message.payload()), (&b"k/\n\n+x"[..], forged.as_bytes()));
}

async fn repeated_push_is_stored_once(workers: u16) {
    let node = TestNode::start(workers);
    let keyed = "idempotency-key: 1\r\n";
    for (target, headers, body, duplicates) in [
        ("/k", keyed, "a", &[false][..]),
        ("/k", keyed, "a", &[true]),
        // Another program uses the same key for another message.
        ("/k", keyed, "b", &[false]),
        ("/k", "", "a", &[false]),
        ("?producer=7&sequence=1", "", "{\"key\":\"k\"}\n{\"key\":\"k2\"}", &[false, false]),
        ("?producer=7&sequence=1", "", "{\"key\":\"k\"}\n{\"key\":\"k2\"}", &[true, true]),
        ("/k?producer=7&sequence=3", "", "a", &[false]),
    ] {
        let outcomes = call(node.address(), &format!("POST /v1/push{target}"), headers, body).await.documents();
        let found: Vec<_> = outcomes.iter().map(|outcome| outcome["duplicate"].as_bool().unwrap()).collect();
        assert_eq!(found, duplicates, "{target} {headers}{body}");
    }
    assert_eq!(push(&node, "k", "").await["offset"], (first_offset(node.address()).await + 5).to_string());
}

async fn each_line_has_its_own_outcome(workers: u16) {
    let node = TestNode::start_with(workers, |config| config.message_bytes_max = 100);
    let line = |number: usize| json!({"key": "k", "payload": "x".repeat(if number == 700 { 101 } else { 1 })});
    let body: String = (0..1_000).map(|number| format!("{}\n", line(number))).collect();
    let answer = call(node.address(), "POST /v1/push", "", body).await;
    let mut outcomes = answer.documents();
    let rejected = outcomes.remove(700);
    assert_eq!(
        (answer.status, &rejected["outcome"], &rejected["code"]),
        (413, &json!("rejected"), &json!("MESSAGE_TOO_LARGE"))
    );
    let offsets: Vec<_> = outcomes.iter().map(|outcome| outcome["offset"].as_str().unwrap().to_owned()).collect();
    let first = first_offset(node.address()).await;
    assert_eq!(offsets, (first..first + 999).map(|offset| offset.to_string()).collect::<Vec<_>>());
}

async fn stream_continues_at_its_last_id(workers: u16) {
    let node = TestNode::start(workers);
    let (mut last_id, mut got) = (String::new(), BTreeSet::new());
    for round in 0..6 {
        let mut stream = subscribe(&node, ALL, &last_id).await;
        assert_eq!(read_until(&mut stream, "ready").await, Vec::<Value>::new());
        let lines: String = (0..300).map(|it| format!("{}\n", json!({"key": format!("k{round}.{it}")}))).collect();
        assert_eq!(call(node.address(), "POST /v1/push", "", lines).await.status, 200);
        // All rounds but the last one break off early.
        while got.len() < if round < 5 { 200 * (round + 1) } else { 1_800 } {
            got.insert(stream.next_news().await["key"].as_str().unwrap().to_owned());
        }
        last_id = stream.last_id;
    }
}

async fn stream_that_resumes_too_late_gets_one_exact_gap(workers: u16) {
    let node = TestNode::start_with(workers, |config| {
        (config.memory_bytes, config.publishes_events) = ((16 << 20) * usize::from(workers), false);
    });
    let mut stream = subscribe(&node, ALL, "").await;
    read_until(&mut stream, "ready").await;
    let (last_id, client) = (stream.last_id.clone(), node.client().await);
    drop(stream);
    let pushed = 40 * u64::from(workers);
    for number in 0..pushed {
        let message = Message::new(format!("k{number}"), vec![b'x'; 500_000]);
        assert_all_ok(&client.push(&[message]).await.unwrap());
    }
    let mut stream = subscribe(&node, ALL, &last_id).await;
    let gap = stream.next_news().await;
    assert_eq!((&gap["reason"], &stream.last_id), (&json!("EVICTED"), &last_id));
    assert_eq!(stream.next_news().await["type"], "ready");
    for _ in gap["messages"].as_u64().unwrap()..pushed {
        assert_eq!(stream.next_news().await["payload"].as_str().unwrap().len(), 500_000);
    }
    push(&node, "k", "last").await;
    assert_eq!(stream.next_news().await["payload"], "last");
}

async fn stream_has_no_id_before_all_values(workers: u16) {
    let node = TestNode::start(workers);
    for (key, payload) in [("k1", "old"), ("k1", "new"), ("k2", "gone"), ("k2", "")] {
        push(&node, &format!("{key}?retain=true"), payload).await;
    }
    let target = format!("{ALL}&from=latest");
    let mut stream = subscribe(&node, &target, "").await;
    read_until(&mut stream, "ready").await;
    let value = stream.next_news().await;
    assert_eq!((&value["type"], &value["payload"], &*stream.last_id), (&json!("value"), &json!("new"), ""));
    assert_eq!(stream.next_news().await["type"], "latest");

    push(&node, "k3", "live").await;
    let mut resumed = subscribe(&node, &target, &stream.last_id).await;
    read_until(&mut resumed, "ready").await;
    assert_eq!(resumed.next_news().await["payload"], "live");
}

async fn stopping_node_ends_the_stream_with_its_position(workers: u16) {
    let node = TestNode::start(workers);
    let mut stream = subscribe(&node, ALL, "").await;
    read_until(&mut stream, "ready").await;
    let first_id = stream.last_id.clone();
    push(&node, "k", "").await;
    stream.next_news().await;
    node.stop().await;
    let end = stream.next_news().await;
    assert_eq!((&end["type"], &end["code"], &end["retry"]), (&json!("end"), &json!("SHUTTING_DOWN"), &json!(true)));
    assert_ne!(stream.last_id, first_id);
    assert_eq!(stream.next().await, None);
}

async fn quiet_stream_has_the_heartbeats_that_it_asks_for(workers: u16) {
    let node = TestNode::start(workers);
    assert_eq!(call(node.address(), &format!("GET {ALL}&heartbeat_ms=999"), "", "").await.status, 400);
    let mut stream = TcpStream::connect(node.address()).await.unwrap();
    stream.write_all(format!("GET {ALL}&heartbeat_ms=1000 HTTP/1.0\r\n\r\n").as_bytes()).await.unwrap();
    let mut lines = BufReader::new(stream).lines();
    let two_heartbeats = async {
        for _ in 0..2 {
            while lines.next_line().await.unwrap().unwrap() != r#"{"type":"heartbeat"}"# {}
        }
    };
    // Without the parameter, two heartbeats take 27 s.
    tokio::time::timeout(Duration::from_secs(20), two_heartbeats).await.unwrap();
}

async fn take_names_the_ack_deadline(workers: u16) {
    let node = TestNode::start(workers);
    for line in ["POST /v1/groups/q/create?queue=true&ack_deadline_ms=7000", "POST /v1/groups/q/enqueue"] {
        assert_eq!(call(node.address(), line, "", "").await.status, 200, "{line}");
    }
    let taken = call(node.address(), "POST /v1/groups/q/take", "", "").await.json();
    assert_eq!(taken["ack_deadline_ms"], 7000, "{taken}");
}

async fn request_gets_its_reply_or_the_cause(workers: u16) {
    let node = TestNode::start(workers);
    let client = node.client().await;
    let mut requests = client.subscribe(SubscribeOptions::new(["upper"])).await.unwrap();
    let responder = tokio::spawn(async move {
        while let Some(Ok(batch)) = requests.next_batch().await {
            for request in batch.messages() {
                match request.payload() {
                    b"" => client.reply_error(request, "nothing to do").await.unwrap(),
                    text => client.reply(request, text.to_ascii_uppercase()).await.unwrap(),
                }
            }
        }
    });
    let answer = call(node.address(), "POST /v1/request/upper", "", "abc").await;
    assert_eq!((answer.status, &*answer.body), (200, "ABC"));
    let answer = call(node.address(), "POST /v1/request/upper", "", "").await;
    assert_eq!(
        (answer.status, answer.json()),
        (502, json!({"code": "FAILED", "reason": "nothing to do", "retry": false}))
    );
    let answer = call(node.address(), "POST /v1/request/nobody?timeout_ms=50", "", "").await;
    assert_eq!((answer.status, &answer.json()["code"]), (504, &json!("TIMED_OUT")));
    responder.abort();
    drop(responder.await);
    node.until("broky_delivery_subscriptions", |open| open == 0.0).await;
}

async fn requests_that_share_an_inbox_get_their_own_replies(workers: u16) {
    const CALLERS: usize = 40;
    let node = TestNode::start(workers);
    let client = node.client().await;
    let mut requests = client.subscribe(SubscribeOptions::new(["echo"])).await.unwrap();
    let mut next = async || match in_time("a request", requests.next()).await.unwrap().unwrap() {
        Event::Message(request) => request,
        Event::Gap(gap) => panic!("{gap:?}"),
    };
    let address = node.address();
    let ask = |text: String| {
        tokio::spawn(async move { (call(address, "POST /v1/request/echo?timeout_ms=60000", "", &text).await, text) })
    };
    let mut callers: Vec<_> = (0..CALLERS).map(|number| ask(number.to_string())).collect();
    let mut held = Vec::new();
    for _ in 0..CALLERS {
        held.push(next().await);
    }
    let inboxes: BTreeSet<_> = held.iter().map(|request| request.view().reply_to().unwrap()).collect();
    assert!(inboxes.len() < CALLERS, "{inboxes:?}");
    // The held requests outlast the time in which their inboxes take new ones.
    let outlasting = async {
        let mut new_in_a_row = 0;
        while new_in_a_row < workers {
            callers.push(ask("later".to_owned()));
            let request = next().await;
            let is_new = !inboxes.contains(&request.view().reply_to().unwrap());
            new_in_a_row = if is_new { new_in_a_row + 1 } else { 0 };
            client.reply(request.view(), "later").await.unwrap();
        }
    };
    in_time("new inboxes", outlasting).await;
    for inbox in inboxes {
        let guessed = Message::new(inbox.clone(), "guessed").header("broky-correlation-id", "1");
        assert!(client.push(&[Message::new(inbox, "no id"), guessed]).await.unwrap().iter().all(Result::is_ok));
    }
    for request in held.iter().rev() {
        client.reply(request.view(), request.payload().to_vec()).await.unwrap();
        client.reply(request.view(), "again").await.unwrap();
    }
    for caller in callers {
        let (answer, text) = caller.await.unwrap();
        assert_eq!((answer.status, answer.body), (200, text));
    }
    drop(requests);
    node.until("broky_delivery_subscriptions", |open| open == 0.0).await;
}

async fn routes_also_work_over_http2(workers: u16) {
    let node = TestNode::start(workers);
    let socket = tokio::net::TcpStream::connect(node.address()).await.unwrap();
    let (mut sender, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    let mut first_chunk = async |request: http::request::Builder| {
        let response = sender.send_request(request.body(()).unwrap(), true).unwrap().0;
        let chunk = in_time("the answer", async { response.await.unwrap().into_body().data().await }).await;
        String::from_utf8(chunk.unwrap().unwrap().into()).unwrap()
    };
    assert!(first_chunk(http::Request::post("http://localhost/v1/push/k")).await.contains("committed"));
    assert!(
        first_chunk(http::Request::get(format!("http://localhost{ALL}"))).await.starts_with("{\"type\":\"ready\"}\n")
    );
    assert!(first_chunk(http::Request::post("http://evil.example/v1/push/k")).await.contains("DENIED"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_have_every_key_once_while_they_change_at_another_node() {
    const KEYS: usize = 600;
    let one_copy = Copies { replicas: 1, min_isr: 1 };
    let first = TestNode::start_with(2, |config| (config.name, config.copies) = ("a".to_owned(), one_copy));
    let join = vec![first.peer_address().to_string()];
    let second = TestNode::start_with(2, |config| (config.name, config.join) = ("b".to_owned(), join));
    second.until("broky_vbuckets_led", |count| count == 512.0).await;
    let producer = first.client().await.producer().unwrap();
    let replace_all = async move || {
        let value = |key| Message::new(format!("k{key}"), vec![b'x'; 500]).retain(true);
        futures_util::future::join_all((0..KEYS).map(|key| producer.send(value(key)))).await;
    };
    replace_all().await;
    let changing = tokio::spawn(async move {
        loop {
            replace_all().await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    let reader = second.client().await;
    for _ in 0..10 {
        let values = call(second.address(), "GET /v1/values?pattern=k*", "", "").await.json();
        let values = values.as_array().unwrap_or_else(|| panic!("{values}"));
        let keys: BTreeSet<_> = values.iter().map(|value| value["key"].as_str().unwrap()).collect();
        assert_eq!((keys.len(), values.len()), (KEYS, KEYS));

        let mut subscription = reader.subscription(SubscribeOptions::new(["k*"])).all_values().await.unwrap();
        let (mut keys, mut has_latest) = (BTreeSet::new(), false);
        while !has_latest {
            let batch = in_time("the values", subscription.next_batch()).await.unwrap().unwrap();
            keys.extend(batch.messages().map(|value| value.key().to_vec()));
            has_latest = batch.has_latest();
        }
        assert_eq!(keys.len(), KEYS, "the Rust client gets every key too");
    }
    changing.abort();
    assert_eq!(call(second.address(), "GET /v1/values?pattern=none", "", "").await.body, "[]\n");
}
