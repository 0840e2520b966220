//! Finds headers in an encoded message.

use super::reader::delimited_fields;

/// The field of a message with its headers, and the two fields of each header.
const HEADERS_FIELD: u32 = 6;
const NAME_FIELD: u32 = 1;
const VALUE_FIELD: u32 = 2;

/// The values that a decoder would find for these names, without an allocation.
#[must_use]
pub fn find_headers<'a, const N: usize>(message: &'a [u8], names: [&str; N]) -> [Option<&'a [u8]>; N] {
    let mut values = [None; N];
    for (_, header) in delimited_fields(message).filter(|(field, _)| *field == HEADERS_FIELD) {
        // Protobuf omits an empty field, and lets the last of several win.
        let part = |wanted| delimited_fields(header).filter(|(field, _)| *field == wanted).last().unwrap_or_default().1;
        let name = part(NAME_FIELD);
        if let Some((_, value)) = names.iter().zip(&mut values).find(|(wanted, _)| wanted.as_bytes() == name) {
            *value = Some(part(VALUE_FIELD));
        }
    }
    values
}
