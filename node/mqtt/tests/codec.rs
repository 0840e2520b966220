//! The codec against the specifications of MQTT 3.1.1 and 5. The packets and the reason codes are written out, so they do not
//! depend on the crate's constants. The encoder is private, so its tests read the answers of a broker.

#![cfg(test)]

mod stub;

use broky_mqtt::codec::Version::{self, V3, V5};
use broky_mqtt::codec::{Packet, PacketId, QoS, Reason, decode, decode_connect, refusal};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use self::stub::{PACKET_BYTES_MAX, check_lengths, length_of, play};

const MALFORMED: u8 = 0x81;
const PROTOCOL_ERROR: u8 = 0x82;

/// The format, an expiry, a content type, a response topic, correlation data, and a repeated user property.
const PROPERTIES: &[u8] =
    b"\x01\x01\x02\0\0\0\x09\x03\0\x01c\x08\0\x01r\x09\0\x01\xff\x26\0\x01k\0\x01b\x26\0\x01k\0\x01a";
/// The scripts of the fuzz target.
const SEEDS: [&[u8]; 3] = [
    include_bytes!("../../../cluster-tests/fuzz/seeds/mqtt/clean"),
    include_bytes!("../../../cluster-tests/fuzz/seeds/mqtt/persistent"),
    include_bytes!("../../../cluster-tests/fuzz/seeds/mqtt/properties"),
];

/// The bytes after their length, as in section 1.5.5.
fn sized(bytes: &[u8]) -> Vec<u8> {
    let rests = std::iter::successors(Some(bytes.len()), |rest| (*rest >= 128).then_some(rest / 128));
    let digits = rests.map(|rest| u8::try_from(rest % 128).unwrap() | u8::from(rest >= 128) << 7);
    [&digits.collect::<Vec<_>>(), bytes].concat()
}

fn text(bytes: &[u8]) -> Vec<u8> {
    [&u16::try_from(bytes.len()).unwrap().to_be_bytes(), bytes].concat()
}

fn packet(first: u8, fields: &[&[u8]]) -> Vec<u8> {
    [vec![first], sized(&fields.concat())].concat()
}

fn properties(version: Version, bytes: &[u8]) -> Vec<u8> {
    if version == V5 { sized(bytes) } else { Vec::new() }
}

fn connect(version: Version, flags: u8, own: &[u8], payload: &[u8]) -> Vec<u8> {
    let level = if version == V5 { 5 } else { 4 };
    packet(0x10, &[b"\0\x04MQTT", &[level, flags, 1, 2], &properties(version, own), payload])
}

/// A PUBLISH with QoS 1 and no payload.
fn publish(version: Version, topic: &[u8], own: &[u8]) -> Vec<u8> {
    packet(0x32, &[&text(topic), &[0, 1], &properties(version, own)])
}

fn subscribe(version: Version, own: &[u8], filter: &str, options: u8) -> Vec<u8> {
    packet(0x82, &[&[0, 1], &properties(version, own), &text(filter.as_bytes()), &[options]])
}

fn unsubscribe(version: Version, filter: &str) -> Vec<u8> {
    packet(0xa2, &[&[0, 1], &properties(version, b""), &text(filter.as_bytes())])
}

/// A CONNECT with all fields.
fn full_connect(version: Version) -> Vec<u8> {
    let own = b"\x11\0\0\0\x05\x21\0\x01\x27\0\0\x01\0\x22\0\x01\x19\x01\x17\0";
    let of_will = properties(version, &[b"\x18\0\0\0\x01", PROPERTIES].concat());
    connect(version, 0xf6, own, &[text(b"id"), of_will, text(b"w"), text(b"\0"), text(b"me"), text(b"\xff")].concat())
}

/// Packets of each type that cannot omit a byte, with the version of their connection.
fn valid_packets() -> Vec<(Option<Version>, Vec<u8>)> {
    let mut all = Vec::new();
    for version in [V3, V5] {
        let steps = [0x40, 0x50, 0x62, 0x70].map(|first| vec![first, 2, 0, 1]);
        let others = [
            publish(version, "ä/\u{feff}/😀".as_bytes(), PROPERTIES),
            publish(version, &[b't'; 130], b"\x23\0\x01"),
            subscribe(version, b"\x0b\xff\xff\xff\x7f", "a/+/#", 2),
            unsubscribe(version, "$share/g/a"),
            vec![0xc0, 0],
            vec![0xe0, 0],
        ];
        all.extend(steps.into_iter().chain(others).map(|bytes| (Some(version), bytes)));
        all.extend([(None, full_connect(version)), (None, connect(version, 2, b"", b"\0\0"))]);
    }
    all.extend([(Some(V5), publish(V5, b"", b"\x23\0\x01")), (None, connect(V5, 0x40, b"", b"\0\0\0\x01p"))]);
    all
}

fn decoded(bytes: &[u8], version: Version) -> Packet<'_> {
    let (packet, length) = decode(bytes, version, usize::MAX).unwrap().unwrap();
    assert_eq!(length, bytes.len());
    packet
}

#[track_caller]
fn assert_rejected(version: Option<Version>, code: u8, cases: &[(&str, Vec<u8>)]) {
    for (name, bytes) in cases {
        let found = length_of(bytes, version).map_err(|fault| fault.reason);
        assert_eq!(found, Err(Reason(code)), "{name}, {version:?}: {bytes:02x?}");
    }
}

/// The broker's answers to these packets of one client, without the CONNACK.
fn answers(version: Version, packets: &[&[u8]]) -> Vec<u8> {
    let hello = connect(version, 2, b"", b"\0\x01a");
    let steps = [&[&*hello], packets].concat().into_iter().flat_map(|bytes| bytes.chunks(255));
    let [mut received, ..] = play(&steps.flat_map(text).collect::<Vec<_>>());
    assert!(matches!(*received, [0x20, _, 0, 0, ..]), "{received:02x?}");
    received.split_off(2 + usize::from(received[1]))
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

fn flips(bytes: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    (0..bytes.len() * 8).map(|bit| {
        let mut flipped = bytes.to_vec();
        flipped[bit / 8] ^= 1 << (bit % 8);
        flipped
    })
}

#[test]
fn valid_packet_is_complete_exactly_with_its_last_byte() {
    for (version, bytes) in valid_packets() {
        assert_eq!(length_of(&bytes.repeat(2), version), Ok(Some(bytes.len())), "{bytes:02x?}");
        check_lengths(&bytes);
    }
}

#[test]
fn every_truncated_body_is_rejected() {
    for (version, bytes) in valid_packets() {
        let body = &bytes[2 + usize::from(bytes[1] >> 7)..];
        for cut in 0..body.len() {
            let fault = length_of(&packet(bytes[0], &[&body[..cut]]), version).unwrap_err();
            let code = if fault.text.contains("no filter") { PROTOCOL_ERROR } else { MALFORMED };
            assert_eq!(fault.reason, Reason(code), "{cut} of {bytes:02x?}");
        }
    }
}

#[test]
fn no_flipped_bit_panics_the_codec() {
    valid_packets().iter().flat_map(|(_, bytes)| flips(bytes)).for_each(|bytes| check_lengths(&bytes));
}

#[test]
fn no_flipped_bit_panics_a_broker() {
    // Each round takes every fourth bit. `PROPTEST_RNG_SEED` selects the round, as for the property tests.
    #[expect(clippy::disallowed_methods, reason = "the round is the input of this test")]
    let round: usize = std::env::var("PROPTEST_RNG_SEED").map_or(1, |round| round.parse().unwrap());
    for script in SEEDS.into_iter().flat_map(flips).skip(round % 4).step_by(4) {
        assert!(std::panic::catch_unwind(|| play(&script)).is_ok(), "{}", script.escape_ascii());
    }
}

#[test]
fn seeds_reach_wills_and_resumed_sessions() {
    let [clean, persistent, with_properties] = SEEDS.map(play);
    assert!(contains(&clean[0], b"gone"), "{clean:02x?}");
    assert!(contains(&with_properties[0], b"gone"), "{with_properties:02x?}");
    assert_eq!(persistent[2], b"\x20\x02\x01\0\x34\x06\0\x01t\0\x01x\x62\x02\0\x01");
    assert_eq!(persistent[3], b"\x20\x02\x01\0\x62\x02\0\x01");
}

#[test]
fn connect_has_its_fields() {
    for version in [V3, V5] {
        let bytes = full_connect(version);
        let (it, _) = decode_connect(&bytes).unwrap().unwrap();
        assert_eq!((it.version, it.client_id, it.clean_start, it.keep_alive_s), (version, "id", true, 258));
        assert_eq!(it.password.unwrap(), b"\xff");
        let will = it.will.unwrap();
        assert_eq!((will.topic, will.qos, will.retain, will.payload), ("w", QoS::ExactlyOnce, true, &b"\0"[..]));
    }
}

#[test]
fn reason_and_properties_are_optional() {
    for (tail, code) in [(&b""[..], 0), (b"\x80", 0x80), (b"\x80\0", 0x80), (b"\x80\x04\x1f\0\x01r", 0x80)] {
        let ack = packet(0x40, &[&[1, 2], tail]);
        assert!(matches!(decoded(&ack, V5), Packet::Step(_, PacketId(258), reason) if reason.0 == code));
        assert!(matches!(decoded(&packet(0xe0, &[tail]), V5), Packet::Disconnect { reason, .. } if reason.0 == code));
    }
    let with_expiry = decoded(b"\xe0\x07\0\x05\x11\x01\x02\x03\x04", V5);
    assert!(matches!(with_expiry, Packet::Disconnect { session_expiry_s: Some(0x0102_0304), .. }));
}

#[test]
fn lengths_of_one_to_four_bytes_are_read() {
    for length in [127, 128, 16_383, 16_384, 2_097_151, 2_097_152] {
        decoded(&packet(0x30, &[b"\0\x01t", &vec![0; length - 3]]), V3);
    }
}

#[test]
fn packet_above_the_limit_is_rejected_by_its_head() {
    let of_size = |bytes: usize| packet(0x30, &[b"\0\x01t", &vec![0; bytes - 6]]);
    assert_eq!(length_of(&of_size(PACKET_BYTES_MAX), Some(V5)), Ok(Some(PACKET_BYTES_MAX)));
    assert_rejected(Some(V5), 0x95, &[("one more byte", of_size(PACKET_BYTES_MAX + 1)[..3].into())]);
    assert_rejected(None, 0x95, &[("the longest CONNECT", b"\x10\xff\xff\xff\x7f".into())]);
}

#[test]
fn reserved_flags_are_malformed() {
    for (version, bytes) in valid_packets().into_iter().filter(|(_, bytes)| bytes[0] >= 0x40) {
        for flags in 1..16 {
            assert_rejected(version, MALFORMED, &[("2.1.3-1", [&[bytes[0] ^ flags], &bytes[1..]].concat())]);
        }
    }
}

#[test]
fn invalid_packets_get_their_reason_codes() {
    for version in [V3, V5] {
        let none = properties(version, b"");
        let malformed = [
            ("type 0", vec![0, 0]),
            ("a length of five bytes", b"\x30\x80\x80\x80\x80".into()),
            ("a length with a needless byte", b"\xc0\x80\0".into()),
            ("a ping with a body", vec![0xc0, 1, 0]),
            ("bytes after an ack", packet(0x40, &[&[0, 1, 0], &none, &none])),
            ("QoS 3", packet(0x36, &[b"\0\x01t\0\x01", &none])),
            ("DUP with QoS 0", packet(0x38, &[b"\0\x01t", &none])),
            ("U+0000", publish(version, b"a\0", b"")),
            ("a surrogate", publish(version, b"\xed\xa0\x80", b"")),
            ("an overlong character", publish(version, b"\xc0\xaf", b"")),
            ("a reserved option", subscribe(version, b"", "a", if version == V5 { 0x40 } else { 4 })),
        ];
        assert_rejected(Some(version), MALFORMED, &malformed);
        let errors = [
            ("a second CONNECT", full_connect(version)),
            ("a CONNACK", packet(0x20, &[&[0, 0], &none])),
            ("a PINGRESP", vec![0xd0, 0]),
            ("packet id 0", packet(0x32, &[b"\0\x01t\0\0", &none])),
            ("neither topic nor alias", publish(version, b"", b"")),
            ("a SUBSCRIBE without filters", packet(0x82, &[&[0, 1], &none])),
            ("an UNSUBSCRIBE without filters", packet(0xa2, &[&[0, 1], &none])),
            ("a filter with QoS 3", subscribe(version, b"", "a", 3)),
        ];
        assert_rejected(Some(version), PROTOCOL_ERROR, &errors);
        assert_rejected(Some(version), 0x90, &["a/+", "#"].map(|it| (it, publish(version, it.as_bytes(), b""))));
    }
}

#[test]
fn invalid_properties_and_options_get_their_reason_codes() {
    let malformed = [
        ("an unknown property", publish(V5, b"t", b"\x7f\0")),
        ("a property of CONNECT", publish(V5, b"t", b"\x21\0\x01")),
        ("half a number", publish(V5, b"t", b"\x02\0\0")),
        ("a name without a value", publish(V5, b"t", b"\x26\0\x01k")),
        ("a value that is not UTF-8", publish(V5, b"t", b"\x26\0\x01k\0\x01\xff")),
    ];
    assert_rejected(Some(V5), MALFORMED, &malformed);
    let errors = [
        ("a repeated property", publish(V5, b"t", b"\x03\0\0\x03\0\0")),
        ("format 2", publish(V5, b"t", b"\x01\x02")),
        ("a wildcard in the response topic", publish(V5, b"t", b"\x08\0\x01#")),
        ("a publish with an identifier", publish(V5, b"t", b"\x0b\x01")),
        ("identifier 0", subscribe(V5, b"\x0b\0", "a", 0)),
        ("retain handling 3", subscribe(V5, b"", "a", 0x30)),
        ("shared with No Local", subscribe(V5, b"", "$share/g/a", 4)),
        ("AUTH without a method", vec![0xf0, 0]),
    ];
    assert_rejected(Some(V5), PROTOCOL_ERROR, &errors);
}

#[test]
fn invalid_text_is_malformed_in_each_field() {
    for bad in [&b"\xff"[..], b"a\0b", b"\xc0\x80", b"\xed\xa0\x80", b"\xe2\x82"] {
        let cases = [
            ("a topic", publish(V5, bad, b"")),
            ("a filter", packet(0x82, &[&[0, 1, 0], &text(bad), &[1]])),
            ("a user property", publish(V5, b"t", &[&b"\x26\0\x01k"[..], &text(bad)].concat())),
        ];
        assert_rejected(Some(V5), MALFORMED, &cases);
        assert_rejected(None, MALFORMED, &[("a client id", connect(V5, 2, b"", &text(bad)))]);
    }
}

#[test]
fn wildcards_must_fill_their_levels() {
    for filter in ["#", "+", "/", "/#", "+/+", "a//b", "a/+/#", "$share", "$share/g/#", "$share/g//"] {
        assert!(matches!(decoded(&unsubscribe(V5, filter), V5), Packet::Unsubscribe(_, all) if all == [filter]));
    }
    for it in ["", "a#", "#/", "#/#", "a/#/b", "a+", "++", "$share/g", "$share/g/", "$share//a", "$share/+/a"] {
        assert_rejected(Some(V5), MALFORMED, &[(it, subscribe(V5, b"", it, 0)), (it, unsubscribe(V5, it))]);
    }
}

#[test]
fn invalid_connects_get_their_reason_codes() {
    let malformed = [
        ("another protocol", packet(0x10, &[b"\0\x04HTTP\x04\x02\0\0\0\0"])),
        ("the reserved flag", connect(V5, 3, b"", b"\0\0")),
        ("a QoS without a will", connect(V5, 0x0a, b"", b"\0\0")),
        ("retain without a will", connect(V5, 0x22, b"", b"\0\0")),
        ("a will with QoS 3", connect(V5, 0x1e, b"", b"\0\0\0\0\x01w\0\0")),
        ("a password without a name", connect(V3, 0x42, b"", b"\0\0\0\x01p")),
        ("a name without its flag", connect(V5, 2, b"", b"\0\0\0\x01n")),
        ("an id that is not UTF-8", connect(V5, 2, b"", b"\0\x01\xff")),
    ];
    assert_rejected(None, MALFORMED, &malformed);
    let with = |own| connect(V5, 2, own, b"\0\0");
    let errors = [
        ("a ping", vec![0xc0]),
        ("receive maximum 0", with(b"\x21\0\0")),
        ("maximum packet size 0", with(b"\x27\0\0\0\0")),
        ("problem information 2", with(b"\x17\x02")),
        ("response information 2", with(b"\x19\x02")),
        ("authentication data without a method", with(b"\x16\0\0")),
    ];
    assert_rejected(None, PROTOCOL_ERROR, &errors);
    assert_rejected(None, 0x84, &[("version 6", packet(0x10, &[b"\0\x04MQTT\x06\x02\0\0\0\0"]))]);
    assert_rejected(None, 0x8c, &[("an authentication method", with(b"\x15\0\x01m"))]);
    assert_rejected(None, 0x90, &[("a will with a wildcard", connect(V5, 6, b"", b"\0\0\0\0\x01#\0\0"))]);
}

#[test]
fn refusal_has_the_version_of_the_client() {
    let cases: [(_, &[u8]); _] = [
        (packet(0x10, &[b"\0\x06MQIsdp\x02\x02\0\0\0\0"]), b"\x20\x02\0\x01"),
        (connect(V3, 0, b"", b"\0\0"), b"\x20\x02\0\x02"),
        (connect(V3, 3, b"", b"\0\0"), b""),
        (connect(V5, 2, b"", &text(&[b'i'; 257])), b"\x20\x03\0\x85\0"),
        (connect(V5, 2, b"", &vec![0; 2 << 20]), b"\x20\x03\0\x95\0"),
    ];
    for (bytes, expected) in cases {
        let (version, fault) = decode_connect(&bytes).err().unwrap();
        assert_eq!(refusal(version, fault.reason), expected, "{fault}");
    }
}

#[test]
fn replies_have_reason_codes_only_in_version_5() {
    let replies = |version| {
        let denied = subscribe(version, b"", "x", 1);
        answers(version, &[&denied, &unsubscribe(version, "a"), b"\x62\x02\0\x07", b"\xc0\0", b"\0\0"])
    };
    assert_eq!(replies(V3), b"\x90\x03\0\x01\x80\xb0\x02\0\x01\x70\x02\0\x07\xd0\0");
    assert_eq!(replies(V5), b"\x90\x04\0\x01\0\x80\xb0\x04\0\x01\0\x11\x70\x03\0\x07\x92\xd0\0\xe0\x01\x81");
}

#[test]
fn alias_outside_the_range_ends_the_connection() {
    for alias in [0, 17] {
        assert_eq!(answers(V5, &[&publish(V5, b"t", &[0x23, 0, alias])]), b"\xe0\x01\x94");
    }
}

#[test]
fn unknown_alias_ends_the_connection() {
    assert_eq!(answers(V5, &[&publish(V5, b"", b"\x23\0\x01")]), b"\xe0\x01\x82");
}

#[test]
fn subscriber_gets_each_property() {
    for range in [0..2, 2..7, 7..11, 11..15, 15..19, 19..PROPERTIES.len()] {
        let sent = publish(V5, b"t", &PROPERTIES[range]);
        let received = answers(V5, &[&subscribe(V5, b"", "t", 1), &sent]);
        assert!(contains(&received, &sent), "{sent:02x?} is not in {received:02x?}");
    }
}

proptest! {
    #[test]
    fn publish_has_its_fields(
        version in select(&[V3, V5][..]),
        topic in "[^+#\\x00]{1,40}",
        (qos, retain, id) in (0..3_u8, any::<bool>(), 1_u16..),
        payload in vec(any::<u8>(), 0..200),
    ) {
        let id = (qos > 0).then_some(id);
        let id_field = id.map_or(Vec::new(), |id| id.to_be_bytes().into());
        let fields = [&*text(topic.as_bytes()), &id_field, &properties(version, PROPERTIES), &payload];
        let bytes = packet(0x30 | qos << 1 | u8::from(retain), &fields);
        let Packet::Publish(it) = decoded(&bytes, version) else { panic!("no PUBLISH") };
        prop_assert_eq!((it.topic, it.payload), (&*topic, &*payload));
        prop_assert_eq!((it.qos as u8, it.retain, it.id.0), (qos, retain, id.unwrap_or(0)));
    }

    #[test]
    fn subscriber_gets_the_bytes_of_the_publish(
        version in select(&[V3, V5][..]),
        topic in "t[^+#\\x00]{0,40}",
        payload in vec(any::<u8>(), 0..300),
    ) {
        let sent = packet(0x30, &[&text(topic.as_bytes()), &properties(version, b""), &payload]);
        let granted = packet(0x90, &[&[0, 1], &properties(version, b""), &[2]]);
        prop_assert_eq!(answers(version, &[&subscribe(version, b"", &topic, 2), &sent]), [granted, sent].concat());
    }

    #[test]
    fn changed_bytes_never_panic_the_codec(
        (_, mut bytes) in select(valid_packets()),
        changes in vec(any::<(Index, u8)>(), 1..5),
    ) {
        changes.into_iter().for_each(|(at, byte)| *at.get_mut(&mut bytes) = byte);
        check_lengths(&bytes);
    }

    #[test]
    fn steps_in_any_order_never_panic_a_broker(steps in vec((select(seed_steps()), 0..2_u8), 0..64)) {
        play(&steps.into_iter().flat_map(|(step, other)| [&[step[0] ^ other], &step[1..]].concat()).collect::<Vec<_>>());
    }
}

fn seed_steps() -> Vec<&'static [u8]> {
    let mut steps = Vec::new();
    for mut script in SEEDS {
        while let [kind, number, ..] = *script {
            steps.push(script.split_off(..2 + if kind < 4 { usize::from(number) } else { 0 }).unwrap());
        }
    }
    steps
}
