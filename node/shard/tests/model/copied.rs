//! Tests where a reader gets evicted messages at a node that has copied a full log.

use std::time::Duration;

use broky_delivery::Poll;
use broky_proto::data_v1::History;
use broky_proto::id::Token;
use broky_proto::v1::{self, ErrorCode, GapReason, start::Start};
use broky_shard::{HistoryId, ReaderId};
use prost::Message as _;

use crate::log::{BASE, LINEAGE};
use crate::pair::{Pair, message};
use crate::world::{CLUSTER, MEMORY_BYTES};

fn replace_logs(pair: &mut Pair, logs: usize) {
    for _ in 0..logs * 32 {
        assert_eq!(pair.push(vec![message("job", MEMORY_BYTES / 32)]), [ErrorCode::Unspecified]);
        pair.tick();
    }
}

fn after_copy() -> Pair {
    let mut pair = Pair::new(MEMORY_BYTES);
    replace_logs(&mut pair, 2);
    pair.add_follower();
    pair
}

/// Resumes at the first offsets, at the follower. Returns the reasons of the gaps in the confirmation.
fn resume(pair: &mut Pair) -> (ReaderId, Vec<GapReason>) {
    resume_at(pair, (0..4).map(|vbucket| v1::Cursor { vbucket, lineage: LINEAGE, epoch: 0, offset: BASE }).collect())
}

fn resume_at(pair: &mut Pair, cursors: Vec<v1::Cursor>) -> (ReaderId, Vec<GapReason>) {
    let resume = v1::Resume { cluster_id: CLUSTER.0.to_vec().into(), cursors, ..v1::Resume::default() };
    let start = Some(v1::Start { start: Some(Start::Resume(resume)) });
    let open = v1::Open { patterns: vec!["job".into()], start, ..v1::Open::default() };
    let id = pair.other.open_subscription(open, &mut pair.outs[1]).unwrap();
    let Poll::Frame(frame) = poll(pair, id) else { panic!("the subscription is not confirmed") };
    (id, v1::Delivery::decode(&frame[5..]).unwrap().gaps.iter().map(v1::Gap::reason).collect())
}

fn poll(pair: &mut Pair, id: ReaderId) -> Poll {
    let poll = pair.other.poll_subscription(&|| 0, id, &mut pair.outs[1]);
    pair.tick();
    poll
}

/// Answers a request with a gap for the first of the 64 messages. The follower has about the last 30.
fn answer_with_gap(pair: &mut Pair, name: HistoryId, messages: u64) -> v1::Gap {
    let vbucket = pair.other.config().vbuckets.vbucket_of(Token::of(b"", b"job")).0.into();
    let gap = v1::Gap { vbucket, from: BASE, to: BASE + messages, ..v1::Gap::default() };
    let delivery = v1::Delivery { gaps: vec![gap], ..v1::Delivery::default() };
    pair.other.handle_history(name, delivery.encode_to_vec().into(), &mut pair.outs[1]);
    gap
}

/// Checks that the follower asks the leader, uses its own log after the failure `fail`, and later asks again.
fn check_fallback(fail: impl FnOnce(&mut Pair, HistoryId)) {
    let mut pair = after_copy();
    let (id, gaps) = resume(&mut pair);
    let (name, member, _) = pair.outs[1].histories.pop().unwrap();
    assert_eq!((gaps, member), (vec![], pair.leader.config().me));

    fail(&mut pair, name);
    let end = (0..10).find_map(|_| if let Poll::Ended(refusal) = poll(&mut pair, id) { Some(refusal) } else { None });
    assert_eq!(end.map(|refusal| refusal.code), Some(ErrorCode::NotReady));
    assert_eq!(pair.other.history_backlog(name), None);
    assert_eq!(resume(&mut pair).1, [GapReason::Evicted]);
    assert!(pair.outs[1].histories.is_empty());

    pair.wait(Duration::from_secs(10));
    assert_eq!(resume(&mut pair).1, []);
    assert_eq!(pair.outs[1].histories.len(), 1);
}

#[test]
fn reader_gets_the_local_gap_when_the_other_replica_refuses() {
    check_fallback(|pair, name| pair.other.handle_history_end(name, false, &mut pair.outs[1]));
}

#[test]
fn reader_gets_the_local_gap_when_the_other_replica_is_silent() {
    check_fallback(|pair, _| pair.wait(Duration::from_secs(5)));
}

#[test]
fn reader_gets_the_local_gap_when_the_other_replica_has_fewer_messages() {
    check_fallback(|pair, name| {
        answer_with_gap(pair, name, 60);
    });
}

#[test]
fn reader_gets_the_shorter_gap_of_the_other_replica() {
    let mut pair = after_copy();
    let (id, _) = resume(&mut pair);
    let (name, ..) = pair.outs[1].histories.pop().unwrap();
    let gap = answer_with_gap(&mut pair, name, 5);
    let Poll::Frame(frame) = poll(&mut pair, id) else { panic!("the reader gets no gap") };
    assert_eq!(v1::Delivery::decode(&frame[5..]).unwrap().gaps, [gap]);
}

#[test]
fn node_asks_no_other_replica_once_its_log_is_replaced() {
    let mut pair = after_copy();
    replace_logs(&mut pair, 2);
    assert_eq!(resume(&mut pair).1, [GapReason::Evicted]);
    assert!(pair.outs[1].histories.is_empty());
}

#[test]
fn older_replica_proves_that_a_reader_from_before_the_copy_has_missed_nothing() {
    let mut pair = Pair::new(MEMORY_BYTES);
    let flood = |pair: &mut Pair| {
        for _ in 0..64 {
            pair.push(vec![message("flood", MEMORY_BYTES / 32)]);
            pair.tick();
        }
    };
    flood(&mut pair);
    pair.add_follower();
    flood(&mut pair);
    let (id, gaps) = resume(&mut pair);
    assert_eq!(gaps, []);
    serve_history(&mut pair);
    assert_eq!(read_on(&mut pair, id), []);
}

/// The offsets that a reader gets until it has to wait. Panics at a gap.
fn read_on(pair: &mut Pair, id: ReaderId) -> Vec<u64> {
    let mut offsets = Vec::new();
    loop {
        match poll(pair, id) {
            Poll::Frame(frame) => {
                let delivery = v1::Delivery::decode(&frame[5..]).unwrap();
                assert_eq!(delivery.gaps, []);
                offsets.extend(delivery.messages.iter().map(|message| message.offset));
            }
            Poll::Yield => {}
            Poll::Pending => return offsets,
            end @ (Poll::Done | Poll::Ended(_)) => panic!("the subscription has ended: {end:?}"),
        }
    }
}

/// Lets the leader answer the follower's only request for history.
fn serve_history(pair: &mut Pair) {
    let [(name, _, request)] = std::mem::take(&mut pair.outs[1].histories).try_into().unwrap();
    let part = pair.leader.open_history(&History::decode(&request[5..]).unwrap(), &mut pair.outs[0]).unwrap();
    loop {
        match pair.leader.poll_subscription(&|| 0, part, &mut pair.outs[0]) {
            Poll::Frame(frame) => pair.other.handle_history(name, frame.slice(5..), &mut pair.outs[1]),
            Poll::Yield => {}
            Poll::Done => return pair.other.handle_history_end(name, true, &mut pair.outs[1]),
            end @ (Poll::Pending | Poll::Ended(_)) => panic!("the history is incomplete: {end:?}"),
        }
    }
}

#[test]
fn resumed_reader_misses_nothing_when_the_node_evicts_its_copied_history() {
    let mut pair = Pair::with_memories([4 * MEMORY_BYTES, MEMORY_BYTES]);
    replace_logs(&mut pair, 2);
    pair.add_follower();
    let vbucket = pair.other.config().vbuckets.vbucket_of(Token::of(b"", b"job")).0.into();
    let (id, gaps) = resume_at(&mut pair, vec![v1::Cursor { vbucket, lineage: LINEAGE, epoch: 0, offset: BASE + 48 }]);
    assert_eq!((gaps, pair.outs[1].histories.len()), (vec![], 0));

    let push = |pair: &mut Pair, count| (0..count).for_each(|_| _ = pair.push(vec![message("job", MEMORY_BYTES / 32)]));
    push(&mut pair, 16);
    assert!(matches!(pair.other.poll_subscription(&|| 0, id, &mut pair.outs[1]), Poll::Pending));
    pair.other.handle_heartbeat(&mut pair.outs[1]);
    assert_eq!(pair.outs[1].histories.len(), 1);
    push(&mut pair, 4);
    serve_history(&mut pair);
    assert_eq!(read_on(&mut pair, id), Vec::from_iter(BASE + 48..BASE + 84));
}
