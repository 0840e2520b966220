//! Tests which messages give way when the memory is full.

use std::collections::VecDeque;

use broky_proto::id::{Token, VBucketId};
use broky_proto::v1;
use broky_shard::{Outbox, Post, ShardId, ValueLimit};

use crate::pair::{message, record, store};
use crate::world::{COPIED_BYTES, World};

const PAYLOAD_BYTES: usize = 16_000;
const VBUCKETS: u16 = 16;

/// A node whose clock lies after each time to live. Amounts are percent of its memory.
struct Node(World, VecDeque<(ShardId, Post)>);

impl Node {
    fn all() -> [Self; 2] {
        [1, 2].map(|shards| Self(World::new(shards, VBUCKETS.into(), 256 << 10), VecDeque::new()))
    }

    /// With many vbuckets, a census is rarer.
    fn wide() -> Self {
        Self(World::new(1, 1_024, 256 << 10), VecDeque::new())
    }

    /// A node with 128 MiB, and so with larger arenas.
    fn large() -> Self {
        Self(World::with_memory(1, VBUCKETS.into(), 256 << 10, 128 << 20), VecDeque::new())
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
        self.store_only(shard, request);
        while self.take_post() {}
        self.0.shards[shard].check_invariants();
    }

    fn store_only(&mut self, shard: usize, request: &v1::PushRequest) {
        let mut out = Outbox::default();
        store(&mut self.0.shards[shard], ValueLimit::Enforced, request, |_| {}, &mut out);
        self.0.shards[shard].flush(&mut out);
        out.replies.clear();
        self.1.extend(self.0.shards[shard].take_posts(&|| i64::MAX, &mut out));
    }

    /// Passes the oldest post to its shard. Returns false when there is none.
    fn take_post(&mut self) -> bool {
        let Some((to, post)) = self.1.pop_front() else { return false };
        let shard = &mut self.0.shards[usize::from(to.0)];
        let mut out = Outbox::default();
        shard.handle_post(&|| i64::MAX, post, &mut out);
        self.1.extend(shard.take_posts(&|| i64::MAX, &mut out));
        true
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
        let mut before = spared(&node);
        node.store_only(0, &request);
        loop {
            assert!(spared(&node) < before + (640 << 10), "one step has spared {} bytes", spared(&node) - before);
            before = spared(&node);
            if !node.take_post() {
                break;
            }
        }
    }
    assert!(spared(&node) > 12 << 20, "{} bytes are spared", spared(&node));
}

/// Fills a node under many keys, and then floods one. Returns the most bytes that a push has copied, and that a post has.
fn flood_full_node(mut node: Node, waits_for_room: bool) -> (usize, usize) {
    let memory_bytes = node.memory_bytes();
    let keys = (0..1_000).map(|key| format!("{key}")).cycle();
    let count = node.0.shards[0].config().vbuckets;
    let mut batches = vec![Vec::new(); node.0.shards.len()];
    let shard_of = |key: &str, shards| usize::from(count.vbucket_of(Token::of(b"", key.as_bytes())).0) % shards;
    for key in keys.take(memory_bytes / 1_000) {
        let shard = shard_of(&key, batches.len());
        batches[shard].push(message(&key, 1_000));
        if batches[shard].len() == 64 {
            node.store(shard, &v1::PushRequest { messages: std::mem::take(&mut batches[shard]), ..Default::default() });
        }
    }
    let request = v1::PushRequest { messages: vec![message("flood", 1_000); 64], ..v1::PushRequest::default() };
    let (mut in_push, mut in_post, mut total) = (0, 0, 0);
    COPIED_BYTES.take();
    for _ in 0..memory_bytes / 8 / 64_000 {
        node.store_only(shard_of("flood", batches.len()), &request);
        in_push = in_push.max(COPIED_BYTES.take());
        let bytes_max = memory_bytes + node.0.shards[0].config().memory.headroom_bytes();
        assert!(node.0.memory_used() <= bytes_max, "{} bytes are used", node.0.memory_used());
        while node.take_post() {
            assert!(node.0.memory_used() <= bytes_max, "{} bytes are used", node.0.memory_used());
            total += COPIED_BYTES.get();
            in_post = in_post.max(COPIED_BYTES.take());
            if !waits_for_room || !node.0.shards[0].config().memory.is_short_of_room() {
                break;
            }
        }
    }
    while node.take_post() {}
    assert!(node.0.memory_used() <= memory_bytes, "{} bytes are used", node.0.memory_used());
    assert!(total > memory_bytes / 8, "the flood has caused only {total} copied bytes");
    (in_push, in_post)
}

#[test]
fn flood_that_waits_for_room_copies_only_in_short_steps() {
    for shards in [1, 2] {
        let node = Node(World::with_memory(shards, 1_024, 256 << 10, 64 << 20), VecDeque::new());
        let (in_push, in_post) = flood_full_node(node, true);
        // A step ends with a whole block.
        assert!(in_push < 640 << 10 && in_post < 320 << 10, "{shards} shards: {in_push} and {in_post} bytes");
    }
}

#[test]
fn flood_that_does_not_wait_makes_its_own_room() {
    let node = Node(World::with_memory(1, 1_024, 256 << 10, 64 << 20), VecDeque::new());
    assert!(flood_full_node(node, false).0 > 640 << 10);
}

#[test]
fn record_of_a_growing_backlog_thins_no_whole_round() {
    let mut node = Node(World::with_memory(1, 1_024, 256 << 10, 128 << 20), VecDeque::new());
    let request = |messages| v1::PushRequest { messages, ..v1::PushRequest::default() };
    for batch in 0..2_000 {
        node.store(0, &request((0..64).map(|at| message(&format!("{}", (batch * 64 + at) % 1_000), 1_000)).collect()));
    }
    (0..1_000).for_each(|_| node.store(0, &request(vec![message("flood", 1_000); 128])));
    let mut in_push = 0;
    for number in 0..320 {
        COPIED_BYTES.take();
        node.store_only(0, &request(vec![record("g", &format!("jobs/{number}"), 128 << 10)]));
        in_push = in_push.max(COPIED_BYTES.take());
        for _ in 0..4 {
            node.take_post();
        }
    }
    assert!(in_push < 640 << 10, "a record has copied {in_push} bytes");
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
