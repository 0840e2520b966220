//! Frames between nodes: when a decoded frame is encoded and decoded again, the result is the same.

#![no_main]

use broky_proto::data_v1::to_follower::Frame;
use broky_proto::forward;
use broky_proto::frame::{self, PREFIX_LEN};
use broky_proto::id::VBucketCount;
use broky_proto::replicate::{FromLeader, decode_to_follower, decode_to_leader, encode_to_follower, encode_to_leader};
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    let bytes = Bytes::copy_from_slice(data);
    if let Ok(told) = decode_to_leader(bytes.clone()) {
        assert_eq!(decode_to_leader(message(&encode_to_leader(told.clone()))), Ok(told));
    }
    if let Ok(told) = decode_to_follower(bytes.clone()) {
        assert_eq!(decode_to_follower(message(&encode_again(told.clone()))), Ok(told));
    }
    if let Ok(outcome) = forward::decode_outcome(bytes.clone()) {
        assert_eq!(forward::decode_outcome(message(&frame::encode(&outcome))), Ok(outcome));
    }
    check_forward(bytes);
});

/// The content of a frame, without its prefix.
fn message(framed: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&framed[PREFIX_LEN..])
}

fn encode_again(told: FromLeader) -> Bytes {
    encode_to_follower(match told {
        FromLeader::Attach(attach) => Frame::Attach(attach),
        FromLeader::Begin(begin) => Frame::Begin(begin),
        FromLeader::Synced(synced) => Frame::Synced(synced),
        FromLeader::Committed(committed) => Frame::Committed(committed),
        FromLeader::Ping(ping) => Frame::Ping(ping),
        FromLeader::Block(block) => {
            let _ = block.check(VBucketCount::DEFAULT);
            let head = block.header.encode().frame(block.seq, block.committed.as_ref(), block.messages.len());
            return [head, block.messages].concat().into();
        }
    })
}

fn check_forward(bytes: Bytes) {
    let Ok((part, request, push)) = forward::decode(bytes) else { return };
    let again = forward::decode(message(&forward::encode(part, &request, &push)));
    let (same_part, same_request, same) = again.expect("what was accepted is accepted again");
    assert_eq!((same_part, &same.epochs), (part, &push.epochs));
    assert_eq!((same.producer, same.sequence, same.acks), (push.producer, push.sequence, push.acks));
    assert_eq!((same.want_positions, same.entries.len()), (push.want_positions, push.entries.len()));
    assert_eq!(same.producer_epoch, push.producer_epoch);
    for (one, other) in push.entries.iter().zip(&same.entries) {
        assert_eq!((one.index, one.token, one.crc32), (other.index, other.token, other.crc32));
        assert_eq!(one.message.of(&request), other.message.of(&same_request));
    }
}
