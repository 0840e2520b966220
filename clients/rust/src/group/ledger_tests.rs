use super::*;

fn id(offset: u64) -> MessageId {
    MessageId { vbucket: VBucketId(3), offset: Offset(offset) }
}

/// The ledger of a member that has joined its group with this credit.
fn joined(credit: u64) -> Ledger {
    let mut ledger = Ledger::new(credit);
    assert_eq!(ledger.rejoin(None, Instant::now()), (Vec::new(), credit));
    ledger
}

fn receive(ledger: &mut Ledger, offset: u64) -> Delivery {
    ledger.handle_message(id(offset), Token(7), 1, Instant::now()).unwrap()
}

/// Takes the settlements for the next request. Returns the offset, the kind and the delay in milliseconds of each.
fn sent(ledger: &mut Ledger) -> Vec<(u64, SettleKind, u32)> {
    ledger.take_settlements().iter().map(|it| (it.offset, it.kind(), it.delay_ms)).collect()
}

fn held(ledger: &mut Ledger, since: Option<Instant>) -> Vec<u64> {
    let mut held: Vec<_> = ledger.rejoin(since, Instant::now()).0.iter().map(|held| held.offset).collect();
    held.sort_unstable();
    held
}

#[test]
fn settlements_are_sent_once() {
    let mut ledger = joined(10);
    let [a, b, c] = [1, 2, 3].map(|offset| receive(&mut ledger, offset));
    let now = Instant::now();
    ledger.settle(a, Decision::Ack, now);
    ledger.settle(b, Decision::Nack(Duration::from_millis(20)), now);
    ledger.settle(a, Decision::Nack(Duration::ZERO), now);
    ledger.extend(c);
    ledger.extend(c);
    let expected = [(1, SettleKind::Ack, 0), (2, SettleKind::Nack, 20), (3, SettleKind::Extend, 0)];
    assert_eq!(sent(&mut ledger), expected);
    assert_eq!(sent(&mut ledger), []);
}

#[test]
fn acknowledged_message_is_not_delivered_again_and_a_returned_one_is() {
    let mut ledger = joined(10);
    let (acked, returned) = (receive(&mut ledger, 1), receive(&mut ledger, 2));
    ledger.settle(acked, Decision::Ack, Instant::now());
    ledger.settle(returned, Decision::Nack(Duration::ZERO), Instant::now());
    ledger.take_settlements();
    assert_eq!(ledger.handle_message(id(1), Token(7), 2, Instant::now()), None);
    assert_eq!(sent(&mut ledger), [(1, SettleKind::Ack, 0)], "it is settled again");
    assert!(ledger.handle_message(id(2), Token(7), 2, Instant::now()).is_some());
}

#[test]
fn open_message_is_not_delivered_again_and_each_later_decision_counts() {
    for (decision, kind) in
        [(Decision::Ack, SettleKind::Ack), (NACK, SettleKind::Nack), (Decision::DeadLetter, SettleKind::DeadLetter)]
    {
        let mut ledger = joined(2);
        let open = receive(&mut ledger, 1);
        assert_eq!(ledger.handle_message(id(1), Token(7), 2, Instant::now()), None);
        assert_eq!((ledger.attempt(open), ledger.take_credit()), (Some(2), 1), "the redelivery has used credit");
        ledger.settle(open, decision, Instant::now());
        assert_eq!((sent(&mut ledger), ledger.take_credit()), (vec![(1, kind, 0)], 1));
    }
}

#[test]
fn delayed_nack_is_repeated_with_the_remaining_delay_until_it_is_due() {
    let mut ledger = joined(10);
    let (delivery, start) = (receive(&mut ledger, 1), Instant::now());
    let at = |seconds| start + Duration::from_secs(seconds);
    ledger.settle(delivery, Decision::Nack(Duration::from_secs(60)), start);
    assert_eq!(ledger.rejoin(None, at(2)).0.len(), 1);
    assert_eq!(sent(&mut ledger), [(1, SettleKind::Nack, 58_000)]);
    assert_eq!(ledger.handle_message(id(1), Token(7), 2, at(10)), None);
    assert_eq!(sent(&mut ledger), [(1, SettleKind::Nack, 50_000)]);
    assert_eq!(ledger.rejoin(None, at(60)).0, []);
    let again = ledger.handle_message(id(1), Token(7), 3, at(60)).unwrap();
    ledger.settle(again, Decision::Ack, at(60));
    assert_eq!(ledger.handle_message(id(1), Token(7), 4, at(61)), None);
    assert_eq!(sent(&mut ledger), [(1, SettleKind::Ack, 0); 2]);
}

#[test]
fn settlements_from_before_a_seek_hide_no_replay() {
    let mut ledger = joined(10);
    let [acked, late, open] = [1, 2, 3].map(|offset| receive(&mut ledger, offset));
    ledger.settle(acked, Decision::Ack, Instant::now());
    ledger.handle_seek();
    ledger.settle(late, Decision::Ack, Instant::now());
    assert_eq!((sent(&mut ledger), held(&mut ledger, None)), (vec![], vec![]));
    let replayed = [1, 2, 3].map(|offset| ledger.handle_message(id(offset), Token(7), 1, Instant::now()).is_some());
    assert_eq!(replayed, [true, true, false]);
    ledger.settle(open, Decision::Ack, Instant::now());
    assert_eq!(sent(&mut ledger), [(3, SettleKind::Ack, 0)]);
}

#[test]
fn credit_is_renewed_when_the_node_has_used_half_of_it() {
    let mut ledger = joined(4);
    let deliveries = [1, 2, 3, 4].map(|offset| receive(&mut ledger, offset));
    assert_eq!(ledger.take_credit(), 0, "the member holds as many messages as it may");
    deliveries.into_iter().for_each(|delivery| ledger.settle(delivery, Decision::Ack, Instant::now()));
    assert_eq!((ledger.take_credit(), ledger.take_credit()), (4, 0));
    let fifth = receive(&mut ledger, 5);
    ledger.settle(fifth, Decision::Ack, Instant::now());
    assert_eq!(ledger.take_credit(), 0, "the node may still send 3");
    let sixth = receive(&mut ledger, 6);
    ledger.settle(sixth, Decision::Ack, Instant::now());
    assert_eq!(ledger.take_credit(), 2);
}

#[test]
fn one_settled_message_renews_the_credit_of_a_member_that_holds_the_others() {
    let mut ledger = joined(100);
    let deliveries: Vec<_> = (0..100).map(|offset| receive(&mut ledger, offset)).collect();
    ledger.settle(deliveries[0], Decision::Ack, Instant::now());
    assert_eq!(ledger.take_credit(), 1);
}

#[test]
fn report_has_held_messages_and_recent_settlements_which_are_repeated() {
    let mut ledger = joined(10);
    let [old, acked, returned, open] = [1, 2, 3, 4].map(|offset| receive(&mut ledger, offset));
    let start = Instant::now();
    let later = start + Duration::from_secs(9);
    ledger.settle(old, Decision::Ack, start);
    ledger.settle(acked, Decision::DeadLetter, later);
    ledger.settle(returned, Decision::Nack(Duration::ZERO), later);
    ledger.extend(open);
    ledger.take_settlements();
    assert_eq!(held(&mut ledger, Some(later)), [2, 4]);
    assert_eq!(sent(&mut ledger), [(2, SettleKind::DeadLetter, 0)]);
    assert_eq!(held(&mut ledger, None), [1, 2, 4]);
    assert_eq!(ledger.rejoin(None, Instant::now()).1, 9, "the credit allows what the member does not hold");
}

#[test]
fn member_that_holds_all_messages_joins_again_with_credit_for_one() {
    let mut ledger = joined(2);
    let deliveries = [1, 2].map(|offset| receive(&mut ledger, offset));
    assert_eq!(ledger.rejoin(None, Instant::now()).1, 1);
    receive(&mut ledger, 3);
    assert_eq!(ledger.take_credit(), 0);
    ledger.settle(deliveries[0], Decision::Ack, Instant::now());
    assert_eq!(ledger.take_credit(), 0, "it holds two");
    ledger.settle(deliveries[1], Decision::Ack, Instant::now());
    assert_eq!(ledger.take_credit(), 1);
}

#[test]
fn message_that_the_member_reports_as_held_is_not_delivered_again() {
    let mut ledger = joined(10);
    let delivery = receive(&mut ledger, 1);
    ledger.rejoin(None, Instant::now());
    assert_eq!(ledger.handle_message(id(1), Token(7), 2, Instant::now()), None);
    assert!(ledger.is_current(delivery));
}

#[test]
fn rejoin_lists_the_messages_in_the_order_of_their_processing() {
    let mut ledger = joined(100);
    let deliveries: Vec<_> = (0..50).rev().map(|offset| receive(&mut ledger, offset)).collect();
    ledger.settle(deliveries[0], Decision::Ack, Instant::now());
    assert!(ledger.rejoin(None, Instant::now()).0.iter().map(|held| held.offset).eq((0..50).rev()));
}
