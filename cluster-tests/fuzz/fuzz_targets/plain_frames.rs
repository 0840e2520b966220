//! The parser of the plain framing. It must find the same frames for every division of the input into reads, and these
//! frames must encode to the input again. Each payload is also read as headers.

#![no_main]

#[expect(dead_code, reason = "the other faults concern streams")]
#[path = "../../../proto/net/src/plain/frame.rs"]
mod frame;
#[path = "../../../proto/net/src/plain/head.rs"]
mod head;

use bytes::BufMut as _;
use frame::{Fault, Frame, Parser, header};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    // The first byte is the length of the reads.
    let Some((step, bytes)) = data.split_first() else { return };
    let (frames, end) = parse(bytes, usize::MAX);
    assert_eq!(parse(bytes, 1 + usize::from(*step)), (frames.clone(), end.clone()));
    let mut encoded = Vec::new();
    for Frame { kind, stream, payload } in frames {
        encoded.extend(header(kind, stream, payload.len()));
        encoded.extend(&payload);
        if let Some((_, headers)) = head::decode(&payload) {
            assert_eq!(head::decode(&head::encode("/", &headers)), Some((&b"/"[..], headers)));
        }
    }
    assert!(bytes.starts_with(&encoded));
    assert_eq!(end.is_ok(), encoded.len() == bytes.len());
});

fn parse(mut bytes: &[u8], step: usize) -> (Vec<Frame>, Result<(), Fault>) {
    let mut parser = Parser::new();
    let mut frames = Vec::new();
    while !bytes.is_empty() {
        let mut room = parser.room();
        let count = room.chunk_mut().len().min(step).min(bytes.len());
        assert!(count > 0);
        room.put_slice(bytes.split_off(..count).unwrap());
        parser.note_read(count);
        loop {
            match parser.next_frame() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(fault) => return (frames, Err(fault)),
            }
        }
    }
    (frames, parser.finish())
}
