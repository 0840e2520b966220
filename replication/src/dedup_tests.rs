//! Tests of the verdicts on new, retried and rejected messages.

use broky_proto::id::{ProducerEpoch, Sequence};

use super::*;

const P: ProducerId = ProducerId(1);
/// Passed as the high watermark when all messages are committed.
const ALL: Offset = Offset(u64::MAX);

fn message(sequence: u64) -> Numbered {
    Numbered { producer: P, epoch: ProducerEpoch(1), sequence: Sequence(sequence) }
}

/// Like [`message`], but in the next producer epoch, as after a resend.
fn again(sequence: u64) -> Numbered {
    Numbered { epoch: ProducerEpoch(2), ..message(sequence) }
}

fn of(producer: u64, sequence: u64) -> Numbered {
    Numbered { producer: ProducerId(producer), ..message(sequence) }
}

fn with(sequences: &[u64]) -> Dedup {
    let mut dedup = Dedup::default();
    for (offset, sequence) in sequences.iter().enumerate() {
        assert_eq!(dedup.check(message(*sequence)), Verdict::New);
        dedup.stored(message(*sequence), 1, Offset(offset as u64), ALL);
    }
    dedup
}

#[test]
fn retry_is_a_duplicate_at_its_offset() {
    let dedup = with(&[1, 2, 3, 7, 8]);
    assert_eq!(dedup.check(message(2)), Verdict::Duplicate(Some(Offset(1))));
    assert_eq!(dedup.check(message(8)), Verdict::Duplicate(Some(Offset(4))));
    assert_eq!(dedup.check(message(9)), Verdict::New);
}

#[test]
fn sequence_between_known_runs_was_never_stored() {
    assert_eq!(with(&[1, 2, 7]).check(message(5)), Verdict::TooLow);
}

#[test]
fn sequence_older_than_the_known_runs_is_a_duplicate_without_offset() {
    let sequences: Vec<u64> = (1..=20).map(|n| n * 2).collect();
    assert_eq!(with(&sequences).check(message(2)), Verdict::Duplicate(None));
}

#[test]
fn nothing_overtakes_a_refused_message() {
    let mut dedup = with(&[1, 2]);
    dedup.refused(message(4));
    assert_eq!(dedup.check(message(5)), Verdict::OutOfSequence);
    assert_eq!(dedup.check(message(4)), Verdict::New);
    dedup.stored(message(4), 1, Offset(2), ALL);
    assert_eq!(dedup.check(message(5)), Verdict::New);
}

#[test]
fn new_producer_epoch_skips_a_rejected_message_for_good() {
    let mut dedup = with(&[1, 2]);
    dedup.refused(message(4));
    assert_eq!(dedup.check(message(6)), Verdict::OutOfSequence);
    assert_eq!(dedup.check(again(6)), Verdict::New);
    dedup.stored(again(6), 1, Offset(2), ALL);
    assert_eq!(dedup.check(message(4)), Verdict::TooLow);
    assert_eq!(dedup.check(message(7)), Verdict::OutOfSequence, "of an epoch that is over");
    assert_eq!(dedup.check(again(7)), Verdict::New);
}

#[test]
fn stored_message_is_a_duplicate_in_any_producer_epoch() {
    let mut dedup = with(&[1, 2]);
    dedup.stored(again(3), 1, Offset(2), ALL);
    assert_eq!(dedup.check(message(3)), Verdict::Duplicate(Some(Offset(2))));
    assert_eq!(dedup.check(again(1)), Verdict::Duplicate(Some(Offset(0))));
}

#[test]
fn first_refusal_of_an_unknown_producer_is_remembered() {
    let mut dedup = Dedup::default();
    dedup.refused(message(1));
    assert_eq!(dedup.check(message(2)), Verdict::OutOfSequence);
}

#[test]
fn truncated_messages_are_new_again() {
    let mut dedup = with(&[1, 2, 3, 7, 8]);
    dedup.truncate(Offset(4));
    assert_eq!(dedup.check(message(7)), Verdict::Duplicate(Some(Offset(3))));
    assert_eq!(dedup.check(message(8)), Verdict::New);
    dedup.truncate(Offset(2));
    assert_eq!(dedup.check(message(3)), Verdict::New);
    assert_eq!(dedup.check(message(2)), Verdict::Duplicate(Some(Offset(1))));
    dedup.truncate(Offset(0));
    assert!(dedup.is_empty());
}

#[test]
fn committed_messages_outlive_a_truncation_of_many_runs() {
    let mut dedup = Dedup::default();
    for n in 0..40 {
        dedup.stored(message(2 + 2 * n), 1, Offset(n), Offset(10));
    }
    dedup.truncate(Offset(10));
    assert_eq!(dedup.check(message(20)), Verdict::Duplicate(Some(Offset(9))));
    assert_eq!(dedup.check(message(2)), Verdict::Duplicate(None));
    assert_eq!(dedup.check(message(22)), Verdict::New);
}

#[test]
fn storing_a_run_equals_storing_each_message() {
    let mut dedup = with(&[1, 2]);
    dedup.stored(message(3), 3, Offset(2), ALL);
    dedup.replicated(P, SequenceRun { first: Sequence(9), count: 1, offset: Offset(5) }, ALL);
    assert_eq!(dedup.rest(Offset::ZERO), with(&[1, 2, 3, 4, 5, 9]).rest(Offset::ZERO));
}

#[test]
fn store_if_new_needs_a_higher_sequence_and_no_pending_retry() {
    let mut dedup = with(&[1, 2, 7]);
    assert!(dedup.clone().store_if_new(of(2, 1), 1, Offset(100), Offset(0)), "an unknown producer");
    assert!(!dedup.clone().store_if_new(message(7), 1, Offset(100), Offset(0)));
    assert!(dedup.clone().store_if_new(message(8), 1, Offset(100), Offset(0)));
    dedup.refused(message(9));
    assert!(!dedup.clone().store_if_new(message(9), 1, Offset(100), Offset(0)), "the rejected message comes first");
    assert!(dedup.store_if_new(again(9), 1, Offset(100), Offset(0)));
    assert_eq!(dedup.check(message(10)), Verdict::OutOfSequence, "the old epoch is over");
}

#[test]
fn copy_has_all_state_except_rejections() {
    let mut dedup = with(&[1, 2, 3, 7, 8]);
    dedup.refused(message(9));
    dedup.stored(of(2, 4), 1, Offset(5), ALL);
    let mut other = with(&[1]);
    other.refused(message(2));
    other.merge(dedup.rest(Offset::ZERO));
    assert_eq!(other.rest(Offset::ZERO), dedup.rest(Offset::ZERO));
    assert_eq!(other.check(message(10)), Verdict::New);
}

#[test]
fn rejected_message_that_another_leader_stored_needs_no_retry() {
    let mut dedup = with(&[1, 2]);
    dedup.refused(message(3));
    assert_eq!(dedup.check(message(4)), Verdict::OutOfSequence);
    dedup.replicated(P, SequenceRun { first: Sequence(3), count: 1, offset: Offset(2) }, ALL);
    assert_eq!(dedup.check(message(4)), Verdict::New);
}

#[test]
fn sequence_below_all_that_were_ever_seen_was_never_stored() {
    let dedup = with(&[7]);
    assert_eq!(dedup.check(message(3)), Verdict::TooLow);
}

#[test]
fn state_of_a_leader_ends_the_waits_for_rejected_messages() {
    let mut dedup = with(&[1]);
    dedup.refused(message(2));
    dedup.refused(of(2, 1));
    dedup.note_synced();
    assert_eq!([message(3), of(2, 2)].map(|it| dedup.check(it)), [Verdict::New; 2]);
}

/// Lets so many steps of the window pass, and forgets all that may go.
fn age(dedup: &mut Dedup, steps: u64, log_end: u64) {
    (0..steps).for_each(|_| dedup.age(Offset(log_end)));
    while dedup.forget_old_keys() || dedup.forget_old_producers() {}
}

#[test]
fn old_sequence_of_a_forgotten_producer_has_an_unknown_outcome() {
    let mut dedup = with(&[4]);
    dedup.refused(message(5));
    age(&mut dedup, 15, 1);
    assert_eq!(dedup.check(message(6)), Verdict::New);
    dedup.stored(message(6), 1, Offset(1), ALL);
    assert_eq!(dedup.check(message(5)), Verdict::Forgotten, "it was refused");
    assert_eq!(dedup.check(message(4)), Verdict::Forgotten, "it was stored");
}

fn keyed(id: u64) -> Numbered {
    Numbered { producer: ProducerId(id), epoch: ProducerEpoch(0), sequence: Sequence::of_retry_key(7) }
}

/// The message at an offset. Even offsets have a retry key, and odd ones a new producer.
fn at(offset: u64) -> Numbered {
    if offset.is_multiple_of(2) { keyed(offset + 1) } else { of(offset + 1, 1) }
}

fn fill(dedup: &mut Dedup, offsets: Range<u64>) {
    offsets.for_each(|offset| assert!(dedup.store_if_new(at(offset), 1, Offset(offset), ALL)));
}

fn duplicate(offset: u64) -> Verdict {
    Verdict::Duplicate(Some(Offset(offset)))
}

#[test]
fn entries_stay_for_two_minutes_however_many_follow_and_can_go_afterwards() {
    let mut dedup = Dedup::default();
    for step in 0..20 {
        fill(&mut dedup, step * 2_000..(step + 1) * 2_000);
        age(&mut dedup, 1, (step + 1) * 2_000);
    }
    // The newest of the forgotten messages were stored 130 s before the last step.
    assert!((0..14_000).all(|offset| dedup.check(at(offset)) == Verdict::New));
    assert!((14_000..40_000).all(|offset| dedup.check(at(offset)) == duplicate(offset)));
    age(&mut dedup, 14, 40_000);
    assert_eq!((dedup.len(), dedup.bytes()), (0, DedupBytes::default()));
}

#[test]
fn producer_stays_while_it_pushes() {
    let mut dedup = with(&[1]);
    for step in 1..30 {
        fill(&mut dedup, step * 2_000..step * 2_000 + 1_999);
        assert!(dedup.store_if_new(message(step + 1), 1, Offset(step * 2_000 + 1_999), ALL));
        assert_eq!(dedup.check(message(1)), if step < 8 { duplicate(0) } else { Verdict::Duplicate(None) });
        age(&mut dedup, 1, (step + 1) * 2_000);
    }
}

#[test]
fn key_takes_less_than_23_bytes_and_a_producer_less_than_150() {
    let mut dedup = Dedup::default();
    fill(&mut dedup, 0..60_000);
    let DedupBytes { producers, keys, .. } = dedup.bytes();
    assert!(keys < 23 * 30_000 && producers < 150 * 30_000, "{keys} and {producers} bytes");
}

#[test]
fn copy_in_parts_has_the_entries_and_their_ages() {
    let mut leader = Dedup::default();
    fill(&mut leader, 0..5_000);
    age(&mut leader, 10, 5_000);
    fill(&mut leader, 5_000..6_000);
    let mut follower = Dedup::default();
    let mut from = Offset::ZERO;
    while let Some(offsets) = leader.next_part(from, 100) {
        from = offsets.end;
        let part = leader.part(offsets);
        assert!(part.keys.len() + part.producers.len() <= 202, "{part:?}");
        follower.merge(part);
    }
    follower.merge(leader.rest(from));
    // The first step of the follower may come at once, and so does not count.
    age(&mut follower, 4, 6_000);
    assert!((0..6_000).all(|offset| follower.check(at(offset)) == duplicate(offset)));
    age(&mut follower, 1, 6_000);
    assert_eq!(follower.len(), 1_000);
    assert_eq!(leader.rest(leader.start_of_newest(50)).keys.len(), 50);
}

#[test]
fn keys_follow_a_truncation_and_a_new_lineage() {
    let mut dedup = Dedup::default();
    fill(&mut dedup, 0..5_000);
    dedup.truncate(Offset(3_000));
    dedup.move_from(Offset(2_000), Offset(1 << 40));
    let verdicts = [1_998, 1_999, 2_000, 2_001, 3_000, 3_001].map(|offset| dedup.check(at(offset)));
    assert_eq!(verdicts[..4], [1_998, 1_999, 1 << 40, (1 << 40) + 1].map(duplicate));
    assert_eq!(verdicts[4..], [Verdict::New; 2]);
}

#[test]
fn message_at_a_truncated_offset_gets_a_whole_window() {
    let mut dedup = Dedup::default();
    fill(&mut dedup, 0..10);
    (0..14).for_each(|_| dedup.age(Offset(10)));
    dedup.truncate(Offset(4));
    fill(&mut dedup, 4..6);
    age(&mut dedup, 13, 6);
    assert_eq!([4, 5].map(|offset| dedup.check(at(offset))), [4, 5].map(duplicate));
}

#[test]
fn key_with_another_fingerprint_is_rejected() {
    let mut dedup = Dedup::default();
    fill(&mut dedup, 0..1);
    for fingerprint in [6, 8] {
        let other = Numbered { sequence: Sequence::of_retry_key(fingerprint), ..at(0) };
        assert!(!dedup.store_if_new(other, 1, Offset(2), Offset(2)));
        assert_eq!(dedup.check(other), Verdict::TooLow);
    }
}

#[test]
fn follower_keeps_the_newer_message_of_a_key() {
    let mut dedup = Dedup::default();
    fill(&mut dedup, 0..5_000);
    dedup.replicated(at(0).producer, SequenceRun { first: at(0).sequence, count: 1, offset: Offset(5_000) }, ALL);
    assert_eq!((dedup.check(at(0)), dedup.len()), (duplicate(5_000), 5_000));
}

fn batch(number: u32, fingerprint: u32, index: u64) -> Numbered {
    Numbered {
        sequence: Sequence::of_batch(number, fingerprint).plus(index),
        epoch: ProducerEpoch(number),
        ..message(1)
    }
}

#[test]
fn batch_with_another_fingerprint_is_rejected_but_the_next_number_is_new() {
    let mut dedup = Dedup::default();
    assert!(dedup.store_if_new(batch(1, 1 << 20, 0), 1_024, Offset(0), Offset(0)));
    for other in [batch(1, 0, 0), batch(1, 1 << 20 | 1 << 31, 0)] {
        assert!(!dedup.store_if_new(other, 1, Offset(1_024), Offset(1_024)));
        assert_eq!(dedup.check(other), Verdict::TooLow);
    }
    assert_eq!([batch(1, 1 << 20, 0), batch(2, 0, 0)].map(|it| dedup.check(it)), [duplicate(0), Verdict::New]);
}

#[test]
fn each_message_of_a_batch_stays_proven_however_many_attempts_have_stored_it() {
    let mut dedup = Dedup::default();
    (0..100).for_each(|attempt| dedup.stored(batch(1, 7, 10 * attempt), 10, Offset(25 * attempt), ALL));
    assert!((0..1_000).all(|index| matches!(dedup.check(batch(1, 7, index)), Verdict::Duplicate(Some(_)))));
    dedup.truncate(Offset(25 * 99));
    assert_eq!([989, 990].map(|index| dedup.check(batch(1, 7, index))), [duplicate(25 * 98 + 9), Verdict::New]);
}

#[test]
fn rejected_producers_take_bounded_memory_and_no_room_of_others() {
    let mut dedup = Dedup::default();
    (1..=3_000).for_each(|id| dedup.refused(of(id, 1)));
    assert_eq!([1, 3_000].map(|id| dedup.check(of(id, 2))), [Verdict::New, Verdict::OutOfSequence]);
    assert!(dedup.is_empty() && dedup.bytes().strangers <= 64 << 10, "{:?}", dedup.bytes());
}

#[test]
fn follower_forgets_a_producer_that_has_begun_again_at_its_leader() {
    let mut dedup = with(&[1, 2, 3, 4]);
    dedup.replicated(P, SequenceRun { first: Sequence(1), count: 2, offset: Offset(50) }, ALL);
    assert_eq!([2, 3].map(|sequence| dedup.check(message(sequence))), [duplicate(51), Verdict::New]);
}

#[test]
fn parts_stay_small_after_each_producer_was_rejected() {
    let mut dedup = Dedup::default();
    (0..5_000).for_each(|offset| dedup.stored(of(offset + 1, 1), 1, Offset(offset), ALL));
    (0..5_000).for_each(|step| dedup.refused(of(step * 37 % 5_000 + 1, 2)));
    assert!(dedup.next_part(Offset::ZERO, 100).unwrap().end < Offset(120));
}
