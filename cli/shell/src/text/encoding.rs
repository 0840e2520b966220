//! Converts UTF-16 to UTF-8, and names the input that cannot be converted.
//!
//! The reader of `encoding_rs_io` does not fit here. It waits for three bytes, which delays a first line of one character,
//! and it replaces damage in silence.

use encoding_rs::{DecoderResult, Encoding, UTF_8};

use super::TextError;

/// No characters, but signs of appended text in another encoding: a swapped byte order mark, and CRLF in 8-bit text.
const FOREIGN: [char; 2] = ['\u{fffe}', '\u{a0d}'];

/// Converts a stream that begins with the byte order mark of UTF-16. Any other stream stays unchanged.
pub(super) enum Decoder {
    /// The first bytes, which may still become a mark.
    Undecided(Vec<u8>),
    Bytes,
    Utf16 {
        decoder: encoding_rs::Decoder,
        /// Whether the last byte of the stream so far is LF.
        is_after_lf: bool,
    },
}

impl Decoder {
    /// Appends the text in `input` to `held`, the incomplete line. An empty `input` is the end of the stream.
    pub(super) fn decode(&mut self, input: &[u8], held: &mut Vec<u8>) -> Result<(), TextError> {
        match self {
            Self::Undecided(first) => {
                first.extend_from_slice(input);
                if matches!(input, [0xff | 0xfe]) && first.len() == 1 {
                    return Ok(());
                }
                let first = std::mem::take(first);
                *self = match Encoding::for_bom(&first) {
                    Some((encoding, _)) if encoding != UTF_8 => {
                        Self::Utf16 { decoder: encoding.new_decoder_with_bom_removal(), is_after_lf: false }
                    }
                    _ => Self::Bytes,
                };
                self.decode(&first, held)
            }
            Self::Bytes => {
                held.extend_from_slice(input);
                Ok(())
            }
            Self::Utf16 { decoder, is_after_lf } => {
                // An appended line of 8-bit text looks like East Asian letters without a line end.
                if input.is_empty() && *is_after_lf && !held.is_empty() && !held.iter().any(u8::is_ascii) {
                    return Err(TextError::Damaged);
                }
                *is_after_lf = input.ends_with(b"\n");
                decode_utf16(decoder, input, held)
            }
        }
    }
}

/// Appends the text up to the first fault.
fn decode_utf16(decoder: &mut encoding_rs::Decoder, input: &[u8], held: &mut Vec<u8>) -> Result<(), TextError> {
    let bytes_max = decoder.max_utf8_buffer_length_without_replacement(input.len());
    let mut text = String::with_capacity(bytes_max.unwrap_or_default());
    let (result, _) = decoder.decode_to_string_without_replacement(input, &mut text, input.is_empty());
    let fault = text.find(|char| char == '\0' || FOREIGN.contains(&char));
    let (good, rest) = text.split_at(fault.unwrap_or(text.len()));
    held.extend_from_slice(good.as_bytes());
    match (rest.chars().next(), result) {
        (None, DecoderResult::InputEmpty) => Ok(()),
        // The mark of UTF-32LE is that of UTF-16LE and a NUL.
        (Some('\0'), _) => Err(TextError::Unsupported),
        _ => Err(TextError::Damaged),
    }
}

/// Whether a line begins with two Latin letters of UTF-16 or with the mark of UTF-32BE, or ends with the CRLF of UTF-16.
/// `rest` is all input from the start of `line`.
pub(super) fn is_wide(rest: &[u8], line: &[u8]) -> bool {
    matches!(
        rest,
        [b'\t'..=0xff, 0, b'\t'..=0xff, 0, ..] | [0, b'\t'..=0xff, 0, b'\t'..=0xff, ..] | [0, 0, 0xfe, 0xff, ..]
    ) || line.ends_with(b"\r\0")
}
