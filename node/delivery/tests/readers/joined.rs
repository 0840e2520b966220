//! Small deliveries, which are joined for readers that are behind.

use broky_delivery::{BlockSeq, Poll, SubscriptionId};
use broky_proto::frame::PREFIX_LEN;
use broky_proto::v1;
use bytes::Bytes;
use prost::Message as _;

use crate::feed::{Feed, earliest, live};

fn frames(feed: &mut Feed, reader: SubscriptionId) -> Vec<Bytes> {
    let mut frames = Vec::new();
    while let Poll::Frame(frame) = feed.delivery.poll(reader) {
        frames.push(frame.bytes);
    }
    frames
}

fn offsets(frame: &Bytes) -> Vec<u64> {
    let delivery = v1::Delivery::decode(&frame[PREFIX_LEN..]).unwrap();
    delivery.messages.iter().map(|message| message.offset).collect()
}

/// Whether a frame is a block's own bytes.
fn is_block(feed: &Feed, frame: &Bytes, seq: u64) -> bool {
    let block = &feed.delivery.feed().block(BlockSeq(seq)).unwrap().framed;
    (block.as_ptr(), block.len()) == (frame.as_ptr(), frame.len())
}

#[test]
fn reader_that_is_behind_gets_small_deliveries_joined() {
    let mut feed = Feed::new(0);
    for number in 0..1_000 {
        feed.block(&[if number % 2 == 0 { "a" } else { "b" }]);
    }
    for (pattern, step) in [("*", 1), ("a*", 2)] {
        let reader = feed.open(&[pattern], earliest(), 0);
        let frames = frames(&mut feed, reader);
        assert!(frames.len() <= 5 && frames.iter().all(|frame| frame.len() <= 16 << 10), "{} frames", frames.len());
        assert!(frames.iter().flat_map(offsets).eq((0..1_000).step_by(step)), "{pattern}");
    }
}

#[test]
fn reader_that_keeps_up_gets_the_bytes_of_the_block() {
    let mut feed = Feed::new(0);
    let reader = feed.open(&["*"], live(), 0);
    for seq in 0..10 {
        feed.block(&["a"]);
        let frames = frames(&mut feed, reader);
        assert!(frames.len() == 1 && is_block(&feed, &frames[0], seq));
    }
}

#[test]
fn large_deliveries_are_not_copied() {
    let mut feed = Feed::new(0);
    let long = "k".repeat(300);
    for keys in [&["a"], &[&*long], &["b"], &["c"], &[&*long], &["d"]] {
        feed.block(keys);
    }
    let reader = feed.open(&["*"], earliest(), 0);
    let frames = frames(&mut feed, reader);
    assert_eq!(frames.iter().map(offsets).collect::<Vec<_>>(), [&[0][..], &[1], &[2, 3], &[4], &[5]]);
    assert!([(0, 0), (1, 1), (3, 4), (4, 5)].into_iter().all(|(frame, seq)| is_block(&feed, &frames[frame], seq)));
}

#[test]
fn no_more_is_joined_than_the_credit_allows() {
    let mut feed = Feed::new(0);
    for _ in 0..5 {
        feed.block(&["a", "b", "a"]);
    }
    let reader = feed.open(&["a*"], earliest(), 3);
    let received = |feed: &mut Feed| frames(feed, reader).iter().flat_map(offsets).collect::<Vec<_>>();
    assert_eq!(received(&mut feed), [0, 2, 3]);
    feed.delivery.set_credit(reader, 4);
    assert_eq!(received(&mut feed), [5, 6, 8, 9]);
    feed.delivery.set_credit(reader, 100);
    assert_eq!(received(&mut feed), [11, 12, 14]);
}

#[test]
fn gap_is_told_between_the_messages_before_and_behind_it() {
    let mut feed = Feed::new(0);
    let reader = feed.open(&["*"], live(), 0);
    feed.block(&["a"]);
    feed.block(&["b"]);
    feed.lose_until(5);
    feed.block(&["c"]);
    feed.block(&["d"]);
    let received = feed.read_all_received(reader);
    assert_eq!(format!("{received:?}"), "[Message(0), Message(1), Gap(2, 5), Message(5), Message(6)]");
}

#[test]
fn reader_of_joined_deliveries_holds_no_block() {
    let mut feed = Feed::new(0);
    let reader = feed.open(&["*"], live(), 0);
    feed.block(&["a"]);
    feed.block(&["b"]);
    assert_eq!(frames(&mut feed, reader).len(), 1);
    feed.evict(2);
    assert_eq!(feed.delivery.end_holders_of_evicted(BlockSeq(1)), []);
    // A single delivery is not joined with others, so its bytes are not copied, and the transport holds its block.
    feed.block(&["c"]);
    assert_eq!(frames(&mut feed, reader).len(), 1);
    feed.evict(1);
    assert_eq!(feed.delivery.end_holders_of_evicted(BlockSeq(2)), [reader]);
}
