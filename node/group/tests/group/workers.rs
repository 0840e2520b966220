//! Workers with many handlers. Each claim holds for a member with a stream, and for a taker.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_group::*;
use broky_proto::id::Offset;
use broky_proto::v1::{Job, JobState};

use crate::coordinator::{A, B, Coordinator, VB};

const DEADLINE: Duration = Duration::from_secs(3);

pub(crate) struct Worker {
    id: MemberId,
    is_taker: bool,
    handlers: usize,
    sequence: u64,
    jobs: BTreeMap<u64, Option<Lease>>,
}

impl Worker {
    pub(crate) fn start(queue: &mut Coordinator, id: MemberId, is_taker: bool, handlers: usize) -> Self {
        if !is_taker {
            queue.join(id, 1, handlers as u64).unwrap();
        }
        let mut worker = Self { id, is_taker, handlers, sequence: 0, jobs: BTreeMap::new() };
        worker.fill(queue);
        worker
    }

    pub(crate) fn fill(&mut self, queue: &mut Coordinator) {
        let max = u32::try_from(self.handlers - self.jobs.len()).unwrap();
        self.sequence += 1;
        if self.is_taker && max > 0 {
            queue.poll(self.id, self.sequence, max);
        }
        let out = queue.flush();
        queue.group.cancel_poll(Poll { id: PollId(self.sequence), member: self.id, sequence: self.sequence, max });
        self.jobs.extend(out.assignments.iter().filter(|it| it.member == self.id).map(|it| (it.offset.0, None)));
        self.jobs.extend(out.taken.iter().flat_map(|it| &it.leases).map(|it| (it.offset.0, Some(*it))));
        queue.group.check_invariants();
    }

    pub(crate) fn finish(&mut self, queue: &mut Coordinator, offset: u64) {
        if let Some(lease) = self.jobs.remove(&offset).unwrap() {
            assert!(queue.group.ack_lease(lease, self.id != ANONYMOUS));
        } else {
            queue.ack(self.id, offset);
            queue.group.grant(self.id, 1);
        }
    }

    pub(crate) fn finish_all(&mut self, queue: &mut Coordinator) {
        self.offsets().into_iter().for_each(|offset| self.finish(queue, offset));
        self.fill(queue);
    }

    pub(crate) fn extend_all(&self, queue: &mut Coordinator) {
        for (offset, lease) in &self.jobs {
            if let Some(lease) = lease {
                queue.group.hear_taker(queue.now, self.id, "");
                queue.group.extend_lease(queue.now, self.id, *lease);
            } else {
                queue.group.extend(queue.now, queue.session(self.id), VB, Offset(*offset));
            }
        }
    }

    pub(crate) fn offsets(&self) -> Vec<u64> {
        self.jobs.keys().copied().collect()
    }
}

/// Runs a test for both kinds of worker, in both modes that have several members.
fn each_kind(options: &[(&str, &str)], jobs: u32, test: impl Fn(&mut Coordinator, bool)) {
    for mode in ["round_robin", "key_affinity"] {
        for is_taker in [false, true] {
            let mut queue = Coordinator::new(&[&[("mode", mode), ("ack_deadline_ms", "3000")], options].concat());
            add(&mut queue, 0..jobs);
            test(&mut queue, is_taker);
        }
    }
}

fn add(queue: &mut Coordinator, partitions: std::ops::Range<u32>) {
    partitions.for_each(|partition| queue.read(partition, "body".into(), 0));
}

fn crash(queue: &mut Coordinator, is_taker: bool, times: usize) {
    for _ in 0..times {
        Worker::start(queue, A, is_taker, 50).extend_all(queue);
        queue.group.leave(A);
    }
}

fn dead(queue: &Coordinator) -> Vec<Job> {
    queue.group.list().into_iter().filter(|job| job.state() == JobState::Dead).collect()
}

#[test]
fn deadly_job_is_the_only_dead_letter() {
    for (attempts, deadly) in [(1, 0), (2, 7), (3, 9), (4, 0), (20, 3)] {
        each_kind(&[("max_attempts", &attempts.to_string())], 300, |queue, is_taker| {
            let mut crashes = 0;
            let mut worker = Worker::start(queue, A, is_taker, 10);
            while !worker.jobs.is_empty() {
                worker.extend_all(queue);
                if worker.jobs.contains_key(&deadly) {
                    crashes += 1;
                    queue.group.leave(A);
                    worker = Worker::start(queue, A, is_taker, 10);
                } else {
                    worker.finish_all(queue);
                }
            }
            let left: Vec<_> = queue.group.glances().map(|job| (job.offset.0, job.state)).collect();
            assert_eq!(left, [(deadly, JobState::Dead)]);
            assert_eq!(crashes, attempts + 2);
        });
    }
}

#[test]
fn other_jobs_use_all_handlers_beside_suspects() {
    each_kind(&[("max_attempts", "20")], 50, |queue, is_taker| {
        crash(queue, is_taker, 2);
        add(queue, 50..1_000);
        let mut worker = Worker::start(queue, A, is_taker, 50);
        assert_eq!(worker.jobs.range(..50).count(), 1);
        assert_eq!(worker.jobs.len(), 50);
        worker.finish_all(queue);
        assert_eq!(worker.jobs.len(), 50);
    });
}

#[test]
fn each_finished_suspect_makes_room_for_more() {
    each_kind(&[("max_attempts", "20")], 50, |queue, is_taker| {
        crash(queue, is_taker, 2);
        let mut worker = Worker::start(queue, A, is_taker, 50);
        for expected in [1, 4, 16, 29, 0] {
            assert_eq!(worker.jobs.len(), expected);
            worker.finish_all(queue);
        }
    });
}

#[test]
fn neighbours_do_not_wait_for_all_attempts_of_a_deadly_job() {
    each_kind(&[("max_attempts", "20"), ("mode", "round_robin")], 10, |queue, is_taker| {
        crash(queue, is_taker, 3);
        let mut worker = Worker::start(queue, A, is_taker, 10);
        for expected in [1..2, 2..6, 6..10, 0..1] {
            assert_eq!(worker.offsets(), Vec::from_iter(expected));
            worker.finish_all(queue);
        }
    });
}

#[test]
fn half_of_the_members_stay_free_for_other_jobs() {
    each_kind(&[("max_attempts", "1"), ("mode", "round_robin")], 50, |queue, is_taker| {
        crash(queue, is_taker, 2);
        assert_eq!(Worker::start(queue, A, is_taker, 50).jobs.len(), 1);
        let mut other = Worker::start(queue, B, is_taker, 50);
        add(queue, 50..100);
        other.fill(queue);
        assert_eq!(other.offsets(), Vec::from_iter(50..100));
    });
}

#[test]
fn long_job_of_a_reserved_member_does_not_stop_the_queue() {
    let options = [("max_attempts", "1"), ("mode", "round_robin"), ("ack_deadline_ms", "60000")];
    each_kind(&options, 2, |queue, is_taker| {
        crash(queue, is_taker, 2);
        add(queue, 2..3);
        let mut worker = Worker::start(queue, A, is_taker, 50);
        add(queue, 3..4);
        worker.fill(queue);
        assert_eq!(worker.offsets(), [2]);
        queue.now = queue.now.plus(Duration::from_secs(5));
        worker.fill(queue);
        assert_eq!(worker.offsets(), [2, 3]);
    });
}

#[test]
fn pause_beyond_the_deadline_uses_no_attempt() {
    each_kind(&[("max_attempts", "1")], 5, |queue, is_taker| {
        Worker::start(queue, A, is_taker, 5).extend_all(queue);
        queue.wait(DEADLINE);
        assert_eq!(Worker::start(queue, B, is_taker, 5).jobs.len(), 5);
    });
}

#[test]
fn first_success_ends_a_job_that_runs_again() {
    each_kind(&[], 1, |queue, is_taker| {
        let mut first = Worker::start(queue, A, is_taker, 1);
        queue.wait(DEADLINE);
        assert_eq!(Worker::start(queue, B, is_taker, 1).offsets(), [0]);
        first.finish(queue, 0);
        queue.wait(DEADLINE);
        assert_eq!(queue.group.stats().messages_held, 0);
    });
}

#[test]
fn only_a_sure_late_ack_ends_another_run() {
    let queue = &mut Coordinator::new(&[("ack_deadline_ms", "3000")]);
    add(queue, 0..1);
    let lease = Worker::start(queue, A, true, 1).jobs[&0].unwrap();
    queue.wait(DEADLINE);
    Worker::start(queue, B, true, 1);
    assert!(!queue.group.ack_lease(lease, false));
    assert_eq!(queue.group.counts().running, 1);
    assert!(queue.group.ack_lease(lease, true));
    assert_eq!(queue.group.counts().running, 0);
}

#[test]
fn late_success_lets_no_job_of_the_partition_overtake_the_second_run() {
    each_kind(&[("mode", "key_affinity")], 1, |queue, is_taker| {
        let mut first = Worker::start(queue, A, is_taker, 1);
        add(queue, 0..1);
        queue.wait(DEADLINE);
        Worker::start(queue, B, is_taker, 2);
        first.finish_all(queue);
        assert_eq!(queue.group.counts().waiting, 1);
        queue.group.leave(B);
        first.fill(queue);
        assert_eq!(first.offsets(), [1]);
    });
}

#[test]
fn late_success_survives_a_failover_during_the_second_run() {
    each_kind(&[], 1, |queue, is_taker| {
        let mut first = Worker::start(queue, A, is_taker, 1);
        queue.wait(DEADLINE);
        Worker::start(queue, B, is_taker, 1);
        first.finish(queue, 0);
        queue.save();
        queue.fail_over();
        queue.wait(10 * DEADLINE);
        queue.wait(10 * DEADLINE);
        assert_eq!(queue.group.stats().messages_held, 0);
    });
}

#[test]
fn late_success_is_no_loss_when_the_next_coordinator_makes_room() {
    let queue =
        &mut Coordinator::new(&[("mode", "key_affinity"), ("ack_deadline_ms", "3000"), ("backlog_max", "100000")]);
    add(queue, 0..1);
    let mut first = Worker::start(queue, A, false, 1);
    queue.wait(DEADLINE);
    Worker::start(queue, B, false, 1);
    first.finish(queue, 0);
    queue.save();
    queue.fail_over();
    queue.push_many(12, 10_000);
    let stats = queue.group.stats();
    assert_eq!((stats.messages_held, stats.lost_messages), (10, 2));
}

#[test]
fn job_is_not_blamed_for_a_needless_run_beside_it() {
    let queue = &mut Coordinator::new(&[("max_attempts", "1"), ("ack_deadline_ms", "3000")]);
    add(queue, 0..2);
    let mut first = Worker::start(queue, A, true, 2);
    queue.wait(DEADLINE);
    Worker::start(queue, B, true, 2);
    first.finish(queue, 0);
    queue.group.leave(B);
    assert_eq!(queue.group.counts().waiting, 1);
}

#[test]
fn dead_letter_keeps_its_cause_worker_and_time_through_a_failover() {
    for cause in ["was lost", "within 3s"] {
        each_kind(&[("max_attempts", "1")], 1, |queue, is_taker| {
            queue.wait(DEADLINE);
            Worker::start(queue, A, is_taker, 1).extend_all(queue);
            if cause == "within 3s" {
                queue.wait(DEADLINE);
            }
            queue.group.leave(A);
            let at_ms = crate::store::clock(queue.now).unix_ns.unsigned_abs() / 1_000_000;
            queue.save();
            queue.fail_over();
            let job = &dead(queue)[0];
            assert!(job.error.contains(cause), "{job:?}");
            assert_eq!((job.failed_by.as_str(), job.failed_at_ms), ("member-1", at_ms));
        });
    }
}

#[test]
fn extensions_end_at_the_time_limit() {
    each_kind(&[("max_attempts", "1"), ("time_limit_ms", "10000")], 1, |queue, is_taker| {
        let worker = Worker::start(queue, A, is_taker, 1);
        for second in 0..12 {
            worker.extend_all(queue);
            assert_eq!(dead(queue).is_empty(), second < 11);
            queue.wait(Duration::from_secs(1));
        }
        assert_eq!(dead(queue)[0].error, "the run has exceeded its time limit of 10s");
    });
}

#[test]
fn answer_that_has_not_arrived_is_repeated_and_uses_no_attempt() {
    let queue = &mut Coordinator::new(&[("max_attempts", "1"), ("ack_deadline_ms", "3000")]);
    add(queue, 0..1);
    let lease = Worker::start(queue, A, true, 1).jobs[&0].unwrap();
    for _ in 0..5 {
        queue.wait(DEADLINE / 2);
        assert_eq!(queue.group.renew_answer(queue.now, A, 1), [lease]);
    }
    queue.wait(DEADLINE);
    assert_eq!(Worker::start(queue, B, true, 1).offsets(), [0]);
}

#[test]
fn extension_tells_a_new_coordinator_whose_the_leases_are() {
    let queue = &mut Coordinator::new(&[("max_attempts", "1")]);
    add(queue, 0..3);
    let worker = Worker::start(queue, A, true, 3);
    queue.save();
    queue.fail_over();
    worker.extend_all(queue);
    queue.group.leave(A);
    assert_eq!(Worker::start(queue, B, true, 3).jobs.len(), 3);
}

#[test]
fn takers_beyond_the_limit_work_without_an_identity_and_all_leave_when_unused() {
    let mut queue = Coordinator::new(&[]);
    let ids = (1..=MEMBERS_MAX as u64 + 1).map(|id| queue.group.hear_taker(queue.now, MemberId(id), ""));
    assert_eq!(ids.filter(|id| *id == ANONYMOUS).count(), 1);
    queue.wait(DEADLINE);
    assert_eq!(queue.group.members().count(), 0);
}
