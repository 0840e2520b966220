//! Silent pushes share their answers, and lose none.

use broky_client::Message;
use broky_cluster_tests::grpc::{Call, Connection};
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::wait::in_time;
use broky_cluster_tests::with_one_and_three_workers;
use broky_proto::frame::encode;
use broky_proto::limits::KEY_BYTES_MAX;
use broky_proto::v1::{self, OutcomeKind, PushRequest, PushResponse};

with_one_and_three_workers!(
    each_silent_push_gets_its_outcome_in_few_responses,
    stop_of_the_node_sends_the_kept_answers,
    producer_counts_each_detached_push,
);

fn silent(key: String) -> PushRequest {
    let message = v1::Message { key: key.into(), ..v1::Message::default() };
    PushRequest { messages: vec![message], silent: true, ..PushRequest::default() }
}

/// The outcomes of `count` requests, and the number of responses that have carried them.
async fn outcomes(call: &mut Call, count: usize) -> (Vec<OutcomeKind>, usize) {
    let mut kinds = Vec::new();
    let mut responses = 0;
    while kinds.len() < count {
        let response: PushResponse = call.next().await.unwrap();
        kinds.extend(std::iter::repeat_n(response.outcomes[0].kind(), 1 + response.repeats as usize));
        responses += 1;
    }
    (kinds, responses)
}

async fn each_silent_push_gets_its_outcome_in_few_responses(workers: u16) {
    let node = TestNode::start(workers);
    let mut connection = Connection::open(node.address()).await;
    let mut call = connection.call("PushStream").await;
    let key = |number| if number == 150 { "k".repeat(KEY_BYTES_MAX + 1) } else { format!("k{number}") };
    call.send((0..300).flat_map(|number| encode(&silent(key(number)))).collect::<Vec<_>>());
    let (kinds, responses) = outcomes(&mut call, 300).await;
    let mut expected = [OutcomeKind::Committed; 300];
    expected[150] = OutcomeKind::Rejected;
    assert_eq!(kinds, expected);
    assert!(responses < 100, "{responses}");
}

async fn stop_of_the_node_sends_the_kept_answers(workers: u16) {
    let node = TestNode::start(workers);
    let mut connection = Connection::open(node.address()).await;
    let mut call = connection.call("PushStream").await;
    call.send_message(&silent("k".to_owned()));
    node.until("broky_push_messages_total", |count| count == 1.0).await;
    let ((kinds, _), ()) = tokio::join!(outcomes(&mut call, 1), node.stop());
    assert_eq!(kinds, [OutcomeKind::Committed]);
}

async fn producer_counts_each_detached_push(workers: u16) {
    let node = TestNode::start(workers);
    let client = node.client().await;
    let mut subscription = client.subscribe(broky_cluster_tests::launch::embedded::patient("*")).await.unwrap();
    let producer = client.producer().unwrap();
    for number in 0..100 {
        producer.push_detached(Message::new(format!("k{number}"), "x")).await.unwrap();
        assert_eq!(in_time("the message", subscription.next_batch()).await.unwrap().unwrap().len(), 1);
    }
    let summary = in_time("the flush", producer.close()).await;
    assert_eq!((summary.committed, summary.duplicates), (100, 0));
}
