//! The small service `PubSub`, with its generated client. `scripts/check feeds` adds failovers.

use std::sync::Arc;

use broky_cluster_tests::http::call;
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::wait::in_time;
use broky_node::Access;
use broky_proto::pubsub_v1::pub_sub_client::PubSubClient;
use broky_proto::pubsub_v1::subscribe_request::Start;
use broky_proto::pubsub_v1::{Batch, PushRequest, SubscribeRequest};
use bytes::Bytes;
use futures_util::future::join_all;
use tonic::transport::Channel;
use tonic::{Code, IntoRequest, Request, Status, Streaming};

use crate::access::write_access;

struct Client(PubSubClient<Channel>);

impl Client {
    async fn of(node: &TestNode) -> Self {
        Self(PubSubClient::connect(format!("http://{}", node.address())).await.unwrap())
    }

    /// Returns whether the message was a duplicate.
    async fn push(&self, request: impl IntoRequest<PushRequest>) -> Result<bool, Status> {
        Ok(in_time("an answer", self.0.clone().push(request)).await?.into_inner().duplicate)
    }

    async fn subscribe(&self, request: impl IntoRequest<SubscribeRequest>) -> Result<Streaming<Batch>, Status> {
        Ok(in_time("an answer", self.0.clone().subscribe(request)).await?.into_inner())
    }

    async fn live_token(&self) -> String {
        next(&mut self.subscribe(after("")).await.unwrap()).await.resume_token
    }
}

fn order(retry_key: &str, payload: impl Into<Bytes>) -> PushRequest {
    PushRequest { key: "orders".into(), payload: payload.into(), retry_key: retry_key.into(), ..Default::default() }
}

fn after(token: &str) -> SubscribeRequest {
    SubscribeRequest { patterns: vec!["orders".into()], resume_token: token.into(), ..Default::default() }
}

fn with_metadata<T>(message: T, name: &'static str, value: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(name, value.parse().unwrap());
    request
}

async fn next(batches: &mut Streaming<Batch>) -> Batch {
    in_time("a batch", batches.message()).await.unwrap().unwrap()
}

async fn next_with_messages(batches: &mut Streaming<Batch>) -> Batch {
    loop {
        let batch = next(batches).await;
        if !batch.messages.is_empty() {
            return batch;
        }
    }
}

#[track_caller]
fn assert_fails<T>(result: Result<T, Status>, code: Code, words: &str) {
    let Err(status) = result else { panic!("the call has succeeded") };
    assert!(status.code() == code && status.message().contains(words), "{status:?}");
}

#[tokio::test]
async fn attempts_with_one_retry_key_store_one_message() {
    let node = TestNode::start(4);
    let clients = join_all((0..8).map(|_| Client::of(&node))).await;
    let attempts = join_all(clients.iter().map(|client| client.push(order("17", "chair")))).await;
    assert_eq!(attempts.into_iter().filter(|it| !it.as_ref().unwrap()).count(), 1);
    assert_fails(clients[0].push(order("17", "desk")).await, Code::FailedPrecondition, "RETRY_KEY_REUSED");
    assert_fails(clients[0].push(order(&"k".repeat(257), "desk")).await, Code::InvalidArgument, "the limit is 256");
    for bytes in [2 << 20, 5 << 20] {
        assert_fails(clients[0].push(order("18", vec![0; bytes])).await, Code::InvalidArgument, "MESSAGE_TOO_LARGE");
    }
    assert!(!clients[0].push(order("18", "desk")).await.unwrap(), "a rejected push does not use its key");
    assert_eq!(node.metrics().await.get("broky_push_messages_total"), 2.0);
    node.stop().await;
}

#[tokio::test]
async fn retry_keys_displace_neither_each_other_nor_a_producer() {
    let node = TestNode::start(1);
    let client = Client::of(&node).await;
    let http = async |query: &str, header: &str| {
        call(node.address(), &format!("POST /v1/push/orders{query}"), header, "").await.json()["duplicate"] == true
    };
    assert!(!http("?producer=7&sequence=1", "").await);
    for number in 0..1_100 {
        assert!(!client.push(order(&number.to_string(), "")).await.unwrap());
        assert!(!http("", &format!("idempotency-key: {number}\r\n")).await);
    }
    assert!(http("?producer=7&sequence=1", "").await);
    assert!(http("", "idempotency-key: 0\r\n").await);
    assert!(client.push(order("0", "")).await.unwrap());
    node.stop().await;
}

#[tokio::test]
async fn reader_that_resumes_after_each_batch_gets_each_message_once() {
    let node = TestNode::start(4);
    let client = Client::of(&node).await;
    let mut token = client.live_token().await;
    for number in 0..200_u8 {
        let key_partition = (number % 50).to_string();
        client.push(PushRequest { key_partition, ..order("", vec![number; 1_500]) }).await.unwrap();
    }
    let mut numbers = Vec::new();
    while numbers.len() < 200 {
        let batch = next_with_messages(&mut client.subscribe(after(&token)).await.unwrap()).await;
        numbers.extend(batch.messages.iter().map(|message| message.payload[0]));
        token = batch.resume_token;
    }
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(0..200));
    drop(client);
    node.until_nothing_is_left().await;
    node.stop().await;
}

#[tokio::test]
async fn value_has_the_trace_of_its_first_attempt() {
    let node = TestNode::start(1);
    let client = Client::of(&node).await;
    let traces = [1, 2].map(|span| format!("00-{:032}-{span:016}-01", 1));
    for trace in &traces {
        let value = PushRequest { retain: true, ..order("17", "chair") };
        client.push(with_metadata(value, "traceparent", trace)).await.unwrap();
    }
    let request = SubscribeRequest { start: Start::Latest.into(), omit_tokens: true, ..after("") };
    let batch = next(&mut client.subscribe(request).await.unwrap()).await;
    assert_eq!(batch.messages[0].headers["traceparent"], traces[0]);
    assert_eq!(batch.resume_token, "");
    node.stop().await;
}

#[tokio::test]
async fn wrong_token_or_request_is_named() {
    let [node, other] = [1, 1].map(TestNode::start);
    let client = Client::of(&node).await;
    let token = client.live_token().await;
    let invalid = [
        (after(&token[..token.len() - 4]), "cut or altered"),
        (SubscribeRequest { patterns: vec!["*".into()], ..after(&token) }, "other patterns"),
        (SubscribeRequest { start: 9, ..after("") }, "start must be"),
        (SubscribeRequest::default(), "BAD_PATTERN"),
    ];
    for (request, words) in invalid {
        assert_fails(client.subscribe(request).await, Code::InvalidArgument, words);
    }
    assert_fails(Client::of(&other).await.subscribe(after(&token)).await, Code::FailedPrecondition, "FOREIGN_CLUSTER");
    node.stop().await;
    other.stop().await;
}

#[tokio::test]
async fn stalled_reader_and_old_token_get_exact_gaps() {
    const PUSHED: u64 = 160;
    let node = TestNode::start_with(1, |config| config.memory_bytes = 16 << 20);
    let client = Client::of(&node).await;
    let old = client.live_token().await;
    let stalled = Client::of(&node).await.subscribe(after(&old)).await.unwrap();
    for _ in 0..PUSHED {
        client.push(order("", vec![0; 256 << 10])).await.unwrap();
    }
    for mut batches in [stalled, client.subscribe(after(&old)).await.unwrap()] {
        let mut read = 0;
        let mut missed = 0;
        let mut token = old.clone();
        while read + missed < PUSHED {
            match in_time("a batch", batches.message()).await.map(Option::unwrap) {
                Ok(batch) => {
                    read += batch.messages.len() as u64;
                    missed += batch.gaps.iter().map(|gap| gap.messages).sum::<u64>();
                    token = batch.resume_token;
                }
                // The node may close a connection that holds evicted blocks.
                Err(_) => batches = client.subscribe(after(&token)).await.unwrap(),
            }
        }
        assert!(missed > 0 && read + missed == PUSHED, "{read} read, {missed} missed");
    }
    node.stop().await;
}

#[tokio::test]
async fn only_unsent_batches_count_towards_the_memory_of_connections() {
    let node = TestNode::start_with(1, |config| config.connection_bytes = Some(1 << 20));
    let client = Client::of(&node).await;
    let request = SubscribeRequest { start: Start::Earliest.into(), omit_tokens: true, ..after("") };
    client.push(order("", vec![0; 1_000_000])).await.unwrap();
    let mut readers = Vec::new();
    for _ in 0..8 {
        let mut batches = client.subscribe(request.clone()).await.unwrap();
        assert_eq!(next(&mut batches).await.messages.len(), 1);
        readers.push(batches);
    }
    let narrow =
        Channel::from_shared(format!("http://{}", node.address())).unwrap().initial_stream_window_size(1 << 10);
    let stalled = Client(PubSubClient::new(narrow.connect().await.unwrap()));
    for _ in 0..8 {
        readers.push(stalled.subscribe(request.clone()).await.unwrap());
    }
    let refused = in_time("the end", readers.last_mut().unwrap().message()).await;
    assert_fails(refused, Code::Unavailable, "--connection-memory");
    assert!(!client.live_token().await.is_empty());
    node.stop().await;
}

#[tokio::test]
async fn users_have_their_permissions_and_their_own_retry_keys() {
    let path = std::env::temp_dir().join(format!("broky-pubsub-{}.toml", std::process::id()));
    write_access(
        &path,
        "[users.a]\npush = ['orders']\n[users.b]\npush = ['orders']\n[users.c]\nsubscribe = ['orders']",
    );
    let access = Arc::new(Access::new(path.clone()).unwrap());
    std::fs::remove_file(&path).unwrap();
    let node = TestNode::start_with(1, |config| config.access = access);
    let client = Client::of(&node).await;
    let push = |token| client.push(with_metadata(order("17", "chair"), "authorization", token));
    let subscribe = |token| client.subscribe(with_metadata(after(""), "authorization", token));
    assert!(!push("Bearer a").await.unwrap());
    assert!(!push("Bearer b").await.unwrap());
    assert_fails(push("Bearer c").await, Code::PermissionDenied, "DENIED");
    assert_fails(push("Bearer d").await, Code::Unauthenticated, "token");
    assert_fails(subscribe("Bearer a").await, Code::PermissionDenied, "DENIED");
    assert_fails(client.subscribe(after("")).await, Code::Unauthenticated, "token");
    subscribe("Bearer c").await.unwrap();
    node.stop().await;
}
