//! Measures Valkey over its protocol RESP2, without a client library.
//!
//! - **Pub/sub**: `PUBLISH`, and `SUBSCRIBE` or `PSUBSCRIBE`. The keys are the channels.
//! - **Stream**: `XADD`, and a blocking `XREAD`. All keys share one stream, because `XREAD` has no patterns. The run
//!   deletes its stream at the end.
//!
//! Valkey answers each command. A publisher counts the answers, and waits for them only at the end of the run.

use std::convert::Infallible;
use std::ops::Range;

use anyhow::{Context as _, Result, ensure};
use bytes::{Buf as _, BytesMut};
use futures_util::FutureExt as _;

use super::plan::{Broker, Plan};
use super::run::{Outgoing, Sink};
use super::subject::Subject;
use super::target::{Publish, Receive, Target};
use super::wire::{Wire, in_time, unexpected};

/// The stream keeps about this many messages: more than the default window.
const STREAM_MESSAGES: &[u8] = b"2000000";

/// Opens Valkey publishers and subscribers for one worker thread of the benchmark.
pub(crate) struct Valkey {
    plan: Plan,
    /// The name of the stream. `None` for pub/sub.
    stream: Option<Vec<u8>>,
}

impl Valkey {
    async fn connect(&self) -> Result<Connection> {
        let address = self.plan.address();
        let wire =
            Wire::open(address, b"PING\r\n", b"+PONG\r\n").await.with_context(|| format!("Valkey at {address}"))?;
        Ok(Connection { wire, output: Vec::new(), strings: Vec::new() })
    }
}

impl Target for Valkey {
    type Publisher = Publisher;
    type Subscriber = Subscriber;
    type Members = Infallible;
    type Requester = Infallible;
    type Responder = Infallible;

    fn new(plan: Plan) -> Self {
        let stream =
            (plan.broker == Broker::ValkeyStream).then(|| format!("broky-bench-{}", std::process::id()).into());
        Self { plan, stream }
    }

    async fn publisher(&self) -> Result<Publisher> {
        Ok(Publisher {
            connection: self.connect().await?,
            stream: self.stream.clone(),
            subject: Subject::new(&self.plan),
            payload: vec![b'.'; self.plan.size],
            unanswered: 0,
        })
    }

    async fn subscribers(&self, count: usize) -> Result<Vec<Subscriber>> {
        ensure!(count == 1, "subscribers of Valkey cannot share a connection");
        let mut connection = self.connect().await?;
        if self.stream.is_none() {
            let verb = if self.plan.keys == 1 { "SUBSCRIBE" } else { "PSUBSCRIBE" };
            in_time(connection.ask(&[verb.as_bytes(), Subject::pattern(&self.plan).as_bytes()])).await?;
        }
        Ok(vec![Subscriber { connection, stream: self.stream.clone(), last_id: b"0".into() }])
    }

    async fn describe(&self) -> Result<String> {
        let answer = in_time(self.connect().await?.ask(&[b"INFO", b"server"])).await?;
        let info = String::from_utf8_lossy(&answer);
        let version = info.lines().find_map(|line| line.strip_prefix("valkey_version:"));
        let kind = if self.stream.is_some() { "stream" } else { "pub/sub" };
        Ok(format!("Valkey {}, {kind}", version.unwrap_or("of unknown version")))
    }

    async fn clean_up(&self) {
        let Some(stream) = &self.stream else { return };
        // A failure does not change the result.
        let _ = in_time(async { self.connect().await?.ask(&[b"DEL", stream]).await }).await;
    }
}

pub(crate) struct Publisher {
    connection: Connection,
    stream: Option<Vec<u8>>,
    subject: Subject,
    payload: Vec<u8>,
    unanswered: u64,
}

impl Publish for Publisher {
    async fn publish(&mut self, outgoing: &mut Outgoing<'_>) -> Result<()> {
        self.unanswered += outgoing.remaining;
        while let Some(stamp) = outgoing.take() {
            stamp.write_to(&mut self.payload);
            let key = self.subject.of(stamp.key);
            match &self.stream {
                None => self.connection.queue(&[b"PUBLISH", key, &self.payload]),
                Some(stream) => self.connection.queue(&[
                    b"XADD",
                    stream,
                    b"MAXLEN",
                    b"~",
                    STREAM_MESSAGES,
                    b"*",
                    key,
                    &self.payload,
                ]),
            }
        }
        self.connection.flush().await?;
        while let Some(answer) = self.connection.next().now_or_never() {
            answer?;
            self.unanswered = self.unanswered.checked_sub(1).context("more answers than messages")?;
        }
        Ok(())
    }

    async fn finish(&mut self) -> Result<()> {
        for _ in 0..self.unanswered {
            self.connection.next().await?;
        }
        Ok(())
    }
}

pub(crate) struct Subscriber {
    connection: Connection,
    stream: Option<Vec<u8>>,
    /// The id of the last entry that this subscriber has read from the stream.
    last_id: Vec<u8>,
}

impl Receive for Subscriber {
    async fn receive(&mut self, sink: &mut Sink) -> Result<()> {
        let Some(stream) = &self.stream else {
            let Connection { wire, strings, .. } = &mut self.connection;
            wire.read().await?;
            sink.arrived();
            while let Some(length) = parse(&wire.input, strings)? {
                sink.message(0, string(&wire.input, strings.last())?);
                wire.input.advance(length);
            }
            return Ok(());
        };
        let answer = self
            .connection
            .ask(&[b"XREAD", b"COUNT", b"2048", b"BLOCK", b"0", b"STREAMS", stream, &self.last_id])
            .await?;
        sink.arrived();
        // The name of the stream comes first. Then each entry has an id, a key and a payload.
        for entry in self.connection.strings.get(1..).ok_or_else(|| unexpected(&answer))?.chunks(3) {
            string(&answer, entry.first())?.clone_into(&mut self.last_id);
            sink.message(0, string(&answer, entry.get(2))?);
        }
        Ok(())
    }
}

struct Connection {
    wire: Wire,
    output: Vec<u8>,
    /// The positions of the strings in the last answer.
    strings: Vec<Range<usize>>,
}

impl Connection {
    async fn ask(&mut self, command: &[&[u8]]) -> Result<BytesMut> {
        self.queue(command);
        self.flush().await?;
        self.next().await
    }

    fn queue(&mut self, command: &[&[u8]]) {
        use std::io::Write as _;
        // Writing to a vector cannot fail.
        let _ = write!(self.output, "*{}\r\n", command.len());
        for word in command {
            let _ = write!(self.output, "${}\r\n", word.len());
            self.output.extend_from_slice(word);
            self.output.extend_from_slice(b"\r\n");
        }
    }

    async fn flush(&mut self) -> Result<()> {
        self.wire.send(&self.output).await?;
        self.output.clear();
        Ok(())
    }

    /// Waits for the next answer. Cancelling the call loses no bytes.
    async fn next(&mut self) -> Result<BytesMut> {
        loop {
            if let Some(length) = parse(&self.wire.input, &mut self.strings)? {
                return Ok(self.wire.input.split_to(length));
            }
            self.wire.read().await?;
        }
    }
}

/// Returns the length of the first answer, or `None` when it is incomplete. Lists its strings, also the nested ones.
fn parse(bytes: &[u8], strings: &mut Vec<Range<usize>>) -> Result<Option<usize>> {
    strings.clear();
    let mut at = 0_usize;
    let mut missing = 1_usize;
    while missing > 0 {
        let Some(line) = bytes.get(at..).and_then(|rest| rest.get(..=memchr::memchr(b'\n', rest)?)) else {
            return Ok(None);
        };
        let number = |digits| {
            std::str::from_utf8(digits).ok().and_then(|text| text.parse().ok()).ok_or_else(|| unexpected(line))
        };
        at += line.len();
        missing -= 1;
        match line.trim_ascii_end() {
            [b'+' | b':', ..] => {}
            [b'*', digits @ ..] => missing = missing.saturating_add(number(digits)?),
            [b'$', digits @ ..] => {
                let end = at.saturating_add(number(digits)?);
                strings.push(at..end);
                at = end.saturating_add(2);
            }
            _ => return Err(unexpected(line)),
        }
    }
    Ok((at <= bytes.len()).then_some(at))
}

fn string<'a>(answer: &'a [u8], position: Option<&Range<usize>>) -> Result<&'a [u8]> {
    position.and_then(|position| answer.get(position.clone())).ok_or_else(|| unexpected(answer))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answer_is_complete_only_with_its_last_byte() {
        let answer = b"*2\r\n:1\r\n*2\r\n$1\r\nb\r\n$3\r\na\r\n\r\n";
        let mut strings = Vec::new();
        for length in 0..answer.len() {
            assert_eq!(parse(answer.split_at(length).0, &mut strings).unwrap(), None);
        }
        assert_eq!(parse(answer, &mut strings).unwrap(), Some(answer.len()));
        assert_eq!(string(answer, strings.last()).unwrap(), b"a\r\n");
    }

    #[test]
    fn error_of_the_server_is_quoted() {
        assert!(parse(b"-OOM no memory\r\n", &mut Vec::new()).unwrap_err().to_string().contains("OOM no memory"));
    }
}
