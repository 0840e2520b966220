//! A connection with or without TLS.
//!
//! A node accepts connections on one thread and serves them on others. A socket belongs to the runtime of one thread.
//! So [`Stream::detach`] takes the socket out of its runtime, and [`Detached::attach`] gives it to another one.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

use crate::client::explain_certificate;
#[cfg(feature = "node")]
use crate::files::common_name;

/// A connection with or without TLS.
#[derive(Debug)]
pub enum Stream {
    /// Without TLS.
    Plain(TcpStream),
    /// With TLS. The handshake is complete.
    Tls(Box<TlsStream<Socket>>),
}

/// The transport below a TLS connection.
#[derive(Debug)]
pub enum Socket {
    /// A direct TCP connection.
    Tcp(TcpStream),
    /// A tunnel: a connection to a third node, which relays the bytes to the destination.
    Carried(Box<Stream>),
    /// A placeholder while the connection moves to another thread. Reads and writes fail.
    Moving,
}

/// A connection that is registered with no tokio runtime, so that it can move to another thread.
#[derive(Debug)]
pub struct Detached {
    socket: std::net::TcpStream,
    tls: Option<Box<TlsStream<Socket>>>,
}

impl Stream {
    /// The name in the certificate of the other side. `None` when it has shown no certificate.
    #[cfg(feature = "node")]
    #[must_use]
    pub fn peer_name(&self) -> Option<String> {
        let Self::Tls(stream) = self else { return None };
        stream.get_ref().1.peer_certificates()?.first().and_then(common_name)
    }

    /// Takes the connection out of the runtime of this thread.
    ///
    /// # Errors
    /// When the runtime cannot deregister the socket, or the connection is a tunnel through a third node.
    pub fn detach(self) -> io::Result<Detached> {
        match self {
            Self::Plain(socket) => Ok(Detached { socket: socket.into_std()?, tls: None }),
            Self::Tls(mut stream) => match std::mem::replace(stream.get_mut().0, Socket::Moving) {
                Socket::Tcp(socket) => Ok(Detached { socket: socket.into_std()?, tls: Some(stream) }),
                Socket::Carried(_) | Socket::Moving => Err(io::ErrorKind::Unsupported.into()),
            },
        }
    }

    /// Whether the connection uses TLS.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        matches!(self, Self::Tls(_))
    }
}

impl Detached {
    /// Gives the connection to the runtime of this thread.
    ///
    /// # Errors
    /// When the runtime cannot register the socket.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn attach(self) -> io::Result<Stream> {
        let socket = TcpStream::from_std(self.socket)?;
        Ok(match self.tls {
            None => Stream::Plain(socket),
            Some(mut stream) => {
                *stream.get_mut().0 = Socket::Tcp(socket);
                Stream::Tls(stream)
            }
        })
    }
}

/// Whether the other side begins with TLS. Waits for its first byte, and leaves it unread.
///
/// # Errors
/// When the connection breaks before the first byte.
pub async fn begins_with_tls(socket: &TcpStream) -> io::Result<bool> {
    // `poll_peek` needs a smaller future than `TcpStream::peek`. The size matters, because thousands of silent
    // connections can wait here.
    std::future::poll_fn(|cx| {
        let mut first = [0];
        Poll::Ready(match ready!(socket.poll_peek(cx, &mut ReadBuf::new(&mut first)))? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(first == [HANDSHAKE]),
        })
    })
    .await
}

/// The first byte of a TLS connection: the type of a handshake record.
const HANDSHAKE: u8 = 0x16;

/// Calls a method of the inner connection.
macro_rules! delegate {
    ($self:ident, $inner:ident => $call:expr) => {
        match $self.get_mut() {
            Self::Plain($inner) => $call,
            Self::Tls($inner) => $call,
        }
    };
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // With TLS 1.3, only the first read shows that the other side has rejected the certificate.
        delegate!(self, inner => Pin::new(inner).poll_read(cx, out)).map_err(explain_certificate)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        delegate!(self, inner => Pin::new(inner).poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        delegate!(self, inner => Pin::new(inner).poll_write_vectored(cx, bytes))
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Plain(inner) => inner.is_write_vectored(),
            Self::Tls(inner) => inner.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self, inner => Pin::new(inner).poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self, inner => Pin::new(inner).poll_shutdown(cx))
    }
}

fn moving() -> io::Error {
    io::Error::other("the connection moves to another thread")
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(inner) => Pin::new(inner).poll_read(cx, out),
            Self::Carried(inner) => Pin::new(&mut **inner).poll_read(cx, out),
            Self::Moving => Poll::Ready(Err(moving())),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(inner) => Pin::new(inner).poll_write(cx, bytes),
            Self::Carried(inner) => Pin::new(&mut **inner).poll_write(cx, bytes),
            Self::Moving => Poll::Ready(Err(moving())),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(inner) => Pin::new(inner).poll_write_vectored(cx, bytes),
            Self::Carried(inner) => Pin::new(&mut **inner).poll_write_vectored(cx, bytes),
            Self::Moving => Poll::Ready(Err(moving())),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Tcp(inner) => inner.is_write_vectored(),
            Self::Carried(inner) => inner.is_write_vectored(),
            Self::Moving => false,
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(inner) => Pin::new(inner).poll_flush(cx),
            Self::Carried(inner) => Pin::new(&mut **inner).poll_flush(cx),
            Self::Moving => Poll::Ready(Err(moving())),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(inner) => Pin::new(inner).poll_shutdown(cx),
            Self::Carried(inner) => Pin::new(&mut **inner).poll_shutdown(cx),
            Self::Moving => Poll::Ready(Err(moving())),
        }
    }
}
