//! Tests of groups, on a worker without connections.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use broky_group::WEIGHT_MAX;
use broky_proto::error::Refusal;
use broky_proto::frame::PREFIX_LEN;
use broky_proto::id::VBucketId;
use broky_proto::time::Timestamp;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{self, ConsumeRequest, ConsumeResponse, ErrorCode};
use broky_ring::member::BootId;
use broky_ring::state::ClusterState;
use bytes::Bytes;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::task::LocalSet;

use super::*;
use crate::access::Access;
use crate::worker::testing::{found, register};

/// The client's end of a call.
struct Member {
    requests: mpsc::Sender<Bytes>,
    responses: ResponseReceiver,
}

impl Member {
    async fn join(driver: &Driver, join: v1::Join) -> Result<Self, Refusal> {
        let (call, requests, responses) = driver.new_call();
        driver.clone().serve(call);
        let mut member = Self { requests, responses };
        member.send(Request::Join(join)).await;
        member.next().await.unwrap().map(|_| member)
    }

    async fn send(&self, request: Request) {
        let _ = self.requests.send(ConsumeRequest { request: Some(request) }.encode_to_vec().into()).await;
    }

    /// The next response that is no heartbeat.
    async fn next(&mut self) -> Option<Result<ConsumeResponse, Refusal>> {
        loop {
            let next = poll_fn(|cx| self.responses.poll_next(cx)).await?;
            let next = next.map(|framed| ConsumeResponse::decode(framed.slice(PREFIX_LEN..)).unwrap());
            if !next.as_ref().is_ok_and(|response| response.heartbeat.is_some()) {
                return Some(next);
            }
        }
    }
}

async fn with_driver(test: impl AsyncFnOnce(ClusterState, Driver)) {
    let run = async {
        let mut state = ClusterState::new();
        let driver = Groups::of(&found(&mut state, Access::open()));
        spawn(driver.clone().run());
        test(state, driver).await;
    };
    LocalSet::new().run_until(tokio::time::timeout(Duration::from_secs(30), run)).await.unwrap();
}

fn join() -> v1::Join {
    v1::Join { group: "g".into(), patterns: vec!["a.*".into()], member_id: 1, credit: 100, ..v1::Join::default() }
}

fn change(change: impl FnOnce(&mut v1::Join)) -> v1::Join {
    let mut join = join();
    change(&mut join);
    join
}

fn option(name: &str, value: &str) -> (String, String) {
    (name.to_owned(), value.to_owned())
}

async fn delete(driver: &Driver) -> Deletion {
    let (answer, answered) = oneshot::channel();
    driver.delete(&GroupName::new("g").unwrap(), answer);
    answered.await.unwrap()
}

#[tokio::test]
async fn deletion_removes_all_records_of_a_group_without_members() {
    with_driver(async |_, driver| {
        let Member { requests, mut responses } = Member::join(&driver, join()).await.unwrap();
        assert!(matches!(delete(&driver).await, Deletion::InUse { .. }));
        drop(requests);
        while poll_fn(|cx| responses.poll_next(cx)).await.is_some() {}
        assert_eq!(delete(&driver).await, Deletion::Deleted);
        let records = driver.look(|shard| (0..16).map(|at| shard.values(VBucketId(at), b"").count()).sum::<usize>());
        assert_eq!((records, driver.clone().report(false).await.len()), (0, 0));
        assert_eq!(driver.0.shard.read().delivery().subscriptions(), 0);
        assert_eq!(delete(&driver).await, Deletion::Unknown);
    })
    .await;
}

#[tokio::test]
async fn first_join_waits_until_each_living_node_has_the_gate() {
    with_driver(async |_, driver| {
        let me = driver.0.shard.read().config().me;
        driver.0.allowances.demands().set_living(&[me]);
        let answering = async {
            while !driver.0.allowances.demands().lacks_gate(me) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            assert_eq!(driver.clone().report(true).await[0].members.len(), 0);
            let (round, _) = driver.0.allowances.demands().round(Timestamp::default(), 1);
            driver.0.allowances.demands().note_answered(me, round.number());
        };
        tokio::join!(Member::join(&driver, join()), answering).0.unwrap();
    })
    .await;
}

#[tokio::test]
async fn seeks_beyond_a_few_at_once_are_refused_and_can_be_repeated() {
    with_driver(async |_, driver| {
        let _member = Member::join(&driver, join()).await.unwrap();
        let seek = async || {
            let (call, requests, responses) = driver.new_call();
            driver.clone().serve(call);
            let mut caller = Member { requests, responses };
            let action = v1::GroupAction::SeekLive.into();
            caller.send(Request::Change(v1::GroupChange { group: "g".into(), action, ..Default::default() })).await;
            caller.next().await.unwrap().err().map(|refusal| refusal.code)
        };
        let refusals = futures_util::future::join_all((0..20).map(|_| seek())).await;
        assert_eq!(BTreeSet::from_iter(refusals), [None, Some(ErrorCode::Overloaded)].into());
        assert_eq!(seek().await, None);
    })
    .await;
}

#[tokio::test]
async fn group_ends_when_the_lead_moves() {
    with_driver(async |mut state, driver| {
        let mut member = Member::join(&driver, join()).await.unwrap();
        driver.0.take_map(Arc::new(state.map().clone()));
        assert_eq!(driver.clone().report(true).await[0].members.len(), 1, "the epoch is the same");
        register(&mut state, BootId([2; 16]));
        driver.0.take_map(Arc::new(state.map().clone()));
        assert_eq!(member.next().await.unwrap().unwrap_err().code, ErrorCode::NotLeader);
    })
    .await;
}

#[tokio::test]
async fn requests_of_a_replaced_call_have_no_effect() {
    with_driver(async |_, driver| {
        let mut replaced = Member::join(&driver, join()).await.unwrap();
        let _current = Member::join(&driver, join()).await.unwrap();
        replaced.send(Request::Credit(5)).await;
        assert_eq!(replaced.next().await.unwrap().unwrap_err().code, ErrorCode::NotReady);
        replaced.requests.closed().await;
        assert_eq!(driver.report(true).await[0].members[0].credit, 100);
    })
    .await;
}

#[tokio::test]
async fn messages_reach_a_member_unchanged() {
    with_driver(async |_, driver| {
        let mut member = Member::join(&driver, join()).await.unwrap();
        let payloads: Vec<Bytes> = (0..50).map(|number| vec![7; 97 * number].into()).collect();
        let message = |payload| v1::Message { key: "a.1".into(), payload, ..v1::Message::default() };
        let messages = payloads.iter().cloned().map(message).collect();
        drop(driver.0.push(v1::PushRequest { messages, ..v1::PushRequest::default() }.encode_to_vec().into()).unwrap());
        let mut received = Vec::new();
        while received.len() < payloads.len() {
            received.extend(member.next().await.unwrap().unwrap().messages.into_iter().map(|message| message.payload));
        }
        assert_eq!(received, payloads);
    })
    .await;
}

#[tokio::test]
async fn invalid_requests_are_refused_with_the_field() {
    let cases = [
        (change(|join| join.group = "n".repeat(129)), ErrorCode::LimitExceeded, "1 to 128 bytes"),
        (change(|join| join.group = "a/b".into()), ErrorCode::Malformed, "'/'"),
        (change(|join| join.member_id = 0), ErrorCode::Malformed, "member_id"),
        (change(|join| join.credit = 0), ErrorCode::Malformed, "credit"),
        (change(|join| join.weight = Some(0)), ErrorCode::Malformed, "weight"),
        (change(|join| join.weight = Some(WEIGHT_MAX + 1)), ErrorCode::Malformed, "weight"),
        (
            change(|join| join.options.extend([option("dead_letter_key", "!system/group/g/roster")])),
            ErrorCode::Malformed,
            "reserved",
        ),
        (change(|join| join.patterns.clear()), ErrorCode::BadPattern, "at least one pattern"),
        (change(|join| join.patterns = vec!["\\".into()]), ErrorCode::BadPattern, "escape"),
        (change(|join| join.patterns = vec!["x".into(); 4_097]), ErrorCode::LimitExceeded, "4097 patterns"),
        (
            change(|join| join.key_partitions = vec![vec![0; 70_000].into()]),
            ErrorCode::LimitExceeded,
            "bytes of patterns",
        ),
        (change(|join| join.options.extend([option("speed", "9")])), ErrorCode::Malformed, "`speed`"),
        (change(|join| join.options.extend([option("mode", "x")])), ErrorCode::Malformed, "`mode`"),
        (
            change(|join| join.options.extend([option("dead_letter_key", "a.dead")])),
            ErrorCode::Malformed,
            "`dead_letter_key`",
        ),
    ];
    with_driver(async |_, driver| {
        for (join, expected, words) in cases {
            let Refusal { code, reason, .. } = Member::join(&driver, join).await.err().unwrap();
            assert_eq!(code, expected, "{reason}");
            assert!(reason.contains(words), "{words:?} is not in {reason:?}");
        }
        let long = change(|join| join.options.extend([option(&"ü".repeat(1 << 20), "")]));
        assert!(Member::join(&driver, long).await.err().unwrap().reason.len() < 2_100);
    })
    .await;
}

#[tokio::test]
async fn patterns_that_match_records_of_groups_are_refused() {
    with_driver(async |_, driver| {
        for pattern in ["!system*", "!system/group/*", "!system/group/g/roster", "!system/gr*p/*"] {
            let refusal =
                Member::join(&driver, change(|join| join.patterns = vec![pattern.into()])).await.err().unwrap();
            assert_eq!(refusal.code, ErrorCode::BadPattern, "{pattern}");
        }
        for (number, pattern) in ["*", "!system", "!system/events/*", "!system/events*"].into_iter().enumerate() {
            let join = v1::Join { group: number.to_string(), patterns: vec![pattern.into()], ..join() };
            assert!(Member::join(&driver, join).await.is_ok(), "{pattern}");
        }
    })
    .await;
}
