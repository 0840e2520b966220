//! Tests which openings and closings make a node review its relays, and how fast it withdraws the interests of a crowd.

use broky_proto::v1;
use broky_shard::{Outbox, ReaderId};

use crate::pair::Pair;
use crate::world::MEMORY_BYTES;

#[test]
fn only_the_first_and_the_last_interest_in_a_vbucket_change_its_relay() {
    // Each interest is one frame for the leader. A watch or its end is another one.
    let effects = |out: Outbox| (out.has_new_wants, out.to_upstreams.len());
    for key_partitions in [vec![], vec!["p".into()]] {
        let mut shard = Pair::new(MEMORY_BYTES).other;
        let ids = ["a", "b", "c"].map(|key| {
            let mut out = Outbox::default();
            let open =
                v1::Open { patterns: vec![key.into()], key_partitions: key_partitions.clone(), ..v1::Open::default() };
            let id = shard.open_subscription(open, &mut out).unwrap();
            assert_eq!(effects(out), if key == "a" { (true, 2) } else { (false, 1) });
            id
        });
        for id in ids {
            let mut out = Outbox::default();
            shard.close_subscription(id, &mut out);
            assert_eq!(effects(out), if id == ids[2] { (true, 2) } else { (false, 1) });
        }
    }
}

fn open(pair: &mut Pair, key: String, is_narrow: bool) -> ReaderId {
    let key_partitions = if is_narrow { vec![key.clone().into()] } else { Vec::new() };
    let open = v1::Open { patterns: vec![key.into()], key_partitions, ..v1::Open::default() };
    let id = pair.other.open_subscription(open, &mut pair.outs[1]).unwrap();
    pair.carry();
    id
}

/// A pair whose second node has one subscription left, after a crowd has closed within one tick.
fn after_crowd(users: usize, is_narrow: bool) -> Pair {
    let mut pair = Pair::new(256 << 20);
    open(&mut pair, "stays".into(), false);
    let crowd: Vec<_> = (0..users).map(|user| open(&mut pair, format!("user.{user}"), is_narrow)).collect();
    pair.tick();
    crowd.into_iter().for_each(|id| pair.other.close_subscription(id, &mut pair.outs[1]));
    pair.carry();
    pair
}

#[test]
fn leader_forgets_a_crowd_in_small_steps() {
    for (users, is_narrow) in [(100, false), (1_000, true), (10_000, false)] {
        let mut pair = after_crowd(users, is_narrow);
        let mut before = users + 1;
        while before > 1 {
            let left = pair.leader.delivery().interests();
            assert!((1..=1 + users / 256).contains(&(before - left)), "from {before} to {left} interests");
            before = left;
            pair.tick();
        }
        assert_eq!(pair.leader.delivery().interests(), 1);
    }
}

#[test]
fn new_interests_take_the_place_of_ended_ones_at_the_leader() {
    let mut pair = after_crowd(1_000, false);
    let before = pair.leader.delivery().interests();
    for user in 0..900 {
        open(&mut pair, format!("next.{user}"), false);
        assert_eq!(pair.leader.delivery().interests(), before);
    }
}

#[test]
fn late_withdrawal_spares_a_subscriber_that_has_returned() {
    let mut pair = after_crowd(100, false);
    open(&mut pair, "user.99".into(), false);
    (0..100).for_each(|_| pair.tick());
    assert_eq!(pair.leader.delivery().interests(), 2);
}

#[test]
fn pattern_is_withdrawn_before_the_keys_of_a_crowd() {
    let mut pair = after_crowd(100, false);
    let id = open(&mut pair, "orders.*".into(), false);
    pair.other.close_subscription(id, &mut pair.outs[1]);
    pair.tick();
    pair.push(vec![v1::Message { key: "orders.1".into(), ..v1::Message::default() }]);
    assert_eq!(pair.leader.delivery_stats().relayed_messages, 0);
    pair.push(vec![v1::Message { key: "stays".into(), ..v1::Message::default() }]);
    assert_eq!(pair.leader.delivery_stats().relayed_messages, 1);
}
