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
mod request;

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use anyhow::{Context as _, Result, bail, ensure};
use broky_net::tls::Stream;
use tokio::io::{AsyncRead as _, ReadBuf};

use self::connection::{connect, send};
use self::frame::Frame;
use self::parse::Parser;
use self::reader::{Buffer, Reader, Subscriber};
use self::request::{Requester, Responder};
use super::plan::Plan;
use super::run::{Outgoing, Replies};
use super::subject::Subject;
use super::target::{Publish, Target};

/// Opens NATS publishers and subscribers for one worker thread of the benchmark.
pub(crate) struct Nats {
    address: String,
    plan: Plan,
    buffer: Buffer,
}

impl Target for Nats {
    type Publisher = Publisher;
    type Subscriber = Subscriber;
    type Members = Infallible;
    type Requester = Requester;
    type Responder = Responder;

    fn new(plan: Plan) -> Self {
        let address = plan.address().to_owned();
        Self { address, buffer: reader::buffer(plan.size), plan }
    }

    async fn publisher(&self) -> Result<Publisher> {
        let verbose: &[u8] = if self.plan.confirms { b"CONNECT {\"verbose\":true}\r\n" } else { b"" };
        let (stream, _) = connect(&self.address, verbose).await?;
        let frame = Frame::new(self.plan.size, self.plan.keys, None);
        Ok(Publisher { stream, frame, buffer: Vec::new() })
    }

    async fn subscribers(&self, count: usize) -> Result<Vec<Subscriber>> {
        let subject = Subject::pattern(&self.plan);
        let requests: String = (0..count).map(|sid| format!("SUB {subject} {sid}\r\n")).collect();
        let (stream, _) = connect(&self.address, requests.as_bytes()).await?;
        let parser = Parser::new(frame::subject_len(self.plan.keys));
        Ok(vec![Subscriber::new(stream, Reader::new(parser, self.buffer.clone()), count)])
    }

    async fn requester(&self, replies: Replies) -> Result<Requester> {
        Requester::open(&self.plan, self.buffer.clone(), replies).await
    }

    async fn responder(&self) -> Result<Responder> {
        Responder::open(&self.plan, self.buffer.clone()).await
    }

    async fn describe(&self) -> Result<String> {
        let (_, greeting) = connect(&self.address, b"").await?;
        Ok(format!("nats-server {}", greeting.version))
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
    /// Answers a ping of the server, if one has arrived. The check makes no system call while the socket is empty,
    /// because the runtime tracks the socket's readiness.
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
                    send(&mut self.stream, b"PONG\r\n").await?;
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
        // Send all messages in one write. `Plan::run_messages` limits their number.
        send(&mut self.stream, &self.buffer).await.context("writing")?;
        self.look_for_ping().await
    }
}
