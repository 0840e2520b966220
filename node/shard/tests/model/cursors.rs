//! Tests when the subscription of a group gets its cursors: at the leader, and at a node that needs a relay.

use std::time::Duration;

use broky_delivery::Poll;
use broky_proto::v1::{self, start::Start};
use broky_shard::ReaderId;
use prost::Message as _;

use crate::pair::{Pair, message, record};
use crate::world::MEMORY_BYTES;

const SOON: Duration = Duration::from_millis(100);
const LONG: Duration = Duration::from_secs(120);
const LEADER: usize = 0;
const OTHER: usize = 1;

struct Source {
    pair: Pair,
    node: usize,
    id: ReaderId,
}

impl Source {
    fn open(mut pair: Pair, node: usize, start: Start, credit: u64) -> Self {
        let start = Some(v1::Start { start: Some(start) });
        let open = v1::Open { patterns: vec!["job".into()], start, credit, ..v1::Open::default() };
        let shard = if node == LEADER { &mut pair.leader } else { &mut pair.other };
        let id = shard.open_group_source(open, &mut pair.outs[node]).unwrap();
        pair.carry();
        Self { pair, node, id }
    }

    fn live(node: usize) -> Self {
        let mut source = Self::open(Pair::new(MEMORY_BYTES), node, Start::Live(v1::Live {}), 0);
        assert_eq!(source.cursors(), []);
        source
    }

    /// Reads all frames. For each heartbeat with cursors, returns the number of messages that they have passed.
    fn cursors(&mut self) -> Vec<u64> {
        let shard = if self.node == LEADER { &mut self.pair.leader } else { &mut self.pair.other };
        let mut passed = Vec::new();
        loop {
            let delivery = match shard.poll_subscription(&|| 0, self.id, &mut self.pair.outs[self.node]) {
                Poll::Frame(frame) => v1::Delivery::decode(&frame[5..]).unwrap(),
                Poll::Yield => continue,
                Poll::Pending => return passed,
                Poll::Done | Poll::Ended(_) => panic!("the source has ended"),
            };
            if delivery.heartbeat.is_some() && !delivery.cursors.is_empty() {
                passed.push(delivery.cursors.iter().map(|cursor| cursor.offset - crate::log::BASE).sum());
            }
        }
    }

    fn after(&mut self, time: Duration) -> Vec<u64> {
        self.pair.wait(time);
        self.cursors()
    }
}

#[test]
fn source_gets_cursors_once_soon_after_news_and_never_for_progress_records() {
    for node in [LEADER, OTHER] {
        let mut source = Source::live(node);
        source.pair.push(vec![record("g", "progress/0", 100), record("h", "progress/1", 100)]);
        assert_eq!(source.after(LONG), []);
        for (passed, news) in (3..).zip([message("other", 1), record("g", "roster", 1), message("job", 1)]) {
            source.pair.push(vec![news]);
            assert_eq!(source.after(SOON), [passed], "at node {node}");
            assert_eq!(source.after(LONG), []);
        }
    }
}

#[test]
fn progress_records_count_when_they_add_up_to_a_quarter_of_the_log() {
    for node in [LEADER, OTHER] {
        let mut source = Source::live(node);
        (0..4).for_each(|_| drop(source.pair.push(vec![record("g", "progress/0", MEMORY_BYTES / 16)])));
        assert_eq!(source.cursors(), [4], "at node {node}");
        assert_eq!(source.after(LONG), []);
    }
}

#[test]
fn answers_to_a_round_cause_no_further_round() {
    for (node, name) in [(LEADER, "progress/table"), (OTHER, "progress/table"), (LEADER, "progress/0")] {
        let mut source = Source::live(node);
        let mut answer = record("g", name, MEMORY_BYTES / 16);
        answer.headers.insert("cursors".to_owned(), bytes::Bytes::new());
        (0..8).for_each(|_| drop(source.pair.push(vec![answer.clone()])));
        assert_eq!(source.after(LONG), [], "{name} at node {node}");
    }
}

#[test]
fn steady_news_brings_cursors_less_often_with_more_sources() {
    let rounds = |sources| {
        let mut source = Source::live(LEADER);
        for _ in 1..sources {
            source = Source::open(source.pair, LEADER, Start::Live(v1::Live {}), 0);
        }
        let push_and_wait = |_| {
            source.pair.push(vec![message("other", 1)]);
            source.after(SOON).len()
        };
        (0..1_000).map(push_and_wait).sum::<usize>()
    };
    let (alone, among_ten) = (rounds(1), rounds(10));
    assert!(
        among_ten > 0 && among_ten * 10 <= alone && alone < 200,
        "{alone} rounds, and {among_ten} with ten sources"
    );
}

#[test]
fn flood_brings_cursors_without_a_heartbeat() {
    for node in [LEADER, OTHER] {
        let (mut source, mut passed) = (Source::live(node), Vec::new());
        for _ in 0..16 {
            source.pair.push(vec![message("other", MEMORY_BYTES / 16)]);
            passed.extend(source.cursors());
        }
        assert_eq!(passed, [4, 8, 12, 16], "at node {node}");
    }
}

#[test]
fn source_that_is_behind_gets_cursors_when_it_has_caught_up() {
    let mut pair = Pair::new(MEMORY_BYTES);
    pair.push(vec![message("job", 1), message("job", 1)]);
    pair.push(vec![message("other", 1)]);
    let mut source = Source::open(pair, LEADER, Start::Earliest(v1::Earliest {}), 1);
    assert_eq!(source.after(SOON), []);
    source.pair.leader.add_credit(source.id, 5);
    assert_eq!(source.cursors(), [3]);
}

#[test]
fn client_gets_no_cursors_for_little_news() {
    let mut pair = Pair::new(MEMORY_BYTES);
    let open = v1::Open { patterns: vec!["job".into()], ..v1::Open::default() };
    let id = pair.leader.open_subscription(open, &mut pair.outs[LEADER]).unwrap();
    pair.push(vec![message("other", 1)]);
    let mut client = Source { pair, node: LEADER, id };
    assert_eq!([client.after(Duration::from_secs(5)), client.after(LONG)], [vec![], vec![1]]);
}

#[test]
fn client_gets_cursors_soon_after_a_flood_at_any_leader() {
    for node in [LEADER, OTHER] {
        let mut pair = Pair::new(MEMORY_BYTES);
        let open = v1::Open { patterns: vec!["job".into()], ..v1::Open::default() };
        let shard = if node == LEADER { &mut pair.leader } else { &mut pair.other };
        let id = shard.open_subscription(open, &mut pair.outs[node]).unwrap();
        pair.carry();
        let mut client = Source { pair, node, id };
        assert_eq!(client.cursors(), []);
        (0..4).for_each(|_| drop(client.pair.push(vec![message("other", MEMORY_BYTES / 16)])));
        assert_eq!(client.after(Duration::from_secs(1)), [4], "at node {node}");
        assert_eq!(client.after(Duration::from_secs(5)), []);
    }
}
