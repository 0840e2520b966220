//! `PubSub.Request`, and the replies in a `PubSub.Settle`. `scripts/check service` adds failovers and proxies.

use std::sync::Arc;

use broky_cluster_tests::launch::embedded::{TestNode, use_few_vbuckets};
use broky_cluster_tests::wait::in_time;
use broky_node::Access;
use broky_proto::pubsub_v1::{Message, PushRequest, Reply, RequestMessage, SettleRequest, TakeRequest};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use tonic::{Code, IntoRequest, Status};

use crate::access::write_access;
use crate::pubsub::{Client, after, assert_fails, next_with_messages, order, with_metadata};

fn question(payload: impl Into<Bytes>) -> RequestMessage {
    RequestMessage { key: "orders".into(), payload: payload.into(), ..Default::default() }
}

async fn ask(client: &Client, request: impl IntoRequest<RequestMessage>) -> Result<Bytes, Status> {
    Ok(in_time("a reply", client.0.clone().request(request)).await?.into_inner().payload)
}

fn replies_to(request: &Message, replies: impl IntoIterator<Item = Reply>) -> SettleRequest {
    let replies = replies.into_iter().map(|reply| Reply { to: request.headers.clone(), ..reply }).collect();
    SettleRequest { replies, ..Default::default() }
}

fn answer(payload: impl Into<Bytes>) -> Reply {
    Reply { payload: payload.into(), ..Default::default() }
}

async fn settle(client: &Client, request: impl IntoRequest<SettleRequest>) -> Result<(), Status> {
    in_time("an answer", client.0.clone().settle(request)).await.map(drop)
}

fn take(max: u32) -> TakeRequest {
    TakeRequest { group: "tax".into(), patterns: vec!["orders".into()], max, ..Default::default() }
}

#[tokio::test]
async fn each_request_at_each_of_five_nodes_gets_its_own_reply() {
    const REQUESTS: usize = 100;
    let nodes = TestNode::start_cluster(&["a", "b", "c", "d", "e"], 1, use_few_vbuckets).await;
    let clients = join_all(nodes.iter().map(Client::of)).await;
    nodes[0].client().await.create_group("tax", ["orders"]).await.unwrap();
    let requests = (0..REQUESTS).map(async |number| {
        let request = with_metadata(question(number.to_string()), "grpc-timeout", "1H");
        assert_eq!(ask(&clients[number % 5], request).await.unwrap(), number.to_string());
    });
    let respond = async {
        let mut answered = 0;
        while answered < REQUESTS {
            let client = &clients[answered % 5];
            let jobs = in_time("requests", client.0.clone().take(take(7))).await.unwrap().into_inner().jobs;
            answered += jobs.len();
            let receipts = jobs.iter().map(|job| job.receipt.clone()).collect();
            let requests = jobs.into_iter().map(|job| job.message.unwrap());
            let replies = requests.map(|request| Reply { to: request.headers, ..answer(request.payload) }).collect();
            settle(client, SettleRequest { group: "tax".into(), receipts, replies, ..Default::default() })
                .await
                .unwrap();
        }
    };
    join(join_all(requests), respond).await;
    let counts = nodes[0].client().await.jobs("tax").counts().await.unwrap();
    assert_eq!(counts.waiting + counts.running, 0);
}

#[tokio::test]
async fn requester_learns_why_it_gets_no_payload() {
    let node = TestNode::start(4);
    let client = Client::of(&node).await;
    let unanswered = ask(&client, with_metadata(question("tea"), "grpc-timeout", "1H")).await;
    assert_eq!(unanswered.as_ref().unwrap_err().metadata().get("broky-cause").unwrap(), "NO_RESPONDER");
    assert_fails(unanswered, Code::NotFound, "NO_RESPONDER");
    assert_fails(ask(&client, RequestMessage::default()).await, Code::InvalidArgument, "no key");
    assert_fails(ask(&client, question(vec![0; 2 << 20])).await, Code::InvalidArgument, "MESSAGE_TOO_LARGE");

    let mut requests = client.subscribe(after("")).await.unwrap();
    let mut exchange = async |replies: Vec<Reply>| {
        let respond = async {
            let request = next_with_messages(&mut requests).await.messages.remove(0);
            settle(&client, replies_to(&request, replies)).await.unwrap();
        };
        join(ask(&client, with_metadata(question("tea"), "grpc-timeout", "1H")), respond).await.0
    };
    assert_eq!(exchange(vec![answer("first"), answer("second")]).await.unwrap(), "first");
    assert_fails(exchange(vec![Reply { error: "no tea".into(), ..answer("") }]).await, Code::Aborted, "FAILED: no tea");
    assert_fails(exchange(vec![answer(vec![0; 2 << 20])]).await, Code::Aborted, "the limit is 1048576");

    // The client's own timer ends the call with CANCELLED.
    let late = ask(&client, with_metadata(question("tea"), "grpc-timeout", "50m")).await.unwrap_err();
    assert!(matches!(late.code(), Code::DeadlineExceeded | Code::Cancelled), "{late:?}");
    node.stop().await;
}

#[tokio::test]
async fn reply_goes_only_to_an_inbox_and_needs_its_permission() {
    let path = std::env::temp_dir().join(format!("broky-replies-{}.toml", std::process::id()));
    write_access(&path, "[users.a]\npush = ['orders']\n[users.b]\npush = ['orders', '!system/inbox/*']");
    let access = Arc::new(Access::new(path.clone()).unwrap());
    std::fs::remove_file(&path).unwrap();
    let node = TestNode::start_with(1, |config| config.access = access);
    let client = Client::of(&node).await;
    let reply = async |user: &str, key: String| {
        let request = Message { headers: [("broky-reply-to".into(), key.into())].into(), ..Default::default() };
        settle(&client, with_metadata(replies_to(&request, [answer("tea")]), "authorization", user)).await
    };
    assert_fails(reply("Bearer a", "!system/inbox/1".into()).await, Code::PermissionDenied, "DENIED");
    for no_inbox in ["orders".into(), String::new(), format!("!system/inbox/{}", "1".repeat(5_000))] {
        reply("Bearer b", no_inbox).await.unwrap();
    }
    assert_eq!(node.metrics().await.get("broky_push_messages_total"), 0.0);
    let foreign = RequestMessage { key: "refunds".into(), ..question("") };
    assert_fails(
        ask(&client, with_metadata(foreign, "authorization", "Bearer a")).await,
        Code::PermissionDenied,
        "DENIED",
    );
    node.stop().await;
}

#[tokio::test]
async fn waiting_requests_leave_the_memory_to_other_clients() {
    let node = TestNode::start_with(1, |config| config.connection_bytes = Some(8 << 20));
    let client = Client::of(&node).await;
    let mut requests = client.subscribe(after("")).await.unwrap();
    let mut waiting = Vec::new();
    for _ in 0..20 {
        let mut requester = client.0.clone();
        let request = with_metadata(question(vec![0; 1_000_000]), "grpc-timeout", "1H");
        waiting.push(tokio::spawn(async move { requester.request(request).await }));
        next_with_messages(&mut requests).await;
    }
    client.push(PushRequest { key: "other".into(), ..order("", vec![0; 1_000_000]) }).await.unwrap();
    assert!(!waiting.iter().any(tokio::task::JoinHandle::is_finished));
    waiting.iter().for_each(tokio::task::JoinHandle::abort);
    node.stop().await;
}
