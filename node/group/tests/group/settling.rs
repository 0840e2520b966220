//! Deadlines, redeliveries, dead letters and progress.

use std::time::Duration;

use broky_group::{CURSORS_WAIT, DeadReason, Nack, STORE_INTERVAL};
use broky_proto::id::{Lineage, Offset};

use crate::coordinator::{A, B, Coordinator, VB, body};

const DEADLINE: Duration = Duration::from_secs(30);
const DEAD_LETTERS: [(&str, &str); 2] = [("max_attempts", "2"), ("dead_letter_key", "dead")];

#[test]
fn message_goes_to_another_member_after_its_deadline() {
    let mut coordinator = Coordinator::with_two(&[]);
    assert_eq!(coordinator.receiver(0), A);
    assert_eq!(coordinator.wait(DEADLINE - Duration::from_nanos(1)).assignments, []);
    let again = coordinator.wait(Duration::from_nanos(1)).assignments.remove(0);
    assert_eq!((again.member, again.offset, again.attempt), (B, Offset(0), 2));
}

#[test]
fn extended_message_stays_with_its_member() {
    let mut coordinator = Coordinator::with_two(&[]);
    coordinator.push(0);
    coordinator.wait(DEADLINE / 2);
    coordinator.group.extend(coordinator.now, coordinator.session(A), VB, Offset(0));
    assert_eq!(coordinator.wait(DEADLINE / 2).assignments, []);
    assert_eq!(coordinator.wait(DEADLINE / 2).assignments.len(), 1);
}

#[test]
fn expired_message_is_settled_and_uses_no_credit() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.join(A, 1, 1).unwrap();
    coordinator.read(0, body(0, 300), 0);
    coordinator.group.set_expiry(VB, Offset(0), 1);
    assert_eq!(coordinator.flush().assignments, []);
    assert_eq!((coordinator.group.stats().expired, coordinator.group.stats().deliveries), (1, 0));
    assert_eq!(coordinator.receiver(0), A);
}

#[test]
fn ack_to_settles_only_the_messages_of_its_sender() {
    let mut coordinator = Coordinator::with_two(&[]);
    (0..10).for_each(|_| drop(coordinator.push(0)));
    coordinator.group.ack_to(coordinator.now, coordinator.session(A), VB, Offset(6));
    assert_eq!((coordinator.group.stats().acks, coordinator.group.stats().messages_held), (4, 6));
}

#[test]
fn dead_letter_is_committed_before_the_message_is_settled() {
    let mut coordinator = Coordinator::with_two(&DEAD_LETTERS);
    coordinator.push(0);
    coordinator.nack(A, 0, Nack::Now);
    assert_eq!(coordinator.flush().assignments[0].member, B);
    coordinator.nack(B, 0, Nack::Now);
    let dead = coordinator.wait(STORE_INTERVAL).dead_letters.remove(0);
    assert_eq!((dead.offset, dead.attempts, dead.reason), (Offset(0), 2, DeadReason::Attempts));
    assert_eq!(coordinator.store.progress[&VB].floor(), Offset(0));
    coordinator.group.handle_dead_letter(VB, Offset(0));
    coordinator.wait(STORE_INTERVAL);
    assert_eq!(coordinator.store.progress[&VB].floor(), Offset(1));
}

#[test]
fn idle_group_stores_a_settlement_at_once_and_a_busy_one_in_batches() {
    let mut coordinator = Coordinator::with_two(&[]);
    coordinator.push(0);
    coordinator.wait(STORE_INTERVAL);
    coordinator.ack(A, 0);
    assert_eq!(coordinator.flush().progress.len(), 1);
    coordinator.push(0);
    coordinator.ack(B, 1);
    assert_eq!(coordinator.flush().progress, []);
    assert_eq!(coordinator.group.next_timeout(), Some(coordinator.now.plus(STORE_INTERVAL)));
    assert_eq!(coordinator.wait(STORE_INTERVAL).progress[0].1.floor(), Offset(2));
    assert_eq!(coordinator.store.progress[&VB].floor(), Offset(2));
}

#[test]
fn cursor_is_stored_only_when_it_advances() {
    let mut coordinator = Coordinator::with_two(&[]);
    let records = |offset| {
        coordinator.group.handle_cursor(VB, Lineage(1), Offset(offset));
        coordinator.flush().progress.len() + coordinator.wait(CURSORS_WAIT).progress.len()
    };
    assert_eq!([0, 0, 1, 1, 7].map(records), [1, 0, 1, 0, 1]);
}

#[test]
fn gap_without_members_is_reported_to_the_next_one() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.group.handle_gap(VB, Offset(0), Offset(10));
    coordinator.group.handle_gap(VB, Offset(15), Offset(20));
    assert_eq!(coordinator.flush().gaps, []);
    coordinator.wait(STORE_INTERVAL);
    coordinator.fail_over();
    coordinator.join(A, 1, 0).unwrap();
    let (member, vbucket, gap) = coordinator.flush().gaps.remove(0);
    assert_eq!((member, vbucket, gap.from, gap.to, gap.messages), (A, VB, Offset(0), Offset(20), 15));
    assert_eq!(coordinator.flush().gaps, []);
}

#[test]
fn silent_member_gets_messages_after_it_acks_a_message_that_another_member_settled() {
    let mut coordinator = Coordinator::with_two(&[("ack_deadline_ms", "100")]);
    assert_eq!(coordinator.receiver(0), A);
    assert_eq!(coordinator.wait(Duration::from_millis(100)).assignments[0].member, B);
    coordinator.ack(B, 0);
    coordinator.ack(A, 0);
    assert_eq!([coordinator.receiver(0), coordinator.receiver(0)], [A, B]);
}
