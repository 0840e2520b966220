//! The small service `PubSub`, with its generated client. `scripts/check feeds` adds failovers.

use std::collections::BTreeSet;
use std::sync::Arc;

use broky_cluster_tests::http::{EventStream, call};
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::wait::in_time;
use broky_node::Access;
use broky_proto::limits::MESSAGE_BYTES_HARD_MAX;
use broky_proto::pubsub_v1::pub_sub_client::PubSubClient;
use broky_proto::pubsub_v1::subscribe_request::Start;
use broky_proto::pubsub_v1::{Batch, GetRequest, PushBatchRequest, PushRequest, SubscribeRequest, TakeRequest};
use bytes::Bytes;
use futures_util::future::join_all;
use tonic::transport::Channel;
use tonic::{Code, IntoRequest, Request, Status, Streaming};

use crate::access::write_access;

/// For the subjects billing and shipping, until 2096. Their secret is 32 times `s`.
const SIGNED_TOKENS: [&str; 2] = [
    "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJiaWxsaW5nIiwiZXhwIjo0MDAwMDAwMDAwfQ.JF9BJoW2B7Ke3ZtCTJ-tWmVPVwXJfo-fnn8aqb9vAz0",
    "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJzaGlwcGluZyIsImV4cCI6NDAwMDAwMDAwMH0.KSx7nGT0BKj0OzSycL4iMVzVb_XU6rFlyWpADl--0S0",
];

pub(crate) struct Client(pub(crate) PubSubClient<Channel>);

impl Client {
    pub(crate) async fn of(node: &TestNode) -> Self {
        Self(PubSubClient::connect(format!("http://{}", node.address())).await.unwrap())
    }

    /// Returns whether the message was a duplicate.
    pub(crate) async fn push(&self, request: impl IntoRequest<PushRequest>) -> Result<bool, Status> {
        Ok(in_time("an answer", self.0.clone().push(request)).await?.into_inner().duplicate)
    }

    pub(crate) async fn subscribe(
        &self,
        request: impl IntoRequest<SubscribeRequest>,
    ) -> Result<Streaming<Batch>, Status> {
        Ok(in_time("an answer", self.0.clone().subscribe(request)).await?.into_inner())
    }

    async fn live_token(&self) -> String {
        next(&mut self.subscribe(after("")).await.unwrap()).await.resume_token
    }
}

pub(crate) fn order(retry_key: &str, payload: impl Into<Bytes>) -> PushRequest {
    PushRequest { key: "orders".into(), payload: payload.into(), retry_key: retry_key.into(), ..Default::default() }
}

pub(crate) fn after(token: &str) -> SubscribeRequest {
    SubscribeRequest { patterns: vec!["orders".into()], resume_token: token.into(), ..Default::default() }
}

pub(crate) fn with_metadata<T>(message: T, name: &'static str, value: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(name, value.parse().unwrap());
    request
}

async fn next(batches: &mut Streaming<Batch>) -> Batch {
    in_time("a batch", batches.message()).await.unwrap().unwrap()
}

pub(crate) async fn next_with_messages(batches: &mut Streaming<Batch>) -> Batch {
    loop {
        let batch = next(batches).await;
        if !batch.messages.is_empty() {
            return batch;
        }
    }
}

#[track_caller]
pub(crate) fn assert_fails<T>(result: Result<T, Status>, code: Code, words: &str) {
    let Err(status) = result else { panic!("the call has succeeded") };
    assert!(status.code() == code && status.message().contains(words), "{status:?}");
}

#[tokio::test]
async fn attempts_with_one_retry_key_store_one_message() {
    let node = TestNode::start(4);
    let clients = join_all((0..8).map(|_| Client::of(&node))).await;
    let attempts = join_all(clients.iter().map(|client| client.push(order("17", "chair")))).await;
    assert_eq!(attempts.into_iter().filter(|it| !it.as_ref().unwrap()).count(), 1);
    let reused = clients[0].push(order("17", "desk")).await;
    assert_eq!(reused.as_ref().unwrap_err().metadata().get("broky-cause").unwrap(), "RETRY_KEY_REUSED");
    assert_fails(reused, Code::FailedPrecondition, "RETRY_KEY_REUSED");
    assert_fails(clients[0].push(order(&"k".repeat(257), "desk")).await, Code::InvalidArgument, "the limit is 256");
    for bytes in [2 << 20, 5 << 20] {
        assert_fails(clients[0].push(order("18", vec![0; bytes])).await, Code::InvalidArgument, "MESSAGE_TOO_LARGE");
    }
    assert!(!clients[0].push(order("18", "desk")).await.unwrap(), "a rejected push does not use its key");
    assert_eq!(node.metrics().await.get("broky_push_messages_total"), 2.0);
    node.stop().await;
}

#[tokio::test]
async fn retry_keys_and_producers_do_not_displace_each_other() {
    let node = TestNode::start(1);
    let client = Client::of(&node).await;
    let http = async |query: &str, header: &str| {
        call(node.address(), &format!("POST /v1/push/orders{query}"), header, "").await.json()["duplicate"] == true
    };
    assert!(!http("?producer=7&sequence=1", "").await);
    for number in 0..1_100 {
        assert!(!client.push(order(&number.to_string(), "")).await.unwrap());
        assert!(!http("", &format!("idempotency-key: {number}\r\n")).await);
        assert!(!http(&format!("?producer={}&sequence=1", 100 + number), "").await);
    }
    assert!(http("?producer=7&sequence=1", "").await);
    assert!(http("", "idempotency-key: 0\r\n").await);
    assert!(client.push(order("0", "")).await.unwrap());
    node.stop().await;
}

#[tokio::test]
async fn push_that_grpc_repeats_needs_a_retry_key() {
    let node = TestNode::start(1);
    let client = Client::of(&node).await;
    let repeated = |retry_key| with_metadata(order(retry_key, "chair"), "grpc-previous-rpc-attempts", "1");
    assert_fails(client.0.clone().push(repeated("")).await, Code::Unknown, "with a retry_key");
    let batch = PushBatchRequest { messages: vec![order("", "chair")], ..PushBatchRequest::default() };
    let batch = with_metadata(batch, "grpc-previous-rpc-attempts", "1");
    assert_fails(client.0.clone().push_batch(batch).await, Code::Unknown, "with a retry_key");
    client.0.clone().push(repeated("17")).await.unwrap();
    assert_eq!(node.metrics().await.get("broky_push_messages_total"), 1.0);
    node.stop().await;
}

#[tokio::test]
async fn each_user_has_its_own_idempotency_keys() {
    let path = std::env::temp_dir().join(format!("broky-idempotency-{}.toml", std::process::id()));
    let rights = "push = ['*']\nsubscribe = ['*']\ngroups = ['*']";
    write_access(&path, &format!("[users.a]\n{rights}\n[users.b]\n{rights}"));
    let access = Arc::new(Access::new(path.clone()).unwrap());
    std::fs::remove_file(&path).unwrap();
    let node = TestNode::start_with(1, |config| config.access = access);
    let post = async |user: &str, path: &str, body: &str| {
        let headers = format!("authorization: Bearer {user}\r\nidempotency-key: 1\r\n");
        call(node.address(), &format!("POST /v1/{path}"), &headers, body).await.json()
    };
    let (mut duplicates, mut jobs) = (Vec::new(), Vec::new());
    for user in ["a", "b", "a", "b"] {
        let batch = post(user, "push", r#"[{"key": "orders"}, {"key": "orders"}]"#).await;
        duplicates.push([post(user, "push/orders", "chair").await["duplicate"] == true, batch[0]["duplicate"] == true]);
        jobs.push(post(user, "groups/mail/enqueue?create=true", "letter").await["id"].clone());
    }
    assert_eq!(duplicates, [[false; 2], [false; 2], [true; 2], [true; 2]]);
    assert!(jobs[0] != jobs[1] && jobs[..2] == jobs[2..], "{jobs:?}");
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
async fn token_from_a_file_continues_a_changed_subscription() {
    let node = TestNode::start(4);
    let client = Client::of(&node).await;
    client.push(order("", "before")).await.unwrap();
    let token = client.live_token().await;
    client.push(order("", "after")).await.unwrap();
    let texts = |texts: &[&str]| texts.iter().map(|&text| text.to_owned()).collect();
    let requests = [
        after(&format!("\u{feff} {token}\r\n")),
        SubscribeRequest { patterns: texts(&["orders", "refunds.*"]), ..after(&token) },
        SubscribeRequest { patterns: texts(&["ord*"]), key_partitions: texts(&["orders"]), ..after(&token) },
    ];
    for request in requests {
        let batch = next_with_messages(&mut client.subscribe(request).await.unwrap()).await;
        assert_eq!(Vec::from_iter(batch.messages.iter().map(|it| &it.payload[..])), [b"after"]);
    }
    let target = format!("/v1/subscribe?pattern=orders&after={token}%0D%0A");
    assert!(EventStream::open(node.address(), &target, "").await.is_ok());
    node.stop().await;
}

#[tokio::test]
async fn value_has_the_id_and_the_time_of_its_message() {
    let node = TestNode::start(4);
    let client = Client::of(&node).await;
    let get = async |partition: &str| {
        let request = GetRequest { key: "orders".into(), key_partition: partition.into() };
        in_time("a value", client.0.clone().get(request)).await.map(tonic::Response::into_inner)
    };
    assert_fails(get("").await, Code::NotFound, "NO_VALUE");
    let mut batches = client.subscribe(after("")).await.unwrap();
    client.push(PushRequest { retain: true, ..order("", "chair") }).await.unwrap();
    let value = get("").await.unwrap();
    assert_eq!(next_with_messages(&mut batches).await.messages, std::slice::from_ref(&value));
    let listed = &call(node.address(), "GET /v1/values?pattern=orders", "", "").await.json()[0];
    assert_eq!(value.id, format!("{}:{}", listed["vbucket"], listed["offset"].as_str().unwrap()));
    assert_eq!(value.time_ms, listed["time_ms"]);
    assert_fails(get("eu").await, Code::NotFound, "NO_VALUE");
    client.push(PushRequest { retain: true, ..order("", "") }).await.unwrap();
    assert_fails(get("").await, Code::NotFound, "NO_VALUE");
    node.stop().await;
}

#[tokio::test]
async fn subjects_of_signed_tokens_have_their_own_retry_keys_and_names() {
    let folder = std::env::temp_dir().join(format!("broky-subjects-{}", std::process::id()));
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join("secret"), "s".repeat(32)).unwrap();
    std::fs::write(folder.join("access.toml"), "[signed.services]\nsecret_file = 'secret'\npush = ['orders']").unwrap();
    let access = Arc::new(Access::new(folder.join("access.toml")).unwrap());
    access.add_admin_token("ops");
    let node = TestNode::start_with(1, |config| config.access = access);
    let mut clients = Vec::new();
    for token in SIGNED_TOKENS {
        let client = Client::of(&node).await;
        let push = || client.push(with_metadata(order("17", "chair"), "authorization", &format!("Bearer {token}")));
        assert_eq!([push().await.unwrap(), push().await.unwrap()], [false, true]);
        clients.push(client);
    }
    let users = async |query: &str| {
        let report =
            call(node.admin(), &format!("GET /connections{query}"), "authorization: Bearer ops\r\n", "").await.json();
        BTreeSet::from_iter(report["connections"].as_array().unwrap().iter().map(|it| it["user"].to_string()))
    };
    assert_eq!(users("?user=billing").await, [r#""billing of signed.services""#.to_owned()].into());
    assert_eq!(users("?user=a%20user%20of%20signed.services").await.len(), 2);
    node.stop().await;
    std::fs::remove_dir_all(folder).unwrap();
}

#[tokio::test]
async fn wrong_token_or_request_is_named() {
    let [node, other] = [1, 1].map(TestNode::start);
    let client = Client::of(&node).await;
    let token = client.live_token().await;
    let narrow = SubscribeRequest { key_partitions: vec!["eu".into()], ..after("") };
    let narrow_token = next(&mut client.subscribe(narrow).await.unwrap()).await.resume_token;
    let long = SubscribeRequest { patterns: (0..100).map(|number| format!("orders.{number}")).collect(), ..after("") };
    let long_token = next(&mut client.subscribe(long).await.unwrap()).await.resume_token;
    let resumed = |pattern: &str, token| SubscribeRequest { patterns: vec![pattern.into()], ..after(token) };
    client.subscribe(resumed("orders.7", &long_token)).await.unwrap();
    let invalid = [
        (resumed("refunds.*", &token), "belongs to another subscription"),
        (resumed("refunds.*", &long_token), "belongs to another subscription"),
        (after(&token[..token.len() - 4]), "cut or altered"),
        (after(&narrow_token), "lacked some of these key_partitions"),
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
    let value = with_metadata(GetRequest { key: "orders".into(), ..Default::default() }, "authorization", "Bearer a");
    assert_fails(client.0.clone().get(value).await, Code::PermissionDenied, "DENIED");
    let take = TakeRequest { group: "mail".into(), patterns: vec!["orders".into()], ..Default::default() };
    let take = with_metadata(take, "authorization", "Bearer c");
    assert_fails(client.0.clone().take(take).await, Code::PermissionDenied, "DENIED");
    subscribe("Bearer c").await.unwrap();
    node.stop().await;
}

#[tokio::test]
async fn largest_message_fits_into_the_receive_limit_of_a_stock_client() {
    let node = TestNode::start_with(1, |config| config.message_bytes_max = MESSAGE_BYTES_HARD_MAX);
    let client = Client::of(&node).await;
    // Uneven offsets make a long token.
    for round in 0..40 {
        let keys = (0..1_024).map(|key| format!("other.{}", key * round * round % 3_000));
        let messages = keys.map(|key| PushRequest { key, ..Default::default() }).collect();
        client.0.clone().push_batch(PushBatchRequest { messages, ..Default::default() }).await.unwrap();
    }
    let before = client.live_token().await;
    assert!(before.len() > 1_024, "{}", before.len());
    client.push(order("", vec![0; MESSAGE_BYTES_HARD_MAX - 32])).await.unwrap();
    let mut tokens = Vec::new();
    for short_tokens in [true, false] {
        let mut token = before.clone();
        let mut batches = client.subscribe(SubscribeRequest { short_tokens, ..after(&token) }).await.unwrap();
        let mut has_large = false;
        loop {
            let batch = next(&mut batches).await;
            let has_news = !(batch.resume_token.is_empty() && batch.token_suffix.is_empty());
            token = if batch.resume_token.is_empty() { token + &batch.token_suffix } else { batch.resume_token };
            has_large |= !batch.messages.is_empty();
            if has_large && (short_tokens || has_news) {
                break;
            }
        }
        tokens.push(token);
    }
    client.push(order("", "small")).await.unwrap();
    for token in tokens {
        let rest = next_with_messages(&mut client.subscribe(after(&token)).await.unwrap()).await;
        assert_eq!(rest.messages[0].payload.len(), "small".len());
    }
    node.stop().await;
}

#[tokio::test]
async fn subscription_begins_at_a_time() {
    let node = TestNode::start(4);
    let client = Client::of(&node).await;
    let mut live = client.subscribe(SubscribeRequest { omit_tokens: true, ..after("") }).await.unwrap();
    assert_eq!(next(&mut live).await, Batch::default(), "a live subscription says that it is active");
    let mut stored = Vec::<broky_proto::pubsub_v1::Message>::new();
    while stored.first().map(|it| it.time_ms) == stored.last().map(|it| it.time_ms) {
        client.push(order("", "chair")).await.unwrap();
        stored.extend(next_with_messages(&mut live).await.messages);
    }
    let last = stored.pop().unwrap();
    let since = SubscribeRequest { since_ms: last.time_ms, ..after("") };
    assert_eq!(next_with_messages(&mut client.subscribe(since.clone()).await.unwrap()).await.messages, [last]);
    let latest = SubscribeRequest { start: Start::Latest.into(), ..since };
    assert_fails(client.subscribe(latest).await, Code::InvalidArgument, "either LATEST or since_ms");
    node.stop().await;
}

#[tokio::test]
async fn idle_connections_of_a_proxy_count_towards_no_limit() {
    let path = std::env::temp_dir().join(format!("broky-pooled-{}.toml", std::process::id()));
    write_access(&path, "[users.a]\npush = ['orders']\nlimit = { connections = 2 }");
    let access = Arc::new(Access::new(path.clone()).unwrap());
    std::fs::remove_file(&path).unwrap();
    let node = TestNode::start_with(1, |config| config.access = access);
    let pool = join_all((0..5).map(|_| Client::of(&node))).await;
    let push = || with_metadata(order("", "chair"), "authorization", "Bearer a");
    for client in &pool {
        let mut request = push();
        request.metadata_mut().insert("broky-pings", "on".parse().unwrap());
        client.push(request).await.unwrap();
    }
    pool[0].push(push()).await.unwrap();
    pool[1].push(push()).await.unwrap();
    assert_fails(pool[2].push(push()).await, Code::Unavailable, "OVERLOADED");
    node.stop().await;
}
