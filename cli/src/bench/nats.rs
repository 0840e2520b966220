//! Measures nats-server, over its own text protocol, as fast as the server allows. This module measures NATS core,
//! which neither stores nor replicates messages. [`jetstream`] measures JetStream, which does both.
//!
//! The comparison is only fair if NATS runs at its best. So there is no client library in between. A publisher copies a
//! prepared frame for each message ([`frame`]), and sends many of them in one write. Received messages are parsed in
//! the read buffer ([`reader`]). No message needs an allocation or a lock.
//!
//! Protocol: <https://docs.nats.io/reference/reference-protocols/nats-protocol>.

mod connection;
mod frame;
pub(crate) mod jetstream;
mod parse;
mod reader;

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use anyhow::{Context as _, Result, bail, ensure};
use broky_tls::Stream;
use tokio::io::{AsyncRead as _, AsyncWriteExt as _, ReadBuf};

use self::connection::connect;
use self::frame::Frame;
use self::parse::Parser;
use self::reader::{Buffer, Reader, Subscriber};
use super::plan::{Group, Plan};
use super::run::{Outgoing, Sink};
use super::subject::Subject;
use super::target::{Publish, Receive, Target};

/// The settings of a run that matter for NATS core.
#[derive(Clone, Debug)]
pub(crate) struct Config {
    address: String,
    size: usize,
    keys: usize,
}

impl Config {
    pub(crate) fn new(address: &str, plan: &Plan) -> Self {
        Self { address: address.to_owned(), size: plan.size, keys: plan.keys }
    }
}

/// Opens NATS publishers and subscribers for one worker thread of the benchmark.
pub(crate) struct Nats {
    config: Config,
    buffer: Buffer,
}

impl Nats {
    pub(crate) fn new(config: Config) -> Self {
        Self { buffer: reader::buffer(config.size), config }
    }
}

impl Target for Nats {
    type Publisher = Publisher;
    type Subscriber = Subscriber;
    type Members = NoMembers;

    async fn publisher(&self) -> Result<Publisher> {
        let (stream, _) = connect(&self.config.address, b"").await?;
        let frame = Frame::new(self.config.size, self.config.keys, None);
        Ok(Publisher { stream, frame, buffer: Vec::new() })
    }

    async fn subscribers(&self, count: usize) -> Result<Vec<Subscriber>> {
        let subject = Subject::pattern(self.config.keys);
        let requests: String = (0..count).map(|sid| format!("SUB {subject} {sid}\r\n")).collect();
        let (stream, _) = connect(&self.config.address, requests.as_bytes()).await?;
        let parser = Parser::new(frame::subject_len(self.config.keys));
        Ok(vec![Subscriber::new(stream, Reader::new(parser, self.buffer.clone()), count)])
    }

    async fn members(&self, _: Group) -> Result<NoMembers> {
        bail!("NATS core has no acknowledgements: use --jetstream")
    }

    async fn describe(&self) -> Result<String> {
        let (_, greeting) = connect(&self.config.address, b"").await?;
        Ok(format!("nats-server {}", greeting.version()))
    }
}

/// NATS core has no consumer groups with acknowledgements.
pub(crate) struct NoMembers(Infallible);

impl Receive for NoMembers {
    fn subscribers(&self) -> usize {
        match self.0 {}
    }

    async fn receive(&mut self, _: &mut Sink) -> Result<()> {
        match self.0 {}
    }
}

/// A connection that publishes messages.
pub(crate) struct Publisher {
    stream: Stream,
    frame: Frame,
    /// The messages of the current write. Every write reuses this buffer, so that it allocates nothing.
    buffer: Vec<u8>,
}

impl Publisher {
    /// Answers a ping of the server, if a ping has arrived. Otherwise this method makes no system call, because the
    /// runtime knows that the socket is empty.
    async fn look_for_ping(&mut self) -> Result<()> {
        let mut chunk = [0; 1024];
        let mut read = ReadBuf::new(&mut chunk);
        let polled = poll_fn(|cx| Poll::Ready(Pin::new(&mut self.stream).poll_read(cx, &mut read))).await;
        match polled {
            Poll::Ready(Ok(())) if read.filled().is_empty() => bail!("the server hung up"),
            Poll::Ready(Ok(())) => {
                let said = read.filled();
                ensure!(!contains(said, b"-ERR"), "the server says {}", String::from_utf8_lossy(said));
                if contains(said, b"PING\r\n") {
                    self.stream.write_all(b"PONG\r\n").await?;
                    self.stream.flush().await?;
                }
                Ok(())
            }
            Poll::Pending => Ok(()),
            Poll::Ready(Err(error)) => Err(error).context("reading"),
        }
    }
}

fn contains(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len()).any(|window| window == part)
}

impl Publish for Publisher {
    async fn publish(&mut self, outgoing: &mut Outgoing<'_>) -> Result<()> {
        self.buffer.clear();
        while let Some(stamp) = outgoing.take() {
            self.frame.append(stamp, &mut self.buffer);
        }
        // Send all messages in one write. `Plan::run_messages` limits their number, so the write has a good size.
        self.stream.write_all(&self.buffer).await.context("writing")?;
        self.stream.flush().await.context("writing")?;
        self.look_for_ping().await
    }

    async fn finish(&mut self) -> Result<()> {
        Ok(())
    }
}
