//! A flood of another key causes no gap, even when it replaces the whole log before any heartbeat.

use broky_delivery::Poll;
use broky_proto::v1::{self, start::Start};
use broky_shard::ReaderId;
use prost::Message as _;

use crate::pair::{Pair, message};
use crate::world::{CLUSTER, MEMORY_BYTES};

const LEADER: usize = 0;
const OTHER: usize = 1;

/// A client of `orders.*`.
#[derive(Default)]
struct Subscriber {
    cursors: Vec<v1::Cursor>,
    messages: usize,
    gaps: usize,
}

impl Subscriber {
    fn open(&mut self, pair: &mut Pair, node: usize) -> ReaderId {
        let cluster_id = CLUSTER.0.to_vec().into();
        let resume = v1::Resume { cluster_id, cursors: self.cursors.clone(), ..v1::Resume::default() };
        let start = (!self.cursors.is_empty()).then_some(v1::Start { start: Some(Start::Resume(resume)) });
        let open = v1::Open { patterns: vec!["orders.*".into()], start, ..v1::Open::default() };
        let shard = if node == LEADER { &mut pair.leader } else { &mut pair.other };
        let id = shard.open_subscription(open, &mut pair.outs[node]).unwrap();
        pair.carry();
        self.read(pair, node, id);
        id
    }

    fn read(&mut self, pair: &mut Pair, node: usize, id: ReaderId) {
        let shard = if node == LEADER { &mut pair.leader } else { &mut pair.other };
        loop {
            let delivery = match shard.poll_subscription(&|| 0, id, &mut pair.outs[node]) {
                Poll::Frame(frame) => v1::Delivery::decode(&frame[5..]).unwrap(),
                Poll::Yield => continue,
                Poll::Pending => return,
                Poll::Done | Poll::Ended(_) => panic!("the subscription has ended"),
            };
            if delivery.confirmed.is_some() {
                self.cursors = delivery.cursors;
            }
            for message in &delivery.messages {
                self.cursors[message.vbucket as usize].offset = message.offset + 1;
            }
            self.messages += delivery.messages.len();
            self.gaps += delivery.gaps.len();
        }
    }
}

/// A message in the vbucket of the flood.
fn shared(key: &str, payload_bytes: usize) -> v1::Message {
    v1::Message { key_partition: "flood".into(), ..message(key, payload_bytes) }
}

/// Replaces the log three times, while no time passes.
fn flood(pair: &mut Pair) {
    for number in 0..192 {
        pair.push(vec![shared(&format!("other.{number}"), MEMORY_BYTES / 64)]);
    }
}

#[test]
fn resume_after_a_flood_has_a_gap_only_for_a_missed_message() {
    for (node, missed) in [(LEADER, 0), (OTHER, 0), (LEADER, 1), (OTHER, 1)] {
        let mut pair = Pair::new(MEMORY_BYTES);
        pair.add_follower();
        let mut subscriber = Subscriber::default();
        let id = subscriber.open(&mut pair, LEADER);
        pair.push(vec![shared("orders.eu", 1)]);
        pair.tick();
        subscriber.read(&mut pair, LEADER, id);
        pair.leader.close_subscription(id, &mut pair.outs[LEADER]);
        (0..missed).for_each(|_| drop(pair.push(vec![shared("orders.eu", 1)])));
        flood(&mut pair);
        pair.push(vec![shared("orders.us", 1)]);
        pair.tick();
        subscriber.open(&mut pair, node);
        assert_eq!((subscriber.messages, subscriber.gaps), (2, missed), "at node {node}");
    }
}

#[test]
fn flood_that_overtakes_a_woken_reader_causes_no_gap() {
    let mut pair = Pair::new(MEMORY_BYTES);
    let mut subscriber = Subscriber::default();
    let id = subscriber.open(&mut pair, LEADER);
    pair.push(vec![v1::Message { key_partition: "calm".into(), ..message("orders.eu", 1) }]);
    flood(&mut pair);
    subscriber.read(&mut pair, LEADER, id);
    assert_eq!((subscriber.messages, subscriber.gaps), (1, 0));
}

#[test]
fn flood_that_overtakes_a_relay_causes_a_gap_only_for_a_missed_message() {
    for (key_partition, expected) in [("calm", (2, 0)), ("flood", (1, 1))] {
        let mut pair = Pair::new(MEMORY_BYTES);
        let mut subscriber = Subscriber::default();
        let id = subscriber.open(&mut pair, OTHER);
        pair.is_relay_stalled = true;
        pair.push(vec![v1::Message { key_partition: key_partition.into(), ..message("orders.eu", 1) }]);
        flood(&mut pair);
        pair.is_relay_stalled = false;
        pair.push(vec![shared("orders.us", 1)]);
        subscriber.read(&mut pair, OTHER, id);
        assert_eq!((subscriber.messages, subscriber.gaps), expected);
    }
}

#[test]
fn relay_that_reconnects_after_a_flood_causes_a_gap_only_for_a_missed_message() {
    for missed in [0, 1] {
        let mut pair = Pair::new(MEMORY_BYTES);
        let mut subscriber = Subscriber::default();
        let id = subscriber.open(&mut pair, OTHER);
        pair.is_relay_stalled = true;
        (0..missed).for_each(|_| drop(pair.push(vec![shared("orders.eu", 1)])));
        flood(&mut pair);
        pair.reopen_relay();
        pair.push(vec![shared("orders.us", 1)]);
        subscriber.read(&mut pair, OTHER, id);
        assert_eq!((subscriber.messages, subscriber.gaps), (1, missed));
    }
}
