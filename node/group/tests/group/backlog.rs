//! The group saves the messages that stay unsettled, so that they no longer depend on the log.

use std::collections::BTreeSet;
use std::time::Duration;

use broky_group::*;
use broky_proto::id::Offset;
use bytes::Bytes;

use crate::coordinator::{A, Coordinator, VB, body, offsets};
use crate::store::{Record, Store, batch, clock};

const HOUR: Duration = Duration::from_secs(3_600);

fn saved(store: &Store) -> Vec<u64> {
    store.saved().keys().map(|(_, offset)| offset.0).collect()
}

#[test]
fn message_is_saved_after_one_to_two_periods() {
    let mut coordinator = Coordinator::new(&[]);
    let mut waits = Vec::new();
    for ms in 0..1_000 {
        if ms % 7 == 0 {
            coordinator.push(0);
        }
        coordinator.wait(Duration::from_millis(1));
        waits.extend((waits.len()..saved(&coordinator.store).len()).map(|offset| ms + 1 - 7 * offset));
    }
    assert!(waits.len() > 80 && waits.iter().all(|ms| (200..=400).contains(ms)), "{waits:?}");
}

#[test]
fn timers_alone_save_a_message_and_then_end() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.push(0);
    for _ in 0..3 {
        let timeout = coordinator.group.next_timeout().unwrap();
        coordinator.wait(timeout.since(coordinator.now));
    }
    assert_eq!((saved(&coordinator.store), coordinator.group.next_timeout()), (vec![0], None));
}

#[test]
fn group_that_keeps_up_saves_nothing() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.join(A, 1, u64::MAX).unwrap();
    for offset in 0..2_000 {
        assert_eq!(coordinator.push(0).saved, []);
        assert_eq!(coordinator.wait(Duration::from_millis(1)).saved, []);
        if offset >= 190 {
            coordinator.ack(A, offset - 190);
        }
    }
}

#[test]
fn crowded_group_saves_at_once_and_reads_on() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.group.set_room(Room { unsaved_messages: 10, ..Room::default() });
    assert_eq!(coordinator.push_many(9, 200).saved, []);
    coordinator.read(0, body(9, 200), clock(coordinator.now).unix_ns);
    assert_eq!((coordinator.group.wants_more(), coordinator.group.stop()), (false, Some(Stop::Unsaved)));
    coordinator.flush();
    assert_eq!((saved(&coordinator.store).len(), coordinator.group.wants_more()), (10, true));
}

#[test]
fn next_coordinator_delivers_saved_messages_without_the_log() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.push_many(3_000, 1_000);
    coordinator.save();
    coordinator.fail_over();
    assert_eq!(coordinator.next(), 3_000);
    coordinator.join(A, 1, u64::MAX).unwrap();
    let out = coordinator.flush();
    assert!(offsets(&out).into_iter().eq(0..3_000));
    assert!(out.assignments.iter().all(|it| it.attempt == 1 && it.body == body(it.offset.0, 1_000)));
    assert_eq!(out.gaps, []);
}

#[test]
fn member_keeps_a_saved_message_after_a_failover() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.join(A, 1, 1).unwrap();
    coordinator.push_many(2, 200);
    coordinator.save();
    coordinator.fail_over();
    let held = Held { vbucket: VB, offset: Offset(0), token: Default::default(), attempt: 1 };
    coordinator.join_with(A, 1, 10, vec![held]).unwrap();
    assert_eq!(offsets(&coordinator.flush()), [1]);
    coordinator.ack(A, 0);
    assert_eq!(coordinator.group.stats().acks, 1);
}

#[test]
fn records_of_settled_messages_are_removed() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.push_many(3_000, 200);
    coordinator.save();
    assert!(coordinator.group.record_bytes() > 3_000 * 40);
    coordinator.drain();
    coordinator.save();
    assert_eq!((coordinator.store.backlog.len(), coordinator.group.record_bytes()), (0, 0));
}

#[test]
fn few_unsettled_messages_keep_few_records() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.push_many(10_000, 2_000);
    coordinator.save();
    coordinator.join(A, 1, 10_000).unwrap();
    coordinator.flush();
    for offset in 0..10_000 {
        match offset % 100 {
            0 => coordinator.nack(A, offset, Nack::After(HOUR)),
            _ => coordinator.ack(A, offset),
        }
    }
    coordinator.save();
    let stored: usize = coordinator.store.backlog.values().map(Bytes::len).sum();
    let counted = coordinator.group.record_bytes();
    assert!(stored <= counted && counted < 100 * 2_500 + (512 << 10), "{stored} bytes stored, {counted} counted");
    assert!(saved(&coordinator.store).into_iter().eq((0..10_000).step_by(100)));
}

/// A group whose next batch has each kind of record. It saves the messages 120 to 129, and compacts older chunks. Of the
/// older messages, each tenth waits for an hour, each tenth is settled in the committed records, and the others are
/// settled in this batch.
fn before_a_mixed_batch() -> (Coordinator, Vec<Record>) {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.push_many(120, 20_000);
    coordinator.join(A, 1, 120).unwrap();
    coordinator.save();
    for offset in (0..120).step_by(10) {
        coordinator.nack(A, offset, Nack::After(HOUR));
        coordinator.ack(A, offset + 1);
    }
    coordinator.save();
    coordinator.push_many(10, 20_000);
    coordinator.wait(SAVE_PERIOD);
    (0..120).filter(|offset| offset % 10 > 1).for_each(|offset| coordinator.ack(A, offset));
    coordinator.group.leave(A);
    let records = next_batch(&mut coordinator);
    (coordinator, records)
}

/// The records that the group requests after one period. They are not committed.
fn next_batch(coordinator: &mut Coordinator) -> Vec<Record> {
    let mut out = Outbox::default();
    coordinator.now = coordinator.now.plus(SAVE_PERIOD);
    coordinator.group.flush(coordinator.now, &mut out);
    while coordinator.group.is_preparing() {
        coordinator.group.flush(coordinator.now, &mut out);
    }
    batch(&out)
}

#[test]
fn full_batch_is_encoded_one_chunk_at_a_time() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.push_many(4_000, 1_000);
    let mut out = Outbox::default();
    let mut steps = Vec::new();
    while out.saved.is_empty() {
        coordinator.now = coordinator.group.next_timeout().unwrap().max(coordinator.now);
        let before = coordinator.group.record_bytes();
        coordinator.group.flush(coordinator.now, &mut out);
        steps.push(coordinator.group.record_bytes() - before);
        if out.saved.is_empty() && out.has_records() {
            coordinator.group.handle_stored();
            out = Outbox::default();
        }
    }
    assert!(steps.iter().all(|bytes| *bytes < 300 << 10), "{steps:?}");
    assert!(out.saved.iter().map(|record| record.payload.len()).sum::<usize>() >= 2 << 20);
}

/// A new coordinator that finds `store` and these further records, and has read the log to its end.
fn continued(from: &Coordinator, records: &[Record]) -> Coordinator {
    let mut coordinator = Coordinator::new(&[]);
    (coordinator.store, coordinator.now) = (from.store.clone(), from.now);
    records.iter().for_each(|record| coordinator.store.commit(record.clone()));
    coordinator.fail_over();
    coordinator.group.leave(A);
    while coordinator.next() < 130 {
        coordinator.read(0, body(coordinator.next(), 20_000), clock(coordinator.now).unix_ns);
    }
    coordinator.group.check_invariants();
    coordinator
}

#[test]
fn any_part_of_a_batch_keeps_the_unsettled_messages_when_others_are_settled_between_its_steps() {
    let mut first = Coordinator::new(&[]);
    first.push_many(130, 20_000);
    first.join(A, 1, 130).unwrap();
    first.flush();
    while !first.group.is_preparing() {
        first.now = first.now.plus(SAVE_PERIOD);
        let mut out = Outbox::default();
        first.group.flush(first.now, &mut out);
        if out.has_records() {
            batch(&out).into_iter().for_each(|record| first.store.commit(record));
            first.group.handle_stored();
        }
    }
    // The whole first chunk, and a part of the second.
    (0..20).for_each(|offset| first.ack(A, offset));
    let records = next_batch(&mut first);
    for committed in 0..=records.len() {
        let received = BTreeSet::from_iter(continued(&first, &records[..committed]).drain());
        assert!((20..130).all(|offset| received.contains(&offset)), "{committed} records: {received:?}");
        assert!(committed < records.len() || received.len() == 110, "{received:?}");
    }
}

#[test]
fn any_part_of_two_batches_keeps_unsettled_messages_and_stored_settlements() {
    let (first, records) = before_a_mixed_batch();
    assert!(records.len() > 10);
    for committed in 0..=records.len() {
        let mut second = continued(&first, &records[..committed]);
        let repairs = next_batch(&mut second);
        for repaired in 0..=repairs.len() {
            let mut third = continued(&second, &repairs[..repaired]);
            let mut received = third.drain();
            let delayed = offsets(&third.wait(HOUR));
            let case = format!("{committed} and {repaired} records: {received:?}, then {delayed:?}");
            assert!(delayed.iter().copied().eq((0..120).step_by(10)), "{case}");
            assert!(received.ends_with(&Vec::from_iter(120..130)), "{case}");
            assert!(received.iter().all(|offset| offset % 10 > 1 || *offset >= 120), "{case}");
            assert_eq!(BTreeSet::from_iter(&received).len(), received.len(), "{case}");
            // No copy of a message outlasts its settlement.
            delayed.into_iter().for_each(|offset| third.ack(A, offset));
            third.save();
            received = continued(&third, &[]).drain();
            assert_eq!((received, third.store.backlog.len()), (Vec::new(), 0), "{case}");
        }
    }
}

#[test]
fn delayed_message_keeps_its_place_behind_one_whose_delivery_was_not_stored() {
    let mut coordinator = Coordinator::new(&[("mode", "key_affinity")]);
    // Each message has its own chunk. The nack stores only the states of the second one.
    coordinator.push_many(3, 200_000);
    coordinator.save();
    coordinator.join(A, 1, 16).unwrap();
    assert_eq!(offsets(&coordinator.flush()), [0, 1]);
    coordinator.nack(A, 1, Nack::After(HOUR));
    coordinator.save();
    coordinator.fail_over();
    coordinator.wait(HOUR * 2);
    assert_eq!(coordinator.drain(), [0, 1, 2]);
}

#[test]
fn saved_messages_share_the_memory_of_their_record() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.push_many(1, 1_000);
    coordinator.save();
    let record = BacklogRecord { name: "jobs/0".to_owned(), payload: coordinator.store.backlog["jobs/0"].clone() };
    coordinator.group.share_record(&record);
    let mut forged = record.payload.to_vec();
    *forged.last_mut().unwrap() ^= 1;
    coordinator.group.share_record(&BacklogRecord { payload: forged.into(), ..record.clone() });
    coordinator.join(A, 1, 1).unwrap();
    let delivered = coordinator.flush().assignments.remove(0).body;
    assert!(record.payload.as_ptr_range().contains(&delivered.as_ptr()));
}

#[test]
fn expired_messages_leave_a_backlog_without_members() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.push_many(5, 200);
    coordinator.save();
    for offset in [0, 2, 4] {
        coordinator.group.set_expiry(VB, Offset(offset), 0);
    }
    coordinator.save();
    assert_eq!((saved(&coordinator.store), coordinator.group.stats().expired), (vec![1, 3], 3));
}

#[test]
fn delayed_messages_do_not_stop_new_ones() {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.join(A, 1, u64::MAX).unwrap();
    for offset in 0..140 {
        assert!(coordinator.group.wants_more());
        assert_eq!(offsets(&coordinator.push_many(1, 500_000)), [offset]);
        coordinator.nack(A, offset, Nack::After(HOUR));
    }
    assert_eq!((coordinator.group.stats().messages_delayed, coordinator.group.stop()), (140, None));
    assert_eq!(coordinator.push_many(10, 200).assignments.len(), 10);
}
