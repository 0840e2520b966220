//! Readers of vbuckets that another node relays.

use broky_delivery::{History, InterestKey, Kind, Poll, Range, RelayId, Relayed};
use broky_proto::frame::PREFIX_LEN;
use broky_proto::id::{Epoch, Lineage, Offset};
use broky_proto::v1::start::Start;
use broky_proto::v1::{self, ErrorCode, GapReason};
use bytes::Bytes;

use crate::feed::{CLUSTER, Feed, Received, VBUCKET, earliest, live, resume};

/// Two nodes: the *leader* holds the vbucket, and the *relay* reads it from the leader.
fn pair() -> (Feed, Feed, RelayId) {
    let (mut leader, mut relay) = (Feed::new(0), Feed::new(0));
    relay.fall_behind();
    let id = leader.delivery.relays().open();
    (leader, relay, id)
}

fn subscribe(relay: &mut Feed, pattern: &'static str) -> broky_delivery::SubscriptionId {
    subscribe_from(relay, pattern, live())
}

fn subscribe_from(relay: &mut Feed, pattern: &'static str, start: Start) -> broky_delivery::SubscriptionId {
    let patterns = vec![Bytes::from_static(pattern.as_bytes())];
    let start = Some(v1::Start { start: Some(start) });
    relay.delivery.open(&v1::Open { patterns, start, ..v1::Open::default() }).unwrap()
}

#[test]
fn subscription_begins_when_its_leader_knows_of_it() {
    let (mut leader, mut relay, id) = pair();
    leader.block(&["a", "b"]);
    let reader = subscribe(&mut relay, "a*");
    assert!(matches!(relay.delivery.poll(reader), Poll::Pending));
    relay.ask(id, &mut leader);
    leader.delivery.relays().watch(id, VBUCKET, 1, None);
    leader.block(&["a1", "b1", "a2"]);
    relay.take_relayed(id, &mut leader);
    assert!(relay.read(reader).confirmed.is_some());
    assert_eq!(relay.read_all(reader), [2, 4]);
}

#[test]
fn messages_that_several_interests_want_come_once() {
    let (mut leader, mut relay, id) = pair();
    let (first, second) = (subscribe(&mut relay, "a*"), subscribe(&mut relay, "*1"));
    relay.ask(id, &mut leader);
    leader.delivery.relays().watch(id, VBUCKET, 1, None);
    relay.take_relayed(id, &mut leader);
    leader.block(&["a1", "b1", "a2", "c"]);
    let messages = std::iter::from_fn(|| leader.delivery.relays().poll(id)).find_map(|next| match next {
        Relayed::Block { messages, .. } => Some(messages),
        _ => None,
    });
    assert_eq!(messages, Some(3));
    leader.block(&["a3", "a1"]);
    // The relay did not receive the messages taken above, so the next watch requests them again.
    leader.delivery.relays().watch(id, VBUCKET, 2, Some((Lineage(2), Offset(0))));
    relay.take_relayed(id, &mut leader);
    assert!(relay.read(first).confirmed.is_some() && relay.read(second).confirmed.is_some());
    assert_eq!(relay.read_all(first), [0, 2, 4, 5]);
    assert_eq!(relay.read_all(second), [0, 1, 5]);
}

#[test]
fn relay_that_is_overtaken_tells_its_readers() {
    let (mut leader, mut relay, id) = pair();
    let reader = subscribe(&mut relay, "*");
    relay.ask(id, &mut leader);
    leader.delivery.relays().watch(id, VBUCKET, 1, None);
    relay.take_relayed(id, &mut leader);
    assert!(relay.read(reader).confirmed.is_some());
    (0..5).for_each(|_| drop(leader.block(&["a"])));
    leader.evict(3);
    relay.take_relayed(id, &mut leader);
    let received = relay.read(reader).gaps;
    assert_eq!((received[0].from, received[0].to, received[0].reason()), (0, 3, GapReason::Slow));
    assert_eq!(relay.read_all(reader), [3, 4]);
}

#[test]
fn waiting_relay_reports_no_gap_for_evicted_messages_that_do_not_match() {
    let (mut leader, mut relay, id) = pair();
    let reader = subscribe(&mut relay, "rare");
    relay.ask(id, &mut leader);
    leader.delivery.relays().watch(id, VBUCKET, 1, None);
    relay.take_relayed(id, &mut leader);
    assert!(relay.read(reader).confirmed.is_some());
    (0..5).for_each(|_| drop(leader.block(&["other"])));
    assert_eq!(leader.delivery.relays().take_woken(), []);
    leader.evict(3);
    leader.block(&["rare"]);
    relay.take_relayed(id, &mut leader);
    let delivery = relay.read(reader);
    assert_eq!((delivery.gaps, delivery.messages.len()), (vec![], 1));
}

#[test]
fn waiting_relay_is_woken_for_a_block_that_local_readers_do_not_see() {
    let (mut leader, mut relay, id) = pair();
    subscribe(&mut relay, "a");
    relay.ask(id, &mut leader);
    leader.delivery.relays().watch(id, VBUCKET, 1, None);
    relay.take_relayed(id, &mut leader);
    leader.delivery.relays().take_woken();
    leader.block_as(Kind::Hidden, &["a"]);
    assert_eq!(leader.delivery.relays().take_woken(), [id]);
    assert!(matches!(leader.delivery.relays().poll(id), Some(Relayed::Block { messages: 1, .. })));
}

#[test]
fn reader_goes_on_where_its_node_falls_out_of_sync_and_returns() {
    let mut feed = Feed::new(0);
    let reader = feed.open(&["*"], live(), 0);
    feed.block(&["a"]);
    assert_eq!(feed.fall_behind(), []);
    feed.begin_relayed(1);
    feed.block_as(Kind::Relayed, &["b", "c"]);
    assert_eq!(feed.read_all(reader), [0, 1, 2]);
    // When this node's copy of the vbucket catches up, readers do not receive its messages a second time.
    let mut again = Feed::new(1);
    again.fall_behind();
    again.begin_relayed(1);
    let reader = subscribe(&mut again, "*");
    for want in again.delivery.take_wants() {
        let broky_delivery::Want::Begun(want, _) = want else { panic!("nothing was closed") };
        again.delivery.confirm_want(want, &mut Vec::new());
    }
    again.read(reader);
    again.block_as(Kind::Hidden, &["a", "b"]);
    assert_eq!(again.read_all(reader), []);
    again.delivery.lose_until(VBUCKET, Offset(3), GapReason::Evicted, &mut Vec::new());
    again.delivery.enter_sync(VBUCKET, &mut Vec::new());
    again.block(&["c"]);
    assert_eq!(again.read_all(reader), [3]);
}

/// A relay at offset 4 of lineage 2, and a reader that waits for the messages below this offset.
fn reader_of_the_earliest() -> (Feed, broky_delivery::SubscriptionId) {
    let mut relay = Feed::new(0);
    relay.fall_behind();
    relay.begin_relayed(4);
    let reader = subscribe_from(&mut relay, "*", earliest());
    for want in relay.delivery.take_wants() {
        let broky_delivery::Want::Begun(want, _) = want else { panic!("nothing was closed") };
        relay.delivery.confirm_want(want, &mut Vec::new());
    }
    (relay, reader)
}

#[test]
fn cursors_of_older_messages_keep_the_lineage_in_which_the_reader_began() {
    for (at_relay, at_leader) in [(3, 2), (2, 3)] {
        let (mut relay, reader) = reader_of_the_earliest();
        if at_relay == 3 {
            let history = History { lineage: Lineage(3), epoch: Epoch(2), base: Offset(100) };
            relay.delivery.begin_relayed(VBUCKET, history, history.base, Vec::new(), &mut Vec::new());
        }
        let cursors = vec![v1::Cursor { vbucket: VBUCKET.0.into(), lineage: at_leader, epoch: 1, offset: 4 }];
        let first = broky_proto::frame::encode(&v1::Delivery { cursors, ..v1::Delivery::default() });
        relay.delivery.handle_fill(reader, first.slice(PREFIX_LEN..), &mut Vec::new());
        for delivery in [relay.read(reader), relay.read(reader)] {
            assert_eq!((delivery.cursors[0].lineage, delivery.cursors[0].offset), (2, 4), "relay in {at_relay}");
        }
    }
}

#[test]
fn reader_of_the_earliest_is_confirmed_when_the_leader_says_where_that_is() {
    let (mut leader, (mut relay, reader)) = (Feed::new(0), reader_of_the_earliest());
    (0..4).for_each(|_| drop(leader.block(&["a"])));
    leader.evict(2);
    let mut ask = |relay: &mut Feed| {
        let (id, ranges) = relay.delivery.take_fills().pop().unwrap();
        assert_eq!(id, reader);
        leader.delivery.open_part(InterestKey::parse(&[Bytes::from_static(b"*")], &[]).unwrap(), &ranges).unwrap()
    };
    // If a stream breaks before its first delivery, the history is requested again.
    ask(&mut relay);
    relay.delivery.handle_fill_end(reader, vec![VBUCKET], false, &mut Vec::new());
    assert!(matches!(relay.delivery.poll(reader), Poll::Pending));
    let part = ask(&mut relay);
    while let Poll::Frame(frame) = leader.delivery.poll(part) {
        relay.delivery.handle_fill(reader, frame.bytes.slice(PREFIX_LEN..), &mut Vec::new());
    }
    relay.delivery.handle_fill_end(reader, vec![VBUCKET], true, &mut Vec::new());
    let first = relay.read(reader);
    assert!(first.confirmed.is_some() && first.gaps.is_empty());
    assert_eq!(first.cursors[0].offset, 2);
    assert_eq!(relay.read_all(reader), [2, 3]);
}

#[test]
fn part_of_the_history_ends_by_itself() {
    let mut feed = Feed::new(0);
    (0..10).for_each(|_| drop(feed.block(&["a", "b"])));
    feed.evict(1);
    let key = InterestKey::parse(&[Bytes::from_static(b"a")], &[]).unwrap();
    let range = Range { lineage: Lineage(2), from: Some(Offset(0)), to: Offset(9), is_latest: false };
    let part = feed.delivery.open_part(key, &[(VBUCKET, range)]).unwrap();
    let first = feed.read(part);
    assert_eq!((first.gaps[0].from, first.gaps[0].to), (0, 2));
    assert_eq!(feed.read_all(part), [2, 4, 6, 8]);
    assert!(matches!(feed.delivery.poll(part), Poll::Done));
}

#[test]
fn history_for_another_node_ends_when_its_missing_messages_would_be_relayed() {
    let mut feed = Feed::new(0);
    feed.block(&["a"]);
    let mut open = |to| {
        let range = Range { lineage: Lineage(2), from: Some(Offset(0)), to: Offset(to), is_latest: false };
        feed.delivery
            .open_part(InterestKey::parse(&[Bytes::from_static(b"*")], &[]).unwrap(), &[(VBUCKET, range)])
            .unwrap()
    };
    let (stored, waiting) = (open(1), open(3));
    feed.read(waiting);
    assert_eq!(feed.read_all(waiting), [0]);
    assert_eq!(feed.fall_behind(), [waiting]);
    assert!(matches!(feed.delivery.poll(waiting), Poll::Ended(refusal) if refusal.code == ErrorCode::NotReady));
    feed.read(stored);
    assert_eq!(feed.read_all(stored), [0]);
}

#[test]
fn reader_that_is_overtaken_before_notes_of_gaps_is_told_of_each_offset_once() {
    for evicted in 1..=4 {
        let mut feed = Feed::new(0);
        feed.fall_behind();
        feed.begin_relayed(0);
        let reader = subscribe(&mut feed, "*");
        for want in feed.delivery.take_wants() {
            let broky_delivery::Want::Begun(want, _) = want else { panic!("nothing was closed") };
            feed.delivery.confirm_want(want, &mut Vec::new());
        }
        assert!(feed.read(reader).confirmed.is_some());
        [3, 5, 9].into_iter().for_each(|next| feed.lose_until(next));
        feed.block_as(Kind::Relayed, &["a"]);
        feed.block_as(Kind::Relayed, &["a"]);
        feed.evict(evicted);
        let mut next = 0;
        while next < 11 {
            let received = feed.read(reader);
            for gap in &received.gaps {
                assert_eq!(gap.from, next, "{evicted} evicted: {:?}", received.gaps);
                next = gap.to;
            }
            for message in &received.messages {
                assert_eq!(message.offset, next);
                next += 1;
            }
        }
    }
}

#[test]
fn reader_of_history_that_is_overtaken_is_told_whatever_notes_stand_behind_of_what_was_before() {
    let mut feed = Feed::new(0);
    feed.open(&["*"], live(), 0);
    feed.fall_behind();
    feed.begin_relayed(0);
    feed.skip_to(1);
    feed.block_as(Kind::Hidden, &["b"]);
    feed.block_as(Kind::Hidden, &["c"]);
    // Readers of relayed blocks receive a gap for offset 0. After it, they receive the messages of the log.
    feed.lose_until(1);
    feed.delivery.enter_sync(VBUCKET, &mut Vec::new());
    feed.block_as(Kind::Relayed, &["b", "c"]);
    let gaps = |received: v1::Delivery| received.gaps.iter().map(|gap| (gap.from, gap.to)).collect::<Vec<_>>();
    let (first, second) = (resume(CLUSTER, 2, 1), resume(CLUSTER, 2, 1));
    // The second reader has credit for only one message, so it does not get both messages in one delivery.
    let (overtaken, ahead) = (feed.open(&["*"], first, 0), feed.open(&["*"], second, 1));
    assert_eq!(feed.read(ahead).messages[0].offset, 1);
    feed.evict(1);
    assert_eq!(gaps(feed.read(overtaken)), [(1, 2)]);
    feed.evict(1);
    // The gap must not contain offset 1, which this reader has received.
    assert_eq!(gaps(feed.read(ahead)), [(2, 3)]);
    assert_eq!(gaps(feed.read(overtaken)), [(2, 3)]);
    assert_eq!((feed.read_all(overtaken), feed.read_all(ahead)), (vec![], vec![]));
}

#[test]
fn reader_of_history_is_not_told_of_what_only_those_missed_who_read_what_was_relayed() {
    let mut feed = Feed::new(0);
    feed.open(&["*"], live(), 0);
    feed.block(&["a"]);
    feed.fall_behind();
    feed.begin_relayed(1);
    // The leader evicted the message at offset 1 before it could relay it. This node received the message by
    // replication.
    feed.lose_until(2);
    feed.go_on_at(1);
    feed.block_as(Kind::Hidden, &["b"]);
    feed.block_as(Kind::Hidden, &["c"]);
    feed.go_on_at(2);
    feed.block_as(Kind::Relayed, &["c"]);
    feed.delivery.enter_sync(VBUCKET, &mut Vec::new());
    feed.block(&["d"]);
    let (ahead, overtaken) = (feed.open(&["*"], earliest(), 0), feed.open(&["*"], earliest(), 0));
    assert_eq!(
        feed.read_all_received(ahead),
        [Received::Message(0), Received::Message(1), Received::Message(2), Received::Message(3)]
    );
    feed.evict(1);
    assert_eq!(
        feed.read_all_received(overtaken),
        [Received::Gap(0, 1), Received::Message(1), Received::Message(2), Received::Message(3)]
    );
}

#[test]
fn log_that_begins_anew_unseen_has_no_hole() {
    let mut feed = Feed::new(0);
    feed.open(&["*"], live(), 0);
    feed.block(&["a"]);
    feed.fall_behind();
    feed.begin_relayed(1);
    feed.block_as(Kind::Relayed, &["b"]);
    feed.go_on_at(1);
    feed.block_as(Kind::Hidden, &["b"]);
    feed.skip_to(3);
    feed.block_as(Kind::Hidden, &["d"]);
    let log = feed.delivery.feed().view(VBUCKET).log();
    assert_eq!((log.start(), log.end()), (Offset(3), Offset(4)));
    feed.delivery.enter_sync(VBUCKET, &mut Vec::new());
    let earliest = feed.open(&["*"], earliest(), 0);
    assert_eq!(feed.read_all(earliest), [3]);
}

#[test]
fn reader_that_stands_before_where_the_log_begins_anew_is_told_and_goes_on() {
    let mut feed = Feed::new(0);
    let reader = feed.open(&["*"], live(), 0);
    feed.block(&["a"]);
    feed.skip_to(3);
    feed.block(&["d"]);
    assert_eq!(feed.read(reader).messages[0].offset, 0);
    let gaps = feed.read(reader).gaps;
    assert_eq!((gaps.len(), gaps[0].from, gaps[0].to), (1, 1, 3));
    assert_eq!(feed.read_all(reader), [3]);
}

#[test]
fn reader_of_history_that_the_log_begins_anew_above_is_ended() {
    let mut feed = Feed::new(0);
    feed.block(&["a"]);
    let reader = feed.open(&["*"], resume(CLUSTER, 2, 0), 0);
    assert_eq!(feed.skip_to(3), [reader]);
    assert!(matches!(feed.delivery.poll(reader), Poll::Ended(refusal) if refusal.code == ErrorCode::NotReady));
}

#[test]
fn gap_of_an_earliest_reader_includes_the_lineage_that_a_relay_is_still_passing() {
    let mut feed = Feed::new(0);
    feed.block(&["a"]);
    feed.fall_behind();
    let history = History { lineage: Lineage(3), epoch: Epoch(2), base: Offset(1_000) };
    feed.delivery.begin_relayed(VBUCKET, history, Offset(5), Vec::new(), &mut Vec::new());
    let start = Some(v1::Start { start: Some(earliest()) });
    let id = feed.delivery.open(&v1::Open { patterns: vec!["*".into()], start, ..v1::Open::default() }).unwrap();
    for want in feed.delivery.take_wants() {
        if let broky_delivery::Want::Begun(want, _) = want {
            feed.delivery.confirm_want(want, &mut Vec::new());
        }
    }
    let oldest = v1::Delivery { cursors: vec![v1::Cursor { offset: 5, ..Default::default() }], ..Default::default() };
    feed.delivery.handle_fill(id, prost::Message::encode_to_vec(&oldest).into(), &mut Vec::new());
    feed.delivery.handle_fill_end(id, vec![VBUCKET], true, &mut Vec::new());
    feed.go_on_at(5);
    feed.block_as(Kind::Relayed, &["a"]);
    feed.lose_until(1_000);
    feed.evict(3);
    assert_eq!(feed.read_all_received(id), [Received::Gap(5, 1_000)]);
}
