//! Recognizes UTF-16 and UTF-32, and converts them to UTF-8.

use super::TextError;

/// The byte order marks. That of UTF-32LE begins with that of UTF-16LE, so it comes first.
const MARKS: [(&[u8], Encoding); 4] = [
    (b"\xff\xfe\0\0", Encoding::Wide { unit_bytes: 4, is_little_endian: true }),
    (b"\0\0\xfe\xff", Encoding::Wide { unit_bytes: 4, is_little_endian: false }),
    (b"\xff\xfe", Encoding::Wide { unit_bytes: 2, is_little_endian: true }),
    (b"\xfe\xff", Encoding::Wide { unit_bytes: 2, is_little_endian: false }),
];
/// How many characters of a line [`looks_like_utf16`] examines.
const SAMPLE_UNITS: usize = 64;

#[derive(Clone, Copy)]
enum Encoding {
    /// UTF-8, or any other encoding that includes ASCII.
    Bytes,
    Wide {
        unit_bytes: usize,
        is_little_endian: bool,
    },
}

/// Converts a stream in the encoding that its byte order mark names. A stream without a mark stays unchanged.
#[derive(Default)]
pub(super) struct Decoder {
    /// `None` while the first bytes may still become a mark.
    encoding: Option<Encoding>,
    /// The beginning of a mark or a character.
    incomplete: Vec<u8>,
}

impl Decoder {
    /// Appends the text in `input` to `out`. An empty `input` is the end of the stream.
    pub(super) fn decode(&mut self, input: &[u8], out: &mut Vec<u8>) -> Result<(), TextError> {
        if let Some(Encoding::Bytes) = self.encoding {
            out.extend_from_slice(input);
            return Ok(());
        }
        self.incomplete.extend_from_slice(input);
        if self.encoding.is_none() {
            let first = &self.incomplete;
            if !input.is_empty() && MARKS.iter().any(|(mark, _)| mark.len() > first.len() && mark.starts_with(first)) {
                return Ok(());
            }
            let marked = MARKS.into_iter().find(|(mark, _)| first.starts_with(mark));
            self.encoding = Some(marked.map_or(Encoding::Bytes, |(_, encoding)| encoding));
        }
        let Some(Encoding::Wide { unit_bytes, is_little_endian }) = self.encoding else {
            out.extend(std::mem::take(&mut self.incomplete));
            return Ok(());
        };
        let damaged = TextError::Damaged { bits: 8 * unit_bytes };
        let mut units = units(&self.incomplete, unit_bytes, is_little_endian);
        let mut used = 0;
        while let Some(unit) = units.next() {
            let (code, count) = match unit {
                0xd800..0xdc00 if unit_bytes == 2 => match units.next() {
                    Some(low @ 0xdc00..0xe000) => (0x1_0000 + ((unit - 0xd800) << 10) + (low - 0xdc00), 2),
                    Some(_) => return Err(damaged),
                    None => break,
                },
                code => (code, 1),
            };
            out.extend_from_slice(char::from_u32(code).ok_or(damaged)?.encode_utf8(&mut [0; 4]).as_bytes());
            used += count * unit_bytes;
        }
        drop(units);
        self.incomplete.drain(..used);
        if input.is_empty() && !self.incomplete.is_empty() { Err(damaged) } else { Ok(()) }
    }
}

/// Whether the first line of `bytes` has the pattern of UTF-16: no control characters, and mostly letters whose high
/// byte would be a control character in other text. These are the alphabets from Latin to Arabic.
pub(super) fn looks_like_utf16(bytes: &[u8]) -> bool {
    let is_line_end = |unit: u32| matches!(unit, 0x0a | 0x0d);
    let has_pattern = |is_little_endian| {
        let units = units(bytes, 2, is_little_endian).skip_while(|unit| *unit == 0xfeff || is_line_end(*unit));
        let (mut letters, mut others, mut is_whole) = (0, 0, false);
        for unit in units.take(SAMPLE_UNITS) {
            match unit {
                0x09 | 0x20..0x900 => letters += 1,
                0x900.. => others += 1,
                _ if is_line_end(unit) => {
                    is_whole = true;
                    break;
                }
                _ => return false,
            }
        }
        letters > 0 && letters >= others && (is_whole || letters >= 4)
    };
    bytes.iter().take(2).any(|byte| !(0x09..0xfe).contains(byte)) && (has_pattern(true) || has_pattern(false))
}

fn units(bytes: &[u8], unit_bytes: usize, is_little_endian: bool) -> impl Iterator<Item = u32> {
    let append = |unit: u32, byte: &u8| unit << 8 | u32::from(*byte);
    bytes
        .chunks_exact(unit_bytes)
        .map(move |unit| if is_little_endian { unit.iter().rev().fold(0, append) } else { unit.iter().fold(0, append) })
}
