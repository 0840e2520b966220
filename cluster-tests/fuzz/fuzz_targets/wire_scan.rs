//! broky reads protobuf messages in place, without decoding them. This target compares the results with those of the
//! decoder prost. It shares its checks with the tests in `proto/tests/codecs/wire`.

#![no_main]

#[path = "../../../proto/tests/codecs/wire/differential.rs"]
mod differential;

use broky_proto::id::{Epoch, Offset, VBucketId};
use broky_proto::wire::{Fields, Stored, append_stored, stored_len, stored_messages};
use bytes::BytesMut;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    // The first byte sets the size limit for messages, so that some inputs are below the limit and some above.
    let Some((limit, bytes)) = data.split_first() else { return };
    differential::check_request(bytes, usize::from(*limit) * 8);
    differential::check_message(bytes);
    differential::check_delivery(bytes);
    if Fields::scan(bytes).is_ok() {
        check_stored(bytes);
    }
});

/// Checks that a valid message can be stored, and that the stored message has the fields that the node assigned.
fn check_stored(message: &[u8]) {
    let epoch = Epoch(u64::MAX >> (message.len() % 64));
    let ts_cluster = message.len().is_multiple_of(2).then_some(-5);
    let stored = Stored { crc32: 1, ts_broker: -2, ts_cluster, epoch, vbucket: VBucketId(3), offset: Offset(4) };
    let mut block = BytesMut::new();
    append_stored(&mut block, message, &stored);
    assert_eq!(block.len(), stored_len(message.len(), &stored));
    differential::check_delivery(&block);
    let (_, read) = stored_messages(&block).next().unwrap().unwrap();
    let fields = Fields::scan(read).unwrap();
    assert_eq!((fields.crc32, fields.ts_broker, fields.epoch), (1, -2, epoch.0));
    assert_eq!((fields.vbucket, fields.offset), (3, 4));
    assert_eq!(fields.ts_cluster, ts_cluster.unwrap_or(-2));
}
