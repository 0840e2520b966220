use broky_proto::id::{Incarnation, IsrVersion, Lineage, NodeId, Numbered, ProducerEpoch, ProducerId, Sequence};

use super::*;
use crate::{Append, Attachment, Isr, Replica, SequenceRun};

const BASE: Offset = Offset(1 << 40);

fn member(node: u32) -> Member {
    Member { node: NodeId(node), incarnation: Incarnation(1) }
}

fn message(sequence: u64) -> Numbered {
    Numbered { producer: ProducerId(7), epoch: ProducerEpoch(1), sequence: Sequence(sequence) }
}

/// A follower with runs of messages from one producer, each run with its epoch and its length.
fn copy(runs: &[(u64, u64)], committed: u64) -> Replica {
    let mut replica = Replica::new(Lineage(0), Offset::ZERO);
    replica.follow(Epoch(9), member(9));
    replica.attach(Epoch(9), Lineage(0), Attachment::Keep { to: Offset::ZERO }).unwrap();
    for &(epoch, count) in runs {
        let offset = replica.log().end();
        replica.accept(Epoch(9), offset, count, Epoch(epoch)).unwrap();
        replica.note_producer(ProducerId(7), SequenceRun { first: Sequence(offset.0 + 1), count, offset });
    }
    replica.commit_to(Offset(committed));
    replica
}

fn recovering(mut replica: Replica, others: &[&Replica]) -> Replica {
    replica.recover(Epoch(20), member(0), Isr { members: vec![member(0)], version: IsrVersion(1), min: 1 });
    for (node, other) in (1..).zip(others) {
        replica.leader_mut().unwrap().survey_mut().unwrap().note(member(node), other.summary());
    }
    replica
}

fn opened(replica: Replica, others: &[&Replica]) -> Replica {
    let mut replica = recovering(replica, others);
    replica.commit_surveyed();
    replica.open(Lineage(1), BASE);
    replica.check_invariants();
    replica
}

fn better(own: &LogSummary, others: &[LogSummary]) -> Option<Member> {
    let mut survey = Survey::default();
    (1..).zip(others).for_each(|(node, other)| survey.note(member(node), other.clone()));
    survey.better_than(own, |_| true)
}

#[test]
fn newest_epoch_wins_and_then_the_longest_log() {
    let [long, newer, newest] =
        [&[(1, 50)][..], &[(1, 5), (2, 1)], &[(1, 5), (2, 3)]].map(|runs| copy(runs, 0).summary());
    assert_eq!(better(&long, &[newest.clone(), newer.clone()]), Some(member(1)));
    assert_eq!(better(&newest, &[long, newer, newest.clone()]), None, "of equal copies, the leader's own wins");
}

#[test]
fn of_equal_logs_the_one_with_its_producers_wins() {
    let mut synced = copy(&[(1, 50)], 50);
    let behind = synced.summary();
    synced.dedup_mut().note_synced();
    assert_eq!(better(&behind, &[synced.summary()]), Some(member(1)));
    assert_eq!(better(&synced.summary(), &[behind]), None);
}

#[test]
fn copy_without_its_older_values_wins_only_over_an_empty_one() {
    let lacking = [LogSummary { lacks_values: true, ..copy(&[(5, 50)], 50).summary() }];
    assert_eq!(better(&copy(&[(1, 1)], 1).summary(), &lacking), None);
    assert_eq!(better(&copy(&[], 0).summary(), &lacking), Some(member(1)));
}

#[test]
fn cut_copy_wins_only_with_newer_or_more_messages() {
    let cut = |end, to| {
        let mut replica = copy(&[(1, end)], end);
        replica.note_synced(Epoch(2));
        replica.cut(Offset(to));
        replica.summary()
    };
    assert_eq!(better(&cut(9, 8), &[cut(9, 5), cut(9, 3)]), Some(member(2)));
    assert_eq!(better(&cut(9, 3), &[cut(9, 3), cut(9, 8)]), None);
    let whole = copy(&[(1, 9)], 9).summary();
    assert_eq!(better(&cut(9, 3), std::slice::from_ref(&whole)), Some(member(1)), "the newer epoch has no message");
    assert_eq!(better(&whole, &[cut(9, 3)]), None);
    assert_eq!(better(&whole, &[cut(10, 3)]), Some(member(1)));
}

#[test]
fn synced_copy_without_messages_beats_an_older_log() {
    let evicted = LogSummary { start: Offset(8), end: Offset(8), synced: Epoch(3), ..LogSummary::default() };
    assert_eq!(better(&copy(&[(1, 9)], 5).summary(), &[evicted]), Some(member(1)));
}

#[test]
fn short_copy_of_a_later_leader_wins_only_if_that_leader_has_reached_its_isr() {
    let longer = [copy(&[(9, 13)], 9).summary()];
    for (has_reached, winner) in [(false, Some(member(1))), (true, None)] {
        let mut short = copy(&[(9, 9)], 9);
        short.note_synced(Epoch(9));
        short.lead(Epoch(11), member(0), Isr { members: vec![member(0), member(2)], version: IsrVersion(1), min: 1 });
        short.advance_high_watermark();
        if has_reached {
            short.handle_ack(member(2), Offset(9));
        }
        assert_eq!(better(&recovering(short, &[]).summary(), &longer), winner);
    }
}

#[test]
fn recovering_leader_rejects_messages_and_keeps_their_order() {
    let mut replica = recovering(copy(&[(1, 3)], 3), &[]);
    assert_eq!(replica.append(Some(message(4))), Append::NotEnoughReplicas);
    replica.open(Lineage(1), BASE);
    assert_eq!(replica.append(Some(message(5))), Append::OutOfSequence);
    assert_eq!(replica.append(Some(message(4))), Append::Stored(BASE));
}

#[test]
fn uncommitted_messages_follow_the_hole_and_are_not_stored_again() {
    let mut replica = opened(copy(&[(1, 10)], 6), &[]);
    assert_eq!(replica.log().hole_from(Offset::ZERO), Some(Offset(6)..BASE));
    assert_eq!((replica.log().end(), replica.log().messages()), (BASE.plus(4), 10));
    assert_eq!(replica.append(Some(message(6))), Append::Duplicate(Some(Offset(5))));
    assert_eq!(replica.append(Some(message(8))), Append::Duplicate(Some(BASE.plus(1))));
}

#[test]
fn messages_that_another_copy_has_committed_keep_their_offsets() {
    let same = copy(&[(1, 8)], 8);
    let diverged = copy(&[(1, 7), (2, 3)], 10);
    let hole = |other| opened(copy(&[(1, 10)], 6), &[other]).log().holes()[0].start;
    assert_eq!([hole(&same), hole(&diverged)], [Offset(8), Offset(7)]);
}

#[test]
fn follower_keeps_its_copy_unless_it_has_committed_inside_the_hole() {
    let leader = opened(copy(&[(1, 6)], 6), &[]);
    let attachment = |runs, committed| leader.attachment_across(&copy(runs, committed).summary(), BASE);
    assert_eq!(attachment(&[(1, 4)], 4), Attachment::Keep { to: Offset(4) });
    assert_eq!(attachment(&[(1, 9)], 5), Attachment::Keep { to: Offset(6) });
    assert_eq!(attachment(&[(1, 9)], 7), Attachment::Replace { start: Offset::ZERO });
    assert_eq!(attachment(&[], 0), Attachment::Replace { start: Offset::ZERO });
    let other_opening = opened(copy(&[(1, 4)], 4), &[]).summary();
    assert_eq!(leader.attachment_across(&other_opening, BASE), Attachment::Replace { start: Offset::ZERO });
}

#[test]
fn hole_is_saved_and_ends_with_the_eviction_of_the_messages_before_it() {
    let mut replica = Replica::reopen(opened(copy(&[(1, 10)], 6), &[]).summary()).unwrap();
    replica.evict(Offset(5));
    assert_eq!((replica.log().holes().len(), replica.log().messages()), (1, 5));
    replica.evict(Offset(6));
    assert_eq!((replica.log().holes().len(), replica.log().start()), (0, BASE));
}
