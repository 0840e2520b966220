//! The lines that `submsg` has received, and stdout has not accepted yet.
//!
//! With `--buffer-size`, the backlog behaves like the ring buffer of `/dev/baf`, the device that `submsg` replaces. Up
//! to this many bytes can wait without a loss. One byte more is an *overrun*: the backlog drops all waiting lines. It
//! also drops new lines until stdout accepts bytes again. It drops only whole lines, and counts them.
//!
//! Without `--buffer-size`, the caller stops receiving when [`Backlog::is_full`] returns true, and the nodes hold the
//! lines.

/// Without `--buffer-size`, `submsg` stops receiving while this many bytes wait for stdout.
const CHUNK_BYTES: usize = 256 << 10;

#[derive(Default)]
pub(crate) struct Backlog {
    /// Lines that are not passed to stdout yet.
    gathered: Vec<u8>,
    gathered_lines: u64,
    /// Number of bytes in the write to stdout that is in progress.
    writing_bytes: usize,
    /// The value of `--buffer-size`.
    bytes_max: Option<usize>,
    /// Whether the backlog has exceeded `--buffer-size`. It then drops new lines until stdout accepts bytes again.
    is_overrun: bool,
    lost_lines: u64,
    /// An empty buffer for reuse.
    spare: Vec<u8>,
}

impl Backlog {
    pub(crate) fn new(bytes_max: Option<usize>) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    /// Whether `submsg` must pause receiving until stdout has accepted more lines. Always false with `--buffer-size`,
    /// which drops lines instead.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes_max.is_none() && self.gathered.len() >= CHUNK_BYTES
    }

    /// Whether a line of `line_bytes` bytes, including its line end, would make the backlog exceed `--buffer-size`.
    /// False if the backlog is empty, or already drops lines.
    pub(crate) fn would_overrun(&self, line_bytes: usize) -> bool {
        let waiting = self.gathered.len() + self.writing_bytes;
        !self.is_overrun && waiting > 0 && self.bytes_max.is_some_and(|max| waiting + line_bytes > max)
    }

    /// Handles an overflow of `--buffer-size`: drops all lines that are not yet passed to stdout. New lines are also
    /// dropped until the current write completes ([`Backlog::handle_written`]).
    pub(crate) fn overrun(&mut self) {
        self.is_overrun = true;
        self.lost_lines += std::mem::take(&mut self.gathered_lines);
        self.gathered.clear();
    }

    /// Adds a line to the backlog. After an overrun of `--buffer-size`, new lines are dropped and counted until stdout
    /// accepts bytes again.
    #[inline]
    pub(crate) fn add(&mut self, line: &[u8], end: &[u8]) {
        if self.is_overrun {
            self.lost_lines += 1;
            return;
        }
        self.gathered.extend_from_slice(line);
        self.gathered.extend_from_slice(end);
        self.gathered_lines += 1;
    }

    /// The lines to write next. `None` when no line waits. Call it only when stdout has accepted the previous lines.
    pub(crate) fn next_write(&mut self) -> Option<Vec<u8>> {
        if self.gathered.is_empty() {
            return None;
        }
        debug_assert_eq!(self.writing_bytes, 0, "stdout has accepted the previous lines");
        (self.writing_bytes, self.gathered_lines) = (self.gathered.len(), 0);
        Some(std::mem::replace(&mut self.gathered, std::mem::take(&mut self.spare)))
    }

    /// Records that stdout has accepted these bytes.
    pub(crate) fn handle_written(&mut self, mut bytes: Vec<u8>) {
        (self.writing_bytes, self.is_overrun) = (0, false);
        bytes.clear();
        // Do not keep a buffer that has grown for one large message, because it would waste memory.
        if bytes.capacity() <= 4 * CHUNK_BYTES {
            self.spare = bytes;
        }
    }

    /// Whether stdout has accepted all lines.
    pub(crate) fn is_empty(&self) -> bool {
        self.gathered.is_empty() && self.writing_bytes == 0
    }

    /// The number of lines that were lost since the last call.
    pub(crate) fn take_lost_lines(&mut self) -> u64 {
        std::mem::take(&mut self.lost_lines)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds a line as `submsg` does when stdout accepts nothing.
    fn add(backlog: &mut Backlog, line: &[u8]) {
        if backlog.would_overrun(line.len() + 1) {
            backlog.overrun();
        }
        backlog.add(line, b"\n");
    }

    /// A reader that is exactly `--buffer-size` bytes behind loses nothing. One
    /// byte more causes a reported loss.
    ///
    /// The loss lasts until the reader reads again. It then continues with new lines.
    #[test]
    fn reader_exactly_the_buffer_size_behind_loses_nothing_and_one_byte_more_is_an_overrun() {
        let mut backlog = Backlog::new(Some(12));
        add(&mut backlog, b"one");
        let writing = backlog.next_write().unwrap();
        add(&mut backlog, b"two");
        add(&mut backlog, b"six");
        assert_eq!(backlog.take_lost_lines(), 0, "exactly 12 bytes wait");
        add(&mut backlog, b"");
        assert_eq!(backlog.take_lost_lines(), 3, "two, six and the new line");
        add(&mut backlog, b"x");
        assert_eq!(backlog.take_lost_lines(), 1, "the overrun lasts");
        backlog.handle_written(writing);
        add(&mut backlog, b"ten");
        assert_eq!((backlog.next_write().unwrap(), backlog.take_lost_lines()), (b"ten\n".to_vec(), 0));
    }

    #[test]
    fn line_longer_than_the_buffer_is_written_when_no_line_waits() {
        let mut backlog = Backlog::new(Some(4));
        add(&mut backlog, b"a long line");
        assert_eq!(backlog.next_write().unwrap(), b"a long line\n");
        add(&mut backlog, b"another one");
        assert_eq!(backlog.take_lost_lines(), 1);
    }

    #[test]
    fn without_a_buffer_size_no_line_is_dropped_and_receiving_stops() {
        let mut backlog = Backlog::new(None);
        while !backlog.is_full() {
            add(&mut backlog, &[b'x'; 1000]);
        }
        add(&mut backlog, b"x");
        assert_eq!(backlog.take_lost_lines(), 0);
    }
}
