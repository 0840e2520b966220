//! Fair groups: the turns of key_partitions, and their limit.

use std::time::Duration;

use broky_group::*;
use broky_proto::id::{Offset, Token};
use broky_proto::v1::Message;
use prost::Message as _;

use crate::coordinator::{A, B, Coordinator, VB, offsets, options};
use crate::workers::Worker;

/// A group with one job for each entry of `partitions`.
fn queue_of(fair: &str, partitions: &[u32]) -> Coordinator {
    let mut queue = Coordinator::new(&[("fair", fair), ("max_attempts", "20")]);
    add(&mut queue, partitions);
    queue
}

/// Runs a test for members with a stream, and for takers.
fn each_kind(fair: &str, partitions: &[u32], test: impl Fn(&mut Coordinator, bool)) {
    [false, true].into_iter().for_each(|is_taker| test(&mut queue_of(fair, partitions), is_taker));
}

fn add(queue: &mut Coordinator, partitions: &[u32]) {
    partitions.iter().for_each(|partition| queue.read(*partition, "body".into(), 0));
}

fn held(offset: u64, partition: u32) -> Held {
    Held { vbucket: VB, offset: Offset(offset), token: Token(partition), attempt: 1 }
}

fn set_fair(queue: &mut Coordinator, fair: &str) {
    queue.group.update(options(&[("fair", fair)])).unwrap();
    queue.group.check_invariants();
}

#[test]
fn partitions_take_turns() {
    assert_eq!(queue_of("true", &[0, 0, 0, 0, 1, 1, 2]).drain(), [0, 4, 6, 1, 5, 2, 3]);
}

#[test]
fn lone_tenant_uses_all_handlers_and_yields_the_next_one() {
    each_kind("true", &[0; 1_000], |queue, is_taker| {
        queue.save();
        let mut worker = Worker::start(queue, A, is_taker, 3);
        add(queue, &[1]);
        worker.finish(queue, 0);
        worker.fill(queue);
        assert_eq!(worker.offsets(), [1, 2, 1_000]);
    });
}

#[test]
fn new_partitions_do_not_starve_an_old_one() {
    let queue = &mut queue_of("true", &[0; 10]);
    let mut worker = Worker::start(queue, A, false, 1);
    for partition in 1..3 {
        add(queue, &[partition]);
        worker.finish_all(queue);
    }
    assert_eq!(worker.offsets(), [1]);
}

#[test]
fn limit_counts_streams_and_takers_together() {
    each_kind("3", &[0, 0, 0, 0, 0], |queue, is_taker| {
        let mut first = Worker::start(queue, A, is_taker, 2);
        add(queue, &[1]);
        assert_eq!(Worker::start(queue, B, !is_taker, 2).offsets(), [2, 5]);
        assert!(Worker::start(queue, MemberId(3), true, 9).offsets().is_empty());
        first.finish_all(queue);
        assert_eq!(first.offsets(), [3, 4]);
    });
}

#[test]
fn job_that_waits_for_its_retry_takes_no_place() {
    let queue = &mut queue_of("1", &[0, 0, 0]);
    Worker::start(queue, A, false, 9);
    queue.nack(A, 0, Nack::After(Duration::from_secs(1)));
    assert_eq!(offsets(&queue.flush()), [1]);
    assert_eq!(queue.wait(Duration::from_secs(1)).assignments, []);
    queue.ack(A, 1);
    assert_eq!(offsets(&queue.flush()), [0]);
}

#[test]
fn priority_precedes_the_turns_within_the_limit() {
    let queue = &mut queue_of("2", &[0, 1]);
    let mut body = Vec::new();
    prost::encoding::bytes::encode(1, &Message { priority: 5, ..Message::default() }.encode_to_vec(), &mut body);
    for offset in (2..5).map(Offset) {
        let body = body.clone().into();
        queue.group.handle_message(Incoming {
            vbucket: VB,
            offset,
            token: Token(0),
            stored_at: 0,
            body,
            has_terms: true,
        });
    }
    assert_eq!(queue.drain(), [2, 3, 1, 4, 0]);
}

#[test]
fn suspects_stay_within_the_limit_and_block_no_other_partition() {
    each_kind("2", &[0, 0, 0, 0], |queue, is_taker| {
        for _ in 0..2 {
            Worker::start(queue, A, is_taker, 9);
            queue.group.leave(A);
        }
        add(queue, &[1]);
        let mut worker = Worker::start(queue, A, is_taker, 9);
        assert_eq!(worker.offsets(), [0, 4]);
        worker.finish_all(queue);
        assert_eq!(worker.offsets(), [1, 2]);
    });
}

#[test]
fn late_success_frees_no_place_of_the_second_run() {
    each_kind("1", &[0, 0], |queue, is_taker| {
        let mut first = Worker::start(queue, A, is_taker, 1);
        queue.wait(Duration::from_secs(30));
        Worker::start(queue, B, is_taker, 2);
        first.finish_all(queue);
        assert_eq!(queue.group.counts().waiting, 1);
    });
}

#[test]
fn claims_and_leases_keep_their_places_through_a_failover() {
    let queue = &mut queue_of("2", &[0, 0, 0, 0]);
    Worker::start(queue, A, false, 1);
    let mut taker = Worker::start(queue, B, true, 1);
    queue.save();
    queue.fail_over();
    queue.join_with(A, 1, 9, vec![held(0, 0)]).unwrap();
    assert_eq!(offsets(&queue.push(1)), [4]);
    taker.finish(queue, 1);
    assert_eq!(offsets(&queue.flush()), [2]);
}

#[test]
fn claim_with_a_wrong_token_counts_for_the_true_partition() {
    let queue = &mut queue_of("1", &[0]);
    Worker::start(queue, A, false, 1);
    queue.fail_over();
    queue.join_with(A, 1, 9, vec![held(0, 7)]).unwrap();
    add(queue, &[0, 0, 7]);
    assert_eq!(offsets(&queue.flush()), [2]);
    queue.group.check_invariants();
}

/// A new coordinator has read job 0, but not the leased job 1 of the same partition.
fn with_unread_lease() -> (Coordinator, Worker) {
    let mut queue = queue_of("1", &[0, 0]);
    Worker::start(&mut queue, A, false, 1);
    queue.nack(A, 0, Nack::After(Duration::from_millis(1)));
    let taker = Worker::start(&mut queue, B, true, 1);
    assert_eq!(taker.offsets(), [1]);
    queue.fail_over();
    queue.join(A, 1, 9).unwrap();
    add(&mut queue, &[0]);
    assert_eq!(queue.wait(Duration::from_secs(1)).assignments, []);
    (queue, taker)
}

#[test]
fn unread_job_keeps_its_place_while_its_taker_extends_the_lease() {
    let (mut queue, taker) = with_unread_lease();
    for _ in 0..200 {
        taker.extend_all(&mut queue);
        assert_eq!(queue.wait(Duration::from_secs(1)).assignments, []);
    }
}

#[test]
fn deliveries_wait_until_an_inherited_lease_is_read() {
    let queue = &mut with_unread_lease().0;
    assert_eq!(queue.group.stop(), Some(Stop::UnreadLease));
    add(queue, &[0, 1]);
    assert_eq!(offsets(&queue.flush()), [2]);
    assert_eq!(queue.group.stop(), None);
}

#[test]
fn unreadable_lease_delays_the_deliveries_only_until_its_end() {
    let queue = &mut with_unread_lease().0;
    let mut timeouts = (0..99).map(|_| queue.wait(queue.group.next_timeout().unwrap().since(queue.now)));
    assert!(timeouts.any(|out| offsets(&out) == [0]));
}

#[test]
fn running_queue_becomes_fair_in_steps() {
    each_kind("false", &[0; 100], |queue, is_taker| {
        queue.group.set_room(Room { step_jobs: 10, ..Room::default() });
        Worker::start(queue, A, is_taker, 2);
        set_fair(queue, "3");
        add(queue, &[0, 1]);
        queue.join(B, 1, 9).unwrap();
        for _ in 0..9 {
            assert_eq!(queue.wait(Duration::ZERO).assignments, []);
            assert!(queue.group.next_timeout().unwrap() <= queue.now);
        }
        assert_eq!(offsets(&queue.wait(Duration::ZERO)), [2, 101]);
    });
}

#[test]
fn new_limit_applies_to_the_next_deliveries() {
    each_kind("2", &[0; 6], |queue, is_taker| {
        let mut worker = Worker::start(queue, A, is_taker, 9);
        set_fair(queue, "1");
        worker.finish(queue, 0);
        for (fair, running) in [("1", 1), ("3", 3), ("false", 5)] {
            set_fair(queue, fair);
            worker.fill(queue);
            assert_eq!(worker.offsets().len(), running);
        }
    });
}

#[test]
fn one_update_changes_between_fair_and_an_ordered_mode() {
    for mode in ["key_affinity", "exclusive"] {
        let queue = &mut queue_of("1", &[0, 0, 1]);
        queue.group.update(options(&[("mode", mode)])).unwrap();
        set_fair(queue, "true");
        assert_eq!(queue.drain(), [0, 2, 1]);
    }
}

#[test]
fn waiting_partition_costs_less_than_its_job_and_ends_with_it() {
    let partitions: Vec<_> = (0..1_000).collect();
    let mut queue = queue_of("1", &partitions);
    assert!(queue.group.heap_bytes() < 2 * queue_of("false", &partitions).group.heap_bytes());
    assert_eq!(queue.drain().len(), 1_000);
    assert_eq!(queue.group.heap_bytes(), 0);
}

#[test]
fn bad_value_or_mode_is_refused() {
    for (fair, mode) in [("0", "round_robin"), ("1000001", "round_robin"), ("true", "key_affinity"), ("1", "exclusive")]
    {
        let refused = Options::parse([("fair", fair), ("mode", mode)]);
        assert!(matches!(refused, Err(OptionError::Value { option: "fair", .. })), "{refused:?}");
    }
}
