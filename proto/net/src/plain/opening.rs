//! How client and server agree on the plain framing.
//!
//! The client's *offer* is a valid start of HTTP/2: the preface, and a SETTINGS frame with one unknown setting. A node that
//! knows the framing answers with its own magic bytes. A proxy ignores the setting (RFC 9113, section
//! 6.5.2), and answers in HTTP/2. The client then continues in HTTP/2 on the same connection.
//!
//! So the client remembers nothing about an address, and a load balancer may mix versions. The price is one round trip.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};

/// The offer without its last four bytes, which are the client's window: the value of the setting 0xf0b1.
const OFFER: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x06\x04\0\0\0\0\0\xf0\xb1";
/// The length of a whole offer.
pub const OFFER_BYTES: usize = OFFER.len() + 4;
const PREFACE_BYTES: usize = 24;
/// The server's window follows. Together they are as long as the header of an HTTP/2 frame.
const ACCEPTANCE: [u8; 5] = *b"broky";
const HTTP2_HEADER_BYTES: usize = 9;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
/// The client reads this much at most while it waits for the acknowledgement of its settings.
const UNREAD_BYTES_MAX: usize = 16 << 10;

/// The server's answer to an offer.
#[derive(Debug)]
pub enum Agreed<S> {
    /// The plain framing begins. The number is the server's window.
    Plain(S, u32),
    /// The caller must begin HTTP/2 on this stream, as on a new one.
    Http2(Resumed<S>),
}

/// A connection after a declined offer. It omits the second preface, and returns the server's first frames again.
#[derive(Debug)]
pub struct Resumed<S> {
    socket: S,
    unread: Bytes,
    omitted_bytes: usize,
}

/// Whether the first bytes of a connection are an offer, or a part of one.
#[must_use]
pub fn is_start_of_offer(bytes: &[u8]) -> bool {
    bytes.iter().zip(OFFER).all(|(byte, offered)| byte == offered)
}

/// Offers the plain framing with this window, and waits for the server's answer.
///
/// # Errors
/// When the socket fails.
pub async fn offer<S: AsyncRead + AsyncWrite + Unpin>(mut socket: S, window_bytes: u32) -> io::Result<Agreed<S>> {
    socket.write_all(&[OFFER, &window_bytes.to_be_bytes()].concat()).await?;
    socket.flush().await?;
    let mut unread = Vec::new();
    // h2 reports an early end or another protocol itself, when it reads these bytes again.
    while read_more(&mut socket, &mut unread, HTTP2_HEADER_BYTES).await? {
        let Some(&[a, b, c, kind, flags, w, x, y, z]) = unread.last_chunk() else { break };
        if unread.len() == HTTP2_HEADER_BYTES && [a, b, c, kind, flags] == ACCEPTANCE {
            return Ok(Agreed::Plain(socket, u32::from_be_bytes([w, x, y, z])));
        }
        let len = u32::from_be_bytes([0, a, b, c]) as usize;
        if (len, kind, flags) == (0, SETTINGS, 1) {
            // h2 has not sent the offer, so it would take this acknowledgement for an error.
            unread.truncate(unread.len() - HTTP2_HEADER_BYTES);
            break;
        }
        if unread.len() + len > UNREAD_BYTES_MAX || !read_more(&mut socket, &mut unread, len).await? || kind == GOAWAY {
            break;
        }
    }
    Ok(Agreed::Http2(Resumed { socket, unread: unread.into(), omitted_bytes: PREFACE_BYTES }))
}

/// Reads an offer, and accepts it with this window. Returns the client's window.
#[cfg(feature = "node")]
pub(super) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(socket: &mut S, window_bytes: u32) -> io::Result<u32> {
    let mut offered = [0; OFFER_BYTES];
    socket.read_exact(&mut offered).await?;
    if !is_start_of_offer(&offered) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    socket.write_all(&[&ACCEPTANCE[..], &window_bytes.to_be_bytes()].concat()).await?;
    socket.flush().await?;
    let [.., w, x, y, z] = offered;
    Ok(u32::from_be_bytes([w, x, y, z]))
}

/// Appends `len` bytes. Returns false when the connection ends before that.
async fn read_more(socket: &mut (impl AsyncRead + Unpin), bytes: &mut Vec<u8>, len: usize) -> io::Result<bool> {
    Ok(socket.take(len as u64).read_to_end(bytes).await? == len)
}

impl<S: AsyncRead + Unpin> AsyncRead for Resumed<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            return Pin::new(&mut self.socket).poll_read(cx, out);
        }
        let count = self.unread.len().min(out.remaining());
        out.put_slice(&self.unread.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Resumed<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let omitted = self.omitted_bytes.min(bytes.len());
        self.omitted_bytes -= omitted;
        if omitted > 0 { Poll::Ready(Ok(omitted)) } else { Pin::new(&mut self.socket).poll_write(cx, bytes) }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match bytes.iter().find(|bytes| self.omitted_bytes > 0 && !bytes.is_empty()) {
            Some(first) => self.poll_write(cx, first),
            None => Pin::new(&mut self.socket).poll_write_vectored(cx, bytes),
        }
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
