//! Records the TLS error that ended a connection, so that a failed call can report the real cause.
//!
//! With TLS 1.3, a node rejects a client certificate only after the client has completed its handshake. The node sends
//! the reason in a TLS *alert* while the client already sends its first call. hyper then often reports only "connection
//! closed" or "broken pipe".

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::Stream;

/// The first TLS error of a connection. Clones share it.
#[derive(Clone, Default, Debug)]
pub struct Alert(Arc<OnceLock<String>>);

impl Alert {
    /// Wraps a stream, so that it stores its first TLS error in this `Alert`.
    pub fn watch(&self, stream: Stream) -> Watched {
        Watched { stream, alert: self.clone() }
    }

    /// The text of the TLS error, if there was one.
    #[must_use]
    pub fn text(&self) -> Option<String> {
        self.0.get().cloned()
    }
}

/// A stream that records its TLS error in an [`Alert`].
pub struct Watched {
    stream: Stream,
    alert: Alert,
}

impl Watched {
    /// After a failed write, reads the alert that the node may have sent before it closed the connection.
    fn after_write<T>(self: Pin<&mut Self>, cx: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if matches!(written, Poll::Ready(Err(_))) && self.stream.is_encrypted() {
            // The read records a pending TLS alert. It may discard one byte of data, but the connection ends anyway.
            let _ = self.poll_read(cx, &mut ReadBuf::new(&mut [0]));
        }
        written
    }
}

impl AsyncRead for Watched {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(cx, out);
        if let Poll::Ready(Err(error)) = &read
            && error.kind() == io::ErrorKind::InvalidData
        {
            self.alert.0.get_or_init(|| format!("TLS: {error}"));
        }
        read
    }
}

impl AsyncWrite for Watched {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.after_write(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bytes);
        self.after_write(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let written = Pin::new(&mut self.stream).poll_flush(cx);
        self.after_write(cx, written)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
