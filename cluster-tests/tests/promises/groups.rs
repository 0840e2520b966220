//! Consumer groups: members share the messages, and each message is settled by one of them.

use std::collections::{BTreeMap, BTreeSet};

use broky_client::{Client, Message};
use broky_cluster_tests::grpc::Connection;
use broky_cluster_tests::http::get;
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::member::{self, Member, Received};
use broky_cluster_tests::outcomes::assert_all_ok;
use broky_cluster_tests::wait::{in_time, until};
use broky_cluster_tests::with_one_and_three_workers;
use broky_proto::frame::prefix;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{ConsumeRequest, ErrorCode, Join, Settle, SettleKind};
use prost::Message as _;
use serde_json::Value;

with_one_and_three_workers!(
    two_members_share_the_messages,
    messages_of_a_dead_member_go_to_the_other,
    group_continues_after_its_last_settled_message,
    gap_notice_is_resent_until_a_member_confirms_it,
    dead_letter_keeps_the_message_and_names_the_reason,
    member_with_other_options_is_refused_by_name,
    settlements_without_sense_have_no_effect,
    second_member_of_an_exclusive_group_is_refused,
    member_that_does_not_read_delays_no_other,
    report_shows_members_and_counters,
    broken_requests_end_only_their_call,
    progress_is_stored_also_when_retained_values_are_full,
);

fn join(id: u64) -> Join {
    member::join("workers", "job.*", id)
}

fn with_options(id: u64, options: &[(&str, &str)]) -> Join {
    let options = options.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    Join { options, ..join(id) }
}

/// Pushes the numbers of a range, each with a key of its own.
async fn push(client: &Client, numbers: std::ops::Range<u32>) {
    let message = |number: u32| Message::new(format!("job.{number}"), number.to_string());
    let messages: Vec<_> = numbers.map(message).collect();
    assert_all_ok(&client.push(&messages).await.unwrap());
}

fn payloads(received: &[Received]) -> Vec<u32> {
    let mut payloads: Vec<u32> = received.iter().map(|message| message.payload.parse().unwrap()).collect();
    payloads.sort_unstable();
    payloads
}

async fn end(client: Client, node: TestNode) {
    client.close().await;
    node.stop().await;
}

async fn two_members_share_the_messages(workers: u16) {
    let node = TestNode::start(workers);
    let client = node.client().await;
    let (mut a, mut b) = (Member::join(node.address(), join(1)).await, Member::join(node.address(), join(2)).await);
    push(&client, 0..100).await;
    let (of_a, of_b) = (a.receive(50).await, b.receive(50).await);
    assert_eq!(payloads(&[of_a.clone(), of_b.clone()].concat()), (0..100).collect::<Vec<_>>());
    a.settle(&of_a, SettleKind::Ack);
    b.settle(&of_b, SettleKind::Ack);
    a.leave().await;
    b.leave().await;
    end(client, node).await;
}

async fn messages_of_a_dead_member_go_to_the_other(workers: u16) {
    let node = TestNode::start(workers);
    let client = node.client().await;
    let (mut a, mut b) = (Member::join(node.address(), join(1)).await, Member::join(node.address(), join(2)).await);
    push(&client, 0..20).await;
    let (of_a, of_b) = (a.receive(10).await, b.receive(10).await);
    drop(a);
    let again = b.receive(10).await;
    assert!(again.iter().all(|message| message.attempt == 2), "{again:?}");
    assert_eq!(payloads(&again), payloads(&of_a));
    b.settle(&[of_b, again].concat(), SettleKind::Ack);
    b.leave().await;
    end(client, node).await;
}

async fn group_continues_after_its_last_settled_message(workers: u16) {
    let node = TestNode::start(workers);
    let client = node.client().await;
    let mut a = Member::join(node.address(), join(1)).await;
    push(&client, 0..10).await;
    let received = a.receive(10).await;
    a.settle(&received[..7], SettleKind::Ack);
    a.leave().await;
    push(&client, 10..20).await;
    let mut b = Member::join(node.address(), join(2)).await;
    let mut expected = payloads(&received[7..]);
    expected.extend(10..20);
    assert_eq!(payloads(&b.receive(13).await), expected);
    b.leave().await;
    end(client, node).await;
}

async fn gap_notice_is_resent_until_a_member_confirms_it(workers: u16) {
    let node = TestNode::start(workers);
    let client = node.client().await;
    let dropping = |id| with_options(id, &[("when_full", "drop_oldest")]);
    let member = |id| Member::join(node.address(), Join { credit: 1, confirms_gaps: true, ..dropping(id) });
    member(1).await.leave().await;
    // Push more than the node's memory holds, so that the node evicts messages that the group has not read.
    for _ in 0..400 {
        assert_all_ok(&client.push(&[Message::new("job.1", vec![b'x'; 200_000])]).await.unwrap());
    }
    let mut a = member(2).await;
    let gap = a.gaps().await.remove(0);
    // Without `leave`, the group would keep the notice for this member for 3 s.
    a.send(Request::Settle(Settle { epoch: a.epoch, leave: true, ..Settle::default() }));
    a.end().await;
    let mut b = member(3).await;
    let gaps = b.gaps().await;
    assert!(gaps.contains(&gap), "{gap:?} is not in {gaps:?}");
    b.send(Request::Settle(Settle { epoch: b.epoch, gaps, leave: true, ..Settle::default() }));
    b.end().await;
    let mut c = member(4).await;
    assert!(!c.gaps().await.contains(&gap), "the group resends the confirmed {gap:?}");
    c.leave().await;
    end(client, node).await;
}

async fn dead_letter_keeps_the_message_and_names_the_reason(workers: u16) {
    let node = TestNode::start(workers);
    let client = node.client().await;
    let options = [("max_attempts", "2"), ("dead_letter_key", "dead")];
    let mut observer = client.subscribe(broky_client::SubscribeOptions::new(["dead"])).await.unwrap();
    let mut a = Member::join(node.address(), with_options(1, &options)).await;
    let message = Message::new("job.1", "broken").key_partition("p").header("trace", "x");
    assert_all_ok(&client.push(&[message]).await.unwrap());
    for attempt in 1..=2 {
        let received = a.receive(1).await;
        assert_eq!(received[0].attempt, attempt);
        a.settle(&received, SettleKind::Nack);
    }
    let batch = in_time("the dead letter", observer.next_batch()).await.unwrap().unwrap();
    let dead = batch.messages().next().unwrap();
    assert_eq!((dead.key_partition(), dead.payload()), (&b"p"[..], &b"broken"[..]));
    let headers: BTreeMap<_, _> = dead.headers().into_iter().collect();
    let header = |name: &str| headers.get(name).map(|value| String::from_utf8_lossy(value).into_owned());
    assert_eq!(header("trace").as_deref(), Some("x"));
    assert_eq!(header("broky-reason").as_deref(), Some("attempts"));
    assert_eq!(header("broky-attempts").as_deref(), Some("2"));
    assert_eq!(header("broky-key").as_deref(), Some("job.1"));
    a.leave().await;
    drop(observer);
    end(client, node).await;
}

async fn member_with_other_options_is_refused_by_name(workers: u16) {
    let node = TestNode::start(workers);
    let mut a = Member::join(node.address(), with_options(1, &[("ack_deadline_ms", "5000")])).await;
    let other_patterns = Join { patterns: vec!["other".into()], ..with_options(2, &[("ack_deadline_ms", "5000")]) };
    let cases = [
        (with_options(2, &[("ack_deadline_ms", "6000")]), ErrorCode::GroupMismatch, "ack_deadline_ms"),
        (other_patterns, ErrorCode::GroupMismatch, "patterns"),
        (with_options(2, &[("speed", "high")]), ErrorCode::Malformed, "speed"),
        (Join { weight: Some(0), ..with_options(2, &[("ack_deadline_ms", "5000")]) }, ErrorCode::Malformed, "weight"),
        (Join { credit: 0, ..join(2) }, ErrorCode::Malformed, "credit"),
        (Join { member_id: 0, ..join(2) }, ErrorCode::Malformed, "member_id"),
        (Join { group: "g".repeat(129), ..join(2) }, ErrorCode::LimitExceeded, "129"),
    ];
    for (join, code, words) in cases {
        let refused = Member::try_join(node.address(), join).await.err().unwrap();
        assert_eq!(refused.code, code, "{refused:?}");
        assert!(refused.words.contains(words), "{words:?} is not in {refused:?}");
    }
    let client = node.client().await;
    push(&client, 0..1).await;
    a.receive(1).await;
    a.leave().await;
    end(client, node).await;
}

async fn settlements_without_sense_have_no_effect(workers: u16) {
    let node = TestNode::start(workers);
    let client = node.client().await;
    let mut a = Member::join(node.address(), with_options(1, &[("ack_deadline_ms", "200")])).await;
    push(&client, 0..1).await;
    let received = a.receive(1).await;
    let strange = |vbucket, offset| Received { vbucket, offset, ..received[0].clone() };
    let strange = [strange(u32::MAX, 0), strange(65_535, u64::MAX), strange(received[0].vbucket, u64::MAX)];
    for kind in [SettleKind::Ack, SettleKind::AckTo, SettleKind::Nack, SettleKind::Extend] {
        a.settle(&strange, kind);
    }
    a.epoch += 1;
    a.settle(&received, SettleKind::Ack);
    a.epoch -= 1;
    assert_eq!(a.receive(1).await[0].attempt, 2, "the message is not settled");
    a.leave().await;
    end(client, node).await;
}

async fn second_member_of_an_exclusive_group_is_refused(workers: u16) {
    let node = TestNode::start(workers);
    let options = [("mode", "exclusive")];
    let a = Member::join(node.address(), with_options(1, &options)).await;
    let refused = Member::try_join(node.address(), with_options(2, &options)).await.err().unwrap();
    assert_eq!(refused.code, ErrorCode::GroupMismatch);
    assert!(refused.words.contains("in use by `member-1`"), "{refused:?}");
    drop(a);
    let joined = async || Member::try_join(node.address(), with_options(2, &options)).await.is_ok();
    until("the other member can join", joined, |joined| *joined).await;
    node.stop().await;
}

async fn member_that_does_not_read_delays_no_other(workers: u16) {
    let node = TestNode::start(workers);
    let client = node.client().await;
    let options = [("ack_deadline_ms", "200")];
    let _idle = Member::join(node.address(), with_options(1, &options)).await;
    let mut a = Member::join(node.address(), with_options(2, &options)).await;
    push(&client, 0..500).await;
    // Count distinct messages. On a slow machine, the ack deadline can pass before a settlement arrives, and the group
    // then delivers the message again.
    let mut received = BTreeSet::new();
    while received.len() < 500 {
        let next = a.next().await;
        a.settle(&next, SettleKind::Ack);
        received.extend(next.into_iter().map(|message| message.payload));
    }
    end(client, node).await;
}

async fn report_shows_members_and_counters(workers: u16) {
    let node = TestNode::start(workers);
    let client = node.client().await;
    let mut a = Member::join(node.address(), Join { credit: 4, ..join(1) }).await;
    push(&client, 0..10).await;
    let received = a.receive(4).await;
    a.settle(&received[..3], SettleKind::Ack);
    let groups = async || serde_json::from_str::<Value>(&get(node.admin(), "/groups").await.body).unwrap();
    let is_stored =
        |report: &Value| report["groups"][0]["acked_messages"] == 3 && report["groups"][0]["is_stored"] == true;
    let report = until("the progress is stored", groups, is_stored).await;
    let group = &report["groups"][0];
    assert_eq!((&group["name"], &group["node"]), (&"workers".into(), &"test".into()), "{report}");
    assert_eq!((&group["outstanding_messages"], &group["lag_messages"]), (&1.into(), &6.into()), "{report}");
    assert_eq!(group["members"][0]["name"], "member-1", "{report}");
    a.leave().await;
    end(client, node).await;
}

async fn broken_requests_end_only_their_call(workers: u16) {
    let node = TestNode::start(workers);
    let client = node.client().await;
    let mut a = Member::join(node.address(), join(1)).await;
    let credit = ConsumeRequest { request: Some(Request::Credit(1)) }.encode_to_vec();
    for (first, code) in [
        (credit, ErrorCode::ProtocolViolation),
        (Vec::new(), ErrorCode::ProtocolViolation),
        (vec![0xff; 100], ErrorCode::Malformed),
    ] {
        let mut connection = Connection::open(node.address()).await;
        let mut call = connection.call("Consume").await;
        call.send([&prefix(first.len())[..], &first].concat());
        assert_eq!(call.end().await.code, code);
    }
    let mut b = Member::join(node.address(), join(2)).await;
    b.send(Request::Join(join(2)));
    assert_eq!(b.end().await.code, ErrorCode::ProtocolViolation);
    let mut b = Member::join(node.address(), join(2)).await;
    let _again = Member::join(node.address(), join(2)).await;
    assert_eq!(b.end().await.code, ErrorCode::NotReady, "the later join can be one that the member has given up");
    push(&client, 0..2).await;
    a.receive(1).await;
    a.leave().await;
    end(client, node).await;
}

async fn progress_is_stored_also_when_retained_values_are_full(workers: u16) {
    let node = TestNode::start(workers);
    let client = node.client().await;
    let mut a = Member::join(node.address(), join(1)).await;
    for bytes in [100_000, 1_000, 10] {
        // Push retained values until the node rejects them. They have the key_partition of the group's records, so they
        // fill the worker that stores the group's progress.
        let value = |number: u32| Message::new(format!("value.{bytes}.{number}"), vec![b'x'; bytes]).retain(true);
        let mut numbers = 0..;
        while client.push(&[value(numbers.next().unwrap()).key_partition("!system/group/workers")]).await.unwrap()[0]
            .is_ok()
        {}
    }
    push(&client, 0..100).await;
    let received = a.receive(100).await;
    a.settle(&received, SettleKind::Ack);
    let groups = async || serde_json::from_str::<Value>(&get(node.admin(), "/groups").await.body).unwrap();
    let is_stored =
        |report: &Value| report["groups"][0]["acked_messages"] == 100 && report["groups"][0]["is_stored"] == true;
    until("the progress is stored", groups, is_stored).await;
    // The records of a new group have their own room too.
    Member::join(node.address(), Join { group: "workers-2".into(), ..join(1) }).await.leave().await;
    a.leave().await;
    end(client, node).await;
}
