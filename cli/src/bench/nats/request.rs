//! Requests and their responder in NATS core. Each requester keeps one reply subject, which the server's cache favours.

use std::future::poll_fn;
use std::io::Write as _;

use anyhow::Result;
use broky_net::tls::Stream;

use super::connection::{connect, inbox, send};
use super::frame::{Frame, subject_len};
use super::parse::{Event, Message, Parser};
use super::reader::{Buffer, Reader};
use crate::bench::plan::Plan;
use crate::bench::run::{Outgoing, Replies, Sink};
use crate::bench::subject::Subject;
use crate::bench::target::{Publish, Receive};

pub(crate) struct Requester {
    stream: Stream,
    reader: Reader,
    frame: Frame,
    output: Vec<u8>,
    replies: Replies,
}

impl Requester {
    pub(super) async fn open(plan: &Plan, buffer: Buffer, replies: Replies) -> Result<Self> {
        let inbox = inbox();
        let (stream, _) = connect(plan.address(), format!("SUB {inbox} 0\r\n").as_bytes()).await?;
        let reader = Reader::new(Parser::new(inbox.len()), buffer);
        Ok(Self { stream, reader, frame: Frame::new(plan.size, plan.keys, Some(&inbox)), output: Vec::new(), replies })
    }
}

impl Publish for Requester {
    async fn publish(&mut self, outgoing: &mut Outgoing<'_>) -> Result<()> {
        let each = |has_reply: &mut bool, reply: Message<'_>| {
            self.replies.borrow_mut().reply(reply.payload);
            *has_reply = true;
        };
        while let Some(stamp) = outgoing.take() {
            self.output.clear();
            self.frame.append(stamp, &mut self.output);
            send(&mut self.stream, &self.output).await?;
            let mut has_reply = false;
            while !has_reply {
                let event = poll_fn(|cx| self.reader.poll_read(&mut self.stream, cx, &mut has_reply, |_| (), each));
                if event.await? == Event::Ping {
                    send(&mut self.stream, b"PONG\r\n").await?;
                }
            }
        }
        Ok(())
    }
}

pub(crate) struct Responder {
    stream: Stream,
    reader: Reader,
    output: Vec<u8>,
}

impl Responder {
    pub(super) async fn open(plan: &Plan, buffer: Buffer) -> Result<Self> {
        let subscription = format!("SUB {} 0\r\n", Subject::pattern(plan));
        let (stream, _) = connect(plan.address(), subscription.as_bytes()).await?;
        let reader = Reader::new(Parser::new(subject_len(plan.keys)).with_reply(), buffer);
        Ok(Self { stream, reader, output: Vec::new() })
    }
}

impl Receive for Responder {
    async fn receive(&mut self, _: &mut Sink) -> Result<()> {
        self.output.clear();
        let event = poll_fn(|cx| self.reader.poll_read(&mut self.stream, cx, &mut self.output, |_| (), append_reply));
        if event.await? == Event::Ping {
            self.output.extend_from_slice(b"PONG\r\n");
        }
        Ok(send(&mut self.stream, &self.output).await?)
    }
}

fn append_reply(output: &mut Vec<u8>, request: Message<'_>) {
    output.extend_from_slice(b"PUB ");
    output.extend_from_slice(request.reply);
    // Writing to a vector cannot fail.
    let _ = write!(output, " {}\r\n", request.payload.len());
    output.extend_from_slice(request.payload);
    output.extend_from_slice(b"\r\n");
}
