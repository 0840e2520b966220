//! The offsets that a program keeps from one cluster name nothing in a later one.

use broky_client::{Message, ResumeToken, Start, SubscribeOptions};
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::wait::in_time;
use broky_proto::resume::encode_token;
use broky_proto::v1::{Cursor, Resume};

#[tokio::test]
async fn offsets_of_an_earlier_cluster_match_nothing() {
    let old = TestNode::start(1);
    let kept = old.client().await.set_value(Message::new("k", "old")).await.unwrap();
    old.stop().await;
    let new = TestNode::start(1);
    let client = new.client().await;
    assert!(client.set_value(Message::new("k", "new")).await.unwrap() > kept);
    let replaced = client.set_value(Message::new("k", "newer").if_offset(kept)).await;
    assert!(replaced.unwrap_err().is_condition_failed());
}

#[tokio::test]
async fn resume_at_offset_zero_reports_no_gap() {
    let node = TestNode::start(1);
    let client = node.client().await;
    let first = client.set_value(Message::new("k", "first")).await.unwrap();
    let map = client.topology().await.unwrap();
    let cursors = (0..map.vbuckets().into()).map(|vbucket| Cursor { vbucket, ..Cursor::default() }).collect();
    let resume = Resume { cluster_id: map.cluster_id.0.to_vec().into(), cursors, ..Resume::default() };
    let start = Start::Resume(ResumeToken::from_bytes(encode_token(&resume)).unwrap());
    let mut subscription = client.subscribe(SubscribeOptions::new(["k"]).start(start)).await.unwrap();
    let batch = in_time("the message", subscription.next_batch()).await.unwrap().unwrap();
    assert_eq!(batch.gaps().count(), 0);
    assert_eq!(batch.messages().next().unwrap().offset(), first);
}
