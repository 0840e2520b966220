//! Tests the return of readers from a relay that lags to their node's own log.

use broky_delivery::Poll;
use broky_proto::v1;
use prost::Message as _;

use crate::pair::{Pair, message};

const MEMORY_BYTES: usize = 64 << 20;
const PAYLOAD_BYTES: usize = 64 << 10;

/// The relay lacks `count` messages when the reader's node comes into sync. Returns how many the reader then gets.
fn delivered_after_return(count: u64, keys: u64) -> u64 {
    let mut pair = Pair::new(MEMORY_BYTES);
    let open = v1::Open { patterns: vec!["*".into()], ..v1::Open::default() };
    let id = pair.other.open_subscription(open, &mut pair.outs[1]).unwrap();
    pair.carry();
    pair.tick();
    pair.is_relay_stalled = true;
    for number in 0..count {
        pair.push(vec![message(&format!("key.{}", number % keys), PAYLOAD_BYTES)]);
    }
    pair.add_follower();
    let used_bytes = pair.other.memory_used();
    assert!(used_bytes <= MEMORY_BYTES + MEMORY_BYTES / 16, "the node uses {used_bytes} bytes");

    let (mut delivered, mut missed) = (0, 0);
    loop {
        match pair.other.poll_subscription(&|| 0, id, &mut pair.outs[1]) {
            Poll::Frame(frame) => {
                let delivery = v1::Delivery::decode(&frame[5..]).unwrap();
                delivered += delivery.messages.len() as u64;
                missed += delivery.gaps.iter().map(|gap| gap.to - gap.from).sum::<u64>();
            }
            Poll::Yield => {}
            _ => break,
        }
    }
    assert_eq!(delivered + missed, count);
    delivered
}

#[test]
fn reader_misses_nothing_when_the_copies_fit() {
    for keys in [1, 100] {
        assert_eq!(delivered_after_return(400, keys), 400);
    }
}

#[test]
fn copies_of_the_whole_history_stay_within_the_memory() {
    for keys in [1, 100] {
        let delivered = delivered_after_return(900, keys);
        assert!(delivered >= 450, "{delivered} messages with {keys} keys");
    }
}
