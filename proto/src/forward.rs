//! Forwarded pushes: the node that receives a push request sends each message to the leader of the message's vbucket.
//!
//! The node copies the messages for one leader into a new request, without encoding them again. The leader validates
//! (*scans*) this request too, because a node trusts another node no more than a client.
//!
//! Each message carries its index in the client's request. The leader needs the index for deduplication: a message's
//! sequence is the first sequence of the client's request plus the index.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message as _;
use thiserror::Error;

use crate::data_v1::{Forward, Forwarded};
use crate::error::Refusal;
use crate::id::{Epoch, ProducerId, Sequence, UserId};
use crate::v1::PushRequest;
use crate::wire::{Push, scan_push};

/// Maximum size of a frame with forwarded messages. It fits the largest push request plus one index per message.
pub const FORWARD_BYTES_MAX: usize = 8 << 20;

/// Why a frame with forwarded messages is invalid. The receiver must close the link to the sending node.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ForwardError {
    /// The frame is not protobuf.
    #[error("malformed: {0}")]
    Malformed(String),
    /// The request in the frame is rejected as a whole.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// A forwarded message is invalid, or the frame breaks one of these rules:
    ///
    /// - `indices` has one entry per message, in strictly ascending order. An entry is the message's index in the
    ///   client's request.
    /// - `epochs` is empty, or has one leader epoch per message.
    #[error("numbers that do not fit the messages")]
    Indices,
}

const TAG_MESSAGES: u8 = 1 << 3 | 2;
const TAG_EXCEPTIONS: u8 = 2 << 3 | 2;
const TAG_VALUE: u8 = 5 << 3 | 2;
/// A copy of a value up to this size costs less than a second piece.
const COPIED_VALUE_BYTES_MAX: usize = 1 << 10;
/// No leader has this epoch. So the messages of a read can never be stored.
const NO_EPOCH: u64 = u64::MAX;

/// Encodes the messages that go to one leader, with a gRPC prefix. `push` lists only these messages.
/// `request` holds the bytes of the client's whole request. `part` is an id that the leader repeats in its answer.
#[must_use]
pub fn encode(part: u64, request: &[u8], push: &Push) -> Bytes {
    let options = PushRequest {
        acks: push.acks.into(),
        producer_id: push.producer.0,
        sequence: push.sequence.0,
        want_positions: push.want_positions,
        producer_epoch: push.producer_epoch.0,
        messages: Vec::new(),
        silent: false,
    };
    let bytes: usize = push.entries.iter().map(|entry| entry.message.len as usize + 6).sum();
    let mut encoded = BytesMut::with_capacity(bytes + options.encoded_len());
    for entry in &push.entries {
        let message = entry.message.of(request);
        encoded.put_u8(TAG_MESSAGES);
        // Encoding fails only when the buffer has no room, and a `BytesMut` grows.
        let _ = prost::encode_length_delimiter(message.len(), &mut encoded);
        encoded.put_slice(message);
    }
    let _ = options.encode(&mut encoded);
    let indices = push.entries.iter().map(|entry| entry.index).collect();
    let mut epochs: Vec<u64> = push.epochs.iter().map(|epoch| epoch.0).collect();
    let read_epochs =
        if push.is_read { std::mem::replace(&mut epochs, vec![NO_EPOCH; push.entries.len()]) } else { Vec::new() };
    let (ProducerId(other_producer), Sequence(other_sequence)) = push.other_form.unwrap_or_default();
    crate::frame::encode(&Forward {
        part,
        push: encoded.freeze(),
        indices,
        epochs,
        user: push.user.0,
        read_epochs,
        other_producer,
        other_sequence,
        selection: push.selection.as_deref().cloned(),
    })
}

/// Decodes a frame from [`encode`]. Returns three values:
///
/// - the id `part`, which the leader must repeat in its answer
/// - an encoded `PushRequest` with the forwarded messages
/// - the scan of that request, in which each message has its index from the client's original request
///
/// # Errors
/// See [`ForwardError`].
pub fn decode(bytes: Bytes) -> Result<(u64, Bytes, Push), ForwardError> {
    let forward = Forward::decode(bytes).map_err(|error| ForwardError::Malformed(error.to_string()))?;
    // Pass no limit for the message size, because the forwarding node has already applied its own limit.
    let mut push = scan_push(&forward.push, usize::MAX).map_err(|(code, reason)| Refusal::new(code, reason))?;
    if !push.rejected.is_empty() || forward.indices.len() != push.entries.len() {
        return Err(ForwardError::Indices);
    }
    if !forward.indices.is_sorted_by(|one, next| one < next) {
        return Err(ForwardError::Indices);
    }
    push.is_read = !forward.read_epochs.is_empty();
    let epochs = if push.is_read { forward.read_epochs } else { forward.epochs };
    if ![0, push.entries.len()].contains(&epochs.len()) {
        return Err(ForwardError::Indices);
    }
    for (entry, index) in push.entries.iter_mut().zip(&forward.indices) {
        entry.index = *index;
    }
    push.epochs = epochs.into_iter().map(Epoch).collect();
    push.user = UserId(forward.user);
    push.selection = forward.selection.map(Arc::new);
    let other_form = (ProducerId(forward.other_producer), Sequence(forward.other_sequence));
    push.other_form = (forward.other_producer != 0).then_some(other_form);
    Ok((forward.part, forward.push, push))
}

/// Encodes a leader's answer with a gRPC prefix, in two pieces. The second one is a large value that a read has found, or is
/// empty. So many readers of one value share its bytes.
#[must_use]
pub fn encode_outcome(mut answer: Forwarded) -> (Bytes, Bytes) {
    let Some(mut last) = answer.exceptions.pop_if(|last| last.value.len() > COPIED_VALUE_BYTES_MAX) else {
        return (crate::frame::encode(&answer), Bytes::new());
    };
    let last_bytes = last.encoded_len();
    let value = std::mem::take(&mut last.value);
    // Protobuf allows the fields in any order. Encoding fails only when the buffer has no room, and a `Vec` grows.
    let mut head = answer.encode_to_vec();
    head.put_u8(TAG_EXCEPTIONS);
    let _ = prost::encode_length_delimiter(last_bytes, &mut head);
    let _ = last.encode(&mut head);
    head.put_u8(TAG_VALUE);
    let _ = prost::encode_length_delimiter(value.len(), &mut head);
    let prefix = crate::frame::prefix(head.len() + value.len());
    ([&prefix[..], &head].concat().into(), value)
}

/// Decodes a leader's answer to forwarded messages: the outcome of each message.
///
/// # Errors
/// [`ForwardError::Malformed`].
pub fn decode_outcome(bytes: Bytes) -> Result<Forwarded, ForwardError> {
    Forwarded::decode(bytes).map_err(|error| ForwardError::Malformed(error.to_string()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::frame::Deframer;
    use crate::v1::{Acks, Message};

    #[test]
    fn forwarded_push_keeps_its_user() {
        let framed = encode(1, &[], &Push { user: UserId(9), ..Push::default() });
        assert_eq!(decode(framed.slice(crate::frame::PREFIX_LEN..)).unwrap().2.user, UserId(9));
    }

    #[test]
    fn answer_shares_a_large_value() {
        for bytes in [0, COPIED_VALUE_BYTES_MAX, COPIED_VALUE_BYTES_MAX + 1, 1 << 20] {
            let value = Bytes::from(vec![7; bytes]);
            let found = crate::data_v1::ForwardException { index: 3, value: value.clone(), ..Default::default() };
            let answer = Forwarded { part: 9, exceptions: vec![found], messages: 1, positions: Vec::new() };
            let (head, body) = encode_outcome(answer.clone());
            assert!(bytes <= COPIED_VALUE_BYTES_MAX || body.as_ptr() == value.as_ptr());
            let mut deframer = Deframer::new(FORWARD_BYTES_MAX);
            deframer.push([head, body].concat().into());
            assert_eq!(decode_outcome(deframer.next_message().unwrap().unwrap()), Ok(answer));
        }
    }

    #[test]
    fn node_that_does_not_know_reads_gets_an_epoch_that_it_cannot_lead() {
        let (request, mut read) = crate::read::value(Bytes::new(), "k".into()).unwrap();
        read.epochs = vec![Epoch(3)];
        let frame = encode(1, &request, &read).slice(crate::frame::PREFIX_LEN..);
        assert_eq!(Forward::decode(frame.clone()).unwrap().epochs, [u64::MAX]);
        assert_eq!(decode(frame).unwrap().2, read);
    }

    proptest! {
        #[test]
        fn part_arrives_as_it_left(payloads in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..50), 1..40), keep in any::<u64>()) {
            let message = |payload: &Vec<u8>| Message { key: "k".into(), payload: payload.clone().into(), ..Message::default() };
            let request = PushRequest {
                messages: payloads.iter().map(message).collect(),
                producer_id: 7,
                sequence: 100,
                want_positions: true,
                acks: Acks::Leader.into(),
                producer_epoch: 90,
                silent: false,
            };
            let request = request.encode_to_vec();
            let mut push = scan_push(&request, usize::MAX).unwrap();
            push.entries.retain(|entry| keep >> (entry.index % 64) & 1 == 1);
            push.epochs = push.entries.iter().map(|entry| Epoch(u64::from(entry.index))).collect();
            let mut deframer = Deframer::new(FORWARD_BYTES_MAX);
            deframer.push(encode(9, &request, &push));
            let (part, bytes, arrived) = decode(deframer.next_message().unwrap().unwrap()).unwrap();
            prop_assert_eq!(part, 9);
            prop_assert_eq!(arrived.entries.len(), push.entries.len());
            for (one, other) in push.entries.iter().zip(&arrived.entries) {
                prop_assert_eq!((one.index, one.token, one.crc32), (other.index, other.token, other.crc32));
                prop_assert_eq!(one.message.of(&request), other.message.of(&bytes));
            }
            prop_assert_eq!(&arrived.epochs, &push.epochs);
            prop_assert_eq!((arrived.producer, arrived.sequence, arrived.acks), (push.producer, push.sequence, push.acks));
            prop_assert_eq!(arrived.producer_epoch, push.producer_epoch);
        }

        #[test]
        fn garbage_is_an_error_or_a_part(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode(bytes.clone().into());
            let _ = decode_outcome(bytes.into());
        }
    }

    #[test]
    fn wrong_number_of_indices_is_rejected() {
        let request = PushRequest { messages: vec![Message::default()], ..PushRequest::default() }.encode_to_vec();
        for indices in [vec![], vec![1, 2]] {
            let forward = Forward { part: 1, push: request.clone().into(), indices, ..Forward::default() };
            assert_eq!(decode(forward.encode_to_vec().into()), Err(ForwardError::Indices));
        }
    }
}
