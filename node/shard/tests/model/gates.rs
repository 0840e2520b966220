//! Tests the gates with which groups reject pushes.

use std::sync::Arc;

use broky_delivery::InterestKey;
use broky_proto::id::Epoch;
use broky_proto::limits::BACKLOG_OVERHEAD_BYTES;
use broky_proto::v1::ErrorCode::{BacklogFull, MessageTooLarge, NotLeader, OutOfSequence, Unspecified as Stored};
use broky_proto::v1::{self, ErrorCode};
use broky_proto::wire::scan_push;
use broky_shard::{Gate, Outbox, PartOutcome, ValueLimit};
use prost::Message as _;

use crate::pair::{Pair, codes, message};
use crate::world::{MEMORY_BYTES, push_time, ticket_of};

fn gated<const N: usize>(patterns: [&'static str; N]) -> (Pair, [Arc<Gate>; N]) {
    let gate = |pattern: &'static str| {
        Arc::new(Gate::new(format!("g-{pattern}"), InterestKey::parse(&[pattern.into()], &[]).unwrap(), 10_000))
    };
    let (mut pair, gates) = (Pair::new(MEMORY_BYTES), patterns.map(gate));
    pair.leader.set_gates(gates.to_vec());
    (pair, gates)
}

/// Pushes jobs of these sizes for one producer, from `sequence` on.
fn produce(pair: &mut Pair, sequence: u64, sizes: &[usize]) -> Vec<ErrorCode> {
    let messages = sizes.iter().map(|bytes| message("job", *bytes)).collect();
    let request = v1::PushRequest { messages, producer_id: 7, sequence, ..v1::PushRequest::default() };
    codes(&pair.push_with(ValueLimit::Enforced, &request, |_| {}))
}

#[test]
fn gate_admits_until_its_allowance_is_overdrawn_and_ignores_other_keys() {
    let (mut pair, [gate]) = gated(["*b"]);
    let keys = ["job", "other", "!system/b"];
    assert_eq!(pair.push(keys.map(|key| message(key, 1)).to_vec()), [BacklogFull, Stored, Stored]);
    assert_eq!(gate.grant(1_500), 0);
    let before = pair.leader.stats().block_bytes;
    assert_eq!(pair.push(vec![message("job", 1_000); 3]), [Stored, Stored, BacklogFull]);
    let stored_bytes = pair.leader.stats().block_bytes - before - 5;
    assert_eq!([gate.grant(0), gate.grant(0)], [stored_bytes + 2 * BACKLOG_OVERHEAD_BYTES as u64, 0]);
    assert_eq!(pair.leader.stats().backlog_full_messages, 2);
    pair.leader.set_gates(Vec::new());
    assert_eq!(pair.push(vec![message("job", 1)]), [Stored]);
}

#[test]
fn no_gate_is_charged_unless_all_admit() {
    let (mut pair, [open, closed]) = gated(["job", "j*"]);
    open.grant(1 << 20);
    assert_eq!(pair.push(vec![message("job", 1)]), [BacklogFull]);
    assert_eq!([open.grant(1), closed.grant(1)], [0, 0]);
    assert_eq!(pair.push(vec![message("job", 1)]), [Stored]);
    let charged = open.grant(0);
    assert!(charged > 0 && closed.grant(0) == charged);
}

#[test]
fn resent_batch_keeps_its_order_and_pays_only_for_new_messages() {
    let (mut pair, [gate]) = gated(["job"]);
    gate.grant(1);
    assert_eq!(produce(&mut pair, 1, &[10; 3]), [Stored, BacklogFull, BacklogFull]);
    assert_eq!(produce(&mut pair, 1, &[10; 3]), [Stored, BacklogFull, BacklogFull], "a duplicate passes a closed gate");
    let one = gate.grant(1 << 20);
    assert_eq!(produce(&mut pair, 4, &[10]), [OutOfSequence]);
    assert_eq!(produce(&mut pair, 1, &[10; 4]), [Stored; 4]);
    assert_eq!((gate.grant(0), pair.leader.stats().pushed_messages), (3 * one, 4));
}

#[test]
fn message_beyond_the_whole_limit_is_rejected_for_good_and_holds_up_no_other() {
    let (mut pair, [gate]) = gated(["job"]);
    assert_eq!(produce(&mut pair, 1, &[10, 10_000]), [BacklogFull, OutOfSequence]);
    gate.grant(1 << 20);
    assert_eq!(produce(&mut pair, 1, &[10, 10_000, 10]), [Stored, MessageTooLarge, Stored]);
    let request = v1::PushRequest { messages: vec![message("job", 10_000)], ..v1::PushRequest::default() };
    let outcome = pair.push_with(ValueLimit::Enforced, &request, |_| {}).outcomes.remove(0);
    assert!(!outcome.retry && outcome.reason.contains("g-job") && outcome.reason.contains("backlog_max"));
    assert!(gate.grant(0) < 1_000);
}

#[test]
fn message_for_another_leader_is_not_charged() {
    let (mut pair, [gate]) = gated(["job"]);
    gate.grant(1 << 20);
    let request = v1::PushRequest { messages: vec![message("job", 1)], ..v1::PushRequest::default() };
    let response = pair.push_with(ValueLimit::Enforced, &request, |push| push.epochs = vec![Epoch(1 << 30)]);
    assert_eq!((codes(&response), gate.grant(0)), (vec![NotLeader], 0));
    pair.other.set_gates(vec![gate]);
    let response = crate::pair::store(&mut pair.other, ValueLimit::Enforced, &request, |_| {}, &mut Outbox::default());
    assert_eq!(codes(&response), [NotLeader]);
}

#[test]
fn rejection_of_a_large_request_is_one_outcome_and_survives_forwarding() {
    let (mut pair, _) = gated(["job*"]);
    let messages = (0..60_000).map(|number| message(&format!("job{number}"), 0)).collect();
    let request = v1::PushRequest { messages, producer_id: 7, sequence: 1, ..v1::PushRequest::default() };
    let response = pair.push_with(ValueLimit::Enforced, &request, |_| {});
    let [outcome] = response.outcomes.as_slice() else { panic!("{} outcomes", response.outcomes.len()) };
    assert_eq!((outcome.count, outcome.code(), outcome.retry), (60_000, BacklogFull, true));
    assert_eq!(
        outcome.reason,
        "the backlog of group g-job* is full; wait for its members, delete dead jobs, or raise its backlog_max; if \
         the group is unused, run `broky groups delete g-job*`"
    );

    let (bytes, mut out) = (request.encode_to_vec(), Outbox::default());
    pair.leader.push(
        push_time(1),
        &bytes.clone().into(),
        &scan_push(&bytes, usize::MAX).unwrap(),
        ticket_of(0),
        &mut out,
    );
    let part = out.replies.remove(0).outcome;
    let answer = part.clone().into_forwarded(1);
    assert!(answer.encoded_len() < 60_000 * 12, "{} bytes", answer.encoded_len());
    assert!(PartOutcome::of_forwarded(answer).1 == part);
}

#[test]
fn restored_job_is_charged_only_to_its_group() {
    let (mut pair, [own, other]) = gated(["job", "j*"]);
    let restored = v1::Restored { group: own.group().to_owned(), ..v1::Restored::default() }.encode_to_vec().into();
    assert_eq!(pair.push(vec![v1::Message { restored, ..message("job", 1_000) }]), [Stored]);
    assert!(own.grant(0) > 1_000);
    assert_eq!(other.grant(0), 0);
}
