//! Divides stdin into the messages of `push`. A separate thread reads stdin.
//!
//! After [`Input::stop`], [`Input::next`] still returns the content that the thread has already read. So `push` can
//! report exactly how many messages it read and did not push. A message above the size limit is counted, but its bytes
//! are not kept in memory.

use std::collections::VecDeque;
use std::io::{self, PipeWriter};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use broky_shell::stdin::{Stdin, read_on_thread};
use broky_shell::text::Text;
use bytes::{Buf as _, Bytes, BytesMut};
use tokio::sync::mpsc;

use super::args::Chunk;

/// Maximum number of bytes in one read.
const READ_BYTES: usize = 256 << 10;
/// Number of chunks that the thread reads ahead.
const READ_AHEAD: usize = 4;

/// Content from stdin: a chunk with lines, or one message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Content {
    Bytes(Bytes),
    /// The size of a message that exceeds the limit. Its bytes were not kept in memory.
    TooLong(u64),
}

/// Receives chunks of stdin from a separate thread that reads them.
pub(crate) struct Input {
    chunks: mpsc::Receiver<io::Result<Content>>,
    /// The chunks that were received before their turn.
    ahead: VecDeque<io::Result<Content>>,
    /// The size of stdin, if stdin is a file.
    pub(super) bytes: Option<u64>,
    /// Closing this pipe stops the thread that reads stdin.
    running: Option<PipeWriter>,
    /// Set when the thread has read all of stdin, without an error and without a stop.
    is_complete: Arc<AtomicBool>,
}

impl Input {
    /// Starts the thread that reads stdin.
    ///
    /// # Errors
    /// When stdin cannot be read.
    pub(crate) fn open(chunk: Chunk, block_size: usize, exact: bool, bytes_max: usize) -> io::Result<Self> {
        let (stdin, running) = Stdin::open()?;
        let bytes = stdin.file_bytes()?;
        let mut is_first = true;
        let mut read = move |text: &mut Text<Stdin>| match chunk {
            Chunk::Lines => {
                let read = if exact { text.source_mut().read_available(READ_BYTES) } else { text.next_chunk() };
                read.map(|read| read.map(|bytes| Content::Bytes(bytes.into())))
            }
            Chunk::Raw => match read_block(text.source_mut(), block_size, bytes_max)? {
                Content::Bytes(bytes) if bytes.is_empty() => Ok(None),
                block => Ok(Some(block)),
            },
            // There is exactly one message, even if stdin is empty.
            Chunk::Whole if std::mem::take(&mut is_first) => {
                let whole = read_block(text.source_mut(), usize::MAX, bytes_max)?;
                Ok((!text.source().is_stopped()).then_some(whole))
            }
            Chunk::Whole => Ok(None),
        };
        let is_complete = Arc::new(AtomicBool::new(false));
        let shared = Arc::clone(&is_complete);
        let mut text = Text::new(stdin);
        let chunks = read_on_thread(READ_AHEAD, move || {
            let content = read(&mut text)?;
            shared.store(content.is_none() && !text.source().is_stopped(), Ordering::Release);
            Ok(content)
        })?;
        Ok(Self { chunks, ahead: VecDeque::new(), bytes, running: Some(running), is_complete })
    }

    /// The next chunk of stdin. `None` at the end of the input.
    pub(crate) async fn next(&mut self) -> Option<io::Result<Content>> {
        match self.ahead.pop_front() {
            Some(chunk) => Some(chunk),
            None => self.chunks.recv().await,
        }
    }

    /// Reads ahead until a second line that is not blank begins, or until the input ends. Returns whether it has such a line.
    /// A first line above `bytes_max` counts as several, because the rest cannot be kept.
    ///
    /// [`Input::next`] still returns all the content, also when this call is cancelled.
    pub(super) async fn may_have_several_lines(&mut self, bytes_max: usize) -> bool {
        let mut text = Vec::new();
        while let Some(chunk) = self.chunks.recv().await {
            if let Ok(Content::Bytes(bytes)) = &chunk {
                text.extend_from_slice(bytes);
            }
            self.ahead.push_back(chunk);
            if text.trim_ascii().contains(&b'\n') || text.len() > bytes_max + READ_BYTES {
                return true;
            }
        }
        false
    }

    /// Whether stdin is a file that was read to its end. The answer is final after [`Input::next`] has returned `None`.
    ///
    /// The end of a pipe does not prove that its last line is whole, because Ctrl-C also ends the writer.
    pub(super) fn is_whole_file(&self) -> bool {
        self.bytes.is_some() && self.is_complete.load(Ordering::Acquire)
    }

    /// Stops the thread that reads stdin. [`Input::next`] still returns the content that was already read.
    pub(super) fn stop(&mut self) {
        self.running = None;
    }
}

/// Reads a whole block of `block_size` bytes. The last block of the input can be shorter.
fn read_block(stdin: &mut Stdin, block_size: usize, bytes_max: usize) -> io::Result<Content> {
    let mut block = Collected::default();
    let mut buffer = vec![0; READ_BYTES.min(block_size)];
    loop {
        let left = u64::try_from(block_size).unwrap_or(u64::MAX) - block.bytes;
        // The block is full, so return it now. Another read would wait for more input, even with an empty buffer.
        if left == 0 {
            return Ok(block.take());
        }
        let wanted = usize::try_from(left).unwrap_or(usize::MAX).min(buffer.len());
        let count = stdin.read(buffer.get_mut(..wanted).unwrap_or_default())?;
        if count == 0 {
            return Ok(block.take());
        }
        block.add(buffer.get(..count).unwrap_or_default(), bytes_max);
    }
}

/// Collects one message from several parts. Drops the bytes of the message once they exceed the limit.
#[derive(Default)]
struct Collected {
    kept: BytesMut,
    bytes: u64,
    is_too_long: bool,
}

impl Collected {
    fn add(&mut self, part: &[u8], bytes_max: usize) {
        self.bytes += part.len() as u64;
        if self.bytes > bytes_max as u64 {
            self.is_too_long = true;
            self.kept = BytesMut::new();
        } else {
            self.kept.extend_from_slice(part);
        }
    }

    fn take(&mut self) -> Content {
        let Self { kept, bytes, is_too_long } = std::mem::take(self);
        if is_too_long { Content::TooLong(bytes) } else { Content::Bytes(kept.freeze()) }
    }
}

/// Splits chunks into lines, without their line ends.
pub(crate) struct Lines {
    chunk: Bytes,
    /// The beginning of a line that continues in the next chunk.
    partial: Collected,
    /// Maximum length of a line. The bytes of a longer line are not kept.
    bytes_max: usize,
}

impl Lines {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { chunk: Bytes::new(), partial: Collected::default(), bytes_max }
    }

    pub(crate) fn add(&mut self, chunk: Bytes) {
        debug_assert!(self.chunk.is_empty(), "the chunk before has been read");
        self.chunk = chunk;
    }

    pub(crate) fn next(&mut self) -> Option<Content> {
        let Some(end) = memchr::memchr(b'\n', &self.chunk) else {
            self.partial.add(&std::mem::take(&mut self.chunk), self.bytes_max);
            return None;
        };
        let line = self.chunk.split_to(end);
        self.chunk.advance(1);
        if self.partial.bytes == 0 {
            return Some(Content::Bytes(line));
        }
        self.partial.add(&line, self.bytes_max);
        Some(self.partial.take())
    }

    /// Whether the line that has no end yet already exceeds the limit.
    pub(crate) fn is_rest_too_long(&self) -> bool {
        self.partial.is_too_long
    }

    /// Returns the bytes after the last line end of the input, if there are any.
    pub(crate) fn rest(&mut self) -> Option<Content> {
        (self.partial.bytes > 0).then(|| self.partial.take())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_split_gives_the_same_lines() {
        let text = b"one\n\ntwo three\n\xff\nlast";
        for step in 1..=text.len() {
            let mut lines = Lines::new(100);
            let mut got = Vec::new();
            for chunk in text.chunks(step) {
                lines.add(Bytes::copy_from_slice(chunk));
                while let Some(line) = lines.next() {
                    got.push(line);
                }
            }
            got.extend(lines.rest());
            let expected = [&b"one"[..], b"", b"two three", b"\xff", b"last"];
            assert_eq!(got, expected.map(|line| Content::Bytes(Bytes::copy_from_slice(line))), "chunks of {step}");
        }
    }

    #[test]
    fn line_that_is_too_long_is_counted_and_not_kept() {
        let mut lines = Lines::new(10);
        for _ in 0..5 {
            lines.add(Bytes::from_static(b"1234567"));
            assert_eq!(lines.next(), None);
            assert!(lines.partial.kept.len() <= 10);
        }
        lines.add(Bytes::from_static(b"8\nnext\n"));
        assert_eq!(lines.next(), Some(Content::TooLong(36)));
        assert_eq!(lines.next(), Some(Content::Bytes(Bytes::from_static(b"next"))));
        assert_eq!(lines.next(), None);
        assert_eq!(lines.rest(), None);
    }
}
