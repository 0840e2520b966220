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
        /// Whether a character has followed the mark.
        has_text: bool,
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
                    Some((encoding, _)) if encoding != UTF_8 => Self::Utf16 {
                        decoder: encoding.new_decoder_with_bom_removal(),
                        is_after_lf: false,
                        has_text: false,
                    },
                    _ => Self::Bytes,
                };
                self.decode(&first, held)
            }
            Self::Bytes => {
                held.extend_from_slice(input);
                Ok(())
            }
            Self::Utf16 { decoder, is_after_lf, has_text } => {
                if input.is_empty() && *is_after_lf && is_appended_ascii(held) {
                    return Err(TextError::Damaged);
                }
                *is_after_lf = input.ends_with(b"\n");
                decode_utf16(decoder, has_text, input, held)
            }
        }
    }
}

/// Appends the text up to the first fault.
fn decode_utf16(
    decoder: &mut encoding_rs::Decoder,
    has_text: &mut bool,
    input: &[u8],
    held: &mut Vec<u8>,
) -> Result<(), TextError> {
    let bytes_max = decoder.max_utf8_buffer_length_without_replacement(input.len());
    let mut text = String::with_capacity(bytes_max.unwrap_or_default());
    let (result, _) = decoder.decode_to_string_without_replacement(input, &mut text, input.is_empty());
    // The mark of UTF-32LE is that of UTF-16LE and a NUL.
    if !*has_text && text.starts_with('\0') {
        return Err(TextError::Unsupported);
    }
    *has_text |= !text.is_empty();
    let (good, rest) = text.split_at(text.find(FOREIGN).unwrap_or(text.len()));
    held.extend_from_slice(good.as_bytes());
    if rest.is_empty() && result == DecoderResult::InputEmpty { Ok(()) } else { Err(TextError::Damaged) }
}

/// Whether the last line of UTF-16 is in fact 8-bit text, which a program has appended. It then looks like East Asian letters.
fn is_appended_ascii(line: &[u8]) -> bool {
    let line = String::from_utf8_lossy(line);
    let is_text = |byte: u8| byte.is_ascii_graphic() || byte.is_ascii_whitespace();
    // The high byte of each Gurmukhi letter is LF.
    let is_gurmukhi = line.chars().all(|letter| ('\u{a00}'..='\u{a7f}').contains(&letter));
    !is_gurmukhi && line.encode_utf16().flat_map(u16::to_le_bytes).all(is_text)
}

/// Whether a line begins with two letters of UTF-16 or with the mark of UTF-32BE, or ends with the CRLF of UTF-16. The letters
/// from Latin to Arabic have a high byte up to 8. `rest` is all input from the start of `line`.
pub(super) fn is_wide(rest: &[u8], line: &[u8]) -> bool {
    let begins_wide = match rest {
        // Hive separates its columns with this byte.
        [_, 1, _, 1, ..] | [1, _, 1, _, ..] => false,
        [9..=0xff, 0..=8, 9..=0xff, 0..=8, ..] | [0..=8, 9..=0xff, 0..=8, 9..=0xff, ..] | [0, 0, 0xfe, 0xff, ..] => {
            true
        }
        _ => false,
    };
    begins_wide || line.ends_with(b"\r\0")
}
