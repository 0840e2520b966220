//! The count of a request's lists before it is decoded.

use broky_proto::limits::{ELEMENTS_MAX, PATTERNS_MAX};
use broky_proto::v1::ErrorCode;
use broky_proto::wire::Shape;
use prost::encoding::bytes;

fn field(number: u32, value: Vec<u8>) -> Vec<u8> {
    let mut encoded = Vec::new();
    bytes::encode(number, &value, &mut encoded);
    encoded
}

fn patterns(count: usize) -> Vec<u8> {
    field(1, Vec::new()).repeat(count)
}

fn code_of(request: &[u8]) -> Option<ErrorCode> {
    Shape::SUBSCRIBE.weigh(request).err().map(|refusal| refusal.code)
}

#[test]
fn list_at_its_limit_passes_with_its_decoded_size() {
    let request = field(1, patterns(PATTERNS_MAX));
    assert_eq!(Shape::SUBSCRIBE.weigh(&request), Ok(request.len() + PATTERNS_MAX * size_of::<::bytes::Bytes>()));
    assert_eq!(code_of(&field(1, patterns(PATTERNS_MAX + 1))), Some(ErrorCode::LimitExceeded));
}

#[test]
fn no_encoding_hides_elements_from_the_count() {
    let many = patterns(PATTERNS_MAX + 1);
    let after = |start: &[u8]| field(1, [start, &many].concat());
    for (name, request, code) in [
        ("repeats of the message", field(1, patterns(1)).repeat(PATTERNS_MAX + 1), ErrorCode::LimitExceeded),
        ("an unknown group", after(&[15 << 3 | 3, 15 << 3 | 4]), ErrorCode::LimitExceeded),
        ("an overlong length", after(&[15 << 3 | 2, 0x80, 0x80, 0x80, 0x80, 0x80, 0]), ErrorCode::LimitExceeded),
        ("overlong keys", field(1, [1 << 3 | 0x82, 0, 0].repeat(PATTERNS_MAX + 1)), ErrorCode::LimitExceeded),
        ("lengths of two bytes", field(1, [1 << 3 | 2, 0x80, 0].repeat(PATTERNS_MAX + 1)), ErrorCode::LimitExceeded),
        ("a key of two bytes", after(&field(300, patterns(100))), ErrorCode::LimitExceeded),
        // prost decodes the inner field, and only then notices the end of the outer one.
        (
            "a field beyond its message",
            [&[1 << 3 | 2, 1][..], &field(2, field(3, field(2, Vec::new()).repeat(ELEMENTS_MAX + 1)))].concat(),
            ErrorCode::Malformed,
        ),
    ] {
        assert_eq!(code_of(&request), Some(code), "{name}");
    }
}
