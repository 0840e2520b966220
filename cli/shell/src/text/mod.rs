//! Reads text as editors, Windows and spreadsheets save it, and returns plain lines that end with LF.
//!
//! | input | result |
//! |---|---|
//! | UTF-16 after a byte order mark (BOM) | UTF-8 |
//! | UTF-32, and UTF-16 without a BOM or after other text | an error |
//! | a BOM at the start of a line, also after Ctrl-Z, as in concatenated files | removed |
//! | CR before LF | removed |
//! | CR, when the input has no LF in its first [`HELD_BYTES_MAX`] bytes | a line end, as on old Macs |
//! | CR or Ctrl-Z at the end of the input | removed |
//!
//! All other bytes stay, also when they are not UTF-8.
//!
//! **Invariant:** a line is returned as soon as its LF has arrived. Only an incomplete line waits for more input.

pub mod cells;
mod encoding;
#[cfg(test)]
mod tests;

use std::io::{self, Read};
use std::path::Path;

use anyhow::Context as _;
use memchr::{memchr, memchr3, memrchr};

use self::encoding::{Decoder, is_wide};
use super::exit::{NO_INPUT, OrExit as _};

/// Maximum number of bytes in one read.
const READ_BYTES: usize = 256 << 10;
/// An incomplete line that is longer than this is returned in parts.
const HELD_BYTES_MAX: usize = 1 << 20;
/// So many bytes of such a line still wait, because they may belong to its line end.
const TAIL_BYTES: usize = 8;
const BOM: &[u8] = "\u{feff}".as_bytes();
const CTRL_Z: u8 = 0x1a;

/// Why an input is no text. The lines before the fault were returned. A retry fails again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TextError {
    /// The input has the NUL bytes of UTF-32, or those of UTF-16 without its byte order mark.
    #[error(
        "the text looks like UTF-16 without its byte order mark, or like UTF-32; save it as UTF-8, or convert it with \
         `iconv -f UTF-16LE -t UTF-8` (or UTF-16BE, UTF-32)"
    )]
    Unsupported,
    /// The input begins with the byte order mark of UTF-16, but does not have that encoding throughout.
    #[error(
        "the text begins with the byte order mark of UTF-16, but is cut off, damaged, or continues in another \
         encoding; save it again as UTF-8"
    )]
    Damaged,
}

/// Reads a whole text file.
///
/// # Errors
/// When the file cannot be read, or is no text.
pub fn read_file(path: &Path) -> anyhow::Result<Vec<u8>> {
    let mut all = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| Text::new(file).read_to_end(&mut all));
    read.with_context(|| format!("cannot read {}", path.display())).or_exit(NO_INPUT)?;
    Ok(all)
}

/// The plain lines of a source.
pub struct Text<R> {
    source: R,
    buffer: Vec<u8>,
    decoder: Decoder,
    /// The decoded bytes after the last line end.
    held: Vec<u8>,
    /// Whether the start of the line in `held` was already returned.
    is_inside_line: bool,
    /// Whether a CR alone ends a line. `None` until the first line decides that.
    ends_at_cr: Option<bool>,
    /// Whether the previous read ended with a CR that counted as a line end.
    is_after_cr: bool,
    /// Set when the source has ended or is no text.
    end: Option<Result<(), TextError>>,
    /// The rest of the chunk that [`Read::read`] has begun.
    unread: io::Cursor<Vec<u8>>,
}

impl<R: Read> Text<R> {
    /// Wraps a source, and reads nothing yet.
    pub fn new(source: R) -> Self {
        Self {
            source,
            buffer: vec![0; READ_BYTES],
            decoder: Decoder::Undecided(Vec::new()),
            held: Vec::new(),
            is_inside_line: false,
            ends_at_cr: None,
            is_after_cr: false,
            end: None,
            unread: io::Cursor::default(),
        }
    }

    /// The wrapped source.
    pub fn source(&self) -> &R {
        &self.source
    }

    /// The source, for a caller that needs its exact bytes instead of lines.
    pub fn source_mut(&mut self) -> &mut R {
        &mut self.source
    }

    /// Waits for at least one line, and returns all available ones. Returns `None` at the end of the input.
    ///
    /// # Errors
    /// When the source fails, or with a [`TextError`] inside.
    pub fn next_chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        loop {
            if let Some(end) = self.end {
                return end.map(|()| None).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error));
            }
            let count = self.source.read(&mut self.buffer)?;
            let known = self.held.len();
            let decoded = self.decoder.decode(self.buffer.get(..count).unwrap_or_default(), &mut self.held);
            if count == 0 || decoded.is_err() {
                self.end = Some(decoded);
            }
            let ready = self.find_ready(known);
            let chunk = self.take(ready);
            if !chunk.is_empty() {
                return Ok(Some(chunk));
            }
        }
    }

    /// Returns how many bytes of `held` need no further input. The first `known` bytes contain no LF.
    fn find_ready(&mut self, mut known: usize) -> usize {
        let (is_complete, is_long) = (self.end == Some(Ok(())), self.held.len() > HELD_BYTES_MAX);
        if self.ends_at_cr.is_none() {
            let first = self.held.get(known..self.held.len().min(HELD_BYTES_MAX)).unwrap_or_default();
            if first.contains(&b'\n') {
                self.ends_at_cr = Some(false);
            } else if is_complete || is_long {
                self.ends_at_cr = Some(self.held.iter().take(HELD_BYTES_MAX).any(|byte| *byte == b'\r'));
                known = 0;
            }
        }
        if self.ends_at_cr == Some(true) {
            for byte in self.held.split_off(known) {
                let is_after_cr = std::mem::replace(&mut self.is_after_cr, byte == b'\r');
                if !(is_after_cr && byte == b'\n') {
                    self.held.push(if byte == b'\r' { b'\n' } else { byte });
                }
            }
        }
        if is_complete {
            self.held.pop_if(|last| *last == CTRL_Z);
            return self.held.len();
        }
        match memrchr(b'\n', self.held.get(known..).unwrap_or_default()) {
            Some(at) => known + at + 1,
            None if is_long => self.held.len() - TAIL_BYTES,
            None => 0,
        }
    }

    /// Removes the first `count` bytes from `held`, and returns them as plain lines.
    fn take(&mut self, count: usize) -> Vec<u8> {
        if count == 0 {
            return Vec::new();
        }
        let is_inside_line = self.is_inside_line;
        self.is_inside_line = self.held.get(count - 1) != Some(&b'\n');
        // Most inputs have no CR, BOM or UTF-16. They are passed on without a look at each line.
        let is_plain = memchr3(b'\r', 0xef, 0, &self.held).is_none();
        let cleaned = (!is_plain).then(|| self.clean(count, is_inside_line));
        let rest = self.held.split_off(count);
        let taken = std::mem::replace(&mut self.held, rest);
        cleaned.unwrap_or(taken)
    }

    /// Copies the first `count` bytes of `held` without BOMs and without the CR of line ends. Stops before UTF-16.
    fn clean(&mut self, count: usize, is_inside_line: bool) -> Vec<u8> {
        let mut cleaned = Vec::with_capacity(count);
        let mut start = 0;
        while let Some(rest) = self.held.get(start..count).filter(|rest| !rest.is_empty()) {
            let length = memchr(b'\n', rest).unwrap_or(rest.len());
            let (mut line, has_end) = (rest.split_at(length).0, length < rest.len());
            if start > 0 || !is_inside_line {
                if is_wide(self.held.get(start..).unwrap_or_default(), line) {
                    self.end = Some(Err(TextError::Unsupported));
                    break;
                }
                while let Some(rest) = line.strip_prefix(&[CTRL_Z]).unwrap_or(line).strip_prefix(BOM) {
                    line = rest;
                }
            }
            // Programs that write CRLF to a text file on Windows produce CR CR LF.
            while let Some(rest) = line.strip_suffix(b"\r").filter(|_| has_end || self.end.is_some()) {
                line = rest;
            }
            cleaned.extend_from_slice(line);
            cleaned.extend(has_end.then_some(b'\n'));
            start += length + 1;
        }
        cleaned
    }
}

impl<R: Read> Read for Text<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.unread.read(buffer)? {
            0 if !buffer.is_empty() => {
                self.unread = io::Cursor::new(self.next_chunk()?.unwrap_or_default());
                self.unread.read(buffer)
            }
            count => Ok(count),
        }
    }
}
