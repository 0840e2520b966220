//! Converts the messages and gaps of `broky.v1` to those of `PubSub`.

use std::borrow::Cow;

use broky_proto::limits::{COUNTED_GAP_MAX, DELIVERY_BYTES_MAX};
use broky_proto::pubsub_v1::{Gap, Message};
use broky_proto::v1;
use broky_proto::wire::{Fields, delimited_fields};
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

/// The numbers of `Batch.messages`, and of `headers` in a stored message.
const MESSAGES_FIELD: u32 = 1;
const STORED_HEADERS_FIELD: u32 = 6;

pub(super) fn of(message: v1::Message) -> Message {
    let text = |key| text_of(key, || message.encoded_len()).into_owned();
    Message {
        key: text(&message.key),
        key_partition: text(&message.key_partition),
        payload: message.payload,
        headers: message.headers,
        retain: message.retain,
        id: id_of(message.vbucket, message.offset),
        time_ms: message.ts_broker / 1_000_000,
    }
}

/// Appends a stored message to an encoded `Batch`, as [`of`] would convert it. Copies the payload once, and decodes no header.
pub(super) fn append(stored: &[u8], fields: &Fields, batch: &mut Vec<u8>) {
    let [key, partition] = [fields.key, fields.key_partition].map(|it| text_of(it.of(stored), || stored.len()));
    let id = id_of(fields.vbucket, fields.offset);
    let texts = [(1, key.as_bytes()), (2, fields.payload.of(stored)), (4, partition.as_bytes()), (7, id.as_bytes())];
    let numbers = [(6, u64::from(fields.retain)), (8, (fields.ts_broker / 1_000_000).cast_unsigned())];
    let delimited = || {
        let headers = delimited_fields(stored).filter(|(field, _)| *field == STORED_HEADERS_FIELD);
        let headers = headers.take(fields.headers as usize).map(|(_, header)| (5, header));
        texts.into_iter().filter(|(_, bytes)| !bytes.is_empty()).chain(headers)
    };
    let numbers = numbers.into_iter().filter(|(_, number)| *number != 0);
    let len = delimited().map(|(_, bytes)| 1 + encoded_len_varint(bytes.len() as u64) + bytes.len()).sum::<usize>()
        + numbers.clone().map(|(_, number)| 1 + encoded_len_varint(number)).sum::<usize>();
    encode_key(MESSAGES_FIELD, WireType::LengthDelimited, batch);
    encode_varint(len as u64, batch);
    batch.reserve(len);
    for (field, bytes) in delimited() {
        encode_key(field, WireType::LengthDelimited, batch);
        encode_varint(bytes.len() as u64, batch);
        batch.extend_from_slice(bytes);
    }
    numbers.for_each(|(field, number)| prost::encoding::uint64::encode(field, &number, batch));
}

/// U+FFFD has three bytes, so it could lift a large message above the 4 MiB that a stock client accepts.
fn text_of(key: &[u8], message_bytes: impl FnOnce() -> usize) -> Cow<'_, str> {
    match String::from_utf8_lossy(key) {
        Cow::Owned(text) if message_bytes() > DELIVERY_BYTES_MAX => {
            text.replace(char::REPLACEMENT_CHARACTER, "?").into()
        }
        text => text,
    }
}

/// As in the jobs of HTTP.
fn id_of(vbucket: u32, offset: u64) -> String {
    format!("{vbucket}:{offset}")
}

/// Adds the `missed` messages of a gap. Joins the gaps with the same reason, because one loss usually concerns many vbuckets.
pub(super) fn add_gap(gaps: &mut Vec<Gap>, gap: &v1::Gap, missed: u64) {
    let messages = if missed < COUNTED_GAP_MAX { missed } else { 0 };
    let reason = gap.reason().as_str_name().trim_start_matches("GAP_REASON_");
    match gaps.iter_mut().find(|it| it.reason == reason) {
        Some(known) if known.messages == 0 || messages == 0 => known.messages = 0,
        Some(known) => known.messages += messages,
        None => gaps.push(Gap { reason: reason.to_owned(), messages }),
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::pubsub_v1::Batch;
    use bytes::Bytes;

    use super::*;

    #[test]
    fn appended_message_equals_the_converted_one() {
        let full = v1::Message {
            key: Bytes::from_static(b"not \xff text"),
            key_partition: "eu".into(),
            payload: vec![7; 300].into(),
            headers: [("a", "1"), ("", "")].map(|(name, value)| (name.to_owned(), value.into())).into(),
            retain: true,
            ttl_ms: 5,
            ts_broker: -3_000_000,
            vbucket: 9,
            offset: u64::MAX,
            ..v1::Message::default()
        };
        let large = v1::Message { payload: vec![7; 3 << 20].into(), ..full.clone() };
        assert_eq!([&full, &large].map(|it| of(it.clone()).key), ["not \u{fffd} text", "not ? text"]);
        let messages = [full, large, v1::Message::default()];
        let mut batch = Vec::new();
        for stored in messages.iter().map(v1::Message::encode_to_vec) {
            append(&stored, &Fields::scan(&stored).unwrap(), &mut batch);
        }
        assert_eq!(Batch::decode(&batch[..]).unwrap().messages, messages.map(of));
    }
}
