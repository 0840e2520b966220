//! Records of broky 0.2, and damaged records of a backlog.

use broky_group::*;
use broky_proto::id::{Epoch, Offset};
use bytes::Bytes;
use proptest::prelude::*;

use crate::coordinator::{A, Coordinator, VB};

/// The roster of a group with key affinity and the pattern `a*`, as broky 0.2 encodes it.
const ROSTER: &[u8] =
    b"\x08\x01\x12\x04mode\x12\x0ckey_affinity\x12\x05start\x12\x04live\x12\x0fack_deadline_ms\x12\x0530000\
    \x12\x0cmax_attempts\x12\x010\x12\x0fdead_letter_key\x12\x00\x2a\x02a*";
/// The progress of broky 0.2 at the offset 8. Offset 0 is unsettled after one delivery.
const PROGRESS: &[u8] = b"\x08\x01\x10\x01\x18\x08\x22\x03\x00\x01\x01";
/// The rest of that record when the key_partition with the token 0 is postponed from offset 2 on, except for offset 4.
const POSTPONED: &[u8] = b"\x3a\x02\x00\x02\x42\x01\x04";

fn upgraded(progress: &[u8]) -> Coordinator {
    let mut coordinator = Coordinator::new(&[]);
    coordinator.store.roster = Roster::decode(ROSTER).unwrap();
    coordinator.store.progress.insert(VB, Progress::decode(progress).unwrap());
    coordinator.fail_over();
    coordinator
}

/// Reads the log up to `end`. Its messages have the tokens 0 and 1 in turn.
fn read_to(coordinator: &mut Coordinator, end: u64) {
    (coordinator.next()..end).for_each(|offset| drop(coordinator.push((offset % 2 == 1).into())));
}

#[test]
fn group_continues_from_records_of_the_first_version() {
    let mut coordinator = upgraded(PROGRESS);
    assert_eq!(coordinator.group.options().patterns(), ["a*"]);
    read_to(&mut coordinator, 9);
    assert_eq!(coordinator.drain(), [0, 8]);
}

#[test]
fn stored_postponed_messages_survive_a_failover_at_any_offset() {
    for read in 0..=9 {
        let mut coordinator = upgraded(&[PROGRESS, POSTPONED].concat());
        read_to(&mut coordinator, read);
        coordinator.save();
        coordinator.fail_over();
        read_to(&mut coordinator, 9);
        assert_eq!(coordinator.drain(), [0, 2, 6, 8], "a failover at {read}");
        coordinator.save();
        assert_eq!(coordinator.store.progress[&VB].floor(), Offset(9));
    }
}

#[test]
fn options_in_both_lists_of_a_roster_are_read() {
    let later_options = b"\x3a\x09when_full\x3a\x06reject";
    let roster = Roster::decode(&[ROSTER, later_options].concat()).unwrap();
    let stated = Options::parse([("mode", "key_affinity"), ("when_full", "reject")]).unwrap();
    assert_eq!(roster.options, stated.reading(vec!["a*".into()], Vec::new()));
}

/// A group with one chunk, in which messages are settled, delayed, held and waiting.
fn with_chunk() -> Coordinator {
    let mut coordinator = Coordinator::new(&[("mode", "key_affinity")]);
    coordinator.join(A, 1, 3).unwrap();
    (0..5).for_each(|partition| drop(coordinator.push(partition)));
    coordinator.save();
    coordinator.ack(A, 0);
    coordinator.nack(A, 1, Nack::After(std::time::Duration::from_secs(9)));
    coordinator.save();
    coordinator
}

#[test]
fn damaged_backlog_is_an_error_or_a_working_group() {
    let sound = with_chunk();
    assert_eq!(Vec::from_iter(sound.store.backlog.keys()), ["jobs/0", "states/0"]);
    for (name, payload) in &sound.store.backlog {
        let flip = |bit: usize| {
            let mut bytes = payload.to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            Bytes::from(bytes)
        };
        for damaged in (0..payload.len()).map(|len| payload.slice(..len)).chain((0..payload.len() * 8).map(flip)) {
            let mut store = sound.store.clone();
            store.backlog.insert(name.clone(), damaged);
            let Ok(group) = store.take_over(sound.now, Epoch(2)) else { continue };
            let mut coordinator = Coordinator::new(&[]);
            coordinator.group = group;
            assert!(coordinator.drain().len() <= 5);
            coordinator.group.check_invariants();
        }
    }
}

#[test]
fn truncated_chunk_is_an_error_or_has_no_messages() {
    let payload = with_chunk().store.backlog["jobs/0"].clone();
    assert!((0..payload.len()).all(|len| saved_messages(&payload.slice(..len)).unwrap_or_default().is_empty()));
}

#[test]
fn backlog_of_a_later_version_is_refused() {
    for name in ["jobs/0", "states/0"] {
        let Coordinator { mut store, now, .. } = with_chunk();
        store.backlog.insert(name.to_owned(), Bytes::from_static(b"\x08\x03"));
        assert_eq!(store.take_over(now, Epoch(2)).err(), Some(RecordError::Version(3)));
    }
}

proptest! {
    #[test]
    fn saved_messages_round_trip(
        messages in prop::collection::vec((any::<u32>(), 0..i64::MAX, prop::collection::vec(any::<u8>(), 1..50)), 1..20),
    ) {
        let mut coordinator = Coordinator::new(&[]);
        messages.iter().for_each(|(token, time, body)| coordinator.read(*token, body.clone().into(), *time));
        coordinator.save();
        let saved = coordinator.store.saved().into_values().map(|it| (it.token.0, it.stored_at, it.body.to_vec()));
        prop_assert_eq!(&Vec::from_iter(saved), &messages);
        coordinator.fail_over();
        prop_assert_eq!(coordinator.group.stats().oldest_stored_at, Some(messages[0].1));
        prop_assert_eq!(coordinator.drain(), Vec::from_iter(0..messages.len() as u64));
    }
}
