//! Splits the chunks of stdin into lines.

use bytes::{Buf as _, Bytes, BytesMut};

/// A line without its line end.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Line {
    Whole(Bytes),
    /// The length of a line that exceeds the limit. Its bytes were not kept.
    TooLong(usize),
}

/// Collects chunks, and returns their lines.
pub(crate) struct Lines {
    chunk: Bytes,
    /// The beginning of a line that continues in the next chunk. Empty once the line exceeds the limit.
    partial: BytesMut,
    /// The length of the incomplete line so far, including dropped bytes.
    partial_bytes: usize,
    bytes_max: usize,
}

impl Lines {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { chunk: Bytes::new(), partial: BytesMut::new(), partial_bytes: 0, bytes_max }
    }

    /// Adds a chunk. Call it when [`Lines::next`] has returned `None`.
    pub(crate) fn add(&mut self, chunk: Bytes) {
        debug_assert!(self.chunk.is_empty(), "the previous chunk was read");
        self.chunk = chunk;
    }

    /// The next line that is complete.
    pub(crate) fn next(&mut self) -> Option<Line> {
        let Some(end) = self.chunk.iter().position(|byte| *byte == b'\n') else {
            let rest = std::mem::take(&mut self.chunk);
            self.extend(&rest);
            return None;
        };
        let line = self.chunk.split_to(end);
        self.chunk.advance(1);
        if self.partial_bytes == 0 && line.len() <= self.bytes_max {
            return Some(Line::Whole(line));
        }
        self.extend(&line);
        Some(self.take())
    }

    /// The last line, if the input ends without a line end.
    pub(crate) fn last(&mut self) -> Option<Line> {
        (self.partial_bytes > 0).then(|| self.take())
    }

    fn extend(&mut self, bytes: &[u8]) {
        self.partial_bytes += bytes.len();
        if self.partial_bytes <= self.bytes_max {
            self.partial.extend_from_slice(bytes);
        } else {
            self.partial = BytesMut::new();
        }
    }

    fn take(&mut self) -> Line {
        let (bytes, line) = (std::mem::take(&mut self.partial_bytes), std::mem::take(&mut self.partial));
        if bytes > self.bytes_max { Line::TooLong(bytes) } else { Line::Whole(line.freeze()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lines stay whole and in order, and a last line without a newline is also
    /// delivered.
    #[test]
    fn any_split_of_the_input_gives_the_same_lines() {
        let text = b"one\n\ntwo words\r\n\xff\n123456789012345\nlast";
        for step in 1..=text.len() {
            let mut lines = Lines::new(12);
            let mut got = Vec::new();
            for chunk in text.chunks(step) {
                lines.add(Bytes::copy_from_slice(chunk));
                got.extend(std::iter::from_fn(|| lines.next()));
                assert!(lines.partial.len() <= 12, "a long line is not kept");
            }
            got.extend(lines.last());
            let whole = |line: &'static [u8]| Line::Whole(Bytes::from_static(line));
            let (two, last) = (whole(b"two words\r"), whole(b"last"));
            assert_eq!(got, [whole(b"one"), whole(b""), two, whole(b"\xff"), Line::TooLong(15), last], "step {step}");
        }
    }
}
