use super::*;

const ACK: Duration = Duration::from_millis(50);
const MS: Duration = Duration::from_millis(1);

fn id(offset: i64) -> RecordId {
    RecordId { partition: 0, offset }
}

fn start() -> (Instance<&'static str>, Instant) {
    let now = Instant::now();
    (Instance::new(now, Limits { ack: ACK, in_flight: 2 }), now)
}

/// An instance that does not acknowledge a record in time is suspended, and
/// returns all its records.
#[test]
fn record_without_ack_leaves_the_instance_at_its_deadline() {
    let (mut instance, now) = start();
    instance.handle_record(now, id(1), "a").unwrap();
    instance.handle_record(now + MS, id(2), "b").unwrap();
    assert!(!instance.has_room(), "the limit of two records");
    assert_eq!(instance.next_timeout(), now + ACK);
    assert_eq!(instance.handle_timeout(now + ACK - MS), None);
    assert_eq!(instance.handle_timeout(now + ACK), Some(Action::Suspend));
    assert_eq!(instance.take_records(), ["a", "b"]);
    assert!(!instance.has_room(), "it left the rotation");
}

/// An idle instance gets a liveness probe, and is suspended if it does not answer.
#[test]
fn idle_instance_is_asked_after_75_ms_and_suspended_after_125() {
    let (mut instance, now) = start();
    assert_eq!(instance.next_timeout(), now + 75 * MS);
    assert_eq!(instance.handle_timeout(now + 75 * MS), Some(Action::Ask));
    assert_eq!(instance.next_timeout(), now + 125 * MS);
    assert_eq!(instance.handle_timeout(now + 125 * MS), Some(Action::Suspend));
}

/// An instance that answers a liveness probe stays active, and gets another probe later.
#[test]
fn instance_that_answers_stays_and_is_asked_again() {
    let (mut instance, now) = start();
    assert_eq!(instance.handle_timeout(now + 75 * MS), Some(Action::Ask));
    assert_eq!(instance.handle_ack(now + 80 * MS, RecordId::ACK_REQUEST), Acked::Nothing);
    assert!(instance.has_room());
    assert_eq!(instance.next_timeout(), now + 155 * MS);
}

/// An acknowledgement settles a record only while the instance holds that record.
#[test]
fn late_repeated_and_unknown_acks_change_nothing() {
    let (mut instance, now) = start();
    instance.handle_record(now, id(1), "a").unwrap();
    assert_eq!(instance.handle_ack(now, id(7)), Acked::Nothing);
    assert_eq!(instance.handle_ack(now, RecordId::ACK_REQUEST), Acked::Nothing, "nothing was asked");
    assert_eq!(instance.handle_ack(now, id(1)), Acked::Record("a"));
    assert_eq!(instance.handle_ack(now, id(1)), Acked::Nothing);
    instance.handle_record(now, id(2), "b").unwrap();
    assert_eq!(instance.handle_timeout(now + ACK), Some(Action::Suspend));
    instance.take_records();
    assert_eq!(instance.handle_ack(now + ACK, id(2)), Acked::Nothing);
}

/// A suspended instance gets records again after it answers a liveness probe. The pause
/// before the probe doubles with each suspension.
#[test]
fn suspended_instance_returns_when_it_answers_and_pauses_grow() {
    let (mut instance, mut now) = start();
    let mut pauses = Vec::new();
    for _ in 0..12 {
        instance.handle_record(now, id(1), "a").unwrap();
        now += ACK;
        assert_eq!(instance.handle_timeout(now), Some(Action::Suspend));
        instance.take_records();
        pauses.push(instance.next_timeout() - now);
        now = instance.next_timeout();
        assert_eq!(instance.handle_timeout(now), Some(Action::Ask));
        assert!(!instance.has_room());
        assert_eq!(instance.handle_ack(now, RecordId::ACK_REQUEST), Acked::Resumed);
        assert!(instance.has_room());
    }
    assert_eq!(pauses[..3], [2 * ACK, 4 * ACK, 8 * ACK]);
    assert_eq!(pauses.last(), Some(&PAUSE_MAX));
    instance.handle_record(now, id(1), "a").unwrap();
    assert_eq!(instance.handle_ack(now, id(1)), Acked::Record("a"));
    instance.handle_record(now, id(1), "a").unwrap();
    instance.handle_timeout(now + ACK);
    instance.take_records();
    assert_eq!(instance.next_timeout(), now + 3 * ACK, "an acknowledged record resets the pause");
}

/// The daemon closes the connection of an instance that stays silent for `SILENCE_MAX`.
#[test]
fn vanished_instance_is_closed_in_the_end() {
    let (mut instance, start) = start();
    let (mut actions, mut now) = (Vec::new(), start);
    while actions.last() != Some(&Action::Close) {
        now = instance.next_timeout();
        actions.extend(instance.handle_timeout(now));
        assert!(actions.len() < 100);
    }
    assert_eq!(actions.iter().filter(|action| **action == Action::Suspend).count(), 1);
    let gone_after = now - start;
    assert!(gone_after >= SILENCE_MAX && gone_after <= SILENCE_MAX + PAUSE_MAX + ACK, "{gone_after:?}");
}

#[test]
fn record_with_the_id_of_a_held_one_is_returned() {
    let (mut instance, now) = start();
    instance.handle_record(now, id(1), "a").unwrap();
    assert_eq!(instance.handle_record(now, id(1), "b"), Err("b"));
    assert_eq!(instance.handle_record(now, RecordId::ACK_REQUEST, "b"), Err("b"));
    assert_eq!(instance.take_records(), ["a"]);
}
