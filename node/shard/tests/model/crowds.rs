//! Tests what many subscribers at one node cost the leader at another one.

use broky_delivery::Poll;
use broky_proto::frame::PREFIX_LEN;
use broky_proto::id::{Incarnation, Member, NodeId};
use broky_proto::relay::decode_history;
use broky_proto::v1::{self, ErrorCode, start::Start};
use broky_shard::{Outbox, ReaderId, Shard, UpstreamId};
use bytes::Bytes;
use prost::Message as _;

use crate::log::{BASE, LINEAGE};
use crate::pair::{Pair, message};
use crate::world::{CLUSTER, MEMORY_BYTES};

fn open_for(user: usize) -> v1::Open {
    v1::Open { patterns: vec![format!("user.{user}").into()], ..v1::Open::default() }
}

fn subscribe(pair: &mut Pair, open: v1::Open) -> ReaderId {
    let id = pair.other.open_subscription(open, &mut pair.outs[1]).unwrap();
    pair.carry();
    id
}

/// Resumes at the first offsets.
fn resume(pair: &mut Pair, user: usize) -> ReaderId {
    let cursors = (0..4).map(|vbucket| v1::Cursor { vbucket, lineage: LINEAGE, epoch: 0, offset: BASE }).collect();
    let resume = v1::Resume { cluster_id: CLUSTER.0.to_vec().into(), cursors, ..v1::Resume::default() };
    subscribe(pair, v1::Open { start: Some(v1::Start { start: Some(Start::Resume(resume)) }), ..open_for(user) })
}

/// The encoded deliveries that are ready.
fn read(shard: &mut Shard, id: ReaderId) -> Vec<Bytes> {
    let mut deliveries = Vec::new();
    loop {
        match shard.poll_subscription(&|| 0, id, &mut Outbox::default()) {
            Poll::Frame(frame) => deliveries.push(frame.slice(PREFIX_LEN..)),
            Poll::Yield => {}
            Poll::Pending | Poll::Done => return deliveries,
            Poll::Ended(refusal) => panic!("{refusal}"),
        }
    }
}

fn received(pair: &mut Pair, id: ReaderId) -> v1::Delivery {
    v1::Delivery::decode(&read(&mut pair.other, id).concat()[..]).unwrap()
}

/// Answers all requests for history, and returns their number.
fn serve_histories(pair: &mut Pair) -> usize {
    let mut requests = 0;
    while let Some((name, _, request)) = pair.outs[1].histories.pop() {
        requests += 1;
        let history = decode_history(request.slice(PREFIX_LEN..)).unwrap();
        let id = pair.leader.open_history(&history, &mut pair.outs[0]).unwrap();
        for delivery in read(&mut pair.leader, id) {
            pair.other.handle_history(name, delivery, &mut pair.outs[1]);
        }
        pair.leader.close_subscription(id, &mut pair.outs[0]);
        pair.other.handle_history_end(name, true, &mut pair.outs[1]);
    }
    requests
}

#[test]
fn resumes_share_their_requests_and_only_a_reader_that_has_missed_much_asks_alone() {
    for (users, expected) in [(10, 4), (100, 4), (1_000, 7)] {
        let mut pair = Pair::new(MEMORY_BYTES);
        pair.push(vec![message("user.7", 5_000), message("other", 1)]);
        pair.push((0..users).map(|user| message(&format!("user.{user}"), 1)).collect());
        let ids: Vec<_> = (0..users).map(|user| resume(&mut pair, user)).collect();
        assert_eq!(serve_histories(&mut pair), expected);
        pair.push((0..users).map(|user| message(&format!("user.{user}"), 1)).collect());
        pair.carry();
        for (user, id) in ids.into_iter().enumerate() {
            let all = received(&mut pair, id);
            assert_eq!((all.messages.len(), all.gaps.len()), (if user == 7 { 3 } else { 2 }, 0), "user {user}");
        }
    }
}

#[test]
fn readers_of_a_joint_request_get_the_gap_of_a_lone_reader() {
    let mut pair = Pair::new(MEMORY_BYTES);
    let missed = |user| v1::Message { key_partition: "flood".into(), ..message(&format!("user.{user}"), 1) };
    pair.push((0..4).map(missed).collect());
    for _ in 0..64 {
        pair.push(vec![message("flood", MEMORY_BYTES / 32)]);
    }
    let ids = [0, 1, 2, 3, 4].map(|user| resume(&mut pair, user));
    serve_histories(&mut pair);
    let [alone, joint @ .., unaffected] = ids.map(|id| received(&mut pair, id).gaps);
    assert_eq!(unaffected, []);
    assert!(alone.len() == 1 && joint.iter().all(|gaps| *gaps == alone), "{alone:?} {joint:?}");
}

#[test]
fn interest_with_a_key_partition_goes_only_to_its_leader() {
    for links in [1, 10, 100] {
        let mut pair = Pair::new(MEMORY_BYTES);
        subscribe(&mut pair, open_for(0));
        for link in 1..links {
            let member = Member { node: NodeId(99), incarnation: Incarnation(link) };
            pair.other.handle_upstream_open(UpstreamId(link), member, &mut Outbox::default());
        }
        for (key_partitions, expected) in [(vec!["user.1".into()], 2), (vec![], 2 * links)] {
            let mut out = Outbox::default();
            let id = pair.other.open_subscription(v1::Open { key_partitions, ..open_for(1) }, &mut out).unwrap();
            pair.other.close_subscription(id, &mut out);
            assert_eq!(out.to_upstreams.len() as u64, expected);
        }
    }
}

#[test]
fn full_leader_refuses_only_new_subscribers_and_only_until_others_leave() {
    let mut pair = Pair::new(MEMORY_BYTES);
    let large =
        |user| v1::Open { patterns: (0..50).map(|it| format!("{user:04}.{it:01000}").into()).collect(), ..open_for(0) };
    let first = subscribe(&mut pair, open_for(0));
    let mut ids = Vec::new();
    let refusal = (1..1_000).find_map(|user| {
        ids.push(subscribe(&mut pair, large(user)));
        let poll = pair.other.poll_subscription(&|| 0, ids[user - 1], &mut pair.outs[1]);
        if let Poll::Ended(refusal) = poll { Some(refusal) } else { None }
    });
    assert!(refusal.is_some_and(|it| it.code == ErrorCode::Overloaded && it.reason.contains("--memory")));
    assert!(pair.leader.delivery().relay_bytes() <= MEMORY_BYTES / 2 && pair.leader.memory_used() > MEMORY_BYTES / 3);

    let group = pair.other.open_group_source(large(0), &mut pair.outs[1]).unwrap();
    pair.push(vec![message("user.0", 1)]);
    pair.carry();
    assert!(received(&mut pair, group).confirmed.is_some());
    assert_eq!(received(&mut pair, first).messages.len(), 1);

    ids.iter().for_each(|id| pair.other.close_subscription(*id, &mut pair.outs[1]));
    let again = subscribe(&mut pair, large(ids.len()));
    assert!(received(&mut pair, again).confirmed.is_some());
}
