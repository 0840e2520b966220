//! Opens connections to a nats-server, and sends single requests to its API.

use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result, ensure};
use broky_net::tls::Stream;
use broky_shell::connect::tls;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::contains;
use super::parse::Parser;
use crate::bench::wire::{expect_start, in_time};

/// Largest answer that this module reads: the server's greeting, or a response of the JetStream API.
const ANSWER_BYTES_MAX: usize = 64 << 10;
/// The first command on a connection. It turns headers off, so that the server sends the shorter `MSG` frames and does
/// not search messages for headers.
const CONNECT: &[u8] = b"CONNECT {\"verbose\":false,\"pedantic\":false,\"tls_required\":false,\"headers\":false,\
    \"lang\":\"rust\",\"name\":\"broky bench\",\"version\":\"1\",\"protocol\":1,\"echo\":true}\r\n";

/// The server's greeting to a new connection.
#[derive(Debug)]
pub(super) struct Greeting {
    pub(super) version: String,
    /// The server's name in responses of the JetStream API.
    pub(super) server_name: String,
    pub(super) has_jetstream: bool,
}

impl Greeting {
    fn parse(said: &str) -> Result<Self> {
        let info = said.strip_prefix("INFO ").and_then(|rest| rest.lines().next()).context("no greeting")?;
        let info: Value = serde_json::from_str(info).context("nats-server's greeting")?;
        let text = |field, default| info.get(field).and_then(Value::as_str).unwrap_or(default).to_owned();
        let has_jetstream = info.get("jetstream") == Some(&Value::Bool(true));
        Ok(Self { version: text("version", "of unknown version"), server_name: text("server_name", ""), has_jetstream })
    }
}

/// Connects, with the TLS settings of this process. Sends `CONNECT`, followed by the NATS commands in `more`. Waits
/// until the server has processed them all.
///
/// # Errors
/// When no server answers at the address, when it is not a nats-server, or when it rejects the connection.
pub(super) async fn connect(address: &str, more: &[u8]) -> Result<(Stream, Greeting)> {
    in_time(shake_hands(address, more)).await.with_context(|| format!("nats-server at {address}"))
}

async fn shake_hands(address: &str, more: &[u8]) -> Result<(Stream, Greeting)> {
    let mut socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let mut said = Vec::new();
    let mut stream = match tls() {
        None => Stream::Plain(socket),
        Some(tls) => {
            // The server sends its greeting before TLS begins.
            while !said.ends_with(b"\r\n") {
                read_more(&mut socket, &mut said).await?;
                expect_start(&said, b"INFO ")?;
            }
            tls.connect(address, socket).await.context("TLS")?
        }
    };
    send(&mut stream, &[CONNECT, more, b"PING\r\n"].concat()).await?;
    // Newer servers send a second `INFO` after the `PONG`. The next reader must not begin in the middle of that line.
    while !(contains(&said, b"\nPONG\r\n") && said.ends_with(b"\r\n")) {
        read_more(&mut stream, &mut said).await?;
        expect_start(&said, b"INFO ")?;
        ensure!(!contains(&said, b"\n-ERR"), "refuses: {}", String::from_utf8_lossy(&said));
    }
    Ok((stream, Greeting::parse(&String::from_utf8_lossy(&said))?))
}

/// A new reply subject. Subjects are global, so a client with a shared one would get the answers to other clients.
pub(super) fn inbox() -> String {
    static INBOXES: AtomicU64 = AtomicU64::new(0);
    format!("_INBOX.{}.{}", std::process::id(), INBOXES.fetch_add(1, Ordering::Relaxed))
}

/// Sends an API request over a new connection, and waits for the answer. The caller must limit the wait, because a
/// server that cannot answer sends nothing.
///
/// # Errors
/// The same errors as [`connect`]. Also when the answer is not JSON.
pub(super) async fn request(address: &str, subject: &str, question: &Value) -> Result<Value> {
    let body = if question.is_null() { String::new() } else { question.to_string() };
    let inbox = inbox();
    let (mut stream, _) = connect(address, format!("SUB {inbox} 0\r\n").as_bytes()).await?;
    let asked = format!("PUB {subject} {inbox} {}\r\n{body}\r\n", body.len());
    send(&mut stream, asked.as_bytes()).await?;
    let (mut said, mut answer) = (Vec::new(), None);
    while answer.is_none() {
        read_more(&mut stream, &mut said).await.with_context(|| format!("nats-server at {address}"))?;
        Parser::new(inbox.len()).parse(&said, |message| answer = Some(message.payload.to_vec()))?;
    }
    serde_json::from_slice(&answer.unwrap_or_default()).with_context(|| format!("the answer to {subject}"))
}

/// Writes all bytes, and leaves none in the TLS buffer.
pub(super) async fn send(stream: &mut Stream, bytes: &[u8]) -> std::io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

async fn read_more(stream: &mut (impl AsyncRead + Unpin), into: &mut Vec<u8>) -> Result<()> {
    ensure!(into.len() < ANSWER_BYTES_MAX, "does not answer as one");
    let mut chunk = [0; 4096];
    let count = stream.read(&mut chunk).await?;
    into.extend(chunk.iter().take(count));
    ensure!(count > 0, "hung up: {}", String::from_utf8_lossy(into));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_greeting_names_the_server_and_its_version() {
        let said = "INFO {\"server_name\":\"n1\",\"version\":\"2.9.10\"} \r\nPONG\r\n";
        let greeting = Greeting::parse(said).unwrap();
        assert_eq!([greeting.server_name, greeting.version], ["n1", "2.9.10"]);
        assert!(Greeting::parse("HTTP/1.1 400 Bad Request\r\n").is_err());
    }
}
