//! A new coordinator continues the group.

use broky_group::{Held, JoinError, MEMBERS_MAX, MemberId, REJOIN_MAX, Roster, STORE_INTERVAL};
use broky_proto::id::{Offset, Token};

use crate::coordinator::{A, B, Coordinator, VB};

fn held(offset: u64) -> Held {
    Held { vbucket: VB, offset: Offset(offset), token: Token(0), attempt: 1 }
}

/// A and B hold ten messages in turn. All of them are in the records of the new coordinator.
fn failed_over() -> Coordinator {
    let mut coordinator = Coordinator::with_two(&[]);
    (0..10).for_each(|_| drop(coordinator.push(0)));
    coordinator.ack(A, 0);
    coordinator.wait(STORE_INTERVAL);
    coordinator.fail_over();
    coordinator
}

#[test]
fn living_member_keeps_its_messages_and_those_of_a_dead_one_are_redelivered() {
    let mut coordinator = failed_over();
    coordinator.join_with(A, 1, 100, [2, 4, 6, 8].map(held).to_vec()).unwrap();
    assert!((1..10).all(|_| coordinator.push(0).assignments.is_empty()), "B may still hold its messages");
    let again: Vec<_> = coordinator.wait(REJOIN_MAX).assignments.iter().map(|a| (a.offset.0, a.attempt)).collect();
    assert_eq!(again, [(1, 2), (3, 2), (5, 2), (7, 2), (9, 2)]);
    [2, 4, 6, 8, 1, 3, 5, 7, 9].into_iter().for_each(|offset| coordinator.ack(A, offset));
    assert_eq!((coordinator.group.stats().acks, coordinator.group.stats().messages_held), (9, 0));
}

#[test]
fn deliveries_continue_as_soon_as_all_members_are_back() {
    let mut coordinator = failed_over();
    coordinator.join(A, 1, 100).unwrap();
    assert_eq!(coordinator.push(0).assignments, []);
    coordinator.group.leave(B);
    assert_eq!(coordinator.flush().assignments.len(), 1);
}

#[test]
fn message_that_is_settled_before_it_is_read_again_is_not_redelivered() {
    let mut coordinator = Coordinator::with_two(&[]);
    coordinator.wait(STORE_INTERVAL);
    coordinator.push(0);
    coordinator.fail_over();
    coordinator.join_with(A, 1, 100, vec![held(0)]).unwrap();
    coordinator.join(B, 1, 100).unwrap();
    coordinator.ack(A, 0);
    assert_eq!(coordinator.push(0).assignments, []);
    assert_eq!(coordinator.group.stats().messages_held, 0);
}

#[test]
fn settlement_is_stored_when_the_message_is_read_again() {
    let mut coordinator = Coordinator::with_two(&[]);
    coordinator.wait(STORE_INTERVAL);
    coordinator.push(0);
    coordinator.fail_over();
    coordinator.join_with(A, 1, 100, vec![held(0)]).unwrap();
    coordinator.join(B, 1, 100).unwrap();
    coordinator.ack(A, 0);
    coordinator.wait(STORE_INTERVAL);
    coordinator.push(0);
    coordinator.wait(STORE_INTERVAL);
    assert_eq!(coordinator.store.progress[&VB].floor(), Offset(1));
}

#[test]
fn evicted_message_is_lost_only_if_no_member_holds_it() {
    let mut coordinator = failed_over();
    coordinator.join_with(A, 1, 100, vec![held(2)]).unwrap();
    coordinator.join_with(B, 1, 100, vec![held(1), held(11)]).unwrap();
    // The records list 1 to 9 as unsettled. Of the 15 messages from 10 on, B holds one.
    coordinator.group.handle_gap(VB, Offset(1), Offset(25));
    assert_eq!(coordinator.group.stats().lost_messages, 7 + 14);
    coordinator.ack(A, 2);
    coordinator.group.leave(B);
    assert_eq!(coordinator.group.stats().lost_messages, 7 + 14 + 2);
    coordinator.group.check_invariants();
}

#[test]
fn exclusive_group_waits_for_its_member_after_a_failover() {
    let mut coordinator = Coordinator::new(&[("mode", "exclusive")]);
    coordinator.join(A, 1, 1).unwrap();
    coordinator.wait(STORE_INTERVAL);
    coordinator.fail_over();
    assert_eq!(coordinator.join(MemberId(9), 1, 1), Err(JoinError::InUse { holder: "member-1".to_owned() }));
    coordinator.wait(REJOIN_MAX);
    assert_eq!(coordinator.join(MemberId(9), 1, 1), Ok(()));
}

#[test]
fn awaited_members_count_towards_the_limit() {
    let mut coordinator = Coordinator::new(&[]);
    (0..MEMBERS_MAX as u64).for_each(|id| coordinator.join(MemberId(id), 1, 1).unwrap());
    coordinator.wait(STORE_INTERVAL);
    coordinator.fail_over();
    assert_eq!(coordinator.join(MemberId(u64::MAX), 1, 1), Err(JoinError::Full));
    assert_eq!(coordinator.join(A, 1, 1), Ok(()));
    coordinator.wait(STORE_INTERVAL);
    assert!(Roster::decode(&coordinator.store.roster.encode()).is_ok());
    coordinator.wait(REJOIN_MAX);
    assert_eq!(coordinator.join(MemberId(u64::MAX), 1, 1), Ok(()));
}

#[test]
fn roster_drops_an_awaited_member_that_times_out() {
    let mut coordinator = failed_over();
    coordinator.join(A, 1, 100).unwrap();
    coordinator.wait(STORE_INTERVAL);
    coordinator.wait(REJOIN_MAX);
    assert_eq!(coordinator.store.roster.members, [(A, "member-1".to_owned())]);
}

#[test]
fn roster_drops_an_awaited_member_that_leaves() {
    let mut coordinator = failed_over();
    coordinator.wait(STORE_INTERVAL);
    coordinator.group.leave(B);
    coordinator.wait(STORE_INTERVAL);
    assert_eq!(coordinator.store.roster.members, [(A, "member-1".to_owned())]);
}

#[test]
fn lease_keeps_its_end_at_the_next_coordinator() {
    let seconds = std::time::Duration::from_secs;
    // The lease ends at 120 s, because the taker extends it at 20 s.
    for (failover_s, end_s) in [(60, 120), (500, 505)] {
        let mut coordinator = Coordinator::new(&[("ack_deadline_ms", "100000")]);
        coordinator.poll(broky_group::ANONYMOUS, 0, 1);
        let lease = coordinator.push(0).taken[0].leases[0];
        coordinator.save();
        coordinator.wait(seconds(20) - coordinator.now.since(broky_proto::time::Timestamp(1)));
        assert!(coordinator.group.extend_lease(coordinator.now, broky_group::ANONYMOUS, lease));
        coordinator.flush();
        coordinator.now = coordinator.now.plus(seconds(failover_s - 20));
        coordinator.fail_over();
        coordinator.join(A, 1, 1).unwrap();
        assert_eq!(coordinator.wait(seconds(end_s - failover_s - 1)).assignments.len(), 0);
        assert_eq!(coordinator.wait(seconds(2)).assignments.len(), 1);
    }
}
