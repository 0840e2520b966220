//! The calls of `PubSub` for jobs. `scripts/check stubs` and `scripts/check service` add failovers.

use std::time::Duration;

use broky_client::JobState;
use broky_cluster_tests::launch::embedded::{TestNode, use_few_vbuckets};
use broky_cluster_tests::wait::{in_time, until};
use broky_proto::pubsub_v1::settle_request::Outcome;
use broky_proto::pubsub_v1::{CancelRequest, EnqueueRequest, Job, JobResponse, Jobs, SettleRequest, TakeRequest};
use tonic::{Code, IntoRequest, Request, Status};

use crate::pubsub::{Client, assert_fails, order, with_metadata};

fn request(member: &str, sequence: u64, ack_deadline_ms: u32) -> TakeRequest {
    TakeRequest {
        group: "mail".into(),
        patterns: vec!["orders".into()],
        options: [("start".into(), "earliest".into()), ("ack_deadline_ms".into(), ack_deadline_ms.to_string())].into(),
        member: member.into(),
        sequence,
        max: 0,
        create_queue: false,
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

#[tokio::test]
async fn late_ack_without_a_member_ends_the_job() {
    let node = TestNode::start(1);
    let client = Client::of(&node).await;
    client.push(order("", "chair")).await.unwrap();
    let first = take_one(&client, request("", 0, 500)).await;
    take_one(&client, request("", 0, 500)).await;
    assert!(settle(&client, settlement("", &first, Outcome::Ack)).await.unwrap());
    let counts = node.client().await.jobs("mail").counts().await.unwrap();
    assert_eq!(counts.waiting + counts.running, 0);
    node.stop().await;
}

#[tokio::test]
async fn gaps_of_a_lost_answer_come_again() {
    let node = TestNode::start(1);
    let client = Client::of(&node).await;
    let take_at = async |sequence, timeout| {
        let options = [("when_full", "drop_oldest"), ("backlog_max", "65536"), ("ack_deadline_ms", "600000")];
        let options = options.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let request = TakeRequest { options, ..request("a", sequence, 0) };
        take(&client, with_metadata(request, "grpc-timeout", timeout)).await
    };
    let mut sequence = 1;
    while take_at(sequence, "400m").await.is_err() {}
    for _ in 0..100 {
        client.push(order("", vec![0; 10_000])).await.unwrap();
    }
    let lossy = loop {
        sequence += 1;
        let taken = take_at(sequence, "1M").await.unwrap();
        if !taken.gaps.is_empty() {
            break taken;
        }
    };
    assert_eq!(take_at(sequence, "1M").await.unwrap().gaps, lossy.gaps);
    assert_ne!(take_at(sequence + 1, "1M").await.unwrap().gaps, lossy.gaps);
    node.stop().await;
}

fn reminder(retry_key: &str) -> EnqueueRequest {
    let group = "mail".into();
    EnqueueRequest {
        group,
        create_queue: true,
        payload: "tea".into(),
        retry_key: retry_key.into(),
        ..Default::default()
    }
}

async fn enqueue(client: &Client, request: impl IntoRequest<EnqueueRequest>) -> Result<JobResponse, Status> {
    Ok(in_time("an answer", client.0.clone().enqueue(request)).await?.into_inner())
}

#[tokio::test]
async fn enqueue_that_is_retried_at_other_nodes_adds_one_job() {
    let nodes = TestNode::start_cluster(&["a", "b", "c"], 1, use_few_vbuckets).await;
    let mut responses = Vec::new();
    for node in &nodes {
        let job = EnqueueRequest { name: "tea".into(), delay_ms: 600_000, ..reminder("17") };
        responses.push(enqueue(&Client::of(node).await, job).await.unwrap());
    }
    assert!(responses.iter().all(|it| it.outcome == "ADDED" && it.id == responses[0].id), "{responses:?}");
    let client = Client::of(&nodes[0]).await;
    let named = |retry_key| EnqueueRequest { name: "tea".into(), ..reminder(retry_key) };
    assert_eq!(enqueue(&client, named("18")).await.unwrap().outcome, "IGNORED");
    let jobs = nodes[0].client().await.jobs("mail");
    assert_eq!(jobs.counts().await.map(|it| (it.scheduled, it.waiting)).unwrap(), (1, 0));

    let replaced = enqueue(&client, EnqueueRequest { replace: true, ..named("19") }).await.unwrap();
    let job = take_one(&client, TakeRequest { group: "mail".into(), ..Default::default() }).await;
    let message = job.message.unwrap();
    assert_eq!((&*replaced.outcome, &*job.name, &*message.key), ("REPLACED", "tea", "mail"));
    assert_eq!(message.id, replaced.id);
}

#[tokio::test]
async fn schedule_runs_until_it_is_cancelled() {
    let node = TestNode::start(4);
    let client = Client::of(&node).await;
    let take = TakeRequest { group: "mail".into(), create_queue: true, ..Default::default() };
    let schedule = EnqueueRequest { name: "tea".into(), every_ms: 100, ..reminder("") };
    let (first, added) = tokio::join!(take_one(&client, take.clone()), enqueue(&client, schedule));
    assert!(!added.unwrap().next_due_ms.is_empty());
    settle(&client, settlement("", &first, Outcome::Ack)).await.unwrap();
    let second = take_one(&client, take).await;
    let cancel = CancelRequest { group: "mail".into(), name: "tea".into(), retry_key: "17".into() };
    for _ in 0..2 {
        let cancelled = in_time("an answer", client.0.clone().cancel(cancel.clone())).await.unwrap();
        assert_eq!(cancelled.into_inner().outcome, "RUNNING");
    }
    settle(&client, settlement("", &second, Outcome::Ack)).await.unwrap();
    let counts = node.client().await.jobs("mail").counts().await.unwrap();
    assert_eq!(counts.waiting + counts.scheduled + counts.running, 0);
    node.stop().await;
}

#[tokio::test]
async fn wrong_enqueue_is_named_and_adds_no_job() {
    let node = TestNode::start(1);
    let client = Client::of(&node).await;
    let missing = EnqueueRequest { create_queue: false, ..reminder("") };
    assert_fails(enqueue(&client, missing).await, Code::FailedPrecondition, "no group has this name");
    let repeated = with_metadata(reminder(""), "grpc-previous-rpc-attempts", "1");
    assert_fails(enqueue(&client, repeated).await, Code::Unknown, "retry_key");
    let named = || EnqueueRequest { name: "tea".into(), ..reminder("") };
    let invalid = [
        (EnqueueRequest { cron: "61 * * * *".into(), ..named() }, "61"),
        (EnqueueRequest { cron: "0 3 * * *".into(), zone: "Mars/Base".into(), ..named() }, "Mars/Base"),
        (EnqueueRequest { cron: "0 3 * * *".into(), every_ms: 1_000, ..named() }, "either"),
        (EnqueueRequest { every_ms: 1_000, ..reminder("") }, "name"),
        (EnqueueRequest { priority: 10, ..named() }, "priority"),
        (EnqueueRequest { payload: vec![0; 2 << 20].into(), ..named() }, "MESSAGE_TOO_LARGE"),
    ];
    for (request, words) in invalid {
        assert_fails(enqueue(&client, request).await, Code::InvalidArgument, words);
    }
    assert_eq!(enqueue(&client, named()).await.unwrap().outcome, "ADDED");
    assert_eq!(node.client().await.jobs("mail").counts().await.map(|it| (it.waiting, it.scheduled)).unwrap(), (1, 0));
    node.stop().await;
}

#[tokio::test]
async fn worker_that_leaves_its_group_between_takes_confirms_its_gaps() {
    let node = TestNode::start(1);
    let client = Client::of(&node).await;
    let library = node.client().await;
    let options = [("when_full", "drop_oldest"), ("backlog_max", "65536")];
    let options = options.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let take_at = async |sequence, timeout| {
        let request = TakeRequest { options: options.clone().into(), max: 100, ..request("a", sequence, 0) };
        take(&client, with_metadata(request, "grpc-timeout", timeout)).await
    };
    while take_at(1, "400m").await.is_err() {}
    for _ in 0..100 {
        client.push(order("", vec![0; 10_000])).await.unwrap();
    }
    let jobs = library.jobs("mail");
    until(
        "the group has no job",
        async || jobs.clone().state(JobState::Waiting).delete().await.unwrap(),
        |it| *it == 0,
    )
    .await;
    let first = take_at(2, "1M").await.unwrap();
    assert!(first.jobs.is_empty() && !first.gaps.is_empty(), "{first:?}");
    until("the worker has left", async || jobs.counts().await.unwrap().members, |members| *members == 0).await;
    while take_at(3, "400m").await.inspect(|later| assert_ne!(later.gaps, first.gaps)).is_err() {}
    node.stop().await;
}
