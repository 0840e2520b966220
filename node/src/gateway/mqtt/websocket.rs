//! Shows the binary messages of a WebSocket as one stream of bytes, because they split and join packets freely (6.0.0-2).

use std::io::{self, ErrorKind, Read, Write};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use broky_proto::limits::BATCH_BYTES_MAX;
use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tungstenite::protocol::{Role, WebSocketConfig, WebSocketContext};
use tungstenite::{Error, Message};

use crate::gateway::sniff::Replayed;
use crate::memory::account::{Charge, Purpose};
use crate::worker::Connection;

/// The buffers of tungstenite never shrink, so the node reads and writes in small steps.
const READ_BYTES: usize = 4 << 10;
const FRAME_BYTES_MAX: usize = 16 << 10;

pub(in crate::gateway) struct WebSocket<'a> {
    protocol: WebSocketContext,
    socket: Socket<'a>,
    unread: Bytes,
}

struct Socket<'a> {
    stream: Replayed,
    connection: &'a Connection,
    /// The bytes since the last complete message, and how many of them the charges allow.
    message_bytes: usize,
    charged_bytes: usize,
    charges: Vec<Charge>,
}

/// A socket during one poll, in the blocking form that tungstenite needs.
struct Polled<'a, 'b, 'c>(&'a mut Socket<'b>, &'a mut Context<'c>);

impl<'a> WebSocket<'a> {
    pub(in crate::gateway) fn new(connection: &'a Connection, stream: Replayed) -> Self {
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BYTES)
            .write_buffer_size(0)
            .max_write_buffer_size(2 * FRAME_BYTES_MAX)
            .max_frame_size(Some(BATCH_BYTES_MAX))
            .max_message_size(Some(BATCH_BYTES_MAX));
        let socket =
            Socket { stream, connection, message_bytes: 0, charged_bytes: 2 * READ_BYTES, charges: Vec::new() };
        Self { protocol: WebSocketContext::new(Role::Server, Some(config)), socket, unread: Bytes::new() }
    }
}

impl super::Transport for WebSocket<'_> {
    fn socket(&self) -> &Replayed {
        &self.socket.stream
    }
}

impl AsyncRead for WebSocket<'_> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { protocol, socket, unread } = self.get_mut();
        while unread.is_empty() {
            match ready!(poll_of(protocol.read(&mut Polled(socket, cx))))? {
                Message::Binary(bytes) => {
                    socket.message_bytes = 0;
                    *unread = bytes;
                }
                // They can stand between the parts of a message. Each has a header of six bytes.
                Message::Ping(bytes) | Message::Pong(bytes) => {
                    socket.message_bytes = socket.message_bytes.saturating_sub(6 + bytes.len())
                }
                Message::Close(_) | Message::Text(_) | Message::Frame(_) => return Poll::Ready(Ok(())),
            }
        }
        out.put_slice(&unread.split_to(unread.len().min(out.remaining())));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for WebSocket<'_> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.as_mut().poll_flush(cx))?;
        let Self { protocol, socket, .. } = self.get_mut();
        let frame = bytes.get(..FRAME_BYTES_MAX).unwrap_or(bytes);
        // A frame that the socket does not take stays in tungstenite's buffer.
        let _ = poll_of(protocol.write(&mut Polled(socket, cx), Message::Binary(Bytes::copy_from_slice(frame))))?;
        Poll::Ready(Ok(frame.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { protocol, socket, .. } = self.get_mut();
        poll_of(protocol.flush(&mut Polled(socket, cx)))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { protocol, socket, .. } = self.get_mut();
        // A complete close counts as an error.
        let _ = ready!(poll_of(protocol.close(&mut Polled(socket, cx), None)));
        Pin::new(&mut socket.stream).poll_shutdown(cx)
    }
}

impl Read for Polled<'_, '_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Self(socket, cx) = self;
        if socket.message_bytes > socket.charged_bytes {
            socket.charges.push(
                socket.connection.account().take(Purpose::Reader, socket.charged_bytes).map_err(io::Error::other)?,
            );
            socket.charged_bytes *= 2;
        }
        let mut buffer = ReadBuf::new(buffer);
        result_of(Pin::new(&mut socket.stream).poll_read(cx, &mut buffer))?;
        socket.message_bytes += buffer.filled().len();
        Ok(buffer.filled().len())
    }
}

impl Write for Polled<'_, '_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        result_of(Pin::new(&mut self.0.stream).poll_write(self.1, bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        result_of(Pin::new(&mut self.0.stream).poll_flush(self.1))
    }
}

fn result_of<T>(poll: Poll<io::Result<T>>) -> io::Result<T> {
    if let Poll::Ready(result) = poll { result } else { Err(ErrorKind::WouldBlock.into()) }
}

fn poll_of<T>(result: Result<T, Error>) -> Poll<io::Result<T>> {
    match result {
        Err(Error::Io(error)) if error.kind() == ErrorKind::WouldBlock => Poll::Pending,
        result => Poll::Ready(result.map_err(io::Error::other)),
    }
}
