//! Enqueued jobs through failovers that cut a batch of records after each of its records.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::id::{Epoch, Lineage, Token};
use broky_proto::time::Timestamp;
use broky_proto::v1::{JobState, Message, NewJob, Schedule};

use super::*;
use crate::clock::Clock;
use crate::group::GroupLoad;
use crate::jobs::{Incoming, Nack};
use crate::limit::Room;
use crate::members::{Held, Join, MemberId, REJOIN_MAX, Session};
use crate::options::{Options, Stated};
use crate::outbox::Outbox;
use crate::record::{BacklogRecord, Progress, Roster};

#[path = "schedule_tests.rs"]
mod schedules;

const MEMBER: MemberId = MemberId(1);
const SECOND: Duration = Duration::from_secs(1);

/// A group with its committed records.
struct Stored {
    group: Group,
    now: Timestamp,
    /// By how much the calendar clock has stepped.
    stepped_hours: i64,
    roster: Roster,
    progress: BTreeMap<VBucketId, Progress>,
    backlog: BTreeMap<String, bytes::Bytes>,
}

impl Stored {
    fn new(options: &[(&str, &str)]) -> Self {
        let now = Timestamp(1_000_000_000);
        let group = Group::new(clock(now), Epoch(1), Options::parse(options.iter().copied()).unwrap());
        let mut stored = Self {
            group,
            now,
            stepped_hours: 0,
            roster: Roster::default(),
            progress: BTreeMap::new(),
            backlog: BTreeMap::new(),
        };
        stored.commit();
        stored
    }

    fn clock(&self) -> Clock {
        let clock = clock(self.now);
        Clock { calendar_ns: clock.calendar_ns + self.stepped_hours * 3_600_000_000_000, ..clock }
    }

    fn enqueue(&mut self, job: NewJob) -> JobOutcome {
        let draft = Draft::parse(job, self.clock(), &Zones::default()).unwrap();
        self.group.enqueue(draft).map_or(JobOutcome::Rejected, |(outcome, _)| outcome)
    }

    fn join(&mut self, credit: u64) {
        self.join_as(MEMBER, credit);
    }

    fn join_as(&mut self, id: MemberId, credit: u64) {
        self.join_holding(id, credit, Vec::new());
    }

    fn join_holding(&mut self, id: MemberId, credit: u64, held: Vec<Held>) {
        let join =
            Join { id, name: String::new(), weight: 1, credit, options: Stated::default(), held, confirms_gaps: true };
        self.group.join(self.now, join).unwrap();
        self.group.allow_recalls(id, &[]);
    }

    fn session(&self) -> Session {
        Session { member: MEMBER, epoch: self.group.epoch() }
    }

    fn ack(&mut self, offset: Offset) {
        self.group.ack(self.now, self.session(), ENQUEUED, offset);
    }

    fn nack(&mut self, offset: Offset, nack: Nack) {
        self.group.nack(self.now, self.session(), (ENQUEUED, offset), nack, "failed");
    }

    /// Commits the first `records` of the next batch. Returns the delivered jobs, and whether the batch was whole.
    fn commit_part(&mut self, records: usize) -> (Vec<Offset>, bool) {
        let mut out = Outbox::default();
        self.group.await_batch();
        self.group.flush(self.now, &mut out);
        while self.group.is_preparing() {
            self.group.flush(self.now, &mut out);
        }
        self.group.check_invariants();
        assert!(out.assignments.is_empty() || out.is_fenced);
        let mut left = records;
        let mut is_whole = true;
        let mut fits = || {
            is_whole &= left > 0;
            left = left.saturating_sub(1);
            is_whole
        };
        self.backlog.extend(out.saved.into_iter().filter(|_| fits()).map(|it| (it.name, it.payload)));
        self.progress.extend(out.progress.into_iter().filter(|_| fits()));
        if let Some(roster) = out.roster.filter(|_| fits()) {
            self.roster = roster;
        }
        self.backlog.extend(out.settled.into_iter().filter(|_| fits()).map(|it| (it.name, it.payload)));
        self.backlog.retain(|_, payload| !payload.is_empty());
        self.group.handle_stored();
        (out.assignments.iter().map(|it| it.offset).collect(), is_whole)
    }

    fn commit(&mut self) -> Vec<Offset> {
        self.commit_part(usize::MAX).0
    }

    fn wait(&mut self, time: Duration) -> Vec<Offset> {
        self.now = self.now.plus(time);
        self.group.set_clock(self.clock());
        self.group.handle_timeout(self.now);
        self.commit()
    }

    /// Starts the next coordinator, to which no member returns.
    fn fail_over(&mut self) {
        let records: Vec<_> =
            self.backlog.clone().into_iter().map(|(name, payload)| BacklogRecord { name, payload }).collect();
        let epoch = Epoch(self.group.epoch().0 + 1);
        self.group =
            Group::take_over(self.clock(), epoch, self.roster.clone(), self.progress.clone(), &records).unwrap();
        if self.group.membership().is_awaiting() {
            self.wait(REJOIN_MAX);
        }
    }

    fn jobs(&self) -> Vec<(String, JobState)> {
        let shown =
            |job: v1::Job| (String::from_utf8_lossy(&job.message.as_ref().unwrap().payload).into_owned(), job.state());
        self.group.list().into_iter().map(shown).collect()
    }

    /// The due time of the next run, in milliseconds after the start of the test.
    fn due_ms(&self) -> i64 {
        let message = self.group.named_job("a").unwrap().message.unwrap();
        let due_ms: i64 = std::str::from_utf8(&message.headers[broky_proto::job::DUE_MS]).unwrap().parse().unwrap();
        due_ms - clock(Timestamp(1_000_000_000)).unix_ns / 1_000_000
    }
}

fn clock(now: Timestamp) -> Clock {
    let unix_ns = 1_700_000_000_000_000_000 + i64::try_from(now.0).unwrap();
    Clock { now, unix_ns, cluster_ns: unix_ns, calendar_ns: unix_ns }
}

fn named(payload: &'static str) -> NewJob {
    NewJob {
        message: Some(Message { key: "k".into(), payload: payload.into(), ..Message::default() }),
        name: Some("a".into()),
        ..NewJob::default()
    }
}

fn every_ten_seconds(payload: &'static str) -> NewJob {
    NewJob { schedule: Some(Schedule { every_ms: 10_000, ..Schedule::default() }), ..named(payload) }
}

fn one(payload: &str, state: JobState) -> Vec<(String, JobState)> {
    vec![(payload.to_owned(), state)]
}

/// Runs `check` at a new coordinator, for each cut of the batch that follows `prepare`.
fn at_each_cut(options: &[(&str, &str)], prepare: impl Fn(&mut Stored), check: impl Fn(&mut Stored, bool)) {
    for records in 0.. {
        let mut stored = Stored::new(options);
        prepare(&mut stored);
        let (_, is_whole) = stored.commit_part(records);
        // The second coordinator sees the repairs of the first.
        for _ in 0..2 {
            stored.fail_over();
            stored.commit();
        }
        check(&mut stored, is_whole);
        if is_whole {
            assert!(records > 1, "the batch has several records");
            return;
        }
    }
}

#[test]
fn enqueued_jobs_are_encoded_in_few_steps_of_a_bounded_size() {
    let mut stored = Stored::new(&[]);
    let message = Message { payload: vec![0; 1_000].into(), ..Message::default() };
    for _ in 0..2_000 {
        stored.enqueue(NewJob { message: Some(message.clone()), ..NewJob::default() });
    }
    stored.group.await_batch();
    let mut out = Outbox::default();
    stored.group.flush(stored.now, &mut out);
    let bytes = stored.group.record_bytes();
    assert!(out.saved.is_empty() && (1 << 20..1_400_000).contains(&bytes), "{bytes}");
    stored.group.flush(stored.now, &mut out);
    assert!(out.saved.iter().map(|record| record.payload.len()).sum::<usize>() > 2_000_000);
}

#[test]
fn replacement_and_its_answer_commit_together() {
    let prepare = |stored: &mut Stored| {
        stored.enqueue(named("old"));
        stored.commit();
        assert_eq!(stored.enqueue(NewJob { replace: true, ..named("new") }), JobOutcome::Replaced);
        stored.group.remember(7, &Answer { sequence: 1, ..Answer::default() });
    };
    at_each_cut(&[], prepare, |stored, is_whole| {
        let is_answered = stored.group.answer_for(7).is_some();
        assert!(is_answered || !is_whole);
        assert_eq!(stored.jobs(), one(if is_answered { "new" } else { "old" }, JobState::Waiting));
    });
}

#[test]
fn cancellation_and_its_answer_commit_together() {
    let prepare = |stored: &mut Stored| {
        stored.enqueue(named("old"));
        stored.commit();
        stored.enqueue(NewJob { replace: true, ..named("never saved") });
        let (offset, outcome) = stored.group.cancel("a").unwrap();
        assert_eq!(outcome, JobOutcome::Cancelled);
        stored
            .group
            .remember(7, &Answer { sequence: 1, freed: "a".into(), freed_offset: offset.0, ..Answer::default() });
    };
    at_each_cut(&[], prepare, |stored, _| assert_eq!(stored.jobs().is_empty(), stored.group.answer_for(7).is_some()));
}

#[test]
fn job_that_a_lost_member_may_run_is_not_reported_as_cancelled() {
    let mut stored = Stored::new(&[]);
    stored.join(1);
    stored.enqueue(named("a"));
    assert_eq!(stored.commit().len(), 1);
    stored.fail_over();
    assert_eq!(stored.group.cancel("a").unwrap().1, JobOutcome::Stopped);
    assert_eq!(stored.jobs(), []);
}

#[test]
fn postponed_job_has_begun_also_after_a_failover() {
    for fails_over in [false, true] {
        let mut stored = Stored::new(&[]);
        stored.join(1);
        stored.enqueue(named("a"));
        let offset = stored.commit()[0];
        stored.nack(offset, Nack::Postpone(60 * SECOND));
        stored.commit();
        if fails_over {
            stored.fail_over();
        }
        assert_eq!(stored.group.cancel("a").unwrap().1, JobOutcome::Stopped);
    }
}

#[test]
fn dead_letter_keeps_its_name_only_from_a_restored_dead_letter() {
    let restored = |is_dead| {
        let state = v1::Restored { is_dead, attempts: 1, ..v1::Restored::default() };
        let mut job = named("restored");
        job.message.as_mut().unwrap().restored = prost::Message::encode_to_vec(&state).into();
        job
    };
    let mut stored = Stored::new(&[]);
    stored.join(1);
    stored.enqueue(named("dead"));
    let offset = stored.commit()[0];
    stored.nack(offset, Nack::DeadLetter);
    stored.commit();
    assert_eq!(stored.enqueue(restored(true)), JobOutcome::Ignored);
    assert_eq!(stored.enqueue(restored(false)), JobOutcome::Added);
    assert_eq!(stored.enqueue(restored(false)), JobOutcome::Ignored);
}

#[test]
fn cancellation_of_a_held_job_depends_on_the_answer_of_its_member() {
    for (is_returned, expected) in [(true, JobOutcome::Cancelled), (false, JobOutcome::Running)] {
        let mut stored = Stored::new(&[]);
        stored.join(2);
        stored.enqueue(named("a"));
        let offset = stored.commit()[0];
        assert_eq!(stored.group.cancel("a"), Some((offset, JobOutcome::Running)));
        if is_returned {
            assert!(stored.group.handle_returned(stored.session(), ENQUEUED, offset));
        } else {
            stored.group.handle_kept(stored.session(), ENQUEUED, offset);
        }
        assert_eq!(stored.group.finish_cancel(offset), expected);
        stored.nack(offset, Nack::Now);
        assert_eq!(stored.commit(), []);
        assert_eq!(stored.jobs(), []);
    }
}

#[test]
fn replaced_job_of_a_lost_member_does_not_wait_beside_its_replacement() {
    let prepare = |stored: &mut Stored| {
        stored.join(1);
        stored.enqueue(named("old"));
        stored.commit();
        stored.enqueue(NewJob { replace: true, ..named("new") });
    };
    at_each_cut(&[], prepare, |stored, is_whole| {
        let jobs = stored.jobs();
        assert!(
            jobs == one("new", JobState::Waiting) || !is_whole && jobs == one("old", JobState::Waiting),
            "{jobs:?}"
        );
    });
}

#[test]
fn window_outlasts_its_job_at_each_cut() {
    let prepare = |stored: &mut Stored| {
        stored.join(1);
        stored.enqueue(NewJob { window_ms: 60_000, ..named("first") });
        let offset = stored.commit()[0];
        stored.ack(offset);
    };
    at_each_cut(&[], prepare, |stored, _| assert_eq!(stored.enqueue(named("second")), JobOutcome::Ignored));
}

#[test]
fn name_is_free_after_its_window() {
    let mut stored = Stored::new(&[]);
    stored.join(1);
    stored.enqueue(NewJob { window_ms: 5_000, ..named("first") });
    let offset = stored.commit()[0];
    stored.ack(offset);
    stored.wait(4 * SECOND);
    assert_eq!(stored.jobs(), one("", JobState::Done));
    stored.wait(2 * SECOND);
    assert_eq!(stored.group.backlog_bytes(), 0);
    assert_eq!(stored.enqueue(named("second")), JobOutcome::Added);
}

#[test]
fn schedule_has_one_job_at_each_cut_after_a_run() {
    let prepare = |stored: &mut Stored| {
        stored.join(1);
        stored.enqueue(every_ten_seconds("run"));
        let offset = stored.wait(10 * SECOND)[0];
        stored.ack(offset);
    };
    at_each_cut(&[], prepare, |stored, is_whole| {
        let found = (stored.jobs(), stored.due_ms());
        assert!(
            found == (one("run", JobState::Delayed), 20_000)
                || !is_whole && found == (one("run", JobState::Waiting), 10_000),
            "{found:?}"
        );
    });
}

#[test]
fn run_that_a_stopping_member_returns_takes_place_with_the_new_content() {
    for is_begun in [false, true] {
        let mut stored = Stored::new(&[]);
        stored.join(1);
        stored.enqueue(every_ten_seconds("old"));
        let offset = stored.wait(10 * SECOND)[0];
        assert_eq!(stored.enqueue(every_ten_seconds("new")), JobOutcome::Replaced);
        stored.commit();
        let begun = if is_begun { vec![(ENQUEUED, offset)] } else { Vec::new() };
        stored.group.leave_unstarted(MEMBER, &begun);
        stored.wait(SECOND);
        let expected =
            if is_begun { (one("new", JobState::Delayed), 20_000) } else { (one("new", JobState::Waiting), 10_000) };
        assert_eq!((stored.jobs(), stored.due_ms()), expected);
    }
}

#[test]
fn dead_run_stays_and_its_schedule_continues_at_each_cut() {
    let prepare = |stored: &mut Stored| {
        stored.join(1);
        stored.enqueue(every_ten_seconds("run"));
        let offset = stored.wait(10 * SECOND)[0];
        stored.nack(offset, Nack::DeadLetter);
        stored.commit();
    };
    at_each_cut(&[], prepare, |stored, _| {
        assert_eq!(stored.jobs(), [one("run", JobState::Dead), one("run", JobState::Delayed)].concat());
        assert_eq!(stored.due_ms(), 20_000);
    });
}

#[test]
fn dead_runs_stay_within_the_limit() {
    let mut stored = Stored::new(&[("backlog_max", "65536")]);
    stored.join(1_000);
    stored.enqueue(every_ten_seconds("run"));
    for _ in 0..400 {
        let offset = stored.wait(10 * SECOND)[0];
        stored.nack(offset, Nack::DeadLetter);
        stored.commit();
        stored.commit();
    }
    assert!(stored.group.backlog_bytes() <= 65_536);
    assert!(stored.group.counts().dead > 100);
}

#[test]
fn missed_runs_collapse_and_a_late_retry_gives_way() {
    let mut stored = Stored::new(&[]);
    stored.enqueue(every_ten_seconds("run"));
    stored.wait(95 * SECOND);
    assert_eq!(stored.enqueue(every_ten_seconds("run")), JobOutcome::Ignored);
    stored.join(9);
    let offset = stored.commit()[0];
    stored.nack(offset, Nack::After(60 * SECOND));
    assert_eq!((stored.jobs(), stored.due_ms()), (one("run", JobState::Delayed), 100_000));
    assert_eq!(stored.enqueue(every_ten_seconds("other")), JobOutcome::Replaced);
    assert_eq!((stored.jobs(), stored.due_ms()), (one("other", JobState::Delayed), 100_000));
}

#[test]
fn full_backlog_rejects_new_jobs_but_takes_a_replacement() {
    let mut stored = Stored::new(&[("backlog_max", "65536")]);
    stored.enqueue(named("old"));
    let added = (0..).take_while(|_| stored.enqueue(NewJob { name: None, ..named("x") }) == JobOutcome::Added).count();
    assert_eq!(stored.enqueue(NewJob { replace: true, ..named("new") }), JobOutcome::Replaced);
    stored.commit();
    assert_eq!(stored.jobs().len(), added + 1);
    assert!(stored.group.backlog_bytes() <= 65_536);
}

#[test]
fn rate_spaces_the_deliveries_also_across_a_failover() {
    let mut stored = Stored::new(&[("rate", "10")]);
    for _ in 0..100 {
        stored.enqueue(NewJob { name: None, ..named("x") });
    }
    stored.join(100);
    let mut times = Vec::new();
    for step in 0..2_000 {
        if step == 1_005 {
            stored.roster.members.clear();
            stored.fail_over();
            stored.join(100);
        }
        times.extend(stored.wait(Duration::from_millis(1)).iter().map(|_| step));
    }
    assert!(times.is_sorted_by(|earlier, later| later - earlier >= 100), "{times:?}");
    assert_eq!(times.len(), 20, "{times:?}");
}

const STEP_JOBS: usize = 100;
/// A usual and a tenfold number of jobs.
const SIZES: [usize; 2] = [400, 4_000];

impl Stored {
    /// A group that works in steps, with committed jobs of different names.
    fn with_many(count: usize, message: &Message) -> Self {
        let mut stored = Self::new(&[]);
        stored.group.set_room(Room { step_jobs: STEP_JOBS, ..Room::default() });
        for number in 0..count {
            let message = Some(Message { key: "k".into(), ..message.clone() });
            stored.enqueue(NewJob { message, name: Some(number.to_string()), ..NewJob::default() });
        }
        stored.commit();
        stored
    }

    /// Fires the timeouts that are due after `time`. Returns the largest change of `count` in one step, and the delivered jobs.
    fn run_steps(&mut self, time: Duration, count: fn(&Group) -> usize) -> (usize, Vec<Offset>) {
        self.now = self.now.plus(time);
        self.group.set_clock(self.clock());
        let mut out = Outbox::default();
        let mut largest = 0;
        while self.group.next_timeout().is_some_and(|at| at <= self.now) {
            let before = count(&self.group);
            self.group.handle_timeout(self.now);
            self.group.flush(self.now, &mut out);
            largest = largest.max(before.abs_diff(count(&self.group)));
        }
        self.group.check_invariants();
        (largest, out.assignments.iter().map(|it| it.offset).collect())
    }

    /// A group with key affinity and one job for each key_partition. The last job is urgent.
    fn with_partitions(count: usize, step_jobs: usize) -> Self {
        let mut stored = Self::new(&[("mode", "key_affinity")]);
        stored.group.set_room(Room { step_jobs, ..Room::default() });
        for number in 1..=count {
            let priority = (number == count).into();
            let message = Some(Message { key: number.to_string().into(), priority, ..Message::default() });
            stored.enqueue(NewJob { message, ..NewJob::default() });
        }
        stored.commit();
        stored
    }

    fn begin_load(&self) -> GroupLoad {
        let records: Vec<_> =
            self.backlog.clone().into_iter().map(|(name, payload)| BacklogRecord { name, payload }).collect();
        GroupLoad::new(self.clock(), Epoch(2), self.roster.clone(), self.progress.clone(), &records, |_| {
            Some(i64::MAX - 1)
        })
    }

    /// Starts the next coordinator in steps. Returns the most memory that one step has taken.
    fn load_in_steps(&mut self) -> usize {
        let clock = self.clock();
        let mut load = self.begin_load();
        let mut largest = 0;
        let mut is_complete = false;
        while !is_complete {
            let before = load.heap_bytes();
            is_complete = load.step(clock, STEP_JOBS).unwrap();
            largest = largest.max(load.heap_bytes() - before);
        }
        self.group = load.finish();
        self.group.set_room(Room { step_jobs: STEP_JOBS, ..Room::default() });
        largest
    }
}

#[test]
fn jobs_come_due_in_steps() {
    for count in SIZES {
        let mut stored = Stored::with_many(count, &Message { delay_ms: 500, ..Message::default() });
        assert_eq!(stored.run_steps(SECOND, |group| group.jobs.scheduled_len()).0, STEP_JOBS);
        assert_eq!(stored.group.counts().waiting, count as u64);
    }
}

#[test]
fn jobs_expire_in_steps_and_reach_no_member() {
    for count in SIZES {
        let mut stored = Stored::with_many(count, &Message { ttl_ms: 500, ..Message::default() });
        stored.enqueue(named("lives"));
        stored.join(10);
        let (largest, delivered) = stored.run_steps(SECOND, |group| group.jobs.len());
        assert_eq!(largest, STEP_JOBS + 1, "the arrival adds a visit");
        assert_eq!(delivered.len(), 1);
        assert_eq!(stored.jobs(), one("lives", JobState::Running));
    }
}

#[test]
fn step_of_a_load_takes_at_most_one_chunk() {
    for count in SIZES {
        let mut stored = Stored::with_many(count, &Message { delay_ms: 500, ..Message::default() });
        let before = stored.group.counts();
        assert!(stored.load_in_steps() <= 1_024 * broky_proto::limits::BACKLOG_OVERHEAD_BYTES);
        stored.group.check_invariants();
        assert_eq!(stored.group.counts(), before);
        assert!(stored.group.named_job(&(count - 1).to_string()).unwrap().ttl_left_ms > 0);
    }
}

#[test]
fn unclaimed_jobs_queue_in_steps_and_keep_their_order() {
    for count in SIZES {
        let mut stored = Stored::with_many(count, &Message::default());
        stored.join(0);
        stored.commit();
        stored.load_in_steps();
        stored.join(u64::MAX);
        // The pass has paused at this job.
        stored.group.cancel(&(STEP_JOBS - 1).to_string());
        stored.enqueue(named("last"));
        let unread = |group: &Group| group.glances().filter(|job| job.is_unread).count();
        let (largest, delivered) = stored.run_steps(Duration::ZERO, unread);
        assert_eq!(largest, STEP_JOBS + 1);
        assert_eq!(delivered.len(), count);
        assert!(delivered.is_sorted());
    }
}

#[test]
fn ended_group_frees_its_jobs_in_steps() {
    for count in SIZES {
        let mut stored = Stored::with_many(count, &Message { delay_ms: 500, ..Message::default() });
        let mut ended = stored.group.take_ended_jobs().unwrap();
        let steps = (0..).take_while(|_| !ended.free(STEP_JOBS)).count();
        assert_eq!(steps, 3 * count / STEP_JOBS, "each job has an entry, a due time and a name");
    }
}

#[test]
fn new_mode_keeps_the_due_times_of_jobs_that_are_not_queued_yet() {
    let mut stored = Stored::with_many(4 * STEP_JOBS, &Message { delay_ms: 600_000, ..Message::default() });
    stored.join(0);
    stored.commit();
    stored.load_in_steps();
    stored.wait(REJOIN_MAX);
    stored.group.update(Options::parse([("mode", "key_affinity")]).unwrap()).unwrap();
    stored.run_steps(Duration::ZERO, |group| group.jobs.len());
    assert_eq!(stored.group.counts().waiting, 0);
}

#[test]
fn abandoned_load_frees_its_jobs_in_steps() {
    for count in SIZES {
        let stored = Stored::with_many(count, &Message::default());
        let mut load = stored.begin_load();
        assert!(!load.step(clock(stored.now), count * 3 / 2).unwrap());
        let mut ended = load.abandon();
        assert!((0..).take_while(|_| !ended.free(STEP_JOBS)).count() >= count * 3 / 2 / STEP_JOBS);
    }
}

#[test]
fn overfull_backlog_expires_in_steps_and_drops_no_other_job() {
    for count in SIZES {
        let mut stored = Stored::with_many(count, &Message { ttl_ms: 500, ..Message::default() });
        let job_bytes = stored.group.jobs.backlog_bytes() / count;
        stored.group.set_room(Room { step_jobs: STEP_JOBS, backlog_bytes: 250 * job_bytes, ..Room::default() });
        stored.group.handle_cursor(VBucketId(0), Lineage(1), Offset::ZERO);
        stored.group.handle_message(Incoming {
            vbucket: VBucketId(0),
            offset: Offset::ZERO,
            token: Token(0),
            stored_at: clock(stored.now.plus(SECOND)).unix_ns,
            has_terms: false,
            body: vec![0; 200 * job_bytes].into(),
        });
        let (largest, _) = stored.run_steps(SECOND, |group| group.jobs.len());
        assert!((200..210).contains(&largest), "the arrival displaces {largest} jobs");
        assert_eq!(stored.group.jobs.len(), 1);
    }
}

#[test]
fn key_partitions_move_in_steps_and_the_urgent_one_first() {
    for count in SIZES {
        for has_predecessor in [false, true] {
            let mut stored = Stored::with_partitions(count, STEP_JOBS);
            if has_predecessor {
                stored.join_as(MemberId(2), 0);
                stored.run_steps(Duration::ZERO, |_| 0);
            }
            stored.join(u64::MAX);
            stored.group.leave(MemberId(2));
            let (largest, delivered) = stored.run_steps(Duration::ZERO, |group| group.jobs.outstanding().jobs);
            assert!(largest <= 2 * STEP_JOBS + 1, "the change and the timeout have moved {largest}");
            assert_eq!(delivered.len(), count);
            assert_eq!(delivered.first(), delivered.iter().max());
        }
    }
}

#[test]
fn overlapping_moves_choose_the_same_owners_as_whole_ones() {
    let owners = |step_jobs| {
        let mut stored = Stored::with_partitions(1_000, step_jobs);
        for id in 1..=8 {
            stored.join_as(MemberId(id + 3), 0);
            stored.group.leave(MemberId(id));
            (0..id).for_each(|_| stored.group.handle_timeout(stored.now));
        }
        stored.run_steps(Duration::ZERO, |_| 0);
        (9..=11).for_each(|id| stored.group.grant(MemberId(id), 1_000));
        let mut out = Outbox::default();
        stored.group.flush(stored.now, &mut out);
        assert_eq!(out.assignments.len(), 1_000);
        out.assignments.iter().map(|it| (it.offset, it.member)).collect::<BTreeMap<_, _>>()
    };
    assert_eq!(owners(STEP_JOBS), owners(usize::MAX));
}
