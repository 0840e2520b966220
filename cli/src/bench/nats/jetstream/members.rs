//! Members that share a JetStream consumer, each with its own connection. Each message goes to one member, which
//! acknowledges it.
//!
//! - **Pull**: a member requests a batch of messages, and the next batch when half of the last one has arrived. So the
//!   server always has an open request.
//! - **Push**: the members subscribe to the same subject as a queue group. The server sends messages until
//!   `max_ack_pending` messages are unacknowledged.
//!
//! After each read from its socket, a member acknowledges all received messages with a single write.

use std::future::poll_fn;
use std::task::{Context, Poll};

use anyhow::{Context as _, Result};
use broky_net::tls::Stream;

use super::super::super::plan::Group;
use super::super::super::run::Sink;
use super::super::super::target::Receive;
use super::super::connection::{connect, send};
use super::super::parse::{Event, Message};
use super::super::reader::Reader;
use super::cluster::{Cluster, QUEUE, group_config, next_subject};
use crate::bench::args::{Consumer, ReadFrom};

/// The connections that share one JetStream consumer, like the members of a consumer group.
pub(crate) struct Members(Vec<Member>);

struct Member {
    stream: Stream,
    reader: Reader,
    /// Encoded acknowledgements and pull requests that the member has not sent yet.
    outgoing: Vec<u8>,
    /// The state of this member's pull requests. `None` with a push consumer, which needs no requests.
    pull: Option<Pull>,
}

/// The state of a member's pull requests.
struct Pull {
    /// The encoded request for one batch.
    request: Vec<u8>,
    batch: u64,
    /// Number of messages that were requested and have not arrived.
    open: u64,
}

impl Members {
    /// Creates the JetStream consumer, and connects the members to the NATS server that leads this consumer.
    pub(super) async fn open(
        cluster: &Cluster,
        group: Group,
        read_from: ReadFrom,
        inbox: &str,
        reader: impl Fn() -> Reader,
    ) -> Result<Self> {
        let is_push = group.consumer == Consumer::Push;
        // A pull consumer needs a higher limit on unacknowledged messages. Each member requests its next batch of
        // `credit` messages early, so it can hold one and a half batches.
        let unacknowledged_max = u32::from(group.members) * u32::from(group.credit) * if is_push { 1 } else { 2 };
        let config = group_config(is_push.then_some(inbox), cluster.replicas(), unacknowledged_max);
        let (address, consumer) = cluster.consume(&config, read_from).await?;
        let mut members = Vec::with_capacity(group.members.into());
        for member in 0..group.members {
            let (opening, pull) = if is_push {
                (format!("SUB {inbox} {QUEUE} 0\r\n").into_bytes(), None)
            } else {
                let inbox = format!("{inbox}.{member}");
                let pull = Pull::new(&next_subject(&consumer), &inbox, group.credit);
                ([format!("SUB {inbox} 0\r\n").as_bytes(), &pull.request].concat(), Some(pull))
            };
            let (stream, _) = connect(address, &opening).await?;
            members.push(Member { stream, reader: reader(), outgoing: Vec::new(), pull });
        }
        Ok(Self(members))
    }

    /// Reads from each member that has received something.
    fn poll_receive(&mut self, cx: &mut Context<'_>, sink: &mut Sink) -> Poll<Result<()>> {
        let mut has_read = false;
        for member in &mut self.0 {
            if let Poll::Ready(read) = member.poll_receive(cx, sink) {
                read?;
                has_read = true;
            }
        }
        if has_read { Poll::Ready(Ok(())) } else { Poll::Pending }
    }
}

impl Receive for Members {
    async fn receive(&mut self, sink: &mut Sink) -> Result<()> {
        poll_fn(|cx| self.poll_receive(cx, sink)).await?;
        for member in self.0.iter_mut().filter(|member| !member.outgoing.is_empty()) {
            send(&mut member.stream, &member.outgoing).await.context("acknowledging")?;
            member.outgoing.clear();
        }
        Ok(())
    }
}

impl Member {
    fn poll_receive(&mut self, cx: &mut Context<'_>, sink: &mut Sink) -> Poll<Result<()>> {
        let mut taken = 0;
        let mut taker = (sink, &mut self.outgoing, &mut taken);
        let each = |(sink, outgoing, taken): &mut (&mut Sink, &mut Vec<u8>, &mut u64), message: Message<'_>| {
            sink.message(message.sid, message.payload);
            // Acknowledge the message: publish an empty message to its reply subject.
            for part in [b"PUB ", message.reply, b" 0\r\n\r\n"] {
                outgoing.extend_from_slice(part);
            }
            **taken += 1;
        };
        let read = self.reader.poll_read(&mut self.stream, cx, &mut taker, |(sink, ..)| sink.arrived(), each);
        read.map_ok(|event| {
            if event == Event::Ping {
                self.outgoing.extend_from_slice(b"PONG\r\n");
            }
            if let Some(pull) = &mut self.pull {
                pull.handle_messages(taken, &mut self.outgoing);
            }
        })
    }
}

impl Pull {
    fn new(subject: &str, inbox: &str, batch: u16) -> Self {
        // The request sets no expiry, so the server keeps it open until the whole batch is delivered.
        let question = format!("{{\"batch\":{batch}}}");
        let request = format!("PUB {subject} {inbox} {}\r\n{question}\r\n", question.len()).into_bytes();
        Self { request, batch: batch.into(), open: batch.into() }
    }

    /// Counts messages that have arrived. Requests the next batch when at most half a batch is still to arrive.
    fn handle_messages(&mut self, messages: u64, outgoing: &mut Vec<u8>) {
        self.open = self.open.saturating_sub(messages);
        if self.open <= self.batch / 2 {
            outgoing.extend_from_slice(&self.request);
            self.open += self.batch;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_batch_is_requested_when_half_has_arrived() {
        let (mut pull, mut outgoing) = (Pull::new("next", "inbox", 4), Vec::new());
        pull.handle_messages(1, &mut outgoing);
        assert!(outgoing.is_empty());
        pull.handle_messages(1, &mut outgoing);
        assert_eq!(outgoing, b"PUB next inbox 11\r\n{\"batch\":4}\r\n");
        assert_eq!(pull.open, 6);
    }
}
