//! Schedules through steps of the clocks, changes, and full backlogs.

use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

fn hourly(payload: &'static str) -> NewJob {
    NewJob { schedule: Some(Schedule { cron: "0 * * * *".into(), ..Schedule::default() }), ..named(payload) }
}

/// A group whose member has spare credit, and holds the first run of a schedule.
fn with_run(job: NewJob) -> (Stored, Offset) {
    let mut stored = Stored::new(&[("ack_deadline_ms", "600000"), ("backlog_max", "65536")]);
    stored.join(9);
    stored.enqueue(job);
    let offset = stored.wait(HOUR)[0];
    (stored, offset)
}

#[test]
fn sleep_makes_times_of_day_due_but_no_delay() {
    for fails_over in [false, true] {
        let mut stored = Stored::new(&[]);
        let due_ms = stored.clock().unix_ns.unsigned_abs() / 1_000_000 + 60_000;
        stored.enqueue(hourly("cron"));
        for message in [Message { due_ms, ..Message::default() }, Message { delay_ms: 60_000, ..Message::default() }] {
            stored.enqueue(NewJob { message: Some(message), ..NewJob::default() });
        }
        stored.enqueue(NewJob { name: Some("b".into()), ..every_ten_seconds("interval") });
        stored.commit();
        stored.stepped_hours = 8;
        if fails_over {
            stored.fail_over();
        }
        stored.wait(SECOND);
        let are_due: Vec<_> = stored.jobs().iter().map(|(_, state)| *state == JobState::Waiting).collect();
        assert_eq!(are_due, [true, true, false, false]);
    }
}

#[test]
fn one_run_makes_up_for_a_sleep_during_a_run() {
    let (mut stored, offset) = with_run(hourly("run"));
    stored.stepped_hours = 8;
    stored.wait(SECOND);
    stored.ack(offset);
    let offset = stored.wait(SECOND)[0];
    stored.ack(offset);
    assert_eq!(stored.wait(SECOND), []);
}

#[test]
fn small_step_back_makes_no_run_early() {
    let (mut stored, offset) = with_run(hourly("run"));
    stored.ack(offset);
    stored.stepped_hours = -1;
    assert_eq!(stored.wait(SECOND), []);
    assert_eq!(stored.wait(HOUR), []);
    assert_eq!(stored.wait(HOUR).len(), 1);
}

#[test]
fn schedule_continues_after_its_clock_was_a_year_ahead() {
    let prepare = |stored: &mut Stored| {
        stored.stepped_hours = 365 * 24;
        stored.wait(SECOND);
        stored.enqueue(hourly("run"));
        stored.commit();
        stored.stepped_hours = 0;
        stored.group.set_clock(stored.clock());
    };
    at_each_cut(&[], prepare, |stored, _| {
        assert_eq!(stored.jobs(), one("run", JobState::Delayed));
        assert!(stored.due_ms() < 3_600_000);
    });
}

#[test]
fn changed_schedule_waits_for_each_end_of_its_replaced_run() {
    for nack in [None, Some(Nack::Now), Some(Nack::DeadLetter)] {
        let (mut stored, offset) = with_run(every_ten_seconds("old"));
        for payload in ["new", "old"] {
            assert_eq!(stored.enqueue(every_ten_seconds(payload)), JobOutcome::Replaced);
            assert_eq!(stored.wait(20 * SECOND), []);
        }
        assert!(!stored.group.retry_job(ENQUEUED, offset.plus(2)));
        assert!(stored.group.jobs.first_due(stored.clock()).is_none(), "the wait needs no timer");
        match nack {
            Some(nack) => stored.nack(offset, nack),
            None => stored.ack(offset),
        }
        assert_eq!(stored.wait(SECOND), [offset.plus(2)]);
    }
}

#[test]
fn changed_schedule_waits_for_a_run_that_is_claimed_after_a_failover() {
    let (mut stored, offset) = with_run(every_ten_seconds("old"));
    stored.enqueue(every_ten_seconds("new"));
    stored.wait(20 * SECOND);
    stored.load_in_steps();
    stored.join_holding(MEMBER, 9, vec![Held { vbucket: ENQUEUED, offset, token: Token(0), attempt: 1 }]);
    assert_eq!(stored.wait(20 * SECOND), []);
    stored.ack(offset);
    assert_eq!(stored.wait(SECOND).len(), 1);
}

#[test]
fn full_backlog_takes_schedules_up_to_a_margin_and_changes_beyond_it() {
    let (mut stored, _) = with_run(every_ten_seconds("old"));
    while stored.enqueue(NewJob { name: None, ..named("x") }) == JobOutcome::Added {}
    assert_eq!(stored.enqueue(every_ten_seconds("a longer content")), JobOutcome::Replaced);
    let other = |number: &u32| NewJob { name: Some(number.to_string()), ..every_ten_seconds("") };
    let added = (0..999).take_while(|number| stored.enqueue(other(number)) == JobOutcome::Added).count();
    assert!((1..999).contains(&added));
    stored.group.set_room(Room { backlog_bytes: 0, ..Room::default() });
    assert_eq!(stored.enqueue(hourly("another schedule")), JobOutcome::Replaced);
}
