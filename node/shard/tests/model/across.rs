//! Tests a node with several shards: one memory budget, and subscriptions with a part at each shard.

use broky_delivery::Poll;
use broky_proto::data_v1::{History, HistoryRange};
use broky_proto::id::{Token, VBucketCount};
use broky_proto::v1::{self, ErrorCode, start::Start};
use broky_proto::wire::scan_push;
use broky_shard::{ExceptionKind, Outbox, ReaderId};
use bytes::Bytes;
use prost::Message as _;

use crate::log::{LINEAGE, payload};
use crate::world::{MEMORY_BYTES, World, push_time, ticket_of};

const VBUCKETS: u32 = 16;

fn world(shards: u16) -> World {
    World::new(shards, VBUCKETS, 256 << 10)
}

/// A key_partition of this vbucket.
fn partition(vbucket: u16) -> Bytes {
    let count = VBucketCount::new(VBUCKETS).unwrap();
    let is_of = |key: &u8| count.vbucket_of(Token::of(&[*key], b"")).0 == vbucket;
    vec![(0..=u8::MAX).find(is_of).unwrap()].into()
}

fn message(vbucket: u16, key: &'static str, payload_bytes: usize) -> v1::Message {
    let (key_partition, payload) = (partition(vbucket), payload(1, payload_bytes));
    v1::Message { key_partition, key: key.into(), payload, ..v1::Message::default() }
}

/// Pushes and commits messages of one vbucket.
fn commit(world: &mut World, vbucket: u16, messages: Vec<v1::Message>) {
    world.push(v1::PushRequest { messages, ..v1::PushRequest::default() });
    let shard = usize::from(vbucket) % world.shards.len();
    world.store(shard);
    world.flush(shard);
}

fn fill(world: &mut World, vbucket: u16, bytes: usize) {
    (0..bytes / 30_000).for_each(|_| commit(world, vbucket, vec![message(vbucket, "k", 30_000)]));
}

fn open(pattern: &'static str, start: Start) -> v1::Open {
    v1::Open { patterns: vec![pattern.into()], start: Some(v1::Start { start: Some(start) }), ..v1::Open::default() }
}

/// The deliveries that a subscription of shard 0 gets now, and whether it is done.
fn read(world: &mut World, id: ReaderId) -> (Vec<v1::Delivery>, bool) {
    let mut deliveries = Vec::new();
    loop {
        match world.act(0, |shard, out| shard.poll_subscription(&|| 0, id, out)) {
            Poll::Frame(frame) => deliveries.push(v1::Delivery::decode(&frame[5..]).unwrap()),
            Poll::Yield => {}
            Poll::Pending => return (deliveries, false),
            Poll::Done => return (deliveries, true),
            Poll::Ended(refusal) => panic!("{refusal}"),
        }
    }
}

#[test]
fn one_key_takes_the_memory_of_other_shards_until_it_has_twice_their_history() {
    let (mut world, limit) = (world(4), 4 * MEMORY_BYTES);
    (1..4).for_each(|vbucket| fill(&mut world, vbucket, limit / 3));
    fill(&mut world, 0, limit);
    let kept = [0, 1, 2, 3].map(|vbucket| world.kept_bytes(vbucket));
    assert!(kept[0] >= limit * 3 / 10 && kept.iter().all(|bytes| *bytes >= limit / 10), "{kept:?}");
}

#[test]
fn oldest_of_equal_histories_goes_first() {
    let (mut world, limit) = (world(4), 4 * MEMORY_BYTES);
    [1, 2, 0].into_iter().for_each(|vbucket| fill(&mut world, vbucket, limit / 3));
    let kept = [1, 2, 0].map(|vbucket| world.kept_bytes(vbucket));
    assert!(kept[0] < limit / 5 && kept[1] > limit / 4 && kept[2] > limit * 32 / 100, "{kept:?}");
}

#[test]
fn stalled_shard_with_all_the_memory_leaves_the_reserve_to_the_others() {
    let (mut world, limit) = (world(2), 2 * MEMORY_BYTES);
    fill(&mut world, 1, limit);
    world.is_lockstep = false;
    fill(&mut world, 0, limit);
    assert!(world.kept_bytes(0) >= limit / 10, "{} bytes are kept", world.kept_bytes(0));
    assert!(world.memory_used() <= limit, "{} of {limit} bytes", world.memory_used());
}

/// Pushes retained values to these vbuckets in turn, until one is rejected. Returns the bytes of the stored ones.
fn fill_values(world: &mut World, vbuckets: &[u16], ttl_ms: u32) -> usize {
    for (number, vbucket) in vbuckets.iter().copied().cycle().enumerate() {
        let key = format!("{number}-{ttl_ms}").into();
        let messages = vec![v1::Message { key, retain: true, ttl_ms, ..message(vbucket, "", 10_000) }];
        let request = v1::PushRequest { messages, ..v1::PushRequest::default() }.encode_to_vec();
        let (shards, mut out) = (world.shards.len(), Outbox::default());
        let shard = &mut world.shards[usize::from(vbucket) % shards];
        shard.push(
            push_time(1),
            &request.clone().into(),
            &scan_push(&request, usize::MAX).unwrap(),
            ticket_of(0),
            &mut out,
        );
        shard.flush(&mut out);
        if let Some(exception) = out.replies[0].outcome.exceptions.first() {
            assert!(matches!(exception.kind, ExceptionKind::Rejected { code: ErrorCode::RetainedFull, .. }));
            return number * 10_000;
        }
    }
    unreachable!("the vbuckets repeat for ever")
}

#[test]
fn values_fill_a_quarter_of_the_node_on_any_shards() {
    for vbuckets in [&[0][..], &[0, 1, 2, 3]] {
        let bytes = fill_values(&mut world(4), vbuckets, 0);
        assert!((MEMORY_BYTES * 95 / 100..=MEMORY_BYTES).contains(&bytes), "{bytes} bytes on {vbuckets:?}");
    }
}

#[test]
fn expired_values_make_room_at_another_shard() {
    let mut world = world(2);
    let bytes = fill_values(&mut world, &[0], 5);
    assert_eq!(fill_values(&mut world, &[1], 0), 0);
    assert!((0..100).any(|_| world.shards[0].expire_values(6_000_000).is_none()));
    assert!(fill_values(&mut world, &[1], 0) >= bytes * 99 / 100);
}

#[test]
fn values_of_all_shards_come_before_any_new_message() {
    let mut world = world(3);
    (0..3).for_each(|vbucket| {
        commit(&mut world, vbucket, vec![v1::Message { retain: true, ..message(vbucket, "k", 1) }])
    });
    world.is_lockstep = false;
    let id = world
        .act(0, |shard, out| shard.open_subscription(open("*", Start::Latest(v1::Latest::default())), out))
        .unwrap();
    world.hear(1, usize::MAX);
    (0..2).for_each(|vbucket| commit(&mut world, vbucket, vec![message(vbucket, "k", 1)]));
    world.hear(0, usize::MAX);
    assert_eq!(read(&mut world, id).0, [], "shard 2 has not heard of the subscription");
    world.hear_all();
    let shape = |it: &v1::Delivery| (it.cursors.len(), it.retained.len(), it.has_latest, it.messages.len());
    let (confirmation, value, mark, new) = ((16, 0, false, 0), (0, 1, false, 0), (0, 0, true, 0), (0, 0, false, 1));
    let shapes: Vec<_> = read(&mut world, id).0.iter().map(shape).collect();
    assert_eq!(shapes, [confirmation, value, value, value, mark, new, new]);
}

#[test]
fn small_credit_goes_to_all_shards_in_turn() {
    let mut world = world(3);
    (0..3).for_each(|vbucket| commit(&mut world, vbucket, vec![message(vbucket, "k", 1); 50]));
    let reader = world.open(0, v1::Open { credit: 1, ..open("*", Start::Earliest(v1::Earliest {})) });
    let begun = [0, 1, 2].map(|vbucket| world.bounds(vbucket).0);
    for _ in 0..30 {
        while world.poll(reader, 1) {}
        world.give_credit(reader, 1);
    }
    let received = [0, 1, 2].map(|vbucket| world.readers[reader].positions[&vbucket] - begun[vbucket]);
    assert_eq!(received, [10; 3]);
}

#[test]
fn credit_without_flow_control_is_a_violation() {
    let mut world = world(2);
    let id = world.act(0, |shard, out| shard.open_subscription(open("*", Start::Live(v1::Live {})), out)).unwrap();
    world.shards[0].add_credit(id, 5);
    let poll = world.act(0, |shard, out| shard.poll_subscription(&|| 0, id, out));
    assert!(matches!(poll, Poll::Ended(refusal) if refusal.code == ErrorCode::ProtocolViolation));
}

#[test]
fn stalled_readers_queue_few_copied_bytes() {
    let mut world = world(2);
    let readers: Vec<usize> = (0..50).map(|_| world.open(0, open("a*", Start::Live(v1::Live {})))).collect();
    (0..100).for_each(|_| commit(&mut world, 1, vec![message(1, "a", 20_000), message(1, "b", 1)]));
    let queued =
        |reader: &usize| world.shards[0].home_progress(world.readers[*reader].id.unwrap()).unwrap().queued_messages;
    let queued_bytes = usize::try_from(readers.iter().map(queued).sum::<u64>()).unwrap() * 20_000;
    assert!((1..=MEMORY_BYTES / 16 + 20_000).contains(&queued_bytes), "{queued_bytes} bytes");
    world.settle();
    assert!(readers.iter().all(|reader| world.readers[*reader].received == 100));
}

#[test]
fn one_worker_serves_the_history_of_all_shards() {
    let mut world = world(3);
    (0..3).for_each(|vbucket| commit(&mut world, vbucket, vec![message(vbucket, "k", 1); 2]));
    let range = |vbucket: u16| HistoryRange {
        vbucket: vbucket.into(),
        lineage: LINEAGE,
        to: world.bounds(vbucket.into()).1,
        ..HistoryRange::default()
    };
    let history = History { patterns: vec!["*".into()], key_partitions: Vec::new(), ranges: [1, 2].map(range).into() };
    let id = world.act(0, |shard, out| shard.open_history(&history, out)).unwrap();
    let (deliveries, is_done) = read(&mut world, id);
    assert_eq!(deliveries[0].cursors.iter().map(|cursor| cursor.vbucket).collect::<Vec<_>>(), [1, 2]);
    let vbuckets: Vec<u32> = deliveries.iter().flat_map(|it| &it.messages).map(|message| message.vbucket).collect();
    assert_eq!((vbuckets, is_done), (vec![1, 1, 2, 2], true));
}

#[test]
fn stalled_reader_of_rare_messages_holds_few_arenas() {
    let (mut world, limit) = (world(2), 2 * MEMORY_BYTES);
    world.open(0, open("rare", Start::Live(v1::Live {})));
    for _ in 0..300 {
        commit(&mut world, 1, vec![message(1, "rare", 300)]);
        fill(&mut world, 1, 200_000);
    }
    assert_eq!(world.cut, []);
    assert!(world.kept_bytes(1) >= limit * 2 / 3, "{} of {limit} bytes", world.kept_bytes(1));
}

#[test]
fn readers_with_queued_frames_are_cut_before_idle_ones() {
    let mut world = world(2);
    let idle = world.open(0, open("once", Start::Live(v1::Live {})));
    commit(&mut world, 1, vec![message(1, "once", 300)]);
    while world.poll(idle, 1) {}
    world.heartbeat(0);
    for _ in 0..20 {
        world.open(0, open("k", Start::Live(v1::Live {})));
        fill(&mut world, 1, 1 << 20);
    }
    fill(&mut world, 1, 2 * MEMORY_BYTES);
    assert!(!world.cut.is_empty() && !world.cut.contains(&idle), "{:?}", world.cut);
}

#[test]
fn subscription_ends_when_an_unwanted_message_of_another_shard_reaches_its_end() {
    let mut world = world(2);
    let until = vec![v1::Cursor { vbucket: 1, offset: world.bounds(1).1 + 1, ..v1::Cursor::default() }];
    let open = v1::Open { until, ..open("wanted", Start::Live(v1::Live {})) };
    let id = world.act(0, |shard, out| shard.open_subscription(open, out)).unwrap();
    assert!(!read(&mut world, id).1);
    commit(&mut world, 1, vec![message(1, "other", 1)]);
    world.heartbeat(1);
    assert!(read(&mut world, id).1);
}

#[test]
fn live_batches_of_another_shard_wait_for_no_later_step() {
    // A time to live, and a credit that ends inside a block, each make the shard read the messages.
    for (ttl_ms, credit, expected) in [(1_000, 5_000, 2_000), (0, 900, 900)] {
        let mut world = world(2);
        let open = v1::Open { credit, ..open("k", Start::Live(v1::Live {})) };
        let id = world.act(0, |shard, out| shard.open_subscription(open, out)).unwrap();
        (0..4).for_each(|_| drop(read(&mut world, id)));
        (0..2).for_each(|_| commit(&mut world, 1, vec![v1::Message { ttl_ms, ..message(1, "k", 1) }; 1_000]));
        world.is_lockstep = false;
        read(&mut world, id);
        world.hear(1, 1);
        assert_eq!(world.shards[1].delivery_stats().delivered_messages, expected);
        world.hear_all();
        let poll = || world.act(0, |shard, out| shard.poll_subscription(&|| 0, id, out));
        let last = std::iter::repeat_with(poll).find(|poll| !matches!(poll, Poll::Frame(_)));
        assert!(matches!(last, Some(Poll::Pending)), "{last:?}");
    }
}

#[test]
fn chores_run_while_the_caller_holds_back_their_post() {
    let mut world = world(2);
    commit(&mut world, 1, vec![message(1, "common", 1); 2_000]);
    commit(&mut world, 1, vec![message(1, "rare", 1)]);
    world.is_lockstep = false;
    for delivered in 1..=2 {
        world
            .act(0, |shard, out| shard.open_subscription(open("rare", Start::Earliest(v1::Earliest {})), out))
            .unwrap();
        world.hear(1, 1);
        while world.act(1, |shard, out| shard.step_chores(&|| 0, out)) {}
        assert_eq!(world.shards[1].delivery_stats().delivered_messages, delivered);
        world.hear(1, 1);
    }
}

#[test]
fn other_shard_searches_in_steps_without_the_home() {
    for (messages, credit) in [(600, 0), (6_000, 0), (600, 5), (6_000, 5)] {
        let mut world = world(2);
        commit(&mut world, 1, vec![message(1, "common", 1); messages]);
        commit(&mut world, 1, vec![message(1, "rare", 1)]);
        world.is_lockstep = false;
        let open = v1::Open { credit, ..open("rare", Start::Earliest(v1::Earliest {})) };
        let id = world.act(0, |shard, out| shard.open_subscription(open, out)).unwrap();
        while !world.shards[0].has_begun(id) {
            world.hear(1, 1);
            world.hear(0, usize::MAX);
            read(&mut world, id);
        }
        let steps = (1..100).find(|_| {
            world.hear(1, 1);
            world.shards[1].delivery_stats().delivered_messages == 1
        });
        assert!(steps >= Some(messages / 512), "{steps:?} steps for {messages} messages");
        world.hear_all();
        assert_eq!(read(&mut world, id).0[0].messages[0].key, "rare");
    }
}
