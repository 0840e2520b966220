//! A push that is retried with the same producer id and sequence is stored once.

use broky_cluster_tests::grpc::{Call, Connection};
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::with_one_and_three_workers;
use broky_proto::v1::{ErrorCode, Message, OutcomeKind, PushRequest, PushResponse};

with_one_and_three_workers!(
    repeated_request_is_stored_once,
    repeated_request_on_another_connection_is_stored_once,
    request_without_a_producer_is_stored_each_time,
    sequence_of_somebody_else_is_refused,
    what_a_broken_stream_left_on_its_way_is_not_stored,
);

const MESSAGES: usize = 50;

/// A request with messages for many vbuckets.
fn request(producer_id: u64, sequence: u64) -> PushRequest {
    let message = |number| Message { key: format!("key-{number}").into(), payload: "x".into(), ..Message::default() };
    PushRequest {
        messages: (0..MESSAGES).map(message).collect(),
        producer_id,
        sequence,
        want_positions: true,
        ..PushRequest::default()
    }
}

async fn push(call: &mut Call, request: &PushRequest) -> PushResponse {
    call.send_message(request);
    call.next().await.unwrap()
}

#[track_caller]
fn assert_committed(response: &PushResponse, duplicate: bool) {
    let committed = OutcomeKind::Committed as i32;
    assert!(
        response.outcomes.iter().all(|outcome| outcome.kind == committed && outcome.duplicate == duplicate),
        "{response:?}"
    );
    assert_eq!(response.outcomes.iter().map(|outcome| outcome.count as usize).sum::<usize>(), MESSAGES);
}

async fn assert_stored(node: &TestNode, stored: usize, duplicates: usize) {
    let metrics = node.metrics().await;
    assert_eq!(metrics.get("broky_push_messages_total") as usize, stored);
    assert_eq!(metrics.get("broky_push_duplicate_messages_total") as usize, duplicates);
}

async fn repeated_request_is_stored_once(workers: u16) {
    let node = TestNode::start(workers);
    let mut connection = Connection::open(node.address()).await;
    let mut call = connection.call("PushStream").await;
    let first = push(&mut call, &request(7, 1)).await;
    assert_committed(&first, false);
    let second = push(&mut call, &request(7, 1)).await;
    assert_committed(&second, true);
    assert_eq!(first.positions, second.positions);
    // The repeated request may also arrive before the first one is answered.
    call.send_message(&request(7, 51));
    call.send_message(&request(7, 51));
    assert_committed(&call.next().await.unwrap(), false);
    assert_committed(&call.next().await.unwrap(), true);
    assert_stored(&node, 2 * MESSAGES, 2 * MESSAGES).await;
    drop((call, connection));
    node.until_nothing_is_left().await;
    node.stop().await;
}

async fn repeated_request_on_another_connection_is_stored_once(workers: u16) {
    let node = TestNode::start(workers);
    // The node distributes connections to its workers in turn, so the attempts reach different workers.
    for attempt in 0..3 {
        let mut connection = Connection::open(node.address()).await;
        let mut call = connection.call("Push").await;
        call.send_message(&request(u64::MAX, 1));
        call.half_close();
        assert_committed(&call.next().await.unwrap(), attempt > 0);
        assert_eq!(call.end().await.status, Some(0));
    }
    assert_stored(&node, MESSAGES, 2 * MESSAGES).await;
    node.until_nothing_is_left().await;
    node.stop().await;
}

async fn request_without_a_producer_is_stored_each_time(workers: u16) {
    let node = TestNode::start(workers);
    let mut connection = Connection::open(node.address()).await;
    let mut call = connection.call("PushStream").await;
    for _ in 0..2 {
        assert_committed(&push(&mut call, &request(0, 0)).await, false);
    }
    assert_stored(&node, 2 * MESSAGES, 0).await;
    drop((call, connection));
    node.until_nothing_is_left().await;
    node.stop().await;
}

/// A request with one message. All such messages belong to the same vbucket.
fn one(sequence: u64, producer_epoch: u32) -> PushRequest {
    let messages = vec![Message { key: "k".into(), ..Message::default() }];
    PushRequest { messages, producer_id: 3, sequence, producer_epoch, ..PushRequest::default() }
}

#[track_caller]
fn assert_rejected(response: &PushResponse, code: ErrorCode) {
    assert_eq!(response.outcomes.len(), 1);
    let outcome = &response.outcomes[0];
    assert_eq!((outcome.kind(), outcome.code()), (OutcomeKind::Rejected, code));
    assert_eq!(outcome.retry, code == ErrorCode::OutOfSequence);
}

async fn sequence_of_somebody_else_is_refused(workers: u16) {
    let node = TestNode::start(workers);
    let mut connection = Connection::open(node.address()).await;
    let mut call = connection.call("PushStream").await;
    // Push the sequences 1 and 5, and then 3. The node has not seen 3, but must reject it, because 3 is lower than 5.
    push(&mut call, &one(1, 0)).await;
    push(&mut call, &one(5, 0)).await;
    assert_rejected(&push(&mut call, &one(3, 0)).await, ErrorCode::SequenceTooLow);
    assert_stored(&node, 2, 0).await;
    drop((call, connection));
    node.until_nothing_is_left().await;
    node.stop().await;
}

async fn what_a_broken_stream_left_on_its_way_is_not_stored(workers: u16) {
    let node = TestNode::start(workers);
    let mut first = Connection::open(node.address()).await;
    let mut second = Connection::open(node.address()).await;
    let (mut left, mut next) = (first.call("PushStream").await, second.call("PushStream").await);
    push(&mut left, &one(1, 1)).await;
    // The producer has given up sequence 2 and reconnects. The new stream has a higher producer_epoch.
    push(&mut next, &one(3, 2)).await;
    assert_rejected(&push(&mut left, &one(2, 1)).await, ErrorCode::SequenceTooLow);
    // The node rejects all later messages of the old stream, even new sequences.
    assert_rejected(&push(&mut left, &one(4, 1)).await, ErrorCode::OutOfSequence);
    push(&mut next, &one(4, 2)).await;
    assert_stored(&node, 3, 0).await;
    drop((left, next, first, second));
    node.until_nothing_is_left().await;
    node.stop().await;
}

async fn push_alone(connection: &mut Connection, request: &PushRequest) -> PushResponse {
    let mut call = connection.call("Push").await;
    call.send_message(request);
    call.half_close();
    call.next().await.unwrap()
}

#[tokio::test]
async fn late_single_push_is_unknown_but_a_replay_is_a_duplicate() {
    let node = TestNode::start(1);
    let mut connection = Connection::open(node.address()).await;
    for sequence in (2..40).step_by(2) {
        push_alone(&mut connection, &one(sequence, 0)).await;
    }
    let late = &push_alone(&mut connection, &one(3, 0)).await.outcomes[0];
    assert_eq!((late.kind(), late.code(), late.retry), (OutcomeKind::Unknown, ErrorCode::SequenceForgotten, false));
    let mut stream = connection.call("PushStream").await;
    let retries = [
        push_alone(&mut connection, &one(38, 0)).await,
        push(&mut stream, &one(2, 0)).await,
        push_alone(&mut connection, &one(2, 1)).await,
    ];
    assert!(retries.iter().all(|it| it.outcomes[0].duplicate && it.positions.is_empty()), "{retries:?}");
    drop((stream, connection));
    node.stop().await;
}

#[tokio::test]
async fn retried_batch_with_more_runs_than_a_vbucket_remembers_is_a_duplicate() {
    let node = TestNode::start(1);
    let mut connection = Connection::open(node.address()).await;
    let message = |number| Message { key: format!("key-{}", number % 2).into(), ..Message::default() };
    let batch = PushRequest { messages: (0..MESSAGES).map(message).collect(), ..request(7, 1) };
    assert_committed(&push_alone(&mut connection, &batch).await, false);
    // A vbucket drops its old runs when it stores the next one.
    push_alone(&mut connection, &PushRequest { messages: vec![message(0)], ..request(7, 60) }).await;
    assert_committed(&push_alone(&mut connection, &batch).await, true);
    node.stop().await;
}
