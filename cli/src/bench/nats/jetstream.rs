//! Measures JetStream, with a stream in memory that has a replica on each server. JetStream delivers a message only
//! after a majority of the servers has stored it.
//!
//! - **Publishing** is pipelined. JetStream answers each message on the message's reply subject. The publisher counts
//!   the answers, and fails on an error. All messages of a publisher have the same reply subject, because different
//!   subjects would evict each other from the server's cache. `--window` limits the unanswered messages. With
//!   `--burst`, the publisher regularly waits for all answers. The servers then replicate larger batches, which costs
//!   less per message.
//! - **Receiving** goes through a push consumer without acknowledgements, like the "ordered consumer" of the NATS
//!   client libraries. A plain subscription to the subject would get messages before they are replicated.
//! - **Members** of a group share a consumer, and acknowledge each message ([`members`]).
//! - **Connections**: publishers connect to the stream's leader and subscribers to their consumer's leader, so no
//!   message takes a needless hop ([`cluster`]).
//!
//! API: <https://docs.nats.io/reference/reference-protocols/nats_api_reference>.

mod cluster;
mod members;

use std::convert::Infallible;
use std::future::poll_fn;
use std::task::{Context, Poll};

use anyhow::{Context as _, Result, ensure};
use broky_net::tls::Stream;
use tokio::sync::OnceCell;

use self::cluster::{Cluster, subscriber_config};
use self::members::Members;
use super::super::plan::{Group, Plan};
use super::super::run::Outgoing;
use super::super::target::{Publish, Target};
use super::connection::{connect, inbox, send};
use super::frame::{self, Frame};
use super::parse::{Event, Parser};
use super::reader::{self, Buffer, Reader, Subscriber};

/// Opens JetStream publishers and subscribers for one worker thread of the benchmark.
pub(crate) struct JetStream {
    plan: Plan,
    buffer: Buffer,
    cluster: OnceCell<Cluster>,
}

impl JetStream {
    async fn cluster(&self) -> Result<&Cluster> {
        self.cluster.get_or_try_init(|| Cluster::open(&self.plan.addresses)).await
    }
}

impl Target for JetStream {
    type Publisher = Publisher;
    type Subscriber = Subscriber;
    type Members = Members;
    type Requester = Infallible;
    type Responder = Infallible;

    fn new(plan: Plan) -> Self {
        Self { buffer: reader::buffer(plan.size), plan, cluster: OnceCell::new() }
    }

    async fn publisher(&self) -> Result<Publisher> {
        let leader = self.cluster().await?.leader()?;
        let inbox = inbox();
        let (stream, _) = connect(leader, format!("SUB {inbox} 0\r\n").as_bytes()).await?;
        // With one in flight, the delivery alone releases the next message, as for the other brokers.
        let unanswered_max = if self.plan.has_one_in_flight() { u64::MAX } else { self.plan.window_messages };
        Ok(Publisher {
            stream,
            frame: Frame::new(self.plan.size, self.plan.keys, Some(&inbox)),
            buffer: Vec::new(),
            answers: Reader::new(Parser::new(inbox.len()), self.buffer.clone()),
            sent: 0,
            tally: Tally::default(),
            pacing: Pacing { unanswered_max, burst: self.plan.burst_messages, of_burst: 0 },
        })
    }

    /// Opens one connection per subscriber, because each has its own JetStream consumer, which may be at any server.
    async fn subscribers(&self, count: usize) -> Result<Vec<Subscriber>> {
        let parser = Parser::new(frame::subject_len(self.plan.keys)).with_reply();
        let mut subscribers = Vec::with_capacity(count);
        for _ in 0..count {
            let inbox = inbox();
            let consumer = subscriber_config(&inbox);
            let (address, _) = self.cluster().await?.consume(&consumer, self.plan.read_from).await?;
            // The consumer delivers all messages that were published after its creation. So the subscriber misses no
            // message, although it subscribes a moment later.
            let (stream, _) = connect(address, format!("SUB {inbox} 0\r\n").as_bytes()).await?;
            subscribers.push(Subscriber::new(stream, Reader::new(parser, self.buffer.clone()), 1));
        }
        Ok(subscribers)
    }

    async fn members(&self, group: Group) -> Result<Members> {
        let parser = Parser::new(frame::subject_len(self.plan.keys)).with_reply();
        let reader = || Reader::new(parser, self.buffer.clone());
        Members::open(self.cluster().await?, group, self.plan.read_from, &inbox(), reader).await
    }

    async fn describe(&self) -> Result<String> {
        let cluster = self.cluster().await?;
        Ok(format!("nats-server {}, JetStream in memory, {} replica(s)", cluster.version, cluster.replicas()))
    }

    async fn clean_up(&self) {
        if let Some(cluster) = self.cluster.get() {
            cluster.delete_consumers().await;
        }
    }
}

/// Counts JetStream's answers to the messages of one publisher.
#[derive(Default)]
struct Tally {
    stored: u64,
    refused: Option<String>,
}

impl Tally {
    /// Counts one answer: `{"stream":"..","seq":..}` for a stored message, or `{"error":{..},..}`.
    fn take(&mut self, answer: &[u8]) {
        if answer.starts_with(b"{\"stream\"") {
            self.stored += 1;
        } else if self.refused.is_none() {
            self.refused = Some(String::from_utf8_lossy(answer).into_owned());
        }
    }
}

/// Limits how many published messages may wait for JetStream's acknowledgement.
struct Pacing {
    unanswered_max: u64,
    burst: Option<u64>,
    /// Number of messages in the current burst (see `--burst`).
    of_burst: u64,
}

impl Pacing {
    /// Records that the publisher is about to send this many messages. Returns how many earlier messages may still be
    /// unanswered. While more are unanswered, the publisher must wait.
    fn begin(&mut self, messages: u64) -> u64 {
        let ends_burst = self.burst.is_some_and(|burst| self.of_burst + messages > burst);
        self.of_burst = if ends_burst { messages } else { self.of_burst + messages };
        if ends_burst { 0 } else { self.unanswered_max.saturating_sub(messages) }
    }
}

/// A connection that publishes messages and receives the answers to them.
pub(crate) struct Publisher {
    stream: Stream,
    frame: Frame,
    /// The messages of the current write. Every write reuses this buffer, so that it allocates nothing.
    buffer: Vec<u8>,
    answers: Reader,
    sent: u64,
    tally: Tally,
    pacing: Pacing,
}

impl Publisher {
    fn poll_answers(&mut self, cx: &mut Context<'_>) -> Poll<Result<Event>> {
        self.answers.poll_read(
            &mut self.stream,
            cx,
            &mut self.tally,
            |_| (),
            |tally, answer| tally.take(answer.payload),
        )
    }

    /// Reads the answers that have arrived. While more than `missing_max` messages are unanswered, waits for further
    /// answers.
    async fn take_answers(&mut self, missing_max: u64) -> Result<()> {
        loop {
            let waits = self.sent - self.tally.stored > missing_max;
            let read = poll_fn(|cx| match self.poll_answers(cx) {
                Poll::Ready(read) => Poll::Ready(Some(read)),
                Poll::Pending if waits => Poll::Pending,
                Poll::Pending => Poll::Ready(None),
            });
            let Some(event) = read.await else { return Ok(()) };
            if event? == Event::Ping {
                send(&mut self.stream, b"PONG\r\n").await?;
            }
            if let Some(refused) = &self.tally.refused {
                anyhow::bail!("JetStream does not store a message: {refused}");
            }
            ensure!(self.tally.stored <= self.sent, "more answers than messages");
        }
    }
}

impl Publish for Publisher {
    async fn publish(&mut self, outgoing: &mut Outgoing<'_>) -> Result<()> {
        let run = outgoing.remaining;
        let missing_max = self.pacing.begin(run);
        self.take_answers(missing_max).await?;
        self.buffer.clear();
        while let Some(stamp) = outgoing.take() {
            self.frame.append(stamp, &mut self.buffer);
        }
        self.sent += run;
        send(&mut self.stream, &self.buffer).await.context("writing")
    }

    async fn finish(&mut self) -> Result<()> {
        self.take_answers(0).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_stored_messages_count() {
        let mut tally = Tally::default();
        tally.take(b"{\"stream\":\"BROKY_BENCH\", \"seq\":1}");
        assert_eq!((tally.stored, &tally.refused), (1, &None));
        let error = b"{\"error\":{\"code\":503,\"description\":\"insufficient resources\"},\"stream\":\"B\",\"seq\":0}";
        tally.take(error);
        assert_eq!(tally.stored, 1);
        assert!(tally.refused.is_some_and(|refused| refused.contains("insufficient resources")));
    }

    #[test]
    fn publisher_waits_for_all_answers_after_a_burst() {
        let mut pacing = Pacing { unanswered_max: 4096, burst: Some(1024), of_burst: 0 };
        let missing = [512, 512, 512, 512, 100, 512].map(|messages| pacing.begin(messages));
        assert_eq!(missing, [3584, 3584, 0, 3584, 0, 3584]);
    }

    #[test]
    fn without_bursts_only_the_window_counts() {
        let mut pacing = Pacing { unanswered_max: 600, burst: None, of_burst: 0 };
        assert_eq!([512, 512, 700].map(|messages| pacing.begin(messages)), [88, 88, 0]);
    }

    #[test]
    fn no_two_inboxes_are_the_same() {
        assert_ne!(inbox(), inbox());
    }
}
