//! Updates of a group's options, and seeks.

use std::time::Duration;

use broky_group::*;
use broky_proto::id::{Lineage, Offset};

use crate::coordinator::{A, B, Coordinator, VB, body, offsets};
use crate::store::{batch, clock};

const SECOND: Duration = Duration::from_secs(1);

fn stated(values: &[(&str, &str)]) -> Stated {
    Stated::parse(values.iter().copied()).unwrap()
}

fn update(coordinator: &mut Coordinator, values: &[(&str, &str)]) -> Result<(), UpdateError> {
    coordinator.group.update(coordinator.group.options().with(&stated(values)).unwrap())
}

fn join_stating(coordinator: &mut Coordinator, id: MemberId, values: &[(&str, &str)]) -> Result<(), JoinError> {
    let (name, options) = (String::new(), stated(values));
    let join = Join { id, name, weight: 1, credit: 1, options, held: Vec::new(), confirms_gaps: true };
    coordinator.group.join(coordinator.now, join)
}

/// The log has the messages 0 to 9. Each was stored as many seconds after the group's creation as its offset says.
fn time_of(offset: u64) -> i64 {
    clock(broky_proto::time::Timestamp(1 + offset * 1_000_000_000)).unix_ns
}

fn read_to_the_end(coordinator: &mut Coordinator) {
    (coordinator.next()..10).for_each(|offset| coordinator.read(0, body(offset, 200), time_of(offset)));
}

/// A group that has settled the messages 0 and 1, and has saved the others.
fn with_backlog() -> Coordinator {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.wait(10 * SECOND);
    read_to_the_end(&mut coordinator);
    coordinator.join(A, 1, 3).unwrap();
    coordinator.flush();
    (0..2).for_each(|offset| coordinator.ack(A, offset));
    coordinator.save();
    coordinator
}

fn seek(coordinator: &mut Coordinator, next: u64, keeps_from: Option<i64>) {
    coordinator.group.seek(Seek { positions: [(VB, (Lineage(1), Offset(next)))].into(), keeps_from });
    coordinator.group.check_invariants();
    coordinator.subscribe();
}

#[test]
fn member_accepts_the_options_that_it_does_not_state_and_any_start() {
    let mut coordinator = Coordinator::new(&[("start", "earliest"), ("ack_deadline_ms", "500")]);
    assert_eq!(join_stating(&mut coordinator, A, &[]), Ok(()));
    assert_eq!(join_stating(&mut coordinator, B, &[("start", "live")]), Ok(()));
}

#[test]
fn new_deadline_applies_to_held_messages_and_survives_a_failover() {
    let mut coordinator = Coordinator::with_two(&[]);
    coordinator.push(0);
    update(&mut coordinator, &[("ack_deadline_ms", "1000")]).unwrap();
    assert_eq!(offsets(&coordinator.wait(SECOND)), [0]);
    let options = coordinator.group.options().clone();
    coordinator.fail_over();
    assert_eq!((coordinator.group.options(), coordinator.group.timeline().updates), (&options, 1));
}

#[test]
fn only_known_members_may_state_the_options_from_before_an_update() {
    let old = [("ack_deadline_ms", "500")];
    let mut coordinator = Coordinator::new(&old);
    join_stating(&mut coordinator, A, &old).unwrap();
    update(&mut coordinator, &[("ack_deadline_ms", "600")]).unwrap();
    coordinator.group.leave(A);
    assert_eq!(join_stating(&mut coordinator, A, &old), Ok(()));
    assert!(matches!(join_stating(&mut coordinator, B, &old), Err(JoinError::Options(_))));
}

#[test]
fn mode_changes_with_a_backlog_when_no_member_runs() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.join(A, 1, 2).unwrap();
    [1, 2, 1, 2, 1].into_iter().for_each(|partition| drop(coordinator.push(partition)));
    coordinator.nack(A, 0, Nack::After(10 * SECOND));
    coordinator.save();
    let refused = update(&mut coordinator, &[("mode", "key_affinity")]).unwrap_err();
    assert_eq!(refused.to_string(), "`mode` cannot change while the group has members; stop them first: member-1");
    coordinator.group.leave(A);
    update(&mut coordinator, &[("mode", "key_affinity")]).unwrap();
    assert_eq!(coordinator.drain(), [1, 3], "the delayed message blocks its key_partition");
    coordinator.group.leave(A);
    update(&mut coordinator, &[("mode", "round_robin")]).unwrap();
    assert_eq!(coordinator.drain(), [2, 4]);
    assert_eq!(offsets(&coordinator.wait(10 * SECOND)), [0]);
}

#[test]
fn key_partitions_cannot_change() {
    let mut coordinator = Coordinator::new(&[]);
    let options = coordinator.group.options().clone().reading(Vec::new(), vec!["p".into()]);
    assert_eq!(coordinator.group.update(options), Err(UpdateError::KeyPartitions));
}

#[test]
fn dead_letter_key_stays_while_it_is_needed() {
    let mut coordinator = Coordinator::new(&[("dead_letter_key", "dead")]);
    coordinator.join(A, 1, 1).unwrap();
    coordinator.push(0);
    coordinator.nack(A, 0, Nack::DeadLetter);
    coordinator.flush();
    let remove = |coordinator: &mut Coordinator| update(coordinator, &[("dead_letter_key", "")]);
    assert!(matches!(remove(&mut coordinator), Err(UpdateError::InUse { .. })));
    coordinator.group.leave(A);
    assert_eq!(remove(&mut coordinator), Err(UpdateError::DeadLetters));
    coordinator.group.handle_dead_letter(VB, Offset(0));
    assert_eq!(remove(&mut coordinator), Ok(()));
}

#[test]
fn seek_selects_the_same_messages_with_and_without_a_failover() {
    // The first offset in the log or its end, the time of the seek, and the expected messages.
    let cases = [
        (10, None, 10..10),
        (0, Some(0), 0..10),
        (5, Some(0), 2..10),
        (0, Some(time_of(1)), 1..10),
        (0, Some(time_of(7)), 7..10),
        (6, Some(time_of(4)), 4..10),
    ];
    for ((next, keeps_from, expected), fails_over) in cases.iter().flat_map(|case| [(case, false), (case, true)]) {
        let mut coordinator = with_backlog();
        seek(&mut coordinator, *next, *keeps_from);
        if fails_over {
            coordinator.save();
            coordinator.fail_over();
        }
        read_to_the_end(&mut coordinator);
        assert_eq!(coordinator.drain(), Vec::from_iter(expected.clone()), "{next}, {keeps_from:?}, {fails_over}");
        coordinator.save();
        assert_eq!((coordinator.group.stats().lost_messages, coordinator.store.backlog.len()), (0, 0));
    }
}

#[test]
fn any_part_of_a_seek_keeps_the_messages_that_both_positions_need() {
    for committed in 0..5 {
        let mut coordinator = with_backlog();
        seek(&mut coordinator, 5, Some(time_of(4)));
        let mut out = Outbox::default();
        coordinator.group.flush(coordinator.now.plus(STORE_INTERVAL), &mut out);
        batch(&out).into_iter().take(committed).for_each(|record| coordinator.store.commit(record));
        coordinator.fail_over();
        read_to_the_end(&mut coordinator);
        let received = coordinator.drain();
        assert!(received == Vec::from_iter(2..10) || received == Vec::from_iter(4..10), "{committed}: {received:?}");
    }
}

#[test]
fn exclusive_group_keeps_its_member_through_a_seek() {
    let mut coordinator = Coordinator::new(&[("mode", "exclusive")]);
    coordinator.join(A, 1, 1).unwrap();
    seek(&mut coordinator, 0, None);
    assert!(matches!(coordinator.join(B, 1, 1), Err(JoinError::InUse { .. })));
    coordinator.join(A, 1, 1).unwrap();
    assert_eq!(coordinator.receiver(0), A);
}
