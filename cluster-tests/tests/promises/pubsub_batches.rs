//! `PubSub.PushBatch`. `scripts/check feeds` adds a vbucket that fails.

use std::sync::Arc;

use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::wait::in_time;
use broky_node::Access;
use broky_proto::pubsub_v1::subscribe_request::Start;
use broky_proto::pubsub_v1::{PushBatchRequest, PushRequest, SubscribeRequest};
use tonic::{Code, IntoRequest, Status};

use crate::access::write_access;
use crate::pubsub::{Client, after, assert_fails, next_with_messages, order, with_metadata};

/// Returns whether the batch was a duplicate.
async fn push(client: &Client, request: impl IntoRequest<PushBatchRequest>) -> Result<bool, Status> {
    Ok(in_time("an answer", client.0.clone().push_batch(request)).await?.into_inner().duplicate)
}

/// The payloads are these numbers, in seven partitions.
fn batch(retry_key: &str, number: u32, payloads: std::ops::Range<u32>) -> PushBatchRequest {
    let message = |it: u32| PushRequest { key_partition: (it % 7).to_string(), ..order("", it.to_string()) };
    PushBatchRequest { messages: payloads.map(message).collect(), retry_key: retry_key.into(), number }
}

fn stored(status: &Status) -> &str {
    status.metadata().get("broky-stored").unwrap().to_str().unwrap()
}

#[tokio::test]
async fn batches_are_stored_once_and_in_order_whichever_node_takes_a_retry() {
    let nodes = TestNode::start_cluster(&["a", "b", "c"], 4, |_| ()).await;
    let clients = [Client::of(&nodes[0]).await, Client::of(&nodes[1]).await];
    for (key, number, payloads) in [("alone", 0, 0..1_024), ("run", 1, 1_024..1_100), ("run", 2, 1_100..1_101)] {
        let request = batch(key, number, payloads);
        // A new cluster may refuse the first attempts.
        while push(&clients[0], request.clone()).await.is_err_and(|status| status.code() == Code::Unavailable) {}
        assert!(push(&clients[1], request).await.unwrap());
    }
    let request = SubscribeRequest { start: Start::Earliest.into(), ..after("") };
    let mut batches = clients[1].subscribe(request).await.unwrap();
    let mut numbers: Vec<u32> = Vec::new();
    while numbers.len() < 1_101 {
        let messages = next_with_messages(&mut batches).await.messages;
        numbers.extend(messages.iter().map(|it| str::from_utf8(&it.payload).unwrap().parse::<u32>().unwrap()));
    }
    let mut expected = Vec::from_iter(0..1_101);
    [&mut numbers, &mut expected].into_iter().for_each(|list| list.sort_by_key(|number| number % 7));
    assert_eq!(numbers, expected);
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test]
async fn retry_with_other_content_or_an_old_number_stores_nothing() {
    let node = TestNode::start(4);
    let client = Client::of(&node).await;
    for (key, number) in [("alone", 0), ("run", 5)] {
        assert!(!push(&client, batch(key, number, 0..14)).await.unwrap());
        for end in 1..14 {
            let status = push(&client, batch(key, number, 0..end)).await.unwrap_err();
            assert_eq!(stored(&status), "-".repeat(end as usize));
            assert_fails::<()>(Err(status), Code::FailedPrecondition, "RETRY_KEY_REUSED");
        }
    }
    assert_fails(push(&client, batch("run", 4, 0..14)).await, Code::FailedPrecondition, "RETRY_KEY_REUSED");
    for number in 6..30 {
        assert!(!push(&client, batch("run", number, 0..7)).await.unwrap());
    }
    // The node has forgotten whether it has this batch, and must not call it stored.
    let status = push(&client, batch("run", 4, 0..2)).await.unwrap_err();
    assert_eq!((status.code(), stored(&status)), (Code::Unknown, "??"));
    assert_eq!(node.metrics().await.get("broky_push_messages_total") as u32, 2 * 14 + 24 * 7);
    node.stop().await;
}

#[tokio::test]
async fn numbered_batch_is_remembered_while_another_caller_pushes_many() {
    let node = TestNode::start(1);
    let client = Client::of(&node).await;
    assert!(!push(&client, batch("slow", 1, 0..1)).await.unwrap());
    for number in 1..=1_100 {
        assert!(!push(&client, batch("fast", number, 0..1)).await.unwrap());
    }
    assert!(push(&client, batch("slow", 1, 0..1)).await.unwrap());
    node.stop().await;
}

#[tokio::test]
async fn bad_batch_is_named_and_stores_nothing() {
    let node = TestNode::start(1);
    let client = Client::of(&node).await;
    let with = |messages| PushBatchRequest { messages, ..batch("key", 0, 0..0) };
    let invalid = [
        (with(Vec::new()), "no message"),
        (batch("key", 0, 0..1_025), "BATCH_TOO_LARGE: 1025 messages; the limit is 1024"),
        (with(vec![order("", vec![0; 900_000]); 5]), "BATCH_TOO_LARGE"),
        (with(vec![order("own", "")]), "none to its messages"),
        (batch("", 1, 0..1), "a number needs a retry_key"),
        (batch(&"k".repeat(257), 0, 0..1), "the limit is 256"),
    ];
    for (request, words) in invalid {
        assert_fails(push(&client, request).await, Code::InvalidArgument, words);
    }
    assert_eq!(node.metrics().await.get("broky_push_messages_total"), 0.0);
    node.stop().await;
}

#[tokio::test]
async fn partly_rejected_batch_names_its_stored_messages() {
    let path = std::env::temp_dir().join(format!("broky-batches-{}.toml", std::process::id()));
    write_access(&path, "[users.a]\npush = ['orders']\n[users.b]\npush = ['orders']");
    let access = Arc::new(Access::new(path.clone()).unwrap());
    std::fs::remove_file(&path).unwrap();
    let node = TestNode::start_with(4, |config| config.access = access);
    let client = Client::of(&node).await;
    let mut request = batch("run", 1, 0..5);
    request.messages[1].key = "refunds".into();
    request.messages[3].payload = vec![0; 2 << 20].into();
    for token in ["Bearer a", "Bearer a", "Bearer b"] {
        let status = push(&client, with_metadata(request.clone(), "authorization", token)).await.unwrap_err();
        assert_eq!(stored(&status), "+-+-+");
        assert_fails::<()>(Err(status), Code::PermissionDenied, "(message 2); 3 of 5 messages are stored");
    }
    assert!(!push(&client, with_metadata(batch("run", 2, 0..5), "authorization", "Bearer a")).await.unwrap());
    assert_eq!(node.metrics().await.get("broky_push_messages_total"), 11.0);
    node.stop().await;
}

#[tokio::test]
async fn retry_never_calls_a_rejected_message_stored() {
    let node = TestNode::start_with(1, |config| config.memory_bytes = 16 << 20);
    let client = Client::of(&node).await;
    let value = |partition: &str, bytes| PushRequest {
        retain: true,
        key_partition: partition.into(),
        ..order("", vec![0; bytes])
    };
    let mut filled = 0;
    while client.push(value(&format!("filler {filled}"), 200_000)).await.is_ok() {
        filled += 1;
    }
    let mut first = batch("run", 1, 0..200);
    first.messages[0] = value("0", 400_000);
    let status = push(&client, first.clone()).await.unwrap_err();
    assert_eq!((status.code(), stored(&status)), (Code::ResourceExhausted, &*format!("-{}", "+".repeat(199))));
    for number in 0..filled {
        client.push(value(&format!("filler {number}"), 0)).await.unwrap();
    }
    assert_fails(push(&client, first.clone()).await, Code::FailedPrecondition, "push those with - as a new batch");

    // Only the vbucket of the rejected message forgets this batch.
    for number in 2..20 {
        push(&client, batch("run", number, 0..1)).await.unwrap();
    }
    let status = push(&client, first).await.unwrap_err();
    assert_eq!((status.code(), &stored(&status)[..8]), (Code::Unknown, "?++++++?"));
    node.stop().await;
}
