//! Tests that a follower rejects a faulty block before it changes anything.

use broky_proto::data_v1::{Committed, Replicated, ToFollower, to_follower};
use broky_proto::replicate::decode_to_follower;
use broky_proto::time::Timestamp;
use broky_proto::v1;
use broky_replication::Log;
use broky_shard::{InboundError, InboundId, ValueLimit};
use prost::Message as _;

use crate::pair::{Pair, body, message, store};
use crate::world::MEMORY_BYTES;

type Fault = (&'static str, fn(&mut Replicated));

const FAULTS: [Fault; 9] = [
    ("origin beyond the messages", |block| block.origin_counts[0] += 100),
    ("origin at the last index", |block| block.origin_firsts[0] = u32::MAX),
    ("last sequence", |block| (block.origin_sequences[0], block.origin_counts[0]) = (u64::MAX, 2)),
    ("more messages announced", |block| block.counts[0] += 1),
    ("most messages announced", |block| block.counts[0] = u32::MAX),
    ("last offset", |block| block.firsts[0] = u64::MAX),
    ("other vbucket", |block| block.vbuckets[0] ^= 1),
    ("cut message", |block| {
        block.messages.truncate(block.messages.len() - 1);
        block.crc32 = crc32fast::hash(&block.messages);
    }),
    ("commit without a high watermark", |block| {
        block.committed = Some(Committed { vbuckets: vec![0], ..Committed::default() });
    }),
];

/// A pair in sync, and a block with two messages of each key that the follower has not received yet.
fn next_block(keys: usize) -> (Pair, Replicated) {
    let mut pair = Pair::new(MEMORY_BYTES);
    pair.add_follower();
    let messages = (0..2 * keys).map(|at| message(&format!("key {}", at % keys), 10)).collect();
    let request = v1::PushRequest { messages, producer_id: 7, sequence: 1, ..Default::default() };
    store(&mut pair.leader, ValueLimit::Enforced, &request, |_| {}, &mut pair.outs[0]);
    pair.leader.flush(&mut pair.outs[0]);
    let (_, frame) = pair.outs[0].to_followers.pop().unwrap();
    let Some(to_follower::Frame::Block(block)) = ToFollower::decode(body(&frame)).unwrap().frame else {
        panic!("no block")
    };
    (pair, *block)
}

fn receive(pair: &mut Pair, block: Replicated) -> Result<(), InboundError> {
    let encoded = ToFollower { frame: Some(to_follower::Frame::Block(Box::new(block))) }.encode_to_vec();
    let frame = decode_to_follower(encoded.into())?;
    pair.other.handle_to_follower(Timestamp::default(), InboundId(0), frame, &mut pair.outs[1])
}

/// The follower's logs, and its memory in use.
fn state(pair: &Pair) -> (Vec<Option<Log>>, usize) {
    let logs = pair.other.config().vbuckets.iter().map(|vbucket| pair.other.log(vbucket).cloned());
    (logs.collect(), pair.other.memory_used())
}

#[test]
fn faulty_block_changes_no_log_and_takes_no_memory() {
    for keys in [8, 1] {
        for (name, damage) in FAULTS {
            let (mut pair, block) = next_block(keys);
            let (before, mut faulty) = (state(&pair), block.clone());
            damage(&mut faulty);
            assert!(receive(&mut pair, faulty).is_err(), "{name}, {keys} keys");
            assert_eq!(state(&pair), before, "{name}, {keys} keys");
            assert_eq!(receive(&mut pair, block), Ok(()), "{name}, {keys} keys");
        }
    }
}
