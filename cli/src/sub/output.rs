//! Buffers the messages of `sub` for the thread that writes to stdout.
//!
//! New messages are collected in one buffer while the thread writes another one, so there are at most two. The caller
//! can put a *receipt* behind a message: a job to acknowledge, or a position to store. It gets the receipt back when all
//! earlier bytes have [left stdout](broky_shell::outflow). So no job and no position is ahead of the reader of a pipe.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use broky_shell::outflow::Outflow;
use broky_shell::stdio::ReaderGone;
use broky_shell::stdout::Writer;
use tokio::time::Instant;

/// The buffer for new messages counts as full from this size on. Its last message may take it beyond this size.
const CHUNK_BYTES: usize = 256 << 10;
/// No event tells that a reader has read, so the output looks. The pauses grow within these bounds while nothing moves.
const LOOK_PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(50));

/// The buffers between the subscription and stdout. `R` is the type of the receipts.
pub(super) struct Output<R> {
    gathered: Vec<u8>,
    /// Whether messages wait for the next write. This can be true while `gathered` is empty, because an empty payload
    /// may produce no output.
    has_messages: bool,
    writer: Writer<Vec<u8>>,
    /// An empty buffer for reuse.
    spare: Vec<u8>,
    /// The bytes that were passed to the thread.
    sent_bytes: u64,
    /// `None` for an output without receipts.
    outflow: Option<Outflow>,
    /// The open receipts, each with the number of bytes before it.
    receipts: VecDeque<(u64, R)>,
    /// The number of bytes before the latest returned receipt.
    confirmed_bytes: u64,
    /// When a write has last begun, or a receipt has returned.
    moved_at: Instant,
}

impl<R> Output<R> {
    /// Starts the thread that writes to stdout. `has_receipts` says whether the caller will add any.
    ///
    /// # Errors
    /// When stdout is closed, or the thread cannot be started.
    pub(super) fn start(has_receipts: bool) -> io::Result<Self> {
        let (outflow, stdout) = has_receipts.then(Outflow::open).transpose()?.unzip();
        Ok(Self {
            gathered: Vec::new(),
            has_messages: false,
            writer: stdout.map_or_else(Writer::start, Writer::start_with)?,
            spare: Vec::new(),
            sent_bytes: 0,
            outflow,
            receipts: VecDeque::new(),
            confirmed_bytes: 0,
            moved_at: Instant::now(),
        })
    }

    /// Returns the buffer for the next message. Call [`Output::send`] when no further message is available.
    pub(super) fn buffer(&mut self) -> &mut Vec<u8> {
        self.has_messages = true;
        &mut self.gathered
    }

    /// Puts a receipt behind the messages so far. When `receipts_max` are open, it replaces the latest one.
    pub(super) fn add_receipt(&mut self, receipt: R, receipts_max: usize) {
        self.receipts.truncate(receipts_max - 1);
        self.receipts.push_back((self.sent_bytes + self.gathered.len() as u64, receipt));
    }

    /// Returns the receipts whose messages have left stdout, oldest first.
    pub(super) fn take_receipts(&mut self) -> impl Iterator<Item = R> {
        let left_bytes = if self.receipts.is_empty() { 0 } else { self.left_bytes() };
        let count = self.receipts.partition_point(|(bytes, _)| *bytes <= left_bytes);
        if let Some((bytes, _)) = self.receipts.range(..count).next_back() {
            self.confirmed_bytes = *bytes;
            self.moved_at = Instant::now();
        }
        self.receipts.drain(..count).map(|(_, receipt)| receipt)
    }

    /// The oldest open receipt.
    pub(super) fn first_receipt(&self) -> Option<&R> {
        self.receipts.front().map(|(_, receipt)| receipt)
    }

    /// Whether the reader has taken a part of the message before the oldest open receipt.
    pub(super) fn has_begun_message(&self) -> bool {
        self.left_bytes() > self.confirmed_bytes
    }

    /// Whether the buffer is full. Then add no messages until the thread has taken it.
    pub(super) fn is_full(&self) -> bool {
        self.gathered.len() >= CHUNK_BYTES
    }

    pub(super) fn is_writing(&self) -> bool {
        self.writer.is_writing()
    }

    /// Whether [`Output::progress`] has something to wait for.
    pub(super) fn is_busy(&self) -> bool {
        self.writer.is_writing() || !self.receipts.is_empty()
    }

    /// Whether all messages were written to stdout, and all receipts have returned.
    pub(super) fn is_drained(&self) -> bool {
        !self.is_busy() && !self.has_messages
    }

    /// Passes the collected messages to the stdout thread, unless it is busy. Returns whether it has passed any.
    pub(super) fn send(&mut self) -> bool {
        if self.writer.is_writing() || !self.has_messages {
            return false;
        }
        self.has_messages = false;
        self.sent_bytes += self.gathered.len() as u64;
        self.moved_at = Instant::now();
        self.writer.write(std::mem::replace(&mut self.gathered, std::mem::take(&mut self.spare)));
        true
    }

    /// Waits until the thread has written its buffer, or until the next look for receipts. Cancelling the call loses nothing.
    ///
    /// # Errors
    /// When writing to stdout failed, or its reader has ended before the last receipt.
    pub(super) async fn progress(&mut self) -> io::Result<()> {
        // The order matters: the reader may read everything and end between the two looks.
        let is_closed = !self.writer.is_writing() && self.outflow.as_ref().is_some_and(Outflow::is_closed);
        if is_closed && self.left_bytes() < self.sent_bytes {
            return Err(ReaderGone.into());
        }
        let pause = (self.moved_at.elapsed() / 4).clamp(LOOK_PAUSES.0, LOOK_PAUSES.1);
        tokio::select! {
            written = self.writer.written(), if self.writer.is_writing() => {
                let mut bytes = written?;
                bytes.clear();
                // Do not keep a buffer that has grown for one large message, because it would waste memory.
                if bytes.capacity() <= 2 * CHUNK_BYTES {
                    self.spare = bytes;
                }
            }
            () = tokio::time::sleep(pause), if !self.receipts.is_empty() => {}
            else => {}
        }
        Ok(())
    }

    /// Waits up to `time` for the end of the write in progress, so that [`Output::take_receipts`] counts it.
    pub(super) async fn end_write(&mut self, time: Duration) {
        if self.is_writing() {
            // After a failure or a timeout, the receipts behind the written bytes stay open.
            let _ = tokio::time::timeout(time, self.writer.written()).await;
        }
    }

    fn left_bytes(&self) -> u64 {
        self.outflow.as_ref().map_or(0, Outflow::bytes)
    }
}
