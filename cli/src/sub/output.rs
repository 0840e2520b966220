//! Buffers the messages of `sub` for the thread that writes to stdout.
//!
//! New messages are collected in one buffer while the thread writes another one, so there are at most two. Each buffer
//! has a receipt, which the thread returns once it has written the whole buffer. For a subscription, the receipt is the
//! position after the last message. So the stored position is never ahead of the written messages.

use std::io;
use std::time::Duration;

use broky_shell::stdout::Writer;

/// The buffer for new messages counts as full from this size on. Its last message may take it beyond this size.
const CHUNK_BYTES: usize = 256 << 10;

/// The buffers between the subscription and stdout. Each buffer carries a receipt `R`, which the caller gets back once
/// the buffer is written.
pub(super) struct Output<R> {
    gathered: Vec<u8>,
    /// Whether messages wait for the next write. This can be true while `gathered` is empty, because an empty payload
    /// may produce no output. The caller still needs the receipt for such a message, to acknowledge it or store its
    /// position.
    has_messages: bool,
    writer: Writer<Chunk<R>>,
    /// An empty buffer for reuse.
    spare: Vec<u8>,
}

struct Chunk<R> {
    bytes: Vec<u8>,
    receipt: R,
}

impl<R> AsRef<[u8]> for Chunk<R> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl<R: Send + 'static> Output<R> {
    /// Starts the thread that writes to stdout.
    ///
    /// # Errors
    /// When stdout is closed, or the thread cannot be started.
    pub(super) fn start() -> io::Result<Self> {
        Ok(Self { gathered: Vec::new(), has_messages: false, writer: Writer::start()?, spare: Vec::new() })
    }

    /// Returns the buffer for the next message. Call [`Output::send`] when no further message is available.
    pub(super) fn buffer(&mut self) -> &mut Vec<u8> {
        self.has_messages = true;
        &mut self.gathered
    }

    /// Whether the buffer is full. Then add no messages until [`Output::written`] returns.
    pub(super) fn is_full(&self) -> bool {
        self.gathered.len() >= CHUNK_BYTES
    }

    pub(super) fn is_writing(&self) -> bool {
        self.writer.is_writing()
    }

    /// Whether all messages were written to stdout.
    pub(super) fn is_drained(&self) -> bool {
        !self.writer.is_writing() && !self.has_messages
    }

    /// Passes the collected messages to the stdout thread. Does nothing while the thread is busy. Once the messages are
    /// written, [`Output::written`] returns the result of `receipt`.
    pub(super) fn send(&mut self, receipt: impl FnOnce() -> R) {
        if self.writer.is_writing() || !self.has_messages {
            return;
        }
        self.has_messages = false;
        let bytes = std::mem::replace(&mut self.gathered, std::mem::take(&mut self.spare));
        self.writer.write(Chunk { bytes, receipt: receipt() });
    }

    /// Waits until the thread has written its buffer. Returns the receipt that [`Output::send`] attached to this
    /// buffer. Cancelling the call loses nothing.
    ///
    /// # Errors
    /// When writing to stdout failed. Then it is unknown how many messages were written.
    pub(super) async fn written(&mut self) -> io::Result<R> {
        let Chunk { mut bytes, receipt } = self.writer.written().await?;
        bytes.clear();
        // Do not keep a buffer that has grown for one large message, because it would waste memory.
        if bytes.capacity() <= 2 * CHUNK_BYTES {
            self.spare = bytes;
        }
        Ok(receipt)
    }

    /// Waits up to `time` for the write in progress. Returns its receipt if there is such a write, and it succeeds.
    pub(super) async fn last_write(&mut self, time: Duration) -> Option<R> {
        if !self.is_writing() {
            return None;
        }
        tokio::time::timeout(time, self.written()).await.ok()?.ok()
    }
}
