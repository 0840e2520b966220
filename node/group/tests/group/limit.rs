//! A backlog at its limit.

use std::time::Duration;

use broky_group::*;
use broky_proto::id::Offset;

use crate::coordinator::{A, Coordinator, VB, body, offsets};
use crate::store::clock;

/// The backlog has room for 100 messages of this size.
const COST: usize = 1_000;
const LIMIT: (&str, &str) = ("backlog_max", "100000");

fn gap(from: u64, to: u64, messages: u64) -> Gap {
    Gap { from: Offset(from), to: Offset(to), messages }
}

/// The gap that a new member receives.
fn notice(coordinator: &mut Coordinator) -> Option<Gap> {
    coordinator.join(A, 1, 0).unwrap();
    coordinator.flush().gaps.pop().map(|(_, _, gap)| gap)
}

#[test]
fn backlog_at_its_limit_loses_nothing() {
    let mut coordinator = Coordinator::new(&[LIMIT]);
    coordinator.push_many(100, COST);
    assert_eq!((coordinator.group.backlog_bytes(), coordinator.group.free_bytes()), (100_000, 0));
    assert_eq!((notice(&mut coordinator), coordinator.group.wants_more()), (None, true));
}

#[test]
fn full_backlog_drops_its_oldest_messages_and_counts_only_those() {
    let mut coordinator = Coordinator::new(&[LIMIT]);
    // Only each third offset matches the group.
    for offset in (0..130).map(|number| Offset(3 * number)) {
        let (token, stored_at, body) = (Default::default(), clock(coordinator.now).unix_ns, body(0, COST));
        coordinator.group.handle_message(Incoming { has_terms: false, vbucket: VB, offset, token, stored_at, body });
        coordinator.wait(Duration::from_millis(10));
    }
    assert_eq!((coordinator.group.stats().dropped, coordinator.group.stats().lost_messages), (30, 30));
    coordinator.save();
    coordinator.fail_over();
    assert_eq!(notice(&mut coordinator), Some(gap(0, 3 * 29 + 1, 30)));
    assert!(coordinator.drain().into_iter().eq((30..130).map(|number| 3 * number)));
}

#[test]
fn full_backlog_keeps_the_messages_that_members_hold() {
    let mut coordinator = Coordinator::new(&[LIMIT]);
    coordinator.join(A, 1, 5).unwrap();
    assert_eq!(coordinator.push_many(103, COST).gaps, [(A, VB, gap(5, 8, 3))]);
    (0..5).for_each(|offset| coordinator.ack(A, offset));
    assert_eq!(coordinator.group.stats().acks, 5);
}

#[test]
fn message_above_the_limit_displaces_no_other() {
    let mut coordinator = Coordinator::new(&[LIMIT]);
    coordinator.push_many(2, COST);
    coordinator.push_many(1, 100_001);
    coordinator.push_many(1, COST);
    assert_eq!((notice(&mut coordinator), coordinator.group.stats().oversized), (Some(gap(2, 3, 1)), 1));
    assert_eq!(coordinator.drain(), [0, 1, 3]);
}

#[test]
fn lower_limit_costs_no_message_by_itself() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.push_many(100, COST);
    coordinator.group.set_room(Room { backlog_bytes: 10 * COST, ..Room::default() });
    coordinator.save();
    assert_eq!(coordinator.group.stats().messages_held, 100);
    coordinator.push_many(2, COST);
    assert_eq!((notice(&mut coordinator), coordinator.group.stats().messages_held), (Some(gap(0, 2, 2)), 100));
}

#[test]
fn history_waits_in_the_log_while_the_backlog_is_full() {
    let mut coordinator = Coordinator::new(&[LIMIT, ("start", "earliest")]);
    let mut received = Vec::new();
    while coordinator.next() < 1_050 {
        while coordinator.group.wants_more() {
            (0..7).for_each(|_| coordinator.read(0, body(0, COST), 1));
            coordinator.flush();
        }
        assert_eq!((coordinator.group.stop(), coordinator.group.stats().messages_held), (Some(Stop::Backlog), 105));
        received.extend(coordinator.drain());
        coordinator.group.leave(A);
    }
    assert!(received.into_iter().eq(0..1_050));
    // After the history, the limit drops messages again.
    coordinator.push_many(101, COST);
    assert_eq!((coordinator.group.stats().dropped, coordinator.group.wants_more()), (1, true));
}

#[test]
fn rejecting_group_has_the_free_bytes_of_its_backlog() {
    let mut coordinator = Coordinator::new(&[LIMIT, ("when_full", "reject")]);
    coordinator.push_many(30, COST);
    assert_eq!(coordinator.group.free_bytes(), 70 * COST);
    coordinator.drain();
    assert_eq!(coordinator.group.free_bytes(), 100 * COST);
}

#[test]
fn rejecting_group_drops_nothing_and_stops_reading_after_a_margin() {
    let mut coordinator = Coordinator::new(&[LIMIT, ("when_full", "reject")]);
    let pushed =
        (0..10_000).take_while(|_| coordinator.push_many(1, COST).gaps.is_empty() && coordinator.group.wants_more());
    let pushed = pushed.count() + 1;
    assert_eq!(pushed, (150_000_usize + (4 << 20)).div_ceil(COST));
    assert_eq!((coordinator.group.stop(), coordinator.group.free_bytes()), (Some(Stop::Backlog), 0));
    assert_eq!((coordinator.drain().len(), coordinator.group.wants_more()), (pushed, true));
}

#[test]
fn members_hold_a_bounded_number_of_bytes() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.group.set_room(Room { outstanding_bytes: 2_000, ..Room::default() });
    coordinator.join(A, 1, u64::MAX).unwrap();
    assert_eq!(offsets(&coordinator.push_many(10, COST)), [0, 1, 2]);
    assert_eq!(coordinator.group.stop(), Some(Stop::Outstanding));
    coordinator.ack(A, 0);
    assert_eq!(offsets(&coordinator.flush()), [3]);
}

#[test]
fn members_and_uncommitted_dead_letters_take_no_more_than_the_limit() {
    let mut coordinator = Coordinator::new(&[LIMIT, ("dead_letter_key", "dead")]);
    coordinator.join(A, 1, u64::MAX).unwrap();
    let mut assigned = Vec::new();
    for _ in 0..300 {
        assigned.extend(offsets(&coordinator.push_many(1, COST)));
        if let Some(offset) = assigned.last().filter(|offset| *offset % 2 == 0) {
            coordinator.nack(A, *offset, Nack::DeadLetter);
        }
    }
    assert_eq!((assigned.len(), coordinator.group.backlog_bytes()), (100, 100_000));
}

#[test]
fn history_that_is_read_no_longer_pauses_the_group() {
    for when_full in ["drop_oldest", "reject"] {
        let mut coordinator = Coordinator::new(&[LIMIT, ("when_full", when_full)]);
        (0..90).for_each(|_| coordinator.read(0, body(0, COST), 1));
        coordinator.flush();
        if when_full == "drop_oldest" {
            coordinator.wait(Duration::from_secs(1));
        }
        coordinator.push_many(12, COST);
        assert!(coordinator.group.wants_more(), "{when_full}");
    }
}

#[test]
fn update_of_the_patterns_saves_the_waiting_messages() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.push_many(3, COST);
    coordinator.group.update(Options::default().reading(vec!["other".into()], Vec::new())).unwrap();
    assert!(!coordinator.flush().saved.is_empty());
}

#[test]
fn expired_message_makes_room_first_while_a_new_coordinator_waits_for_members() {
    let mut coordinator = Coordinator::new(&[("backlog_max", "65536")]);
    coordinator.join(A, 1, 0).unwrap();
    coordinator.save();
    coordinator.fail_over();
    coordinator.push_many(2, 30_000);
    coordinator.group.set_expiry(VB, Offset(1), i64::MIN);
    coordinator.push_many(1, 30_000);
    assert_eq!(coordinator.drain(), [0, 2]);
}

#[test]
fn full_share_drops_dead_letters_only_for_arrivals_of_history() {
    let mut coordinator = Coordinator::new(&[("start", "earliest")]);
    coordinator.join(A, 1, 20).unwrap();
    let fail = |coordinator: &mut Coordinator, offset| {
        coordinator.read(0, body(0, COST), 1);
        coordinator.flush();
        coordinator.nack(A, offset, Nack::DeadLetter);
        coordinator.flush();
    };
    (0..10).for_each(|offset| fail(&mut coordinator, offset));
    coordinator.group.set_room(Room { backlog_bytes: 0, is_short: true, is_in_share: true, ..Room::default() });
    coordinator.flush();
    assert_eq!(coordinator.group.stats().dropped, 0);
    fail(&mut coordinator, 10);
    assert_eq!(coordinator.group.stats().dropped, 1);
    assert!(!coordinator.group.wants_more());
}
