//! Scheduled jobs and dead letters in a full backlog, and in a seek.

use std::time::Duration;

use broky_group::{Incoming, Nack, Room, Seek};
use broky_proto::id::{Lineage, Offset, Token};
use broky_proto::v1::{JobState, Message};
use prost::Message as _;
use prost::encoding::bytes;

use crate::coordinator::{A, Coordinator, VB, offsets};
use crate::store::clock;

const DAY_MS: u64 = 86_400_000;
const SECOND: Duration = Duration::from_secs(1);

/// A group with its log.
struct Logged {
    coordinator: Coordinator,
    log: Vec<Incoming>,
}

impl Logged {
    fn new(options: &[(&str, &str)]) -> Self {
        let mut coordinator = Coordinator::new(options);
        coordinator.wait(SECOND);
        Self { coordinator, log: Vec::new() }
    }

    /// Pushes a message of about 1 kB, and returns its offset. The group has not flushed since.
    fn push(&mut self, delay_ms: u64) -> u64 {
        let offset = self.log.len() as u64;
        let stored_at = clock(self.coordinator.now).unix_ns;
        let message =
            Message { payload: vec![0; 1_000].into(), delay_ms, ts_broker: stored_at, offset, ..Message::default() };
        let mut body = Vec::new();
        bytes::encode(1, &message.encode_to_vec(), &mut body);
        self.log.push(Incoming {
            vbucket: VB,
            offset: Offset(offset),
            token: Token(0),
            stored_at,
            body: body.into(),
            has_terms: delay_ms > 0,
        });
        self.coordinator.group.handle_message(self.log[self.log.len() - 1].clone());
        offset
    }

    /// Reads the log from the group's position up to `end`.
    fn read_to(&mut self, end: usize) {
        self.coordinator.subscribe();
        for message in self.log.iter().take(end).skip(self.coordinator.next().try_into().unwrap()) {
            self.coordinator.group.handle_message(message.clone());
        }
        self.coordinator.group.check_invariants();
    }

    fn in_state(&self, state: JobState) -> Vec<u64> {
        let jobs = self.coordinator.group.list().into_iter().filter(|job| job.state() == state);
        jobs.map(|job| job.message.unwrap().offset).collect()
    }
}

#[test]
fn full_backlog_drops_dead_letters_then_waiting_jobs_and_scheduled_ones_last() {
    let mut logged = Logged::new(&[("backlog_max", "65536")]);
    logged.coordinator.join(A, 1, 1).unwrap();
    let scheduled = logged.push(DAY_MS);
    let dead = logged.push(0);
    logged.coordinator.flush();
    logged.coordinator.nack(A, dead, Nack::DeadLetter);
    while logged.coordinator.group.stats().dropped == 0 {
        logged.push(0);
        logged.coordinator.flush();
    }
    assert_eq!(logged.in_state(JobState::Dead), []);
    assert_eq!(logged.in_state(JobState::Waiting)[0], dead + 1);
    for _ in 0..100 {
        logged.push(0);
        logged.coordinator.flush();
    }
    assert_eq!(logged.in_state(JobState::Delayed), [scheduled]);
    while logged.in_state(JobState::Delayed)[0] == scheduled {
        logged.push(DAY_MS);
        logged.coordinator.flush();
    }
    assert_eq!(logged.in_state(JobState::Waiting), []);
}

#[test]
fn new_jobs_bear_the_pressure_of_other_groups() {
    let mut logged = Logged::new(&[]);
    let accepted: Vec<_> = (0..20).map(|_| logged.push(DAY_MS)).collect();
    logged.coordinator.flush();
    let backlog_bytes = logged.coordinator.group.backlog_bytes();
    logged.coordinator.group.set_room(Room { backlog_bytes, is_short: true, ..Room::default() });
    for delay_ms in [0, DAY_MS].repeat(10) {
        logged.push(delay_ms);
        logged.coordinator.flush();
    }
    assert_eq!(logged.in_state(JobState::Delayed), accepted);
    assert_eq!(logged.coordinator.group.stats().dropped, 20);
}

#[test]
fn new_job_that_is_due_and_delivered_at_once_displaces_no_reminder() {
    let mut logged = Logged::new(&[]);
    let accepted: Vec<_> = (0..20).map(|_| logged.push(DAY_MS)).collect();
    logged.coordinator.join(A, 1, 1).unwrap();
    logged.coordinator.flush();
    let backlog_bytes = logged.coordinator.group.backlog_bytes();
    logged.coordinator.group.set_room(Room { backlog_bytes, is_short: true, ..Room::default() });
    let due = logged.push(1);
    assert_eq!(offsets(&logged.coordinator.wait(SECOND)), [due]);
    assert_eq!(logged.in_state(JobState::Delayed), accepted);
}

#[test]
fn seek_keeps_the_jobs_that_wait_on_purpose_through_a_failover_at_any_point_of_the_replay() {
    for read in 0..=7 {
        let mut logged = Logged::new(&[]);
        logged.coordinator.join(A, 1, 3).unwrap();
        let [scheduled, dead, postponed] = [DAY_MS, 0, 0].map(|delay_ms| logged.push(delay_ms));
        logged.coordinator.wait(10 * SECOND);
        let keeps_from = Some(clock(logged.coordinator.now).unix_ns);
        let [repeated, later, waiting] = [0, DAY_MS, 0].map(|delay_ms| logged.push(delay_ms));
        logged.coordinator.flush();
        logged.coordinator.nack(A, dead, Nack::DeadLetter);
        logged.coordinator.nack(A, postponed, Nack::Postpone(3_600 * SECOND));
        logged.coordinator.ack(A, repeated);
        logged.coordinator.group.leave_unstarted(A, &[]);
        logged.coordinator.save();

        let positions = [(VB, (Lineage(1), Offset::ZERO))].into();
        assert_eq!(logged.coordinator.group.seek(Seek { positions, keeps_from }), 0);
        logged.coordinator.save();
        logged.read_to(read);
        logged.coordinator.save();
        for _ in 0..2 {
            logged.coordinator.fail_over();
            logged.read_to(usize::MAX);
            logged.coordinator.save();
            assert_eq!(logged.in_state(JobState::Delayed), [scheduled, postponed, later], "{read}");
            assert_eq!(logged.in_state(JobState::Dead), [dead], "{read}");
        }
        assert_eq!(logged.coordinator.store.progress[&VB].kept_end, Offset::ZERO, "{read}");
        logged.coordinator.join(A, 1, 9).unwrap();
        assert_eq!(offsets(&logged.coordinator.flush()), [repeated, waiting], "{read}");
    }
}

#[test]
fn seek_to_the_end_counts_the_waiting_jobs_that_it_drops() {
    let mut logged = Logged::new(&[]);
    let [_, scheduled, _] = [0, DAY_MS, 0].map(|delay_ms| logged.push(delay_ms));
    let positions = [(VB, (Lineage(1), Offset(3)))].into();
    assert_eq!(logged.coordinator.group.seek(Seek { positions, keeps_from: None }), 2);
    logged.coordinator.save();
    logged.coordinator.fail_over();
    assert_eq!(logged.in_state(JobState::Delayed), [scheduled]);
}
