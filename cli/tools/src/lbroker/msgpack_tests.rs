//! Tests of [`super`]. The crate `rmpv` is the reference implementation.

use proptest::prelude::*;
use rmpv::Value;

use super::*;

fn normal(bytes: &[u8]) -> Vec<u8> {
    let mut cursor = Cursor::new(bytes);
    let value = cursor.value().unwrap();
    assert!(cursor.rest.is_empty());
    value.into_owned()
}

fn values() -> impl Strategy<Value = Value> {
    let scalar = prop_oneof![
        Just(Value::Nil),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<u64>().prop_map(Value::from),
        any::<i8>().prop_map(Value::from),
        any::<u32>().prop_map(Value::from),
        any::<f32>().prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        ".{0,40}".prop_map(Value::from),
        prop::collection::vec(any::<u8>(), 0..300).prop_map(Value::from),
        (any::<i8>(), prop::collection::vec(any::<u8>(), 0..20)).prop_map(|(kind, data)| Value::Ext(kind, data)),
    ];
    scalar.prop_recursive(4, 64, 20, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..20).prop_map(Value::Array),
            prop::collection::vec((inner.clone(), inner), 0..20).prop_map(Value::Map),
        ]
    })
}

proptest! {
    /// Values of every msgpack type reach subscribers unchanged. `rmpv` already writes
    /// the shortest encoding, so even the bytes must stay the same.
    #[test]
    fn values_of_every_type_keep_their_bytes(value in values()) {
        let mut bytes = Vec::new();
        rmpv::encode::write_value(&mut bytes, &value).unwrap();
        prop_assert_eq!(normal(&bytes), bytes.clone());
        for len in 0..bytes.len() {
            prop_assert!(matches!(Cursor::new(&bytes[..len]).value(), Err(Stop::Incomplete(1..))));
            prop_assert!(matches!(Partial::default().advance(&bytes[..len]), Ok(Some(1..))));
        }
        prop_assert_eq!(Partial::default().advance(&bytes), Ok(None));
    }

    #[test]
    fn random_bytes_are_read_as_by_the_library(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
        let mut rest = &bytes[..];
        let expected = rmpv::decode::read_value(&mut rest).ok();
        let mut cursor = Cursor::new(&bytes);
        let value = cursor.value();
        // Skip input with the reserved byte 0xc1. `Cursor` rejects it on purpose, but `rmpv` reads it as nil.
        prop_assume!(value != Err(Fault::ReservedByte.into()));
        let value = value.ok();
        prop_assert_eq!(value.is_some(), expected.is_some());
        let Some((value, expected)) = value.zip(expected) else { return Ok(()) };
        prop_assert_eq!(cursor.rest, rest);
        let has_bad_text = format!("{expected:?}").contains("Err(");
        if !has_bad_text {
            let mut shortest = Vec::new();
            rmpv::encode::write_value(&mut shortest, &expected).unwrap();
            prop_assert_eq!(value.into_owned(), shortest);
        }
    }
}

/// Re-encoding preserves values. As in the original lbroker, integers and lengths get
/// their shortest form, and a float32 stays a float32.
#[test]
fn encodings_become_the_shortest_and_floats_keep_their_size() {
    let cases: [(&[u8], &[u8]); 14] = [
        (b"\xd3\0\0\0\0\0\0\0\x07", b"\x07"),
        (b"\xd2\x00\x01\x00\x00", b"\xce\x00\x01\x00\x00"),
        (b"\xd1\x00\x80", b"\xcc\x80"),
        (b"\xd3\xff\xff\xff\xff\xff\xff\xff\xff", b"\xff"),
        (b"\xd0\xdf", b"\xd0\xdf"),
        (b"\xcf\xff\xff\xff\xff\xff\xff\xff\xff", b"\xcf\xff\xff\xff\xff\xff\xff\xff\xff"),
        (b"\xca\x3f\x00\x00\x00", b"\xca\x3f\x00\x00\x00"),
        (b"\xcb\x3f\xe0\0\0\0\0\0\0", b"\xcb\x3f\xe0\0\0\0\0\0\0"),
        (b"\xdb\0\0\0\x01a", b"\xa1a"),
        (b"\xc5\x00\x01a", b"\xc4\x01a"),
        (b"\xc7\x04\x05abcd", b"\xd6\x05abcd"),
        (b"\xdc\x00\x02\x01\xd0\x02", b"\x92\x01\x02"),
        (b"\xdf\0\0\0\x01\xa1k\xcc\x01", b"\x81\xa1k\x01"),
        (b"\xa2\xff\xfe", b"\xc4\x02\xff\xfe"),
    ];
    for (sent, received) in cases {
        assert_eq!(normal(sent), received, "{sent:x?}");
    }
}

/// Malformed input must not affect other clients. So deep nesting must not overflow the
/// stack, and a huge length field must not allocate memory.
#[test]
fn depth_is_limited_and_huge_lengths_are_incomplete() {
    let nested = |depth: usize| [vec![0x91; depth], vec![0xc0]].concat();
    assert_eq!(normal(&nested(DEPTH_MAX)).len(), DEPTH_MAX + 1);
    let too_deep = nested(10 * DEPTH_MAX);
    assert_eq!(Cursor::new(&too_deep).value(), Err(Fault::TooDeep { depth_max: DEPTH_MAX }.into()));
    assert_eq!(Cursor::new(b"\xdb\xff\xff\xff\xff").value(), Err(Stop::Incomplete(u32::MAX as usize)));
    assert_eq!(Cursor::new(b"\xdd\xff\xff\xff\xff").value(), Err(Stop::Incomplete(1)));
}
