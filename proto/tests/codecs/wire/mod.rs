//! Tests the in-place scan and the in-place extension of messages against prost.

mod count;
mod differential;

use broky_proto::id::{ClusterId, Epoch, Offset, VBucketId};
use broky_proto::resume::{decode_token, encode_token};
use broky_proto::v1;
use broky_proto::wire::{Fields, Stored, append_stored, scan_push};
use bytes::{Bytes, BytesMut};
use proptest::collection::{hash_map, vec};
use proptest::option;
use proptest::prelude::*;
use prost::Message as _;

use self::differential::{check_delivery, check_message, check_request};

const MESSAGE_BYTES_MAX: usize = 1 << 20;

fn bytes(len_max: usize) -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..len_max).prop_map(Bytes::from)
}

/// A message as a client may send it, including forged broker-assigned fields and wrong uids.
fn message() -> impl Strategy<Value = v1::Message> {
    let uid = prop_oneof![3 => Just(Bytes::new()), 3 => Just(Bytes::from_static(&[7; 20])), 1 => bytes(24)];
    let content = (bytes(12), bytes(12), bytes(40), uid, hash_map(".{0,4}", bytes(4), 0..3));
    let options = (any::<i64>(), any::<bool>(), any::<u32>());
    let forged = (any::<u32>(), any::<i64>(), any::<u64>(), any::<u32>(), any::<u64>());
    (content, options, option::of(forged)).prop_map(|(content, options, forged)| {
        let (key_partition, key, payload, uid, headers) = content;
        let (ts_producer, retain, ttl_ms) = options;
        let (crc32, ts_broker, epoch, vbucket, offset) = forged.unwrap_or_default();
        v1::Message {
            key_partition,
            key,
            payload,
            ts_producer,
            uid,
            headers,
            retain,
            ttl_ms,
            crc32,
            ts_broker,
            epoch,
            vbucket,
            offset,
            ..v1::Message::default()
        }
    })
}

fn request() -> impl Strategy<Value = v1::PushRequest> {
    (vec(message(), 0..4), -1..4_i32, any::<u64>(), any::<u64>(), any::<bool>(), any::<u32>()).prop_map(
        |(messages, acks, producer_id, sequence, want_positions, producer_epoch)| v1::PushRequest {
            messages,
            acks,
            producer_id,
            sequence,
            want_positions,
            producer_epoch,
            silent: producer_epoch % 2 == 1,
        },
    )
}

fn stored() -> impl Strategy<Value = Stored> {
    (any::<u32>(), any::<i64>(), any::<u64>(), any::<u16>(), any::<u64>()).prop_map(
        |(crc32, ts_broker, epoch, vbucket, offset)| Stored {
            crc32,
            ts_broker,
            ts_cluster: crc32.is_multiple_of(2).then_some(!ts_broker),
            epoch: Epoch(epoch),
            vbucket: VBucketId(vbucket),
            offset: Offset(offset),
        },
    )
}

/// Bytes that resemble protobuf: mostly valid tags of known fields, with any values and lengths.
fn protobuf_like() -> impl Strategy<Value = Vec<u8>> {
    let varint = prop_oneof![
        4 => (0..16_u8).prop_map(|byte| vec![byte]),
        1 => any::<u64>().prop_map(|value| {
            let mut out = Vec::new();
            prost::encoding::encode_varint(value, &mut out);
            out
        }),
        // Varints that are longer than necessary, or longer than allowed.
        1 => (1..12_usize, 0..4_u8).prop_map(|(len, last)| [vec![0x80; len], vec![last]].concat()),
    ];
    let tag = (0..20_u8, 0..8_u8).prop_map(|(field, wire_type)| {
        let mut out = Vec::new();
        prost::encoding::encode_varint(u64::from(field) << 3 | u64::from(wire_type), &mut out);
        out
    });
    let bytes = vec(any::<u8>(), 0..9);
    vec(prop_oneof![3 => tag, 2 => varint, 2 => bytes], 0..24).prop_map(|parts| parts.concat())
}

/// Encodes `value` as a varint of `len` bytes.
fn overlong(value: u8, len: usize) -> Vec<u8> {
    assert!(value < 0x80 && len > 1);
    [&[value | 0x80][..], &vec![0x80; len - 2], &[0]].concat()
}

/// Messages in which one varint has `len` bytes, each with a description of that varint.
fn overlong_messages(len: usize) -> Vec<(&'static str, Vec<u8>)> {
    vec![
        ("the tag of a key", [&overlong(2 << 3 | 2, len)[..], &[1, b'k']].concat()),
        ("the length of a key", [&[2 << 3 | 2][..], &overlong(1, len), b"k"].concat()),
        ("the tag of an unknown field", [&overlong(9 << 3, len)[..], &[1]].concat()),
        ("the length of an unknown field", [&[10 << 3 | 2][..], &overlong(1, len), b"k"].concat()),
        (
            "the tag in a header",
            [&[6 << 3 | 2, 2 + u8::try_from(len).unwrap()][..], &overlong(10, len), b"\x01n"].concat(),
        ),
        (
            "the length of a name",
            [&[6 << 3 | 2, 2 + u8::try_from(len).unwrap(), 10][..], &overlong(1, len), b"n"].concat(),
        ),
    ]
}

#[test]
fn tags_and_lengths_of_more_than_five_bytes_are_refused() {
    for len in 2..=10 {
        for (name, message) in overlong_messages(len) {
            v1::Message::decode(&message[..]).unwrap_or_else(|error| panic!("{name} of {len} bytes: {error}"));
            let scanned = Fields::scan(&message);
            assert_eq!(scanned.is_ok(), len <= 5, "{name} of {len} bytes: {scanned:?}");
            let request = [&[1 << 3 | 2, u8::try_from(message.len()).unwrap()][..], &message].concat();
            let push = scan_push(&request, MESSAGE_BYTES_MAX).unwrap();
            assert_eq!((push.entries.len(), push.rejected.len()), if len <= 5 { (1, 0) } else { (0, 1) }, "{name}");
        }
    }
}

#[test]
fn values_may_be_as_long_as_every_decoder_reads_them() {
    for len in 2..=10 {
        // Field 13 (`epoch`) has 64 bits. Fields 8 (`ttl_ms`) and 7 (`retain`) have 32 bits or one.
        let is_read = |field: u8| Fields::scan(&[&[field << 3][..], &overlong(1, len)].concat()).is_ok();
        assert!(is_read(13), "{len} bytes");
        assert_eq!((is_read(8), is_read(7)), (!(6..10).contains(&len), !(6..10).contains(&len)), "{len} bytes");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn valid_requests_are_scanned_as_prost_decodes_them(request in request()) {
        check_request(&request.encode_to_vec(), MESSAGE_BYTES_MAX);
    }

    #[test]
    fn message_limit_rejects_the_longer_messages_only(request in request(), message_bytes_max in 0..120_usize) {
        let bytes = request.encode_to_vec();
        check_request(&bytes, message_bytes_max);
        if let Ok(push) = scan_push(&bytes, message_bytes_max) {
            let is_long = |index: u32| request.messages[index as usize].encoded_len() > message_bytes_max;
            prop_assert!(!push.entries.iter().any(|entry| is_long(entry.index)));
        }
    }

    #[test]
    fn arbitrary_bytes_are_scanned_as_prost_decodes_them(
        bytes in prop_oneof![protobuf_like(), vec(any::<u8>(), 0..200)],
    ) {
        check_request(&bytes, MESSAGE_BYTES_MAX);
        check_message(&bytes);
        check_delivery(&bytes);
        // Check the same bytes as the only message of a request.
        let mut request = vec![1 << 3 | 2];
        prost::encoding::encode_varint(bytes.len() as u64, &mut request);
        request.extend(&bytes);
        check_request(&request, MESSAGE_BYTES_MAX);
        check_delivery(&request);
    }

    #[test]
    fn changed_requests_are_scanned_as_prost_decodes_them(
        request in request(),
        changes in vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
    ) {
        let mut bytes = request.encode_to_vec();
        for (at, byte) in changes {
            if !bytes.is_empty() {
                let at = at.index(bytes.len());
                bytes[at] = byte;
            }
        }
        check_request(&bytes, MESSAGE_BYTES_MAX);
    }

    #[test]
    fn last_value_of_a_field_wins(first in message(), second in message()) {
        let both = [first.encode_to_vec(), second.encode_to_vec()].concat();
        check_message(&both);
        let fields = Fields::scan(&both);
        if !second.key.is_empty() && let Ok(fields) = fields {
            prop_assert_eq!(fields.key.of(&both), second.key);
        }
    }

    #[test]
    fn last_value_of_an_option_wins(first in request(), second in request()) {
        check_request(&[first.encode_to_vec(), second.encode_to_vec()].concat(), MESSAGE_BYTES_MAX);
    }

    #[test]
    fn stored_messages_decode_to_the_clients_fields_and_the_assigned_ones(
        messages in vec((message(), stored()), 0..4),
    ) {
        let mut block = BytesMut::new();
        let mut expected = Vec::new();
        for (message, stored) in messages {
            let encoded = message.encode_to_vec();
            let span = append_stored(&mut block, &encoded, &stored);
            prop_assert_eq!(&span.of(&block)[..encoded.len()], &encoded[..]);
            expected.push(v1::Message {
                crc32: stored.crc32,
                ts_broker: stored.ts_broker,
                epoch: stored.epoch.0,
                vbucket: u32::from(stored.vbucket.0),
                offset: stored.offset.0,
                ..message
            });
        }
        check_delivery(&block);
        prop_assert_eq!(v1::Delivery::decode(block.freeze()).unwrap().messages, expected);
    }

    #[test]
    fn deliveries_are_scanned_as_prost_decodes_them(messages in vec(message(), 0..4), offset in any::<u64>()) {
        let cursor = v1::Cursor { vbucket: 1, lineage: 2, epoch: 3, offset };
        let gap = v1::Gap { to: offset, ..v1::Gap::default() };
        let heartbeat = Some(v1::Heartbeat { map_version: offset });
        let (gaps, cursors) = (vec![gap], vec![cursor]);
        check_delivery(&v1::Delivery { messages, gaps, cursors, heartbeat, ..v1::Delivery::default() }.encode_to_vec());
    }

    #[test]
    fn resume_tokens_round_trip(cluster in any::<[u8; 16]>(), cursors in vec(any::<(u32, u64, u64, u64)>(), 0..6)) {
        let cursor = |(vbucket, lineage, epoch, offset)| v1::Cursor { vbucket, lineage, epoch, offset };
        let cluster_id = ClusterId(cluster).0.to_vec().into();
        let resume = v1::Resume { cluster_id, cursors: cursors.into_iter().map(cursor).collect(), ..v1::Resume::default() };
        prop_assert_eq!(decode_token(&encode_token(&resume)), Ok(resume));
    }

    #[test]
    fn arbitrary_bytes_are_no_token(bytes in vec(any::<u8>(), 0..64)) {
        prop_assert!(decode_token(&bytes).is_err());
        prop_assert!(decode_token(&[&b"BRT\x01"[..], &bytes].concat()).is_err());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    #[test]
    fn every_truncation_and_every_flipped_bit_is_scanned_as_prost_decodes_it(request in request()) {
        let mut bytes = request.encode_to_vec();
        for len in 0..bytes.len() {
            check_request(&bytes[..len], MESSAGE_BYTES_MAX);
        }
        for bit in 0..bytes.len() * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            check_request(&bytes, MESSAGE_BYTES_MAX);
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
    }
}
