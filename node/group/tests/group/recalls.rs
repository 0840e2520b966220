//! Recalls of messages that wait inside a member.

use std::time::Duration;

use broky_group::{Held, Nack, Outbox, Room, STORE_INTERVAL};
use broky_proto::id::Offset;

use crate::coordinator::{A, B, Coordinator, VB, offsets};
use crate::store::clock;

const WAIT: Duration = Duration::from_millis(100);

fn recalled(out: &Outbox) -> Vec<u64> {
    out.recalls.iter().map(|(.., offset)| offset.0).collect()
}

/// A group in which A answers recalls, and holds this many messages of one key_partition.
fn holding(mode: &str, messages: usize) -> Coordinator {
    let mut coordinator = Coordinator::new(&[("mode", mode)]);
    coordinator.join(A, 1, 256).unwrap();
    coordinator.group.allow_recalls(A, &[]);
    assert_eq!(coordinator.push_many(messages, 300).assignments.len(), messages);
    coordinator
}

#[test]
fn key_partition_waits_for_the_answer_to_its_recall() {
    for mode in ["key_affinity", "exclusive"] {
        let mut coordinator = holding(mode, 3);
        coordinator.nack(A, 0, Nack::Now);
        let out = coordinator.flush();
        assert_eq!((recalled(&out), offsets(&out)), (vec![0, 1, 2], vec![]), "{mode}");
        coordinator.group.handle_kept(coordinator.session(A), VB, Offset(1));
        assert!(coordinator.group.handle_returned(coordinator.session(A), VB, Offset(2)));
        let again: Vec<_> = coordinator.flush().assignments.iter().map(|it| (it.offset.0, it.attempt)).collect();
        assert_eq!(again, [(0, 2), (2, 1)], "{mode}");
    }
}

#[test]
fn idle_member_gets_work_when_a_busy_one_holds_all_that_the_group_may_hand_out() {
    let mut coordinator = holding("round_robin", 10);
    coordinator.group.set_room(Room { outstanding_bytes: 1, ..Room::default() });
    coordinator.join(B, 1, 256).unwrap();
    assert_eq!(offsets(&coordinator.push_many(5, 300)), []);
    assert_eq!(recalled(&coordinator.wait(WAIT)), [5, 6, 7, 8, 9]);
}

#[test]
fn member_cannot_return_a_message_that_is_not_recalled() {
    let mut coordinator = holding("round_robin", 1);
    assert!(!coordinator.group.handle_returned(coordinator.session(A), VB, Offset(0)));
    assert_eq!(coordinator.group.holder(VB, Offset(0)), Some(A));
}

#[test]
fn idle_member_gets_half_of_the_messages_that_have_waited() {
    let mut coordinator = holding("round_robin", 4);
    coordinator.join(B, 1, 256).unwrap();
    assert_eq!(coordinator.wait(WAIT / 2).recalls, []);
    assert_eq!(recalled(&coordinator.wait(WAIT / 2)), [2, 3]);
    (2..4).for_each(|offset| assert!(coordinator.group.handle_returned(coordinator.session(A), VB, Offset(offset))));
    assert_eq!(coordinator.flush().assignments.iter().map(|it| it.member).collect::<Vec<_>>(), [B, B]);
}

#[test]
fn recall_does_not_share_a_response_with_its_message() {
    let mut coordinator = holding("round_robin", 2);
    coordinator.group.extend(coordinator.now, coordinator.session(A), VB, Offset(1));
    coordinator.join(B, 1, 256).unwrap();
    assert_eq!(coordinator.receiver(0), B);
    coordinator.wait(WAIT);
    coordinator.ack(B, 2);
    let out = coordinator.push(0);
    assert_eq!((out.assignments[0].member, recalled(&out)), (A, vec![]));
    assert_eq!(recalled(&coordinator.wait(WAIT)), [3]);
}

#[test]
fn redelivery_in_an_exclusive_group_does_not_overtake_a_saved_message() {
    let mut coordinator = Coordinator::new(&[("mode", "exclusive")]);
    coordinator.push(0);
    coordinator.save();
    coordinator.join(A, 1, 256).unwrap();
    assert_eq!(offsets(&coordinator.push(0)), [0, 1]);
    coordinator.group.handle_cursor(VB, broky_proto::id::Lineage(2), Offset(2));
    coordinator.wait(STORE_INTERVAL);
    coordinator.fail_over();
    coordinator.push(0);
    assert_eq!(coordinator.drain(), [0, 1]);
}

#[test]
fn only_message_of_a_member_is_recalled_while_it_works_on_one_that_it_has_lost() {
    let mut coordinator = holding("round_robin", 1);
    coordinator.join(B, 1, 256).unwrap();
    assert_eq!(coordinator.wait(Duration::from_secs(30)).assignments[0].member, B);
    coordinator.ack(B, 0);
    coordinator.group.extend(coordinator.now, coordinator.session(A), VB, Offset(0));
    assert_eq!(coordinator.receiver(0), A);
    assert_eq!(recalled(&coordinator.wait(WAIT)), [1]);
    assert!(coordinator.group.handle_returned(coordinator.session(A), VB, Offset(1)));
    assert_eq!(coordinator.flush().assignments[0].member, B);
}

#[test]
fn message_that_expires_inside_a_busy_member_frees_its_room() {
    for mode in ["round_robin", "key_affinity", "exclusive"] {
        let mut coordinator = holding(mode, 3);
        coordinator.group.set_expiry(VB, Offset(1), clock(coordinator.now).cluster_ns);
        assert_eq!(recalled(&coordinator.wait(WAIT)), [1], "{mode}");
        assert!(coordinator.group.handle_returned(coordinator.session(A), VB, Offset(1)));
        assert_eq!((coordinator.group.stats().expired, coordinator.group.backlog_bytes()), (1, 600), "{mode}");
        assert_eq!(offsets(&coordinator.push(0)), [3], "{mode}");
        coordinator.group.check_invariants();
    }
}

#[test]
fn message_that_expires_during_a_failover_is_recalled_after_its_claim() {
    let mut coordinator = holding("round_robin", 1);
    coordinator.save();
    coordinator.fail_over();
    coordinator.group.set_expiry(VB, Offset(0), i64::MIN);
    coordinator.flush();
    let held = [Held { vbucket: VB, offset: Offset(0), token: Default::default(), attempt: 1 }];
    coordinator.join_with(A, 1, 256, held.to_vec()).unwrap();
    coordinator.group.allow_recalls(A, &held);
    assert_eq!(recalled(&coordinator.flush()), [0]);
}

#[test]
fn claimed_message_that_fails_does_not_overtake_an_unclaimed_one() {
    for delay in [Duration::ZERO, WAIT] {
        let mut coordinator = holding("exclusive", 3);
        coordinator.save();
        coordinator.fail_over();
        let held = Held { vbucket: VB, offset: Offset(1), token: Default::default(), attempt: 1 };
        coordinator.join_with(A, 1, 256, vec![held]).unwrap();
        coordinator.nack(A, 1, Nack::After(delay));
        let delivered = [Duration::ZERO, WAIT].map(|time| offsets(&coordinator.wait(time)));
        assert_eq!(delivered.concat(), [0, 1, 2], "{delay:?}");
    }
}
