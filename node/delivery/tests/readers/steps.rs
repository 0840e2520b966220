//! The work of one poll, at a usual and at a tenfold size.

use broky_delivery::{BlockSeq, InterestKey, Poll, Relayed, SubscriptionId};
use broky_proto::id::{Lineage, Offset};
use broky_proto::v1;
use bytes::Bytes;

use crate::feed::{CLUSTER, Feed, Received, VBUCKET, earliest, latest, resume};

const SIZES: [usize; 2] = [1_200, 12_000];

/// A feed with this many messages of the key `common`, and then one of the key `rare`.
pub(crate) fn history(messages: usize, per_block: usize) -> Feed {
    let mut feed = Feed::new(0);
    for _ in 0..messages / per_block {
        feed.block(&vec!["common"; per_block]);
    }
    feed.block(&["rare"]);
    feed
}

/// The number of polls up to the next frame, and that frame.
pub(crate) fn next_frame(feed: &mut Feed, id: SubscriptionId) -> (usize, Bytes) {
    for polls in 1..1_000 {
        match feed.delivery.poll(id) {
            Poll::Frame(frame) => return (polls, frame.bytes),
            poll => assert!(matches!(poll, Poll::Yield), "{poll:?}"),
        }
    }
    panic!("the search does not end")
}

#[test]
fn poll_searches_a_few_hundred_messages_in_blocks_of_any_size() {
    for (messages, per_block) in SIZES.into_iter().flat_map(|size| [(size, 1), (size, size)]) {
        let mut feed = history(messages, per_block);
        for start in [earliest(), resume(CLUSTER, 2, 1)] {
            let id = feed.open(&["rare"], start, 0);
            let (polls, _) = next_frame(&mut feed, id);
            assert!((256..=512).contains(&(messages / polls)), "{polls} polls for {messages} messages");
        }
    }
}

#[test]
fn search_of_several_polls_still_shares_the_bytes_of_the_block() {
    let mut feed = history(1_200, 1_200);
    let id = feed.open(&["common"], earliest(), 0);
    let (polls, frame) = next_frame(&mut feed, id);
    assert_eq!((polls, frame.as_ptr()), (3, feed.delivery.feed().block(BlockSeq(0)).unwrap().framed.as_ptr()));
}

#[test]
fn new_credit_continues_the_search_of_a_block() {
    let mut feed = history(1_200, 1_200);
    let id = feed.open(&["common"], earliest(), 400);
    for first in [0, 400, 800] {
        feed.delivery.set_credit(id, 400);
        assert!(feed.read(id).messages.iter().map(|message| message.offset).eq(first..first + 400));
    }
}

#[test]
fn eviction_during_a_search_reports_the_found_but_unsent_messages() {
    let mut feed = history(2_000, 2_000);
    let id = feed.open(&["common", "rare"], earliest(), 600);
    next_frame(&mut feed, id);
    feed.delivery.set_credit(id, 2_000);
    assert!(matches!(feed.delivery.poll(id), Poll::Yield));
    feed.evict(1);
    assert_eq!(feed.read_all_received(id), [Received::Gap(600, 2_000), Received::Message(2_000)]);
}

#[test]
fn groups_share_a_search_of_many_steps() {
    for messages in SIZES {
        let mut feed = history(messages, 100);
        let start = Some(v1::Start { start: Some(resume(CLUSTER, 2, 0)) });
        let groups = ["r*", "ra*", "rar*", "rare"].map(|pattern| {
            let open = v1::Open { patterns: vec![pattern.into()], start: start.clone(), ..v1::Open::default() };
            feed.delivery.open_source(&open).unwrap()
        });
        let polls = groups.map(|id| {
            feed.read(id);
            next_frame(&mut feed, id).0
        });
        assert!(messages / polls[0] <= 600 && polls[1..] == [1; 3], "{polls:?}");
    }
}

#[test]
fn poll_examines_at_most_128_values() {
    for values in [300, 3_000] {
        let mut feed = Feed::new(0);
        (0..values).for_each(|number| feed.retain(&format!("{number}.state"), "x"));
        feed.retain("0.alarm", "x");
        let id = feed.open(&["*.alarm"], latest(), 0);
        assert_eq!(next_frame(&mut feed, id).0, values / 128 + 1);
    }
}

#[test]
fn relay_reports_its_progress_after_each_step() {
    for messages in SIZES {
        let mut feed = history(messages, 100);
        let mut relays = feed.delivery.relays();
        let id = relays.open();
        relays.add_interest(id, 1, InterestKey::parse(&["rare".into()], &[]).unwrap());
        relays.watch(id, VBUCKET, 1, Some((Lineage(2), Offset(0))));
        let frames: Vec<_> = std::iter::from_fn(|| relays.poll(id)).collect();
        assert_eq!(frames.iter().filter(|frame| matches!(frame, Relayed::Passed(..))).count(), messages / 600);
        assert!(matches!(frames.last(), Some(Relayed::Block { messages: 1, .. })));
    }
}
