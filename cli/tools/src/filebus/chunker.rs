//! Divides the input into chunks. This module does no I/O, so that tests can check each rule.

/// The longest line that stays in one chunk. It bounds the memory for input without line ends.
const LINE_BYTES_MAX: usize = 1 << 20;

/// Where the input may be divided.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Unit {
    /// Anywhere.
    Byte,
    /// Only after a line end. A line that is longer than the block size is a chunk of its own.
    Line,
}

/// Collects input until there is enough for a chunk.
#[derive(Debug)]
pub(crate) struct Chunker {
    unit: Unit,
    /// Maximum size of a chunk, in bytes. With [`Unit::Line`], a chunk with a single long line can be larger.
    block_size: usize,
    waiting: Vec<u8>,
}

impl Chunker {
    pub(crate) fn new(unit: Unit, block_size: usize) -> Self {
        Self { unit, block_size, waiting: Vec::new() }
    }

    /// Adds input. Before adding more, call [`Chunker::next_full`] until it returns `None`.
    pub(crate) fn add(&mut self, input: &[u8]) {
        self.waiting.extend_from_slice(input);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Number of bytes to read next, at least 1. Normally, these bytes fill the current chunk. If an unfinished line
    /// already fills the chunk, returns `block_size`.
    pub(crate) fn missing(&self) -> usize {
        match self.block_size.checked_sub(self.waiting.len()) {
            None | Some(0) => self.block_size,
            Some(missing) => missing,
        }
    }

    /// Returns the next chunk once at least `block_size` bytes are buffered. With `Unit::Line`, the chunk ends at a
    /// line end, unless the line reaches `LINE_BYTES_MAX`.
    pub(crate) fn next_full(&mut self) -> Option<Vec<u8>> {
        let (first, rest) = self.waiting.split_at_checked(self.block_size)?;
        let end = match self.unit {
            Unit::Byte => self.block_size,
            Unit::Line => match (last_line_end(first), first_line_end(rest)) {
                (Some(end), _) => end,
                (None, Some(end)) => self.block_size + end,
                (None, None) if self.waiting.len() >= LINE_BYTES_MAX => self.waiting.len(),
                (None, None) => return None,
            },
        };
        Some(self.cut(end))
    }

    /// Returns the buffered input as a chunk, even if the chunk is not full. Call this when the input pauses. With
    /// [`Unit::Line`], an incomplete line stays in the buffer.
    pub(crate) fn next_idle(&mut self) -> Option<Vec<u8>> {
        let end = match self.unit {
            Unit::Byte => self.waiting.len(),
            Unit::Line => last_line_end(&self.waiting).unwrap_or(0),
        };
        (end > 0).then(|| self.cut(end))
    }

    /// Returns all remaining input as the last chunk, including an incomplete line. Call this when the input has ended.
    pub(crate) fn next_last(&mut self) -> Option<Vec<u8>> {
        (!self.is_empty()).then(|| std::mem::take(&mut self.waiting))
    }

    fn cut(&mut self, end: usize) -> Vec<u8> {
        let rest = self.waiting.split_off(end);
        std::mem::replace(&mut self.waiting, rest)
    }
}

/// The position after the first line end.
fn first_line_end(bytes: &[u8]) -> Option<usize> {
    bytes.iter().position(|byte| *byte == b'\n').map(|at| at + 1)
}

/// The position after the last line end.
fn last_line_end(bytes: &[u8]) -> Option<usize> {
    bytes.iter().rposition(|byte| *byte == b'\n').map(|at| at + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds `input` to a chunker, `piece` bytes at a time. Returns all chunks.
    fn chunks(unit: Unit, block_size: usize, piece: usize, input: &[u8]) -> Vec<Vec<u8>> {
        let mut chunker = Chunker::new(unit, block_size);
        let mut chunks = Vec::new();
        for piece in input.chunks(piece) {
            chunker.add(piece);
            chunks.extend(std::iter::from_fn(|| chunker.next_full()));
        }
        chunks.extend(chunker.next_last());
        chunks
    }

    /// `--block-size` is a hard limit for the size of a chunk.
    #[test]
    fn chunk_is_never_larger_than_the_block_size() {
        let input: Vec<u8> = (0..1000_u32).map(|n| n.to_le_bytes()[0]).collect();
        for (block_size, piece) in [(1, 7), (64, 100), (100, 64), (333, 333), (2000, 9)] {
            let chunks = chunks(Unit::Byte, block_size, piece, &input);
            assert_eq!(chunks.concat(), input);
            assert_eq!(chunks.len(), input.len().div_ceil(block_size), "{block_size} {piece}");
            assert!(chunks.iter().all(|chunk| chunk.len() <= block_size), "{block_size} {piece}");
        }
    }

    /// In line mode, chunks end at line ends, and a last line without a newline is kept.
    #[test]
    fn lines_stay_whole() {
        let chunks = |block_size, piece| chunks(Unit::Line, block_size, piece, b"one\ntwo\n\nthirteen\nend");
        let expected = [&b"one\ntwo\n"[..], b"\n", b"thirteen\n", b"end"];
        assert_eq!(chunks(8, 1), expected);
        assert_eq!(chunks(8, 100), expected);
        assert_eq!(chunks(100, 3), [b"one\ntwo\n\nthirteen\nend"]);
    }

    #[test]
    fn line_without_an_end_is_divided_at_its_limit() {
        let chunks = chunks(Unit::Line, 1 << 16, 1 << 16, &vec![b'x'; LINE_BYTES_MAX + 5]);
        assert_eq!(chunks.iter().map(Vec::len).collect::<Vec<_>>(), [LINE_BYTES_MAX, 5]);
    }

    #[test]
    fn idle_input_gives_its_complete_part() {
        let mut bytes = Chunker::new(Unit::Byte, 100);
        let mut lines = Chunker::new(Unit::Line, 100);
        for chunker in [&mut bytes, &mut lines] {
            assert_eq!(chunker.next_idle(), None);
            chunker.add(b"a\nb");
            assert_eq!(chunker.next_full(), None);
        }
        assert_eq!((bytes.next_idle(), bytes.next_last()), (Some(b"a\nb".to_vec()), None));
        assert_eq!((lines.next_idle(), lines.next_idle()), (Some(b"a\n".to_vec()), None));
        assert_eq!(lines.next_last(), Some(b"b".to_vec()));
    }

    #[test]
    fn next_read_size_is_never_zero() {
        let mut chunker = Chunker::new(Unit::Line, 4);
        for expected in [4, 2, 4, 4] {
            assert_eq!(chunker.missing(), expected);
            chunker.add(b"xx");
        }
    }
}
