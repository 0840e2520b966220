//! Tests the pins that keep the messages of groups with `reject` in a full node.

use std::sync::Arc;

use broky_delivery::InterestKey;
use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::v1::ErrorCode::{BacklogFull, Unspecified as Stored};
use broky_proto::v1::{self, ErrorCode};
use broky_shard::{Gate, Outbox, Shard, Urgency, ValueLimit};

use crate::pair::{Pair, codes, message, record};
use crate::world::MEMORY_BYTES;

const PAYLOAD_BYTES: usize = 50_000;
/// So many messages replace the whole history twice.
const FLOOD: usize = 2 * MEMORY_BYTES / PAYLOAD_BYTES;
/// A key_partition that is also the one of a group's records.
const PINNED: &str = "!system/group/g";

/// A gate without a limit of its own, for the key with the name of its group.
fn gate(key: &str) -> Gate {
    let gate = Gate::new(key.to_owned(), InterestKey::parse(&[key.to_owned().into()], &[]).unwrap(), usize::MAX);
    gate.grant(u64::MAX);
    gate
}

fn gated(keys: &[&str]) -> Pair {
    let mut pair = Pair::new(MEMORY_BYTES);
    pair.leader.set_gates(keys.iter().map(|key| Arc::new(gate(key))).collect());
    pair
}

fn vbucket_of(shard: &Shard, partition: &str) -> VBucketId {
    shard.config().vbuckets.vbucket_of(Token::of(partition.as_bytes(), b""))
}

/// A key_partition in another vbucket than [`PINNED`].
fn elsewhere(shard: &Shard) -> &'static str {
    ["a", "b", "c", "d"].into_iter().find(|it| vbucket_of(shard, it) != vbucket_of(shard, PINNED)).unwrap()
}

fn push(pair: &mut Pair, key: &str, partition: &'static str) -> ErrorCode {
    pair.push(vec![v1::Message { key_partition: partition.into(), ..message(key, PAYLOAD_BYTES) }])[0]
}

/// Pushes until the leader rejects a message. Returns the number of stored ones.
fn flood(pair: &mut Pair, key: &str, partition: &'static str) -> usize {
    (0..FLOOD).take_while(|_| push(pair, key, partition) == Stored).count()
}

/// The offsets in the log of the pinned vbucket.
fn log_of(shard: &Shard) -> (Offset, Offset) {
    let log = shard.log(vbucket_of(shard, PINNED)).unwrap();
    (log.start(), log.end())
}

/// Answers a question for floors as if the groups had settled all jobs.
fn settle(shard: &mut Shard) {
    let (ends, _) = shard.ask_floors();
    shard.handle_floors(&ends, &mut Outbox::default());
}

#[test]
fn flood_of_another_key_waits_behind_a_job_until_the_floor_passes_it() {
    let mut pair = gated(&["job"]);
    assert_eq!(flood(&mut pair, "other", PINNED), FLOOD, "a gate alone pins nothing");
    let (_, job) = log_of(&pair.leader);
    assert_eq!(push(&mut pair, "job", PINNED), Stored);
    assert!(flood(&mut pair, "other", PINNED) < FLOOD / 4);
    assert!(pair.outs[0].wants_floors);

    let partition = elsewhere(&pair.leader);
    assert_eq!(flood(&mut pair, "other", partition), FLOOD, "other vbuckets do not wait");
    assert!(log_of(&pair.leader).0 <= job);
    assert!(pair.leader.memory_used() <= MEMORY_BYTES + pair.leader.config().memory.headroom_bytes());

    let vbucket = vbucket_of(&pair.leader, PINNED);
    let floors = |floor| [("job".to_owned(), vec![(vbucket, floor)])].into();
    assert_eq!(pair.leader.ask_floors(), (floors(job.plus(1)), Urgency::Highest));
    pair.leader.handle_floors(&floors(job), &mut Outbox::default());
    assert_eq!(push(&mut pair, "other", PINNED), BacklogFull);
    pair.leader.handle_floors(&floors(job.plus(1)), &mut Outbox::default());
    assert_eq!(flood(&mut pair, "other", PINNED), FLOOD);
}

#[test]
fn records_pass_while_pins_reject_and_the_rejection_names_the_group() {
    let mut pair = gated(&["job"]);
    push(&mut pair, "job", PINNED);
    flood(&mut pair, "other", PINNED);
    let messages = vec![v1::Message { key_partition: PINNED.into(), ..message("other", 1) }];
    let response = pair.push_with(ValueLimit::Enforced, &v1::PushRequest { messages, ..Default::default() }, |_| {});
    assert_eq!(codes(&response), [BacklogFull]);
    assert!(response.outcomes[0].retry && response.outcomes[0].reason.contains("group job"));
    assert_eq!(pair.push(vec![record("g", "progress/0", 100)]), [Stored]);
}

#[test]
fn stuck_group_stops_no_other_one_and_its_end_removes_its_pins() {
    let mut pair = gated(&["stuck", "job"]);
    let jobs = flood(&mut pair, "stuck", PINNED);
    assert!((MEMORY_BYTES / 10..MEMORY_BYTES / 7).contains(&(jobs * PAYLOAD_BYTES)), "{jobs} jobs");
    assert_eq!(push(&mut pair, "job", PINNED), Stored);
    pair.leader.set_gates(Vec::new());
    assert_eq!((pair.leader.held_by_pins(), flood(&mut pair, "stuck", PINNED)), (0, FLOOD));
}

#[test]
fn new_gate_pins_earlier_messages_but_no_history() {
    for (history_until, is_pinned) in [(None, true), (Some(i64::MAX), false)] {
        let mut pair = gated(&[]);
        let (_, job) = log_of(&pair.leader);
        push(&mut pair, "job", PINNED);
        pair.leader.set_gates(vec![Arc::new(gate("job").with_history_until(history_until))]);
        flood(&mut pair, "other", PINNED);
        assert_eq!(log_of(&pair.leader).0 == job, is_pinned);
        settle(&mut pair.leader);
        assert_eq!(flood(&mut pair, "other", PINNED), FLOOD);
    }
}

#[test]
fn learner_pins_the_jobs_that_it_copies() {
    let mut pair = gated(&["job"]);
    let (_, job) = log_of(&pair.leader);
    push(&mut pair, "job", PINNED);
    flood(&mut pair, "other", PINNED);
    pair.other.set_gates(vec![Arc::new(gate("job"))]);
    pair.add_follower();
    let partition = elsewhere(&pair.leader);
    assert_eq!(flood(&mut pair, "other", partition), FLOOD);
    assert_eq!(log_of(&pair.other).0, job);
}

#[test]
fn follower_without_floors_stays_within_the_margin_of_its_process() {
    let mut pair = gated(&["job"]);
    pair.other.set_gates(vec![Arc::new(gate("job"))]);
    pair.add_follower();
    let memory = pair.other.config().memory.clone();
    for _ in 0..3 * FLOOD {
        assert_eq!(push(&mut pair, "job", PINNED), Stored);
        settle(&mut pair.leader);
        let used_bytes = pair.other.memory_used();
        assert!(
            used_bytes <= MEMORY_BYTES + MEMORY_BYTES / 4 + (32 << 20) + memory.headroom_bytes(),
            "{used_bytes} bytes"
        );
    }
}

#[test]
fn new_process_evicts_nothing_until_it_has_all_gates() {
    let mut pair = gated(&[]);
    pair.leader.await_gates();
    let (start, _) = log_of(&pair.leader);
    assert!(flood(&mut pair, "other", PINNED) < FLOOD);
    assert_eq!((push(&mut pair, "other", PINNED), log_of(&pair.leader).0), (ErrorCode::Overloaded, start));
    pair.leader.handle_all_gates(&mut Outbox::default());
    assert_eq!(flood(&mut pair, "other", PINNED), FLOOD);
}
