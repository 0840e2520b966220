//! Deadlines by progress, the failures that use an attempt, and the delays of nacks.

use std::collections::VecDeque;
use std::time::Duration;

use broky_group::*;
use broky_proto::id::Offset;

use crate::coordinator::{A, B, Coordinator, VB, offsets};

const MODES: [&str; 2] = ["round_robin", "key_affinity"];
const DEADLINE: Duration = Duration::from_secs(2);
const HOUR: Duration = Duration::from_secs(3_600);

/// A group with this many messages, each of its own key_partition.
fn with_messages(mode: &str, attempts_max: &str, messages: u32) -> Coordinator {
    let values =
        [("mode", mode), ("max_attempts", attempts_max), ("dead_letter_key", "dead"), ("ack_deadline_ms", "2000")];
    let mut coordinator = Coordinator::new(&values);
    (0..messages).for_each(|partition| drop(coordinator.push(partition)));
    coordinator
}

fn dead_letters(out: &Outbox) -> Vec<u64> {
    out.dead_letters.iter().map(|dead| dead.offset.0).collect()
}

/// Member A joins, receives messages, and dies. Returns their offsets.
fn die(coordinator: &mut Coordinator) -> Vec<u64> {
    coordinator.join(A, 1, 100).unwrap();
    let received = offsets(&coordinator.flush());
    coordinator.group.leave(A);
    received
}

#[test]
fn messages_do_not_time_out_inside_a_member_that_makes_progress() {
    let mut coordinator = with_messages("round_robin", "3", 100);
    coordinator.join(A, 1, u64::MAX).unwrap();
    assert_eq!(coordinator.flush().assignments.len(), 100);
    for offset in 0..100 {
        assert_eq!(coordinator.wait(Duration::from_millis(100)).assignments, []);
        coordinator.ack(A, offset);
    }
    assert_eq!((coordinator.group.stats().deliveries, coordinator.group.stats().acks), (100, 100));
}

#[test]
fn extension_of_a_message_covers_the_later_ones() {
    let mut coordinator = with_messages("round_robin", "3", 3);
    coordinator.join(A, 1, u64::MAX).unwrap();
    coordinator.flush();
    coordinator.wait(DEADLINE / 2);
    coordinator.group.extend(coordinator.now, coordinator.session(A), VB, Offset(1));
    assert_eq!(offsets(&coordinator.wait(DEADLINE / 2)), [0]);
    assert_eq!(offsets(&coordinator.wait(DEADLINE / 2)), [1, 2]);
}

#[test]
fn message_that_a_running_member_has_overtaken_uses_an_attempt_at_its_deadline() {
    let mut coordinator = with_messages("round_robin", "1", 3);
    coordinator.join(A, 1, 3).unwrap();
    coordinator.flush();
    coordinator.wait(DEADLINE * 3 / 4);
    coordinator.ack(A, 1);
    assert_eq!(dead_letters(&coordinator.wait(DEADLINE / 4)), [0]);
}

#[test]
fn message_of_two_deaths_is_delivered_alone() {
    for mode in MODES {
        let mut coordinator = with_messages(mode, "1", 3);
        assert_eq!([die(&mut coordinator).len(), die(&mut coordinator).len()], [3, 3], "{mode}");
        coordinator.push(3);
        coordinator.join(A, 1, 100).unwrap();
        let mut alone = Vec::new();
        while coordinator.group.stats().messages_held > 0 {
            let [offset] = offsets(&coordinator.flush())[..] else { panic!("{mode}: not one message after {alone:?}") };
            assert!(!alone.is_empty() || coordinator.group.stop() == Some(Stop::Suspect), "{mode}");
            coordinator.ack(A, offset);
            alone.push(offset);
        }
        alone.sort_unstable();
        assert_eq!(alone, [0, 1, 2, 3], "{mode}");
    }
}

#[test]
fn group_without_max_attempts_has_no_suspects() {
    let mut coordinator = with_messages("round_robin", "0", 3);
    assert!((0..5).all(|_| die(&mut coordinator).len() == 3));
}

#[test]
fn suspect_with_one_attempt_waits_for_a_member_without_messages() {
    let mut coordinator = with_messages("round_robin", "1", 3);
    coordinator.join(B, 1, 1).unwrap();
    coordinator.flush();
    (0..2).for_each(|_| drop(die(&mut coordinator)));
    coordinator.group.grant(B, 100);
    assert_eq!(coordinator.flush().assignments, []);
    coordinator.ack(B, 0);
    assert_eq!(offsets(&coordinator.flush()), [1]);
}

#[test]
fn one_deadly_message_among_a_thousand_is_the_only_dead_letter() {
    for (mode, fails_over) in MODES.into_iter().flat_map(|mode| [(mode, false), (mode, true)]) {
        let mut coordinator = with_messages(mode, "3", 1_000);
        let (mut processed, mut dead, mut deaths, mut queue) = (0, Vec::new(), 0, VecDeque::new());
        coordinator.save();
        coordinator.join(A, 1, 100).unwrap();
        while coordinator.group.stats().messages_held > 0 && deaths < 100 {
            let out = coordinator.flush();
            queue.extend(offsets(&out));
            dead.extend(dead_letters(&out));
            out.dead_letters.iter().for_each(|dead| coordinator.group.handle_dead_letter(VB, dead.offset));
            match queue.pop_front() {
                Some(500) => {
                    (deaths, queue) = (deaths + 1, VecDeque::new());
                    coordinator.group.leave(A);
                    if fails_over && deaths < 5 {
                        coordinator.save();
                        coordinator.fail_over();
                    }
                    coordinator.join(A, 1, 100).unwrap();
                }
                Some(offset) => {
                    processed += 1;
                    coordinator.ack(A, offset);
                    coordinator.group.grant(A, 1);
                }
                None => assert_eq!(coordinator.group.stats().messages_held, 0, "{mode}: the group is stuck"),
            }
        }
        assert_eq!((processed, dead, deaths), (999, vec![500], 5), "{mode}, with failovers: {fails_over}");
    }
}

#[test]
fn leaving_member_uses_an_attempt_only_for_its_one_begun_message() {
    for (begun, dead) in [(&[][..], &[][..]), (&[1], &[1]), (&[0, 1], &[])] {
        let mut coordinator = with_messages("round_robin", "1", 3);
        coordinator.join(A, 1, 100).unwrap();
        coordinator.flush();
        coordinator.group.leave_unstarted(A, &Vec::from_iter(begun.iter().map(|offset| (VB, Offset(*offset)))));
        coordinator.join(B, 1, 100).unwrap();
        let out = coordinator.flush();
        assert_eq!(dead_letters(&out), dead);
        assert!(out.assignments.iter().all(|it| it.attempt == 1 + u32::from(begun.contains(&it.offset.0))));
    }
}

#[test]
fn lost_connection_uses_no_attempt() {
    let mut coordinator = with_messages("round_robin", "1", 1);
    for _ in 0..5 {
        coordinator.join(A, 1, 100).unwrap();
        assert_eq!(offsets(&coordinator.flush()), [0]);
    }
}

#[test]
fn delay_and_failures_survive_failovers() {
    for (mode, is_saved) in MODES.into_iter().flat_map(|mode| [(mode, false), (mode, true)]) {
        let mut coordinator = with_messages(mode, "2", 1);
        coordinator.join(A, 1, 100).unwrap();
        coordinator.flush();
        coordinator.nack(A, 0, Nack::After(HOUR));
        let due = coordinator.now.plus(HOUR);
        for _ in 0..2 {
            if is_saved {
                coordinator.save();
            }
            assert_eq!(coordinator.wait(STORE_INTERVAL).assignments, []);
            coordinator.fail_over();
            assert_eq!(coordinator.next(), u64::from(is_saved));
            coordinator.join(A, 1, 100).unwrap();
            if !is_saved {
                assert_eq!(coordinator.push(0).assignments, []);
            }
        }
        assert_eq!(coordinator.wait(due.since(coordinator.now) - Duration::from_millis(1)).assignments, []);
        assert_eq!(coordinator.wait(Duration::from_millis(5)).assignments[0].attempt, 2);
        coordinator.nack(A, 0, Nack::Now);
        assert_eq!(dead_letters(&coordinator.flush()), [0], "{mode}, saved: {is_saved}");
    }
}

#[test]
fn late_acks_renew_the_deadlines_of_the_messages_that_wait_behind_them() {
    let mut coordinator = with_messages("round_robin", "3", 10);
    coordinator.join(A, 1, 10).unwrap();
    coordinator.flush();
    coordinator.join(B, 1, 10).unwrap();
    assert_eq!(coordinator.wait(DEADLINE).assignments.len(), 10);
    (0..10).for_each(|offset| coordinator.ack(B, offset));
    coordinator.ack(A, 0);
    coordinator.group.grant(A, 5);
    assert_eq!(coordinator.receiver(0), A);
    for offset in 1..10 {
        assert_eq!(coordinator.wait(DEADLINE / 2).assignments, []);
        coordinator.ack(A, offset);
    }
}

#[test]
fn stop_of_a_member_s_node_uses_no_attempt() {
    let mut coordinator = with_messages("round_robin", "1", 1);
    for attempt in 1..5 {
        coordinator.join(A, 1, 1).unwrap();
        assert_eq!(coordinator.flush().assignments[0].attempt, attempt);
        coordinator.group.disconnect(A);
    }
}

#[test]
fn only_member_that_hangs_makes_one_dead_letter() {
    let mut coordinator = with_messages("round_robin", "3", 10);
    coordinator.join(A, 1, u64::MAX).unwrap();
    coordinator.flush();
    let dead: Vec<_> = (0..200).flat_map(|_| dead_letters(&coordinator.wait(DEADLINE))).collect();
    assert_eq!(dead, [0]);
}

#[test]
fn delayed_nack_that_is_repeated_after_a_failover_uses_one_attempt() {
    let mut coordinator = with_messages("round_robin", "2", 1);
    coordinator.join(A, 1, 1).unwrap();
    coordinator.flush();
    coordinator.nack(A, 0, Nack::After(HOUR));
    coordinator.save();
    coordinator.fail_over();
    let held = Held { vbucket: VB, offset: Offset(0), token: Default::default(), attempt: 1 };
    coordinator.join_with(A, 1, 1, vec![held]).unwrap();
    coordinator.nack(A, 0, Nack::After(HOUR));
    assert_eq!(dead_letters(&coordinator.flush()), [0; 0]);
    assert_eq!(offsets(&coordinator.wait(HOUR)), [0]);
}

#[test]
fn death_of_a_hung_member_does_not_blame_its_next_message() {
    let mut coordinator = with_messages("round_robin", "1", 1);
    coordinator.join(A, 1, 256).unwrap();
    coordinator.flush();
    assert_eq!(dead_letters(&coordinator.wait(DEADLINE)), [0]);
    assert_eq!(coordinator.receiver(1), A);
    coordinator.group.leave(A);
    assert_eq!(coordinator.drain(), [1]);
}

#[test]
fn member_that_still_hangs_after_a_rejoin_makes_no_second_dead_letter() {
    let mut coordinator = with_messages("round_robin", "1", 1);
    coordinator.join(A, 1, 256).unwrap();
    coordinator.flush();
    assert_eq!(dead_letters(&coordinator.wait(DEADLINE)), [0]);
    let held = [Held { vbucket: VB, offset: Offset(0), token: Default::default(), attempt: 1 }];
    coordinator.join_with(A, 1, 256, held.to_vec()).unwrap();
    coordinator.group.allow_recalls(A, &held);
    let out = coordinator.push(1);
    assert_eq!((offsets(&out), out.recalls), (vec![1], vec![(A, VB, Offset(0))]));
    coordinator.group.handle_kept(coordinator.session(A), VB, Offset(0));
    assert_eq!(dead_letters(&coordinator.wait(DEADLINE)), [0; 0]);
}
