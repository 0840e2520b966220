//! Recognizes UTF-16 and UTF-32, and converts them to UTF-8.

use super::TextError;

/// The byte order marks. That of UTF-32LE begins with that of UTF-16LE, so it comes first.
const MARKS: [(&[u8], Encoding); 4] = [
    (b"\xff\xfe\0\0", Encoding::Wide { unit_bytes: 4, is_little_endian: true }),
    (b"\0\0\xfe\xff", Encoding::Wide { unit_bytes: 4, is_little_endian: false }),
    (b"\xff\xfe", Encoding::Wide { unit_bytes: 2, is_little_endian: true }),
    (b"\xfe\xff", Encoding::Wide { unit_bytes: 2, is_little_endian: false }),
];
/// No characters, but signs of appended text in another encoding: a swapped byte order mark, and CRLF in 8-bit text.
const FOREIGN: [u32; 2] = [0xfffe, 0x0a0d];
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
    last_line: Line,
}

/// Whether the current line of UTF-16 is in fact 8-bit text, which a program has appended to the file.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Line {
    #[default]
    Empty,
    /// Each character consists of two bytes of ASCII text. Some East Asian letters do that too.
    Ascii,
    /// The same, and the last byte is LF. At the end of the input, this is hardly ever UTF-16.
    AsciiWithEnd,
    Other,
}

impl Line {
    fn after(self, code: u32, is_little_endian: bool) -> Self {
        let is_text = |byte: u8| b"\t\r\n".contains(&byte) || (0x20..0x7f).contains(&byte);
        match (self, code.to_be_bytes()) {
            (_, [0, 0, 0, b'\n']) => Self::Empty,
            (Self::Empty | Self::Ascii | Self::AsciiWithEnd, [0, 0, high, low]) if is_text(high) && is_text(low) => {
                let last = if is_little_endian { high } else { low };
                match (self, last) {
                    // Gurmukhi letters look like that.
                    (Self::Empty, b'\n') => Self::Empty,
                    (_, b'\n') => Self::AsciiWithEnd,
                    _ => Self::Ascii,
                }
            }
            _ => Self::Other,
        }
    }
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
            if FOREIGN.contains(&code) {
                return Err(damaged);
            }
            self.last_line = self.last_line.after(code, is_little_endian);
            out.extend_from_slice(char::from_u32(code).ok_or(damaged)?.encode_utf8(&mut [0; 4]).as_bytes());
            used += count * unit_bytes;
        }
        drop(units);
        self.incomplete.drain(..used);
        let is_wrong_end = !self.incomplete.is_empty() || self.last_line == Line::AsciiWithEnd;
        if input.is_empty() && is_wrong_end { Err(damaged) } else { Ok(()) }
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
