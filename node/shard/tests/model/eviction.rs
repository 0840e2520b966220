//! Evictable values give way, oldest first and at all copies, and make no write fail.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use broky_delivery::Quota;
use broky_proto::id::{Offset, UserId};
use broky_proto::v1::ErrorCode::{RetainedFull, Unspecified as Stored};
use broky_proto::v1::{Acks, Message, PushRequest};
use broky_proto::wire::{Fields, scan_push, stored_messages};
use broky_shard::{Outbox, Shard, ValueLimit};
use prost::Message as _;

use crate::pair::{Pair, codes, message};
use crate::world::{MEMORY_BYTES, World, push_time, ticket_of};

const ROOM_BYTES: usize = MEMORY_BYTES / 4;
const IDLE_ROOM_BYTES: usize = MEMORY_BYTES / 2;

fn value(number: usize, bytes: usize) -> Message {
    Message { retain: true, ..message(&number.to_string(), bytes) }
}

fn result(number: usize, bytes: usize) -> Message {
    Message { evictable: true, ..value(number, bytes) }
}

/// Stores a message at the time `ns`, without a flush. Returns whether the shard has accepted it.
fn write(shard: &mut Shard, ns: usize, message: Message, out: &mut Outbox) -> bool {
    let request = PushRequest { messages: vec![message], acks: Acks::Leader.into(), ..PushRequest::default() };
    let request = request.encode_to_vec();
    let push = scan_push(&request, usize::MAX).unwrap();
    shard.push_with(ValueLimit::Enforced, push_time(ns.try_into().unwrap()), &request, &push, ticket_of(0), out);
    out.replies.pop().unwrap().outcome.exceptions.is_empty()
}

fn write_results(pair: &mut Pair, numbers: Range<usize>, bytes: usize) {
    for number in numbers {
        assert!(write(&mut pair.leader, number, result(number, bytes), &mut pair.outs[0]));
        pair.leader.flush(&mut pair.outs[0]);
        pair.carry();
    }
}

fn evict(shard: &mut Shard, out: &mut Outbox) {
    while shard.evict_values(push_time(0), out).is_some_and(|next| next < 0) {}
    shard.flush(out);
}

fn settle(pair: &mut Pair) {
    pair.wait(Duration::from_secs(1));
    evict(&mut pair.leader, &mut pair.outs[0]);
    pair.wait(Duration::from_secs(1));
}

/// The keys of a shard's values, ascending.
fn numbers(shard: &Shard) -> Vec<usize> {
    let stored = shard.config().vbuckets.iter().flat_map(|it| shard.delivery().retained().from(it, Offset::ZERO));
    let messages = stored.flat_map(|(_, stored)| stored_messages(stored).flatten());
    let number = |(_, it)| str::from_utf8(Fields::scan(it).unwrap().key.of(it)).unwrap().parse().unwrap();
    let mut numbers: Vec<usize> = messages.map(number).collect();
    numbers.sort_unstable();
    numbers
}

#[test]
fn writes_alone_keep_the_memory_level_and_the_newest_values() {
    let mut pair = Pair::new(MEMORY_BYTES);
    pair.add_follower();
    pair.push(vec![value(0, 10)]);
    write_results(&mut pair, 1..1_000, 5_000);
    for number in 1_000..1_040 {
        write_results(&mut pair, number..number + 1, 1 << 20);
        assert!(pair.leader.delivery().retained().bytes() < IDLE_ROOM_BYTES + (2 << 20));
    }
    settle(&mut pair);
    assert_eq!(
        [numbers(&pair.leader), numbers(&pair.other)],
        [[0, 1_033, 1_034, 1_035, 1_036, 1_037, 1_038, 1_039]; 2]
    );
    assert_eq!(pair.leader.stats().evicted_values, 1_032);
}

#[test]
fn results_use_the_room_of_groups_until_those_need_it() {
    let mut pair = Pair::new(MEMORY_BYTES);
    write_results(&mut pair, 0..8, 1_000_000);
    for (group_bytes, oldest) in [(0, 0), (2_000_000, 2), (MEMORY_BYTES / 2, 4)] {
        pair.leader.set_group_bytes(group_bytes, &mut pair.outs[0]);
        settle(&mut pair);
        assert_eq!(numbers(&pair.leader), Vec::from_iter(oldest..8));
    }
}

#[test]
fn other_values_have_the_whole_room_beside_uncommitted_results() {
    let mut pair = Pair::new(MEMORY_BYTES);
    pair.add_follower();
    write_results(&mut pair, 100..104, 1_000_000);
    let mut store = |message| write(&mut pair.leader, 200, message, &mut pair.outs[0]);
    assert!((104..107).all(|number| store(result(number, 1_000_000))));
    assert_eq!((0..9).take_while(|number| store(value(*number, 1_000_000))).count(), 4);
    settle(&mut pair);
    write_results(&mut pair, 300..301, 1_000_000);
    settle(&mut pair);
    assert_eq!(numbers(&pair.other), [0, 1, 2, 3, 104, 105, 106, 300]);
    assert_eq!(pair.push(vec![value(300, 1_000_000)]), [RetainedFull], "a result reserves no room");
}

#[test]
fn leader_evicts_for_a_follower_with_less_room_also_after_its_restart() {
    let mut pair = Pair::with_memories([4 * MEMORY_BYTES, MEMORY_BYTES]);
    write_results(&mut pair, 0..60, 200_000);
    pair.add_follower();
    settle(&mut pair);
    assert_eq!(numbers(&pair.other), Vec::from_iter(19..60));
    pair.reload_other();
    settle(&mut pair);
    write_results(&mut pair, 60..70, 200_000);
    settle(&mut pair);
    assert_eq!(numbers(&pair.other), Vec::from_iter(29..70));
    assert_eq!(numbers(&pair.leader), numbers(&pair.other));
}

#[test]
fn eviction_spares_an_uncommitted_replacement() {
    let mut pair = Pair::new(MEMORY_BYTES);
    pair.add_follower();
    write_results(&mut pair, 0..4, 2_000_000);
    write(&mut pair.leader, 4, result(4, 2_000_000), &mut pair.outs[0]);
    pair.leader.flush(&mut pair.outs[0]);
    write(&mut pair.leader, 5, value(0, 1), &mut pair.outs[0]);
    pair.carry();
    assert!(pair.leader.delivery().retained().evictable().has_due());
    evict(&mut pair.leader, &mut pair.outs[0]);
    settle(&mut pair);
    assert_eq!(numbers(&pair.other), [0, 1, 2, 3, 4]);
}

#[test]
fn idle_shard_gives_up_older_values_and_a_stalled_one_stops_no_other() {
    for (is_stalled, expected) in [(false, [0, 16]), (true, [10, 10])] {
        let mut world = World::new(2, 16, 256 << 10);
        let out = &mut Outbox::default();
        let mut number = 0;
        for shard in [0; 10].into_iter().chain([1; 30]) {
            let shard = &mut world.shards[shard];
            number = (number + 1..999).find(|number| write(shard, *number, result(*number, 1_000_000), out)).unwrap();
            shard.flush(out);
            world.shards.iter_mut().skip(is_stalled.into()).for_each(|shard| evict(shard, out));
        }
        assert_eq!([0, 1].map(|shard| numbers(&world.shards[shard]).len()), expected);
    }
}

#[test]
fn results_do_not_use_up_the_limit_of_their_user() {
    let mut pair = Pair::new(MEMORY_BYTES);
    let quota = Arc::new(Quota::new(UserId(1), "ann".to_owned(), 15_000, |_| true));
    write_results(&mut pair, 0..2, 10_000);
    pair.leader.set_quotas(vec![quota]);
    let messages = vec![result(2, 10_000), value(3, 10_000), result(4, 10_000), result(5, 20_000)];
    let request = PushRequest { messages, ..PushRequest::default() };
    let response = pair.push_with(ValueLimit::Enforced, &request, |push| push.user = UserId(1));
    assert_eq!(codes(&response), [Stored, Stored, Stored, RetainedFull]);
}

#[test]
fn steady_writes_do_not_keep_the_timer_from_revisiting_surplus_values() {
    let mut pair = Pair::new(MEMORY_BYTES);
    write_results(&mut pair, 0..5, 2_000_000);
    assert!(pair.leader.delivery().retained().evictable().has_due());
    let now = push_time(2_000_000_000);
    let mut step = || pair.leader.evict_values(now, &mut pair.outs[0]).unwrap();
    assert!(step() < now.cluster_ns, "the value with the uncommitted removal is due again");
    assert!(step() > now.cluster_ns);
    assert_eq!(pair.leader.stats().evicted_values, 1);
}

/// Gives the keys that begin with 1, and the group `own`, a share.
fn set_share(shard: &mut Shard, bytes: usize) -> Arc<Quota> {
    let quota = Quota::new(UserId(1), "ann".to_owned(), bytes, |key| key.starts_with(b"1"));
    let share = Arc::new(quota.into_share(|group| group == b"own"));
    shard.set_quotas(vec![share.clone()]);
    share
}

#[test]
fn results_displace_only_those_of_their_own_share_also_for_a_follower() {
    let mut pair = Pair::with_memories([4 * MEMORY_BYTES, MEMORY_BYTES]);
    set_share(&mut pair.leader, 100_000);
    set_share(&mut pair.other, 25_000);
    pair.add_follower();
    write_results(&mut pair, 0..1, 10_000);
    write_results(&mut pair, 100..108, 10_000);
    settle(&mut pair);
    assert_eq!(numbers(&pair.other), [0, 106, 107]);
    write_results(&mut pair, 200..206, 2_000_000);
    settle(&mut pair);
    assert_eq!(numbers(&pair.other), [106, 107, 202, 203, 204, 205]);
}

#[test]
fn lowered_share_evicts_nothing_until_writes_displace_its_results() {
    let mut pair = Pair::new(MEMORY_BYTES);
    set_share(&mut pair.leader, 100_000);
    write_results(&mut pair, 100..108, 10_000);
    set_share(&mut pair.leader, 25_000);
    for (written, left) in [(108..108, 100..108), (108..109, 102..109), (109..120, 118..120)] {
        write_results(&mut pair, written, 10_000);
        settle(&mut pair);
        assert_eq!(numbers(&pair.leader), Vec::from_iter(left));
    }
}

#[test]
fn share_is_reserved_for_its_values_and_groups_together() {
    let mut pair = Pair::new(MEMORY_BYTES);
    let share = set_share(&mut pair.leader, ROOM_BYTES);
    pair.leader.claim("own", 2_000_000);
    let mut fill =
        |numbers: Range<usize>| numbers.filter(|it| pair.push(vec![value(*it, 1_000_000)]) == [Stored]).count();
    assert_eq!([fill(20..25), fill(10..15)], [3, 2]);
    pair.leader.set_quotas(Vec::new());
    assert_eq!((share.used_bytes(), numbers(&pair.leader).len()), (0, 5));
}

#[test]
fn new_share_waits_while_older_data_fills_the_node() {
    let mut pair = Pair::new(MEMORY_BYTES);
    set_share(&mut pair.leader, ROOM_BYTES);
    for (group_bytes, expected) in [(MEMORY_BYTES / 16 * 13, RetainedFull), (MEMORY_BYTES / 2, Stored)] {
        pair.leader.set_group_bytes(group_bytes, &mut pair.outs[0]);
        assert_eq!(pair.push(vec![value(1, 10)]), [expected]);
    }
}

#[test]
fn leader_rejects_values_while_their_share_is_full_at_a_follower() {
    let mut pair = Pair::new(MEMORY_BYTES);
    set_share(&mut pair.leader, 100_000);
    set_share(&mut pair.other, 100_000);
    pair.add_follower();
    for (claimed_bytes, expected) in [(100_000, RetainedFull), (0, Stored)] {
        pair.other.claim("own", claimed_bytes);
        settle(&mut pair);
        assert_eq!(pair.push(vec![value(1, 10), value(2, 10)]), [expected, Stored]);
    }
}
