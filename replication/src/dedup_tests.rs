//! Tests of the verdicts on new, retried and rejected messages.

use broky_proto::id::ProducerEpoch;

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
    dedup.refused(message(4), Offset(2));
    assert_eq!(dedup.check(message(5)), Verdict::OutOfSequence);
    assert_eq!(dedup.check(message(4)), Verdict::New);
    dedup.stored(message(4), 1, Offset(2), ALL);
    assert_eq!(dedup.check(message(5)), Verdict::New);
}

#[test]
fn new_producer_epoch_skips_a_rejected_message_for_good() {
    let mut dedup = with(&[1, 2]);
    dedup.refused(message(4), Offset(2));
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
    dedup.refused(message(1), Offset(0));
    assert_eq!(dedup.check(message(2)), Verdict::OutOfSequence);
}

#[test]
fn least_recently_used_producer_is_evicted() {
    let mut dedup = Dedup::default();
    let max = PRODUCERS_MAX as u64;
    for n in 0..=max {
        dedup.stored(of(n + 1, 1), 1, Offset(n), ALL);
    }
    assert_eq!(dedup.len(), PRODUCERS_MAX);
    assert_eq!(dedup.check(of(1, 1)), Verdict::New);
    assert_eq!(dedup.check(of(2, 1)), Verdict::Duplicate(Some(Offset(1))));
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
    assert_eq!(dedup.snapshot(), with(&[1, 2, 3, 4, 5, 9]).snapshot());
}

#[test]
fn store_if_new_needs_a_higher_sequence_and_no_pending_retry() {
    let mut dedup = with(&[1, 2, 7]);
    assert!(dedup.clone().store_if_new(of(2, 1), 1, Offset(100), Offset(0)), "an unknown producer");
    assert!(!dedup.clone().store_if_new(message(7), 1, Offset(100), Offset(0)));
    assert!(dedup.clone().store_if_new(message(8), 1, Offset(100), Offset(0)));
    dedup.refused(message(9), Offset(3));
    assert!(!dedup.clone().store_if_new(message(9), 1, Offset(100), Offset(0)), "the rejected message comes first");
    assert!(dedup.store_if_new(again(9), 1, Offset(100), Offset(0)));
    assert_eq!(dedup.check(message(10)), Verdict::OutOfSequence, "the old epoch is over");
}

#[test]
fn snapshot_restores_all_state_except_rejections() {
    let mut dedup = with(&[1, 2, 3, 7, 8]);
    dedup.refused(message(9), Offset(5));
    dedup.stored(of(2, 4), 1, Offset(5), ALL);
    let mut other = with(&[1]);
    other.restore(dedup.snapshot(), dedup.has_forgotten());
    assert_eq!(other.snapshot(), dedup.snapshot());
    assert_eq!(other.check(message(10)), Verdict::New);
}

#[test]
fn rejected_message_that_another_leader_stored_needs_no_retry() {
    let mut dedup = with(&[1, 2]);
    dedup.refused(message(3), Offset(2));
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
fn old_sequence_of_an_evicted_producer_has_an_unknown_outcome() {
    let mut dedup = with(&[4]);
    dedup.refused(message(5), Offset(1));
    assert!(dedup.forget_oldest());
    assert_eq!(dedup.check(message(6)), Verdict::New);
    dedup.stored(message(6), 1, Offset(1), ALL);
    assert_eq!(dedup.check(message(5)), Verdict::Forgotten, "it was refused");
    assert_eq!(dedup.check(message(4)), Verdict::Forgotten, "it was stored");
    assert!(dedup.forget_oldest());
    assert!(!dedup.forget_oldest());
}

#[test]
fn eviction_visits_about_eight_producers_among_any_number() {
    for count in [10, 100, 1_000] {
        let mut dedup = Dedup::default();
        (0..count).for_each(|producer| dedup.stored(of(producer, 1), 1, Offset(producer), ALL));
        let mut visited = 0;
        for next in count..11 * count {
            let listed = dedup.oldest.0.len();
            assert!(dedup.forget_oldest());
            // Only a search among all producers keeps the list from shrinking.
            visited += if dedup.oldest.0.len() >= listed { count } else { 1 };
            assert_eq!(dedup.check(of(next - count, 1)), Verdict::New, "the oldest one is evicted");
            dedup.stored(of(next, 1), 1, Offset(next), ALL);
        }
        assert!(visited <= 9 * 10 * count, "{visited} visits among {count} producers");
    }
}
