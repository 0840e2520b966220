//! Tests of the stored records.

use proptest::prelude::*;

use super::roster::RosterRecord;
use super::*;
use crate::members::MemberId;
use crate::options::Options;

fn progress() -> impl Strategy<Value = Progress> {
    let runs = prop::collection::vec((0_u64..1 << 40, 1_u64..1_000, any::<u32>()), 0..20);
    let gap = prop::option::of((0_u64..100, 100_u64..=u64::MAX, any::<u64>()));
    let postponed = prop::collection::vec((any::<u32>().prop_map(Token), any::<u64>().prop_map(Offset)), 0..5);
    let settled = prop::collection::btree_set(any::<u64>(), 0..5);
    let mark = |(
        offset,
        failures,
        suspicions,
        due_unix_ms,
        is_dead,
        is_released,
        is_revived,
        lease,
        (is_replaced, has_lost_name, was_postponed, has_succeeded),
    )| {
        (
            Offset(offset),
            Mark {
                failures,
                suspicions,
                due_unix_ms,
                is_dead,
                is_released,
                is_revived,
                is_replaced,
                has_lost_name,
                was_postponed,
                has_succeeded,
                lease,
            },
        )
    };
    let marks = prop::collection::vec(
        any::<(u64, u32, u8, u64, bool, bool, bool, u32, (bool, bool, bool, bool))>().prop_map(mark),
        0..5,
    );
    (any::<(u64, u64, bool)>(), runs, 0_u64..1_000, postponed, settled, gap, marks).prop_map(
        |((lineage, kept_end, is_enqueued), runs, behind, postponed, settled, gap, marks)| {
            let mut end = Offset::ZERO;
            let run = |(distance, count, attempts)| {
                let run = UnsettledRun { first: end.plus(distance), count, attempts };
                end = run.end();
                run
            };
            let unsettled = runs.into_iter().map(run).collect();
            let settled = settled.into_iter().map(Offset).collect();
            let gap = gap.map(|(from, to, messages)| Gap { from: Offset(from), to: Offset(to), messages });
            let (lineage, end) = (Lineage(lineage), end.plus(behind));
            Progress {
                lineage,
                end,
                unsettled,
                marks,
                postponed,
                settled,
                gap,
                kept_end: Offset(kept_end),
                is_enqueued,
            }
        },
    )
}

proptest! {
    #[test]
    fn progress_round_trips(progress in progress()) {
        prop_assert_eq!(Progress::decode(&progress.encode()), Ok(progress));
    }

    #[test]
    fn progress_of_several_vbuckets_round_trips(all in prop::collection::vec((any::<u16>(), progress()), 0..5)) {
        let all: Vec<_> = all.into_iter().map(|(vbucket, progress)| (VBucketId(vbucket), progress)).collect();
        let encoded = Progress::encode_all(all.iter().map(|(vbucket, progress)| (*vbucket, progress)));
        prop_assert_eq!(Progress::decode_all(&encoded), Ok(all));
    }

    #[test]
    fn damaged_progress_is_an_error_or_a_bounded_record(progress in progress(), bit in any::<prop::sample::Index>()) {
        let mut bytes = progress.encode();
        let bit = bit.index(bytes.len() * 8);
        bytes[bit / 8] ^= 1 << (bit % 8);
        if let Ok(decoded) = Progress::decode(&bytes) {
            prop_assert!(decoded.unsettled.iter().map(|run| run.count).sum::<u64>() <= UNSETTLED_MAX);
            prop_assert!(decoded.unsettled.iter().all(|run| run.end() <= decoded.end));
        }
    }

    #[test]
    fn garbage_is_an_error_or_a_record(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
        let _ = (Progress::decode(&bytes), Progress::decode_all(&bytes), Roster::decode(&bytes));
    }
}

#[test]
fn roster_round_trips() {
    let first = [("mode", "key_affinity"), ("dead_letter_key", "dead"), ("max_attempts", "3")];
    let options =
        Options::parse(first.into_iter().chain([("backlog_max", "100000"), ("when_full", "reject")])).unwrap();
    let options = options.reading(vec!["a.*".into(), vec![0xff].into()], vec!["p".into()]);
    let members = vec![(MemberId(u64::MAX), "a".to_owned()), (MemberId(0), String::new())];
    let timeline = Timeline { updates: 1, seeks: 2, started_at: 3, skips_before: -4, idle_since: i64::MAX };
    let roster = Roster { options, members, timeline, ..Roster::default() };
    assert_eq!(Roster::decode(&roster.encode()), Ok(roster));
}

#[test]
fn records_of_a_later_version_are_refused() {
    let progress = ProgressRecord { version: 3, ..ProgressRecord::default() }.encode_to_vec();
    let mut roster = RosterRecord::default();
    roster.version = 3;
    let roster = roster.encode_to_vec();
    assert_eq!(Progress::decode(&progress), Err(RecordError::Version(3)));
    assert_eq!(Roster::decode(&roster), Err(RecordError::Version(3)));
}

#[test]
fn record_cannot_claim_more_messages_than_a_group_holds() {
    for unsettled in [vec![0, UNSETTLED_MAX + 1, 0], vec![0, 0, 0], vec![u64::MAX, 1, 0], vec![1, 2]] {
        let record = ProgressRecord { version: VERSION, end: u64::MAX, unsettled, ..ProgressRecord::default() };
        assert_eq!(Progress::decode(&record.encode_to_vec()), Err(RecordError::Offsets));
    }
}

#[test]
fn settled_vbucket_takes_a_dozen_bytes() {
    let progress = Progress { lineage: Lineage(3), end: Offset(5_000_000_000), ..Progress::default() };
    assert!(progress.encode().len() <= 12, "{} bytes", progress.encode().len());
}
