//! How a group divides messages among its members.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_group::{MEMBER_OUTSTANDING_MAX, MESSAGES_HELD_MAX, MemberId, Nack};

use crate::coordinator::{A, B, Coordinator};

const C: MemberId = MemberId(3);

/// Reads messages of different partitions and acknowledges each at once. Returns the number that each member received.
fn shares(coordinator: &mut Coordinator, messages: u32) -> BTreeMap<MemberId, u32> {
    let mut shares = BTreeMap::new();
    for partition in 0..messages {
        let assigned = coordinator.push(partition.wrapping_mul(0x9e37_79b9)).assignments.remove(0);
        *shares.entry(assigned.member).or_default() += 1;
        coordinator.ack(assigned.member, assigned.offset.0);
    }
    shares
}

/// The member of each of 1,000 partitions.
fn owners(coordinator: &mut Coordinator) -> Vec<MemberId> {
    let owner = |partition| {
        let assigned = coordinator.push(partition).assignments.remove(0);
        coordinator.ack(assigned.member, assigned.offset.0);
        assigned.member
    };
    (0..1_000).map(owner).collect()
}

#[test]
fn counts_of_equal_members_differ_by_at_most_one() {
    let mut coordinator = Coordinator::with_two(&[]);
    shares(&mut coordinator, 7);
    coordinator.join(C, 1, u64::MAX).unwrap();
    let mut counts = BTreeMap::from([(A, 0), (B, 0), (C, 0)]);
    for _ in 0..100 {
        *counts.entry(coordinator.receiver(0)).or_default() += 1;
        assert!(counts.values().max().unwrap() - counts.values().min().unwrap() <= 1, "{counts:?}");
    }
}

#[test]
fn member_that_paused_does_not_catch_up() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.join(A, 1, u64::MAX).unwrap();
    coordinator.join(B, 1, 1).unwrap();
    shares(&mut coordinator, 100);
    coordinator.group.grant(B, 1_000);
    assert_eq!(shares(&mut coordinator, 10), BTreeMap::from([(A, 5), (B, 5)]));
}

#[test]
fn shares_follow_the_weights_exactly() {
    let mut coordinator = Coordinator::new(&[]);
    for (member, weight) in [(A, 5), (B, 60), (C, 35)] {
        coordinator.join(member, weight, u64::MAX).unwrap();
    }
    let shares = shares(&mut coordinator, 100_000);
    for (member, expected) in [(A, 5_000), (B, 60_000), (C, 35_000)] {
        assert!(shares[&member].abs_diff(expected) <= 1, "{shares:?}");
    }
}

#[test]
fn light_member_waits_for_the_turn_of_a_busy_one() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.join(A, 5, 10_000).unwrap();
    coordinator.join(B, 95, 10).unwrap();
    let mut waiting = (0..10_000).flat_map(|partition| coordinator.push(partition).assignments).collect::<Vec<_>>();
    let mut received = BTreeMap::from([(A, 0), (B, 0)]);
    while !waiting.is_empty() {
        for assigned in waiting.drain(..) {
            *received.entry(assigned.member).or_default() += 1;
            coordinator.ack(assigned.member, assigned.offset.0);
            coordinator.group.grant(assigned.member, 1);
        }
        waiting = coordinator.wait(Duration::from_millis(1)).assignments;
    }
    assert_eq!(received, BTreeMap::from([(A, 500), (B, 9_500)]));
}

#[test]
fn shares_are_kept_when_each_message_takes_long() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.join(A, 5, 1).unwrap();
    coordinator.join(B, 95, 1).unwrap();
    let mut working = (0..1_000).flat_map(|partition| coordinator.push(partition).assignments).collect::<Vec<_>>();
    let mut received = BTreeMap::from([(A, 0), (B, 0)]);
    for _ in 0..500 {
        // Each member works on its message for two seconds.
        let next = coordinator.wait(Duration::from_secs(2)).assignments;
        for assigned in working.drain(..) {
            *received.entry(assigned.member).or_default() += 1;
            coordinator.ack(assigned.member, assigned.offset.0);
            coordinator.group.grant(assigned.member, 1);
        }
        working = next;
        working.extend(coordinator.flush().assignments);
    }
    assert!(received[&A] <= received[&B] / 15, "{received:?}");
}

#[test]
fn light_member_does_not_wait_for_one_that_hangs() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.join(A, 5, 10_000).unwrap();
    coordinator.join(B, 95, 10).unwrap();
    let assigned = (0..100).map(|partition| coordinator.push(partition).assignments.len()).sum::<usize>();
    assert!(assigned <= 11, "{assigned} messages, although it is the turn of the busy member");
    let timeout = coordinator.group.next_timeout().unwrap();
    let later = coordinator.wait(timeout.since(coordinator.now)).assignments;
    assert_eq!(later.len(), 100 - assigned);
    assert!(later.iter().all(|assigned| assigned.member == A));
}

#[test]
fn shares_of_many_partitions_follow_the_weights() {
    let mut coordinator = Coordinator::new(&[("mode", "key_affinity")]);
    for (member, weight) in [(A, 5), (B, 60), (C, 35)] {
        coordinator.join(member, weight, u64::MAX).unwrap();
    }
    let shares = shares(&mut coordinator, 100_000);
    for (member, expected) in [(A, 5_000), (B, 60_000), (C, 35_000)] {
        assert!(shares[&member].abs_diff(expected) <= 500, "{shares:?}");
    }
}

#[test]
fn partitions_stay_with_their_member_after_a_failover() {
    let mut coordinator = Coordinator::new(&[("mode", "key_affinity")]);
    coordinator.join(A, 5, u64::MAX).unwrap();
    coordinator.join(B, 95, u64::MAX).unwrap();
    let before = owners(&mut coordinator);
    coordinator.wait(broky_group::STORE_INTERVAL);
    coordinator.fail_over();
    coordinator.join(B, 95, u64::MAX).unwrap();
    coordinator.join(A, 5, u64::MAX).unwrap();
    assert_eq!(owners(&mut coordinator), before);
}

#[test]
fn partitions_move_only_to_a_new_member_or_from_a_former_one() {
    let mut coordinator = Coordinator::with_two(&[("mode", "key_affinity")]);
    let two = owners(&mut coordinator);
    coordinator.join(C, 1, u64::MAX).unwrap();
    let three = owners(&mut coordinator);
    assert!(two.iter().zip(&three).all(|(before, after)| before == after || *after == C));
    assert!(three.iter().filter(|owner| **owner == C).count().abs_diff(333) < 50);
    coordinator.group.leave(C);
    assert_eq!(owners(&mut coordinator), two);
}

#[test]
fn partition_moves_after_its_outstanding_messages_are_settled() {
    let mut coordinator = Coordinator::new(&[("mode", "key_affinity")]);
    coordinator.join(A, 1, 1).unwrap();
    let partition = 7;
    assert_eq!(coordinator.receiver(partition), A);
    // The new member has nearly all the weight, so the partition belongs to it. A has no credit left.
    coordinator.join(B, 10_000, u64::MAX).unwrap();
    assert_eq!(coordinator.push(partition).assignments, []);
    coordinator.ack(A, 0);
    assert_eq!(coordinator.flush().assignments[0].member, B);
}

#[test]
fn failed_message_blocks_only_its_own_partition() {
    let mut coordinator = Coordinator::new(&[("mode", "key_affinity")]);
    coordinator.join(A, 1, u64::MAX).unwrap();
    coordinator.push(1);
    coordinator.nack(A, 0, Nack::After(std::time::Duration::from_secs(1)));
    assert_eq!(coordinator.push(1).assignments, []);
    assert_eq!(coordinator.receiver(2), A);
    let again = coordinator.wait(std::time::Duration::from_secs(1));
    assert_eq!(again.assignments.iter().map(|assigned| assigned.offset.0).collect::<Vec<_>>(), [0]);
    coordinator.ack(A, 0);
    assert_eq!(coordinator.flush().assignments[0].offset.0, 1);
}

#[test]
fn stuck_partition_leaves_credit_for_the_others() {
    let mut coordinator = Coordinator::new(&[("mode", "key_affinity")]);
    coordinator.join(A, 1, 32).unwrap();
    let held: usize = (0..100).map(|_| coordinator.push(1).assignments.len()).sum();
    assert_eq!((held, coordinator.push(2).assignments.len()), (4, 1));
    coordinator.ack(A, 0);
    assert_eq!(coordinator.flush().assignments[0].offset.0, 4);
    // The next coordinator treats the waiting messages as retries, because a member has received a later one.
    coordinator.wait(broky_group::STORE_INTERVAL);
    coordinator.fail_over();
    coordinator.join(A, 1, 32).unwrap();
    let held: usize = (1..100).map(|_| coordinator.push(1).assignments.len()).sum();
    assert_eq!((held, coordinator.push(2).assignments.len()), (8, 1));
}

#[test]
fn blocked_partition_does_not_stop_the_group() {
    let mut coordinator = Coordinator::new(&[("mode", "key_affinity")]);
    coordinator.join(A, 1, u64::MAX).unwrap();
    coordinator.push(0);
    coordinator.nack(A, 0, Nack::After(Duration::from_secs(10)));
    let end = 3 * MESSAGES_HELD_MAX as u64;
    for offset in 1..end {
        assert!(coordinator.group.wants_more());
        let is_free = offset % 2 == 1;
        assert_eq!(coordinator.push(is_free.into()).assignments.len(), usize::from(is_free), "offset {offset}");
        coordinator.ack(A, offset);
    }
    (0..3).for_each(|_| drop(coordinator.wait(broky_group::SAVE_PERIOD)));
    coordinator.fail_over();
    assert_eq!(coordinator.next(), end);
    coordinator.join(A, 1, u64::MAX).unwrap();
    let mut received = Vec::new();
    while let assignments = coordinator.wait(Duration::from_secs(10)).assignments
        && !assignments.is_empty()
    {
        assignments.iter().for_each(|assigned| coordinator.ack(A, assigned.offset.0));
        received.extend(assignments.iter().map(|assigned| assigned.offset.0));
    }
    assert!(received.into_iter().eq((0..end).step_by(2)), "each blocked message once, in order");
}

#[test]
fn member_holds_a_bounded_number_of_messages() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.join(A, 1, u64::MAX).unwrap();
    let received: usize = (0..MEMBER_OUTSTANDING_MAX + 10).map(|_| coordinator.push(0).assignments.len()).sum();
    assert_eq!(received, MEMBER_OUTSTANDING_MAX);
    coordinator.ack(A, 0);
    assert_eq!(coordinator.flush().assignments.len(), 1);
}

#[test]
fn member_without_credit_loses_its_partitions_until_it_grants_credit() {
    let mut coordinator = Coordinator::new(&[("mode", "key_affinity")]);
    coordinator.join(A, 10_000, 1).unwrap();
    coordinator.join(B, 1, 100).unwrap();
    assert_eq!(coordinator.receiver(7), A);
    coordinator.ack(A, 0);
    assert!(coordinator.push(7).assignments.is_empty());
    assert!((0..29).all(|_| coordinator.wait(Duration::from_secs(1)).assignments.is_empty()));
    assert_eq!(coordinator.group.next_timeout(), Some(coordinator.now.plus(Duration::from_secs(1))));
    assert_eq!(coordinator.wait(Duration::from_secs(1)).assignments[0].member, B);
    coordinator.ack(B, 1);
    coordinator.group.grant(A, 1);
    assert_eq!(coordinator.receiver(7), A);
}
