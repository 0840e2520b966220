//! Tests of a router: message order across a leader change, and rejection under overload.
//!
//! The simulator runs routers with random faults, but with room for every request.

use std::time::Duration;

use broky_proto::data_v1::{ForwardException, Forwarded};
use broky_proto::error::CONDITION_FAILED_REASON;
use broky_proto::id::VBucketCount;
use broky_proto::time::Timestamp;
use broky_proto::v1::{self, ErrorCode, OutcomeKind};
use broky_proto::wire::{Push, scan_push};
use broky_ring::command::Command;
use broky_shard::{Collector, Exception, ExceptionKind, PartId, PartOutcome, Routed, Router, Target};
use bytes::Bytes;
use prost::Message as _;

use crate::cluster::Cluster;
use crate::world::ticket_of;

const NOW: Timestamp = Timestamp(1);

/// A request with this many messages, each with another key.
fn request(sequence: u64, messages: u8) -> (Bytes, Push) {
    let messages = (0..messages).map(|key| v1::Message { key: vec![key].into(), ..v1::Message::default() }).collect();
    let request = v1::PushRequest { messages, producer_id: 7, sequence, ..v1::PushRequest::default() };
    let bytes = Bytes::from(request.encode_to_vec());
    let push = scan_push(&bytes, usize::MAX).unwrap();
    (bytes, push)
}

fn push(router: &mut Router, sequence: u64, out: &mut Routed) {
    let (bytes, push) = request(sequence, 1);
    router.push(|| NOW, ticket_of(0), bytes, push, out);
}

/// Makes the target of a part reject its only message, because it does not lead.
fn reject(router: &mut Router, part: u64, out: &mut Routed) {
    let kind = ExceptionKind::Rejected { code: ErrorCode::NotLeader, reason: "".into() };
    let outcome = PartOutcome { messages: 1, exceptions: vec![Exception { index: 0, kind }], positions: Vec::new() };
    router.handle_outcome(NOW, PartId(part), outcome, out);
}

/// Removes the parts that the router sends. Returns the first sequence and the target of each.
fn sent(out: &mut Routed) -> Vec<(u64, Target)> {
    out.parts.drain(..).map(|part| (part.push.sequence.0, part.to)).collect()
}

#[test]
fn router_resends_messages_in_order_after_a_leader_change() {
    let vbuckets = VBucketCount::new(1).unwrap();
    let mut cluster = Cluster::new(vbuckets, 2, 1);
    let [me, old, new] = ["me", "old", "new"].map(|name| cluster.register(name));
    cluster.place(0, vbuckets.iter(), &[old.node, new.node]);
    let (mut router, mut out) = (Router::new(me, vbuckets), Routed::default());
    let later = NOW.plus(Duration::from_secs(1));

    router.handle_map(NOW, cluster.map(), &mut out);
    push(&mut router, 1, &mut out);
    cluster.apply(Command::Fence { member: old });
    router.handle_map(NOW, cluster.map(), &mut out);
    // The first message is unanswered, so the second one follows it to the old leader.
    push(&mut router, 2, &mut out);
    assert_eq!(sent(&mut out), [1, 2].map(|sequence| (sequence, Target::Node(old))));
    reject(&mut router, 1, &mut out);
    push(&mut router, 3, &mut out);
    router.handle_timeout(later, &mut out);
    assert_eq!(sent(&mut out), [], "the second message is unanswered");
    reject(&mut router, 2, &mut out);
    router.handle_timeout(later.plus(Duration::from_millis(100)), &mut out);
    assert_eq!(sent(&mut out), [1, 2, 3].map(|sequence| (sequence, Target::Node(new))));
}

#[test]
fn router_rejects_later_messages_until_a_request_without_room_is_retried() {
    let vbuckets = VBucketCount::new(1).unwrap();
    let mut cluster = Cluster::new(vbuckets, 1, 1);
    let [me, _] = ["me", "other"].map(|name| cluster.register(name));
    cluster.place(0, vbuckets.iter(), &[me.node]);
    let (mut router, mut out) = (Router::new(me, vbuckets), Routed::default());
    router.handle_map(NOW, cluster.map(), &mut out);
    router.refuse(ticket_of(1), request(1, 1).1, "no room", &mut out);
    push(&mut router, 2, &mut out);
    assert_eq!(sent(&mut out), []);
    [1, 2].into_iter().for_each(|sequence| push(&mut router, sequence, &mut out));
    assert_eq!(sent(&mut out).len(), 2);
}

#[test]
fn router_of_a_lone_node_divides_requests_only_behind_unsettled_messages() {
    let vbuckets = VBucketCount::new(1).unwrap();
    let mut cluster = Cluster::new(vbuckets, 1, 1);
    let me = cluster.register("alone");
    cluster.place(0, vbuckets.iter(), &[me.node]);
    let (mut router, mut out) = (Router::new(me, vbuckets), Routed::default());
    push(&mut router, 1, &mut out);
    assert_eq!((sent(&mut out), out.whole.is_some()), (Vec::new(), false), "without a map, the router knows no leader");
    router.handle_map(NOW, cluster.map(), &mut out);
    push(&mut router, 2, &mut out);
    assert_eq!((sent(&mut out).len(), out.whole.is_some()), (2, false), "it would overtake the first message");
    for part in 1..=2 {
        router.handle_outcome(NOW, PartId(part), PartOutcome { messages: 1, ..PartOutcome::default() }, &mut out);
    }
    push(&mut router, 3, &mut out);
    assert_eq!((sent(&mut out), out.whole.is_some()), (Vec::new(), true));
}

#[test]
fn read_is_resent_after_a_broken_link() {
    let vbuckets = VBucketCount::new(1).unwrap();
    let mut cluster = Cluster::new(vbuckets, 2, 1);
    let [me, leader] = ["me", "leader"].map(|name| cluster.register(name));
    cluster.place(0, vbuckets.iter(), &[leader.node]);
    let mut router = Router::new(me, vbuckets);
    let mut out = Routed::default();
    router.handle_map(NOW, cluster.map(), &mut out);
    let (request, read) = broky_proto::read::value(Bytes::new(), "k".into()).unwrap();
    router.push(|| NOW, ticket_of(0), request, read, &mut out);
    router.handle_link_down(NOW, leader, &[], &mut out);
    router.handle_timeout(NOW.plus(Duration::from_secs(1)), &mut out);
    assert_eq!(sent(&mut out), [(0, Target::Node(leader)); 2]);
}

/// The outcome that a producer gets when the link to the leader breaks, and the resent message is rejected as too low.
fn outcome_after_a_lost_attempt(if_absent: bool, cause: &str) -> v1::Outcome {
    let vbuckets = VBucketCount::new(1).unwrap();
    let mut cluster = Cluster::new(vbuckets, 1, 1);
    let [me, leader] = ["me", "leader"].map(|name| cluster.register(name));
    cluster.place(0, vbuckets.iter(), &[leader.node]);
    let mut router = Router::new(me, vbuckets);
    let mut out = Routed::default();
    router.handle_map(NOW, cluster.map(), &mut out);

    let message = v1::Message { key: "k".into(), retain: true, if_absent, ..v1::Message::default() };
    let request = v1::PushRequest { messages: vec![message], producer_id: 7, sequence: 1, ..Default::default() };
    let bytes = Bytes::from(request.encode_to_vec());
    let push = scan_push(&bytes, usize::MAX).unwrap();
    let mut collector = Collector::new(&push);
    router.push(|| NOW, ticket_of(0), bytes, push, &mut out);
    router.handle_link_down(NOW, leader, &[], &mut out);
    router.handle_timeout(NOW.plus(Duration::from_millis(500)), &mut out);
    assert_eq!(out.parts.len(), 2, "the router resends the message");

    let rejection = ForwardException {
        kind: OutcomeKind::Rejected.into(),
        code: ErrorCode::SequenceTooLow.into(),
        reason: CONDITION_FAILED_REASON.to_owned(),
        cause: cause.to_owned(),
        ..ForwardException::default()
    };
    let answer = Forwarded { part: 2, messages: 1, exceptions: vec![rejection], positions: Vec::new() };
    let (part, outcome) = PartOutcome::of_forwarded(answer.clone());
    assert_eq!(outcome.clone().into_forwarded(2), answer);
    router.handle_outcome(NOW, part, outcome, &mut out);
    assert!(collector.take(out.outcomes.remove(0).outcome));
    collector.into_response().outcomes.remove(0)
}

#[test]
fn failed_condition_stays_a_rejection_also_when_the_leader_names_no_cause() {
    for cause in ["CONDITION_FAILED", ""] {
        let outcome = outcome_after_a_lost_attempt(true, cause);
        assert_eq!((outcome.kind(), &*outcome.cause), (OutcomeKind::Rejected, "CONDITION_FAILED"));
    }
}

#[test]
fn text_of_a_rejection_does_not_rule_out_an_earlier_attempt() {
    let outcome = outcome_after_a_lost_attempt(false, "");
    assert_eq!((outcome.kind(), &*outcome.cause), (OutcomeKind::Unknown, ""));
}
