//! Compares the in-place scan with prost, as an example of a generated client. The fuzz targets use this file as well.

use broky_proto::id::{Sequence, Token};
use broky_proto::limits::{BATCH_MESSAGES_MAX, KEY_BYTES_MAX, UID_BYTES};
use broky_proto::v1::{self, Acks, ErrorCode};
use broky_proto::wire::{Fields, Part, Push, Rejected, Terms, scan_delivery, scan_push, stored_messages};
use prost::Message as _;

/// Checks that the scan of a request matches prost. If the scan rejects a request that prost accepts, a rule of the
/// protocol must require that.
pub(crate) fn check_request(request: &[u8], message_bytes_max: usize) {
    let decoded = v1::PushRequest::decode(request);
    match scan_push(request, message_bytes_max) {
        Ok(push) => check_accepted(request, message_bytes_max, &push, decoded.ok()),
        Err((code, reason)) => {
            let Ok(decoded) = decoded else { return };
            let is_nameless = decoded.producer_id != 0 && decoded.sequence == 0;
            let count = decoded.messages.len() as u64;
            let is_beyond = decoded.producer_id != 0 && decoded.sequence.checked_add(count).is_none();
            let is_reserved = decoded.producer_id != 0 && count > 1 && Sequence(decoded.sequence).is_retry_key();
            let is_too_many = code == ErrorCode::BatchTooLarge && decoded.messages.len() > BATCH_MESSAGES_MAX;
            assert!(
                is_nameless || is_beyond || is_reserved || is_too_many || is_strict(&reason),
                "refused what prost decodes: {reason}"
            );
        }
    }
}

fn check_accepted(request: &[u8], message_bytes_max: usize, push: &Push, decoded: Option<v1::PushRequest>) {
    let mut indices: Vec<u32> = push.entries.iter().map(|entry| entry.index).collect();
    assert!(indices.is_sorted(), "entries ascend");
    indices.extend(push.rejected.iter().map(|rejected| rejected.index));
    indices.sort_unstable();
    assert!(indices.iter().copied().eq((0..).take(push.messages())), "each message is an entry or rejected");
    for entry in &push.entries {
        let bytes = entry.message.of(request);
        let message = v1::Message::decode(bytes).unwrap();
        let content = [&message.key_partition[..], &message.key, &message.payload].concat();
        let added =
            v1::Message { if_absent: message.if_absent, restored: message.restored.clone(), ..Default::default() };
        assert!(bytes.len() - added.encoded_len() <= message_bytes_max);
        assert_eq!(entry.key.of(bytes), message.key);
        assert_eq!(entry.token, Token::of(&message.key_partition, &message.key));
        assert_eq!(entry.crc32, crc32fast::hash(&content));
        check_message(bytes);
    }
    let Some(decoded) = decoded else {
        assert!(!push.rejected.is_empty(), "prost fails although no message is rejected");
        return;
    };
    assert_eq!(decoded.messages.len(), push.messages());
    assert_eq!((decoded.producer_id, decoded.sequence), (push.producer.0, push.sequence.0));
    assert_eq!((decoded.want_positions, decoded.producer_epoch), (push.want_positions, push.producer_epoch.0));
    // prost and the scan disagree on `acks` only for a number outside the range of an int32. For such a number, the
    // scan uses the strongest value.
    assert!(decoded.acks() == push.acks || push.acks == Acks::Committed);
    for entry in &push.entries {
        let message = v1::Message::decode(entry.message.of(request)).unwrap();
        assert!(decoded.messages[entry.index as usize] == message);
    }
    for Rejected { index, code, reason } in &push.rejected {
        let message = &decoded.messages[*index as usize];
        let is_long = message.key.len().max(message.key_partition.len()) > KEY_BYTES_MAX;
        let is_justified = match code {
            ErrorCode::MessageTooLarge => true,
            ErrorCode::LimitExceeded => is_long,
            ErrorCode::Malformed if has_invalid_terms(&message.encode_to_vec()) => true,
            ErrorCode::Malformed => ![0, UID_BYTES].contains(&message.uid.len()) || is_strict(reason),
            other => panic!("{other:?} is no reason to reject a message"),
        };
        assert!(is_justified, "rejected what prost decodes: {reason}");
    }
}

/// Checks that the scan of a message matches prost, or rejects the message by a rule of the protocol.
pub(crate) fn check_message(bytes: &[u8]) {
    let decoded = v1::Message::decode(bytes);
    let fields = match Fields::scan(bytes) {
        Ok(_) if has_invalid_terms(bytes) => return,
        Ok(fields) => fields,
        Err(error) => {
            let is_uid = |message: &v1::Message| ![0, UID_BYTES].contains(&message.uid.len());
            let is_justified = decoded.as_ref().map_or(true, is_uid) || is_strict(&error.to_string());
            assert!(is_justified, "refused what prost decodes: {error}");
            return;
        }
    };
    let message = decoded.unwrap();
    assert_eq!(fields.key_partition.of(bytes), message.key_partition);
    assert_eq!(fields.key.of(bytes), message.key);
    assert_eq!(fields.payload.of(bytes), message.payload);
    assert_eq!(fields.uid.of(bytes), message.uid);
    assert_eq!((fields.ts_producer, fields.ts_broker), (message.ts_producer, message.ts_broker));
    assert_eq!((fields.retain, fields.ttl_ms), (message.retain, message.ttl_ms));
    assert_eq!((fields.crc32, fields.epoch), (message.crc32, message.epoch));
    assert_eq!((fields.vbucket, fields.offset), (message.vbucket, message.offset));
    // prost counts a repeated header name once.
    assert!(fields.headers as usize >= message.headers.len());
    assert_eq!(fields.headers == 0, message.headers.is_empty());
}

/// Checks that the scan of a delivery matches prost, or rejects the delivery.
pub(crate) fn check_delivery(delivery: &[u8]) {
    let (mut messages, mut retained) = (Vec::new(), Vec::new());
    let mut is_pushable = true;
    let on_message = |span: broky_proto::wire::Span, bytes: &[u8], fields: Fields, part: Part| {
        assert_eq!(span.of(delivery), bytes);
        if has_invalid_terms(bytes) {
            is_pushable = false;
            return;
        }
        let message = v1::Message::decode(bytes).unwrap();
        assert_eq!(message.offset, fields.offset);
        match part {
            Part::Messages => messages.push(message),
            Part::Retained => retained.push(message),
        }
    };
    let Ok(rest) = scan_delivery(delivery, on_message) else { return };
    if !is_pushable {
        return;
    }
    let Ok(mut decoded) = v1::Delivery::decode(delivery) else {
        assert!(v1::Delivery::decode(&rest[..]).is_err(), "prost fails at none of the parts");
        return;
    };
    let has_values = !retained.is_empty();
    assert_eq!(std::mem::take(&mut decoded.messages), messages);
    assert_eq!(std::mem::take(&mut decoded.retained), retained);
    assert!(v1::Delivery::decode(&rest[..]).unwrap() == decoded);
    if rest.is_empty() && !has_values {
        assert!(stored_messages(delivery).all(|message| message.is_ok()));
    }
}

/// Whether the scan rejected a message only because some decoders other than prost may not read it. `reason` is the
/// text of the rejection.
///
/// Protobuf has deprecated groups, and not every generated client reads them. Only prost reads a map entry with a wrong
/// wire type. It also reads longer tags and lengths than C++ does.
fn is_strict(reason: &str) -> bool {
    let is_group = reason.ends_with("has wire type 3") || reason.ends_with("has wire type 4");
    is_group || reason.starts_with("field 6 has wire") || reason.starts_with("overlong")
}

/// A push rejects such a message. The scan accepts it, because a node of version 0.3.0 may have stored it.
fn has_invalid_terms(message: &[u8]) -> bool {
    Fields::scan(message).is_ok_and(|fields| Terms::parse(message, &fields).is_err())
}
