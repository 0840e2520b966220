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

use super::client::explain_certificate;

/// A connection with or without TLS.
#[derive(Debug)]
pub enum Stream {
    /// Without TLS.
    Plain(TcpStream),
    /// With TLS. The handshake is complete.
    Tls(Box<TlsStream<Socket>>),
}

/// The transport below a TLS connection. Usually this is plain TCP. When two nodes connect through a third node, it is
/// the TLS connection to that third node. The field is `None` between `Stream::detach` and `Detached::attach`.
#[derive(Debug)]
pub struct Socket(pub(crate) Option<Stream>);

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
        stream.get_ref().1.peer_certificates()?.first().and_then(super::fields::holder)
    }

    /// Limits the bytes that wait in the kernel while the other side does not read. The default is 4 MiB on Linux.
    ///
    /// # Errors
    /// When the connection is broken.
    #[cfg(feature = "node")]
    pub fn limit_unsent(&self, bytes: u32) -> io::Result<()> {
        self.socket().map_or(Ok(()), |socket| crate::platform::limit_unsent(socket, bytes))
    }

    /// Ends the connection when the other host takes no sent byte for this long. The default is 15 minutes on Linux.
    ///
    /// # Errors
    /// When the connection is broken.
    #[cfg(feature = "node")]
    pub fn limit_stall(&self, limit: std::time::Duration) -> io::Result<()> {
        self.socket().map_or(Ok(()), |socket| crate::platform::limit_stall(socket, limit))
    }

    /// Makes the close of the connection drop the bytes that the kernel has not sent.
    ///
    /// # Errors
    /// When the connection is broken.
    #[cfg(feature = "node")]
    pub fn reset_on_close(&self) -> io::Result<()> {
        self.socket().map_or(Ok(()), TcpStream::set_zero_linger)
    }

    #[cfg(feature = "node")]
    fn socket(&self) -> Option<&TcpStream> {
        match self {
            Self::Plain(socket) => Some(socket),
            Self::Tls(stream) => stream.get_ref().0.0.as_ref()?.socket(),
        }
    }

    /// Takes the connection out of the runtime of this thread.
    ///
    /// # Errors
    /// When the runtime cannot deregister the socket, or the connection is a tunnel through a third node.
    pub fn detach(self) -> io::Result<Detached> {
        match self {
            Self::Plain(socket) => Ok(Detached { socket: socket.into_std()?, tls: None }),
            Self::Tls(mut stream) => match stream.get_mut().0.0.take() {
                Some(Self::Plain(socket)) => Ok(Detached { socket: socket.into_std()?, tls: Some(stream) }),
                Some(Self::Tls(_)) | None => Err(io::ErrorKind::Unsupported.into()),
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
                *stream.get_mut().0 = Socket::tcp(socket);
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
    #[inline]
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // With TLS 1.3, a client finishes its handshake before the server has checked the client's certificate. So a
        // rejected certificate appears as an error of the first read.
        delegate!(self, inner => Pin::new(inner).poll_read(cx, out)).map_err(explain_certificate)
    }
}

impl AsyncWrite for Stream {
    #[inline]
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

impl Socket {
    pub(crate) fn tcp(socket: TcpStream) -> Self {
        Self(Some(Stream::Plain(socket)))
    }

    fn stream(self: Pin<&mut Self>) -> io::Result<Pin<&mut Stream>> {
        self.get_mut()
            .0
            .as_mut()
            .map(Pin::new)
            .ok_or_else(|| io::Error::other("the connection moves to another thread"))
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_read(cx, out)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.as_ref().is_some_and(Stream::is_write_vectored)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_shutdown(cx)
    }
}
