//! The frames that service instances send to `broky fanout`. The parser must find the same acknowledgements for every
//! division of the stream into chunks, and keep only an incomplete frame.

#![no_main]

#[expect(dead_code, reason = "only the parser is tested")]
#[path = "../../../cli/tools/src/fanout/frames.rs"]
mod frames;

use bytes::BytesMut;
use frames::{ACK_BYTES_MAX, FrameError, Greeting, LINE_BYTES_MAX, RecordId, take_ack, take_greeting};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    // The first byte is the length of the chunks.
    let Some((chunk, stream)) = data.split_first() else { return };
    let cut = read(stream.chunks(usize::from(*chunk).max(1)));
    assert_eq!(cut, read([stream].into_iter()));
});

type Read = (Option<Greeting>, Vec<RecordId>, Option<FrameError>);

fn read<'a>(chunks: impl Iterator<Item = &'a [u8]>) -> Read {
    let mut received = BytesMut::new();
    let (mut greeting, mut acks) = (None, Vec::new());
    for chunk in chunks {
        received.extend_from_slice(chunk);
        if greeting.is_none() {
            match take_greeting(&mut received) {
                Ok(taken) => greeting = taken,
                Err(error) => return (greeting, acks, Some(error)),
            }
        }
        while greeting.is_some() {
            match take_ack(&mut received) {
                Ok(Some(ack)) => acks.push(ack),
                Ok(None) => break,
                Err(error) => return (greeting, acks, Some(error)),
            }
        }
        assert!(received.len() <= LINE_BYTES_MAX.max(ACK_BYTES_MAX + 4));
    }
    (greeting, acks, None)
}
