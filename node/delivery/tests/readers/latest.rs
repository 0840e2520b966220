//! Subscriptions that start with the retained values.

use broky_delivery::{InterestKey, Poll, Range, SubscriptionId};
use broky_proto::frame::PREFIX_LEN;
use broky_proto::id::{Lineage, Offset};
use broky_proto::v1;
use bytes::Bytes;
use prost::Message as _;

use crate::feed::{Feed, VBUCKET, latest};

/// The offsets of the retained values and of the messages that a reader gets now. -1 stands for `has_latest`.
fn read(feed: &mut Feed, id: SubscriptionId) -> Vec<i64> {
    let mut all = Vec::new();
    while let Poll::Frame(frame) = feed.delivery.poll(id) {
        let delivery = v1::Delivery::decode(&frame.bytes[PREFIX_LEN..]).unwrap();
        let offsets = |messages: &[v1::Message]| {
            messages.iter().map(|message| i64::try_from(message.offset).unwrap()).collect::<Vec<_>>()
        };
        all.extend(offsets(&delivery.retained));
        all.extend(delivery.has_latest.then_some(-1));
        all.extend(offsets(&delivery.messages));
    }
    all
}

#[test]
fn reader_gets_the_value_of_each_matching_key_and_then_live_messages() {
    let mut feed = Feed::new(0);
    for (key, payload) in [("a.1", "x"), ("a.2", "x"), ("b", "x"), ("a.1", "y")] {
        feed.retain(key, payload);
    }
    feed.evict(3);
    let id = feed.open(&["a.*"], latest(), 0);
    feed.block(&["a.3", "b"]);
    assert_eq!(read(&mut feed, id), [1, 3, -1, 4]);
}

#[test]
fn value_that_is_replaced_while_a_reader_waits_is_delivered_once() {
    let mut feed = Feed::new(0);
    ["a", "b", "c"].into_iter().for_each(|key| feed.retain(key, "x"));
    let id = feed.open(&["*"], latest(), 1);
    assert_eq!(read(&mut feed, id), [0]);
    feed.retain("b", "y");
    feed.delivery.set_credit(id, 10);
    assert_eq!(read(&mut feed, id), [2, -1, 3]);
}

#[test]
fn reader_of_all_keys_gets_a_replaced_value_before_the_end_of_the_values() {
    let mut feed = Feed::new(0);
    ["a", "b", "c"].into_iter().for_each(|key| feed.retain(key, "x"));
    let id = feed.open(&["*"], v1::start::Start::Latest(v1::Latest { all_keys: true, only_values: false }), 1);
    assert_eq!(read(&mut feed, id), [0]);
    feed.retain("b", "y");
    feed.delivery.set_credit(id, 10);
    assert_eq!(read(&mut feed, id), [2, 3, -1, 3]);
}

#[test]
fn leader_sends_values_beyond_the_position_of_a_reader_of_all_keys() {
    let mut leader = Feed::new(0);
    ["a", "b", "a"].into_iter().for_each(|key| leader.retain(key, "x"));
    let range = Range { lineage: Lineage(2), from: Some(Offset(2)), to: Offset(u64::MAX), is_latest: true };
    let key = InterestKey::parse(&[Bytes::from_static(b"*")], &[]).unwrap();
    let part = leader.delivery.open_part(key, &[(VBUCKET, range)]).unwrap();
    assert_eq!(read(&mut leader, part), [1, 2]);
    assert!(matches!(leader.delivery.poll(part), Poll::Done));
}

#[test]
fn long_search_for_values_lets_other_readers_run() {
    let mut feed = Feed::new(0);
    (0..200).for_each(|number| feed.retain(&format!("other.{number}"), "x"));
    feed.retain("wanted", "x");
    let id = feed.open(&["*wanted"], latest(), 0);
    let mut polls = std::iter::repeat_with(|| feed.delivery.poll(id));
    assert!(matches!(polls.find(|poll| !matches!(poll, Poll::Frame(_))), Some(Poll::Yield)));
    assert_eq!(read(&mut feed, id), [200, -1]);
}

#[test]
fn reader_without_values_learns_that_there_are_none() {
    let mut feed = Feed::new(7);
    let id = feed.open(&["*"], latest(), 0);
    assert_eq!(read(&mut feed, id), [-1]);
}

#[test]
fn subscription_that_lacks_values_ends_when_they_leave_the_node() {
    let mut feed = Feed::new(0);
    ["a", "b"].into_iter().for_each(|key| feed.retain(key, "x"));
    let (partly, whole) = (feed.open(&["*"], latest(), 1), feed.open(&["*"], latest(), 0));
    assert_eq!((read(&mut feed, partly), read(&mut feed, whole)), (vec![0], vec![0, 1, -1]));
    feed.delivery.drop_retained(VBUCKET, &mut Vec::new());
    assert!(matches!(feed.delivery.poll(partly), Poll::Ended(_)));
    assert!(matches!(feed.delivery.poll(whole), Poll::Pending));
}

#[test]
fn node_without_a_copy_gets_the_values_from_the_leader() {
    let (mut leader, mut other) = (Feed::new(0), Feed::new(0));
    ["a", "b", "a"].into_iter().for_each(|key| leader.retain(key, "x"));
    other.fall_behind();
    other.begin_relayed(3);
    let open = v1::Open {
        patterns: vec![Bytes::from_static(b"*")],
        start: Some(v1::Start { start: Some(latest()) }),
        ..v1::Open::default()
    };
    let id = other.delivery.open(&open).unwrap();
    let wants = other.delivery.take_wants();
    let [broky_delivery::Want::Begun(want, _)] = wants[..] else { panic!("one interest") };
    other.delivery.confirm_want(want, &mut Vec::new());
    assert!(other.read(id).confirmed.is_some());
    let (asked, ranges) = other.delivery.take_fills().pop().unwrap();
    let range = Range { lineage: Lineage(2), from: Some(Offset(3)), to: Offset(3), is_latest: true };
    assert_eq!((asked, &ranges[..]), (id, &[(VBUCKET, range)][..]));
    let part = leader.delivery.open_part(InterestKey::parse(&open.patterns, &[]).unwrap(), &ranges).unwrap();
    while let Poll::Frame(frame) = leader.delivery.poll(part) {
        other.delivery.handle_fill(id, frame.bytes.slice(PREFIX_LEN..), &mut Vec::new());
    }
    other.delivery.handle_fill_end(id, vec![VBUCKET], true, &mut Vec::new());
    assert_eq!(read(&mut other, id), [1, 2, -1]);
}
