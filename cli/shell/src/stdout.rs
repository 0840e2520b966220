//! Writes to stdout on a separate thread. When the reader of a pipe stops reading, a write blocks. The command must
//! still react to signals and new messages then.

use std::io::{self, Write};

use rustix::event::{PollFd, PollFlags, poll};
use tokio::sync::{mpsc, oneshot};

use super::stdio::Stdout;

/// The events of `poll` that show that stdout has no reader. A pipe reports `ERR`, and a socket reports `HUP`.
pub const CLOSED_EVENTS: PollFlags = PollFlags::ERR.union(PollFlags::HUP).union(PollFlags::NVAL);

/// The thread that writes to stdout. It writes one buffer at a time. `B` is the type of the buffers.
pub struct Writer<B> {
    is_writing: bool,
    to_write: mpsc::Sender<B>,
    written: mpsc::Receiver<io::Result<B>>,
}

impl<B: AsRef<[u8]> + Send + 'static> Writer<B> {
    /// Starts the thread that writes to stdout.
    ///
    /// # Errors
    /// When stdout is closed, or the thread cannot be started.
    pub fn start() -> io::Result<Self> {
        Self::start_with(Stdout::open()?)
    }

    /// Like [`Writer::start`], for a wrapper of stdout.
    ///
    /// # Errors
    /// When the thread cannot be started.
    pub fn start_with(mut stdout: impl Write + Send + 'static) -> io::Result<Self> {
        let (to_write, mut buffers) = mpsc::channel::<B>(1);
        let (tell, written) = mpsc::channel(1);
        let write = move || {
            while let Some(buffer) = buffers.blocking_recv() {
                let outcome = stdout.write_all(buffer.as_ref()).and_then(|()| stdout.flush()).map(|()| buffer);
                if tell.blocking_send(outcome).is_err() {
                    return;
                }
            }
        };
        std::thread::Builder::new().name("broky-output".to_owned()).spawn(write)?;
        Ok(Self { is_writing: false, to_write, written })
    }

    /// Whether a write is in progress: true from [`Writer::write`] until [`Writer::written`] returns the buffer.
    pub fn is_writing(&self) -> bool {
        self.is_writing
    }

    /// Starts to write a buffer. Call it only when the thread is idle.
    pub fn write(&mut self, buffer: B) {
        debug_assert!(!self.is_writing, "the thread is idle");
        // The thread is idle, so the channel has room.
        self.is_writing = self.to_write.try_send(buffer).is_ok();
    }

    /// Waits until stdout has accepted the whole buffer, and returns the buffer. Cancelling the call loses nothing.
    ///
    /// # Errors
    /// When the write failed.
    pub async fn written(&mut self) -> io::Result<B> {
        let ended = || Err(io::Error::other("the thread that writes has ended"));
        let buffer = self.written.recv().await.unwrap_or_else(ended)?;
        self.is_writing = false;
        Ok(buffer)
    }
}

/// Returns a future that completes when stdout is a pipe or socket whose reader has gone. In all other cases it never
/// completes.
///
/// This lets `broky sub | head -1` end as soon as `head` ends. The next write would also reveal the missing reader, but
/// a subscription may have nothing to write for hours.
pub fn closed() -> std::pin::Pin<Box<dyn Future<Output = ()>>> {
    let (closed, is_closed) = oneshot::channel();
    // `poll` always reports errors and hang-ups, so an empty set of flags waits for exactly these events.
    let watch = move || {
        let stdout = io::stdout();
        loop {
            let mut watched = [PollFd::new(&stdout, PollFlags::empty())];
            match poll(&mut watched, None) {
                Err(rustix::io::Errno::INTR) => {}
                Ok(_) if watched.iter().any(|fd| fd.revents().intersects(CLOSED_EVENTS)) => break,
                Ok(_) | Err(_) => return,
            }
        }
        // An error means that the command has already ended.
        let _ = closed.send(());
    };
    // If the thread cannot start, the command still notices a closed stdout at its next write.
    let _ = std::thread::Builder::new().name("broky-stdout".to_owned()).spawn(watch);
    Box::pin(async move {
        if is_closed.await.is_err() {
            std::future::pending::<()>().await;
        }
    })
}
