//! Tests which messages give way when the memory is full.

use broky_proto::id::{Token, VBucketId};
use broky_proto::v1;
use broky_shard::{Outbox, ValueLimit};

use crate::pair::{message, store};
use crate::world::{COPIED_BYTES, World};

const PAYLOAD_BYTES: usize = 16_000;
const VBUCKETS: u16 = 16;

/// A node whose clock lies after each time to live. Amounts are percent of its memory.
struct Node(World);

impl Node {
    fn all() -> [Self; 2] {
        [1, 2].map(|shards| Self(World::new(shards, VBUCKETS.into(), 256 << 10)))
    }

    /// With many vbuckets, a census is rarer.
    fn wide() -> Self {
        Self(World::new(1, 1_024, 256 << 10))
    }

    /// A node with 128 MiB, and so with larger arenas.
    fn large() -> Self {
        Self(World::with_memory(1, VBUCKETS.into(), 256 << 10, 128 << 20))
    }

    fn memory_bytes(&self) -> usize {
        self.0.shards[0].config().memory.limit_bytes()
    }

    /// Pushes to the vbuckets in turn. The vbuckets of a shard share their blocks.
    fn push(&mut self, vbuckets: &[u16], percent: usize, ttl_ms: u32) {
        let count = self.0.shards[0].config().vbuckets;
        let key_of =
            |id| (0..).map(|n| format!("{n}")).find(|key| count.vbucket_of(Token::of(b"", key.as_bytes())).0 == id);
        let keys: Vec<_> = vbuckets.iter().map(|id| (usize::from(*id), key_of(*id).unwrap())).collect();
        let shards = self.0.shards.len();
        for _ in 0..(self.memory_bytes() * percent / 100 / PAYLOAD_BYTES).div_ceil(keys.len()) {
            for shard in 0..shards {
                let own = keys.iter().filter(|(id, _)| id % shards == shard);
                let messages = own.map(|(_, key)| v1::Message { ttl_ms, ..message(key, PAYLOAD_BYTES) }).collect();
                self.store(shard, &v1::PushRequest { messages, ..v1::PushRequest::default() });
            }
            assert!(self.0.memory_used() <= self.memory_bytes(), "{} bytes are used", self.0.memory_used());
        }
    }

    fn store(&mut self, shard: usize, request: &v1::PushRequest) {
        if request.messages.is_empty() {
            return;
        }
        let mut out = Outbox::default();
        store(&mut self.0.shards[shard], ValueLimit::Enforced, request, |_| {}, &mut out);
        self.0.shards[shard].flush(&mut out);
        for (to, post) in self.0.shards[shard].take_posts(&|| i64::MAX, &mut out) {
            self.0.shards[usize::from(to.0)].handle_post(&|| i64::MAX, post, &mut Outbox::default());
        }
        self.0.shards[shard].check_invariants();
    }

    fn kept(&self, vbucket: u16) -> usize {
        let log = self.0.shards[usize::from(vbucket) % self.0.shards.len()].log(VBucketId(vbucket)).unwrap();
        usize::try_from(log.end().since(log.start())).unwrap()
    }

    fn percent(&self, vbucket: u16) -> usize {
        100 * self.kept(vbucket) * PAYLOAD_BYTES / self.memory_bytes()
    }
}

#[test]
fn flood_evicts_no_quiet_vbucket() {
    for mut node in Node::all().into_iter().chain([Node::wide()]) {
        node.push(&[0, 1, 2], 20, 0);
        let quiet = [1, 2].map(|id| node.kept(id));
        node.push(&[0, 4], 200, 0);
        assert_eq!([1, 2].map(|id| node.kept(id)), quiet);
        assert!(node.percent(0) >= 30 && node.percent(4) >= 30, "{} %", node.percent(0));
    }
}

#[test]
fn expired_messages_go_before_the_largest_history() {
    for mut node in Node::all().into_iter().chain([Node::wide()]) {
        node.push(&[1], 50, 0);
        let live = node.kept(1);
        node.push(&[0, 2, 3, 4], 200, 1);
        assert_eq!(node.kept(1), live);
    }
}

#[test]
fn eviction_reports_all_that_it_copies_to_the_guard_of_the_process() {
    for mut node in Node::all() {
        node.push(&[0, 1, 2], 20, 0);
        assert_eq!(COPIED_BYTES.get(), 0);
        node.push(&[0, 4], 200, 0);
        let spared_bytes: usize = node.0.shards.iter().map(|shard| shard.delivery().feed().spared_bytes()).sum();
        assert!(spared_bytes > 0 && COPIED_BYTES.take() >= spared_bytes / 10 * 9, "{spared_bytes} bytes are spared");
    }
}

#[test]
fn even_load_copies_nothing() {
    for mut node in Node::all() {
        node.push(&Vec::from_iter(0..VBUCKETS), 200, 0);
        assert!(node.0.shards.iter().all(|shard| shard.delivery().feed().spared_bytes() == 0));
    }
}

#[test]
fn crowded_node_keeps_room_for_the_flood_and_for_the_smallest_history() {
    for mut node in Node::all() {
        node.push(&[1], 1, 0);
        let smallest = node.kept(1);
        for _ in 0..30 {
            node.push(&Vec::from_iter(2..VBUCKETS), 4, 0);
            node.push(&[0], 12, 0);
        }
        assert_eq!(node.kept(1), smallest);
        assert!(node.percent(0) >= 10 && (2..VBUCKETS).all(|id| node.percent(id) >= 2), "{} %", node.percent(0));
    }
}

#[test]
fn spared_history_gives_way_when_its_vbucket_floods() {
    for mut node in Node::all() {
        node.push(&[1], 10, 0);
        node.push(&[0], 120, 0);
        node.push(&[1], 200, 0);
        let feed = node.0.shards.last().unwrap().delivery().feed();
        assert_eq!(feed.holding(VBucketId(1)).oldest_spared(), None);
        assert!(node.percent(0) >= 15 && node.percent(1) >= 50, "{} and {} %", node.percent(0), node.percent(1));
    }
}

#[test]
fn spared_messages_give_way_to_groups() {
    for mut node in Node::all() {
        node.push(&[1], 50, 0);
        node.push(&[0], 100, 1);
        for percent in 1..=70 {
            let bytes = node.memory_bytes() * percent / 100;
            node.0.act(0, |shard, out| shard.set_group_bytes(bytes, out));
            assert!(node.0.memory_used() <= node.memory_bytes(), "at {percent} %");
        }
    }
}

#[test]
fn small_push_spares_little_at_a_large_node() {
    let mut node = Node::large();
    let spared = |node: &Node| node.0.shards[0].delivery().feed().spared_bytes();
    node.push(&[1], 10, 0);
    let request = v1::PushRequest { messages: vec![message("flood", 60_000)], ..v1::PushRequest::default() };
    for _ in 0..2_200 {
        let before = spared(&node);
        node.store(0, &request);
        // The saved allowance, eight times the push, and the rest of a block.
        assert!(spared(&node) < before + (1_280 << 10), "one step has spared {} bytes", spared(&node) - before);
    }
    assert!(spared(&node) > 12 << 20, "{} bytes are spared", spared(&node));
}

#[test]
fn history_leaves_room_for_the_waste_of_large_groups() {
    let mut node = Node::large();
    for (group_mib, expected_mib) in [(80, 108..=113), (108, 120..=125), (0, 124..=128)] {
        node.0.act(0, |shard, out| shard.set_group_bytes(group_mib << 20, out));
        node.push(&[0], 100, 0);
        let used_mib = node.0.memory_used() >> 20;
        assert!(expected_mib.contains(&used_mib), "{used_mib} MiB are used with groups of {group_mib} MiB");
    }
}

#[test]
fn history_yields_to_the_process_down_to_half_and_grows_back() {
    let all: Vec<u16> = (0..VBUCKETS).collect();
    for mut node in Node::all() {
        let budget = node.0.shards[0].config().memory.clone();
        let percent = |node: &Node| node.0.memory_used() * 100 / node.memory_bytes();
        node.push(&all, 150, 0);
        let full = percent(&node);
        for (ceiling, expected) in [(75, 55..=75), (0, 38..=57)] {
            budget.set_ceiling(node.memory_bytes() * ceiling / 100);
            let step = |shard: &mut broky_shard::Shard| usize::from(shard.give_room(&mut Outbox::default()));
            while node.0.shards.iter_mut().map(step).sum::<usize>() > 0 {}
            assert!(expected.contains(&percent(&node)), "{} % are used below {ceiling} %", percent(&node));
            assert!(budget.used_bytes().abs_diff(node.0.memory_used()) < 64 << 10);
            node.push(&all, 50, 0);
            assert!(expected.contains(&percent(&node)), "{} % are used after pushes", percent(&node));
        }
        budget.set_ceiling(usize::MAX);
        node.push(&all, 100, 0);
        assert!(percent(&node) + 3 >= full, "{} % are used instead of {full} %", percent(&node));
    }
}
