//! Faults that a sound cluster does not produce, and the bounds of the ledger.

use broky_client::{GapReason, Lineage, VBucketId};

use super::*;
use crate::verify::{Outcome, Verdict};

fn empty() -> Ledger {
    Ledger::new(Arc::new(Keys { key: "k".to_owned(), partitions: vec![("p".to_owned(), VBucketId(0))] }))
}

/// Acknowledges the messages 0 to 2, delivers `live`, and finds `history` after `age`. Offsets below `evicted` are a gap.
fn judged(live: &[u64], history: &[u64], evicted: u64, age: Duration) -> (Outcome, Counts) {
    let now = Instant::now();
    let message = |number: &u64| Numbered { number: *number, offset: Offset(*number) };
    let mut ledger = empty();
    for _ in 0..3 {
        let number = ledger.push(now).unwrap();
        ledger.handle_ack(now, number, Some(Offset(number)));
    }
    live.iter().for_each(|number| ledger.handle_delivery(now, Some(message(number))));
    let mut audit = ledger.begin_audit();
    let reason = GapReason::Evicted;
    audit.gaps.add(&Gap { vbucket: VBucketId(0), lineage: Lineage(0), from: Offset(0), to: Offset(evicted), reason });
    history.iter().for_each(|number| ledger.handle_reread(&mut audit, message(number)));
    ledger.judge(now + age, &audit, 3);
    let counts = ledger.counts(now);
    (Verdict::new(counts, None).result, counts)
}

const ALL: &[u64] = &[0, 1, 2];

#[test]
fn eviction_excuses_only_its_own_range() {
    assert_eq!(judged(ALL, &[1, 2], 1, Duration::ZERO).0, Outcome::Passed);
    let (outcome, counts) = judged(ALL, &[2], 1, Duration::ZERO);
    assert_eq!((outcome, counts.evicted, counts.lost_silently), (Outcome::Failed, 1, 1));
}

#[test]
fn skipped_repeated_or_swapped_message_fails_in_either_reader() {
    for (faulty, expected) in [(&[0, 2][..], (1, 0, 0)), (&[0, 1, 1, 2], (0, 1, 0)), (&[1, 0, 2], (0, 0, 1))] {
        for (outcome, counts) in [judged(faulty, ALL, 0, Duration::ZERO), judged(ALL, faulty, 0, Duration::ZERO)] {
            assert_eq!(outcome, Outcome::Failed);
            assert_eq!((counts.lost_silently, counts.repeated, counts.out_of_order), expected);
        }
    }
}

#[test]
fn ended_reading_needs_each_acknowledged_message_once_and_in_the_order_of_its_key_partition() {
    let mut failed = Numbers::default();
    failed.insert(4);
    for (numbers, expected) in [
        (&[1_u8, 0, 3, 2][..], (4, 0, 0, 0)),
        (&[0, 1, 2], (3, 1, 0, 0)),
        (&[0, 1, 2, 3, 0], (4, 0, 1, 0)),
        (&[2, 1, 0, 3], (4, 0, 0, 1)),
    ] {
        let mut reading = Reading::new(2);
        numbers.iter().for_each(|number| reading.handle_message((*number).into(), (number % 2).into()));
        let counts = reading.finish(0..5, &failed);
        assert_eq!((counts.delivered, counts.lost, counts.repeated, counts.out_of_order), expected);
        assert_eq!((counts.pushed, counts.faults().is_empty()), (5, expected == (4, 0, 0, 0)));
    }
}

#[test]
fn number_that_was_not_pushed_is_damage() {
    assert_eq!(judged(&[0, 1, 2, u64::MAX], ALL, 0, Duration::ZERO).1.damaged, 1);
}

#[test]
fn late_expired_or_wholly_evicted_messages_are_inconclusive() {
    assert_eq!(judged(&[0, 1], ALL, 0, Duration::ZERO).0, Outcome::Inconclusive);
    assert_eq!(judged(ALL, &[2], 0, TTL).0, Outcome::Inconclusive);
    assert_eq!(judged(ALL, &[], 3, Duration::ZERO).0, Outcome::Inconclusive);
}

#[test]
fn full_ledger_pauses_the_load_until_a_judgement() {
    let now = Instant::now();
    let mut unanswered = empty();
    assert_eq!(std::iter::from_fn(|| unanswered.push(now)).count(), UNANSWERED_MAX);
    let mut ledger = empty();
    while let Some(number) = ledger.push(now) {
        ledger.handle_ack(now, number, None);
    }
    assert_eq!(ledger.entries.len(), ENTRIES_MAX);
    assert!(ledger.judge(now, &ledger.begin_audit(), ledger.pushed()));
    assert!(ledger.push(now).is_some());
}
