//! Reads the data that a nats-server sends to subscriptions.
//!
//! All connections of a thread share one read buffer, so the buffer stays in the CPU cache even with 10,000
//! connections. The beginning of an incomplete message is kept with its connection until the next read.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use anyhow::{Context as _, Result, bail};
use broky_net::tls::Stream;
use tokio::io::{AsyncRead as _, ReadBuf};

use super::super::run::Sink;
use super::super::target::Receive;
use super::connection::send;
use super::parse::{Event, Message, Parser};

/// Size of a thread's read buffer. A larger buffer would not stay in the CPU cache.
const READ_BYTES: usize = 256 << 10;

/// The read buffer that all connections of a thread share.
pub(super) type Buffer = Rc<RefCell<Vec<u8>>>;

/// Creates a read buffer with room for at least four messages of this size.
pub(super) fn buffer(size: usize) -> Buffer {
    Rc::new(RefCell::new(vec![0; READ_BYTES.max(4 * size)]))
}

/// Reads from one connection to a nats-server, and keeps its state between two reads.
pub(super) struct Reader {
    parser: Parser,
    /// The beginning of a message whose other bytes have not arrived.
    rest: Vec<u8>,
    buffer: Buffer,
}

impl Reader {
    pub(super) fn new(parser: Parser, buffer: Buffer) -> Self {
        Self { parser, rest: Vec::new(), buffer }
    }

    /// Reads once from the socket. Then calls `arrived` once, and `each` for every complete message. `taker` is the
    /// caller's state, which both callbacks receive.
    pub(super) fn poll_read<T>(
        &mut self,
        stream: &mut Stream,
        cx: &mut Context<'_>,
        taker: &mut T,
        arrived: impl FnOnce(&mut T),
        each: impl Fn(&mut T, Message<'_>),
    ) -> Poll<Result<Event>> {
        let mut buffer = self.buffer.borrow_mut();
        let Some((head, tail)) = buffer.split_at_mut_checked(self.rest.len()) else {
            return Poll::Ready(Err(anyhow::anyhow!("a message larger than the read buffer")));
        };
        ensure_ready(!tail.is_empty(), "a message as large as the read buffer")?;
        let mut read = ReadBuf::new(tail);
        ready!(Pin::new(stream).poll_read(cx, &mut read))?;
        let count = read.filled().len();
        ensure_ready(count > 0, "the server hung up: it does so to subscribers it finds too slow")?;
        head.copy_from_slice(&self.rest);
        let length = head.len() + count;
        let bytes = buffer.get(..length).unwrap_or_default();
        arrived(taker);
        let (event, rest) = self.parser.parse(bytes, |message| each(taker, message))?;
        self.rest.clear();
        self.rest.extend_from_slice(rest);
        Poll::Ready(Ok(event))
    }
}

fn ensure_ready(condition: bool, otherwise: &'static str) -> Result<()> {
    if condition { Ok(()) } else { bail!(otherwise) }
}

/// A connection with one or more subscriptions, numbered from zero.
pub(crate) struct Subscriber {
    stream: Stream,
    reader: Reader,
    count: usize,
}

impl Subscriber {
    pub(super) fn new(stream: Stream, reader: Reader, count: usize) -> Self {
        Self { stream, reader, count }
    }
}

impl Receive for Subscriber {
    fn subscribers(&self) -> usize {
        self.count
    }

    async fn receive(&mut self, sink: &mut Sink) -> Result<()> {
        let each = |sink: &mut Sink, message: Message<'_>| sink.message(message.sid, message.payload);
        match poll_fn(|cx| self.reader.poll_read(&mut self.stream, cx, sink, Sink::arrived, each)).await? {
            Event::Messages => Ok(()),
            Event::Ping => send(&mut self.stream, b"PONG\r\n").await.context("answering a ping"),
        }
    }
}
