//! `PubSub.Take` and `PubSub.Settle`. `scripts/check stubs` adds failovers.

use std::time::Duration;

use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::wait::in_time;
use broky_proto::pubsub_v1::settle_request::Outcome;
use broky_proto::pubsub_v1::{Job, Jobs, SettleRequest, TakeRequest};
use tonic::{Code, IntoRequest, Request, Status};

use crate::pubsub::{Client, assert_fails, order};

fn request(member: &str, sequence: u64, ack_deadline_ms: u32) -> TakeRequest {
    TakeRequest {
        group: "mail".into(),
        patterns: vec!["orders".into()],
        options: [("start".into(), "earliest".into()), ("ack_deadline_ms".into(), ack_deadline_ms.to_string())].into(),
        member: member.into(),
        sequence,
        max: 0,
    }
}

async fn take(client: &Client, request: impl IntoRequest<TakeRequest>) -> Result<Jobs, Status> {
    Ok(in_time("an answer", client.0.clone().take(request)).await?.into_inner())
}

async fn take_one(client: &Client, request: TakeRequest) -> Job {
    let [job] = take(client, request).await.unwrap().jobs.try_into().unwrap();
    job
}

fn settlement(member: &str, job: &Job, outcome: Outcome) -> SettleRequest {
    let receipts = vec![job.receipt.clone()];
    SettleRequest {
        group: "mail".into(),
        member: member.into(),
        receipts,
        outcome: outcome.into(),
        ..Default::default()
    }
}

/// Returns whether the receipt is applied.
async fn settle(client: &Client, request: SettleRequest) -> Result<bool, Status> {
    Ok(in_time("an answer", client.0.clone().settle(request)).await?.into_inner().stale.is_empty())
}

#[tokio::test]
async fn repeated_calls_of_one_worker_harm_no_job() {
    const DEADLINE_MS: u32 = 600_000;
    let node = TestNode::start(4);
    let client = Client::of(&node).await;
    client.push(order("", "chair")).await.unwrap();
    let taken = take(&client, request("a", 1, DEADLINE_MS)).await.unwrap();
    let first = take_one(&client, request("a", 1, DEADLINE_MS)).await;
    assert_eq!((taken.ack_deadline_ms, &taken.jobs[..], first.attempt), (DEADLINE_MS, std::slice::from_ref(&first), 1));
    assert!(settle(&client, settlement("a", &first, Outcome::Extend)).await.unwrap());
    assert!(settle(&client, settlement("a", &first, Outcome::Nack)).await.unwrap());

    let second = take_one(&client, request("b", 1, DEADLINE_MS)).await;
    assert_eq!((&second.message, second.attempt), (&first.message, 2));
    for outcome in [Outcome::Nack, Outcome::Postpone, Outcome::DeadLetter, Outcome::Extend] {
        assert!(!settle(&client, settlement("a", &first, outcome)).await.unwrap(), "{outcome:?}");
    }
    assert!(settle(&client, settlement("b", &second, Outcome::Extend)).await.unwrap());
    for _ in 0..2 {
        assert!(settle(&client, settlement("b", &second, Outcome::Ack)).await.unwrap());
    }
    let mut short = Request::new(request("b", 2, DEADLINE_MS));
    short.set_timeout(Duration::from_secs(4));
    assert_eq!(take(&client, short).await.unwrap().jobs, []);
    node.stop().await;
}

#[tokio::test]
async fn job_of_a_silent_worker_goes_to_another_one() {
    let node = TestNode::start(4);
    let client = Client::of(&node).await;
    client.push(order("", "chair")).await.unwrap();
    let first = take_one(&client, request("hangs", 1, 200)).await;
    let second = take_one(&client, request("works", 1, 200)).await;
    assert_eq!((&second.message, second.attempt), (&first.message, 2));
    assert!(!settle(&client, settlement("hangs", &first, Outcome::Nack)).await.unwrap());
    node.stop().await;
}

#[tokio::test]
async fn wrong_take_or_settlement_is_named() {
    let node = TestNode::start(1);
    let client = Client::of(&node).await;
    let bare = TakeRequest { group: "mail".into(), ..Default::default() };
    assert_fails(take(&client, bare).await, Code::FailedPrecondition, "no group has this name");
    assert_fails(take(&client, request("", 1, 60_000)).await, Code::InvalidArgument, "a sequence needs a member");
    client.push(order("", "chair")).await.unwrap();
    let job = take_one(&client, request("a", 1, 60_000)).await;
    assert_fails(take(&client, request("b", 1, 50_000)).await, Code::FailedPrecondition, "ack_deadline_ms");
    let ack = settlement("a", &job, Outcome::Ack);
    let invalid = [
        (SettleRequest { error: "failed".into(), ..ack.clone() }, "error needs NACK"),
        (SettleRequest { outcome: 9, ..ack.clone() }, "outcome must be"),
        (SettleRequest { receipts: vec!["no receipt".into()], ..ack.clone() }, "receipt"),
    ];
    for (request, words) in invalid {
        assert_fails(settle(&client, request).await, Code::InvalidArgument, words);
    }
    assert!(settle(&client, settlement("a", &job, Outcome::Extend)).await.unwrap());
    node.stop().await;
}
