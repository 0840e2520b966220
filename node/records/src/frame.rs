//! Reads the frames that an owner gets from its subscriptions, without copying their messages.

use std::ops::Range;

use broky_proto::error::Refusal;
use broky_proto::frame::PREFIX_LEN;
use broky_proto::v1::ErrorCode;
use broky_proto::wire::{Fields, scan_delivery};

/// Reads a `Delivery` or a `ConsumeResponse` with its gRPC prefix, and returns it without its messages.
///
/// `on_message` gets each message: its range in `frame` including its protobuf tag and length, its bytes, and its fields.
///
/// # Errors
/// The frame is invalid, which is a bug of the node that has encoded it.
pub fn scan_frame<'a, T: prost::Message + Default>(
    frame: &'a [u8],
    mut on_message: impl FnMut(Range<usize>, &'a [u8], Fields),
) -> Result<T, Refusal> {
    let invalid = |error: String| Refusal::new(ErrorCode::Unspecified, format!("a frame cannot be read: {error}"));
    let rest = scan_delivery(frame.get(PREFIX_LEN..).unwrap_or_default(), |span, message, fields, _| {
        let start = PREFIX_LEN + span.start as usize;
        let header_len = 1 + prost::length_delimiter_len(message.len());
        on_message(start - header_len..start + message.len(), message, fields);
    });
    let rest = rest.map_err(|error| invalid(error.to_string()))?;
    T::decode(rest.as_slice()).map_err(|error| invalid(error.to_string()))
}

#[cfg(test)]
mod tests {
    use broky_proto::frame::encode;
    use broky_proto::v1::{Cursor, Delivery, Message};
    use prost::Message as _;

    use super::*;

    fn delivery(messages: Vec<Message>) -> Delivery {
        Delivery { messages, ..Delivery::default() }
    }

    #[test]
    fn range_of_a_message_is_a_delivery_of_its_own() {
        let messages = [3, 300].map(|bytes| Message { payload: vec![7; bytes].into(), ..Message::default() });
        let cursors = vec![Cursor { offset: 9, ..Cursor::default() }];
        let frame = encode(&Delivery { cursors: cursors.clone(), ..delivery(messages.to_vec()) });
        let mut found = Vec::new();
        let rest: Delivery =
            scan_frame(&frame, |range, _, _| found.push(Delivery::decode(&frame[range]).unwrap())).unwrap();
        assert_eq!(found, messages.map(|message| delivery(vec![message])));
        assert_eq!(rest, Delivery { cursors, ..Delivery::default() });
    }

    #[test]
    fn truncated_frame_is_refused() {
        let frame = encode(&delivery(vec![Message { payload: "abc".into(), ..Message::default() }]));
        let scanned = scan_frame::<Delivery>(&frame[..frame.len() - 1], |_, _, _| {});
        assert_eq!(scanned.unwrap_err().code, ErrorCode::Unspecified);
    }
}
