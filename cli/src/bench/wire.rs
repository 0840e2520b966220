//! A plain TCP connection for Valkey, MQTT and the copier, and the checks of every handshake with another broker.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use broky_shell::connect::tls;
use broky_shell::printable::printable;
use bytes::BytesMut;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// The same as the connect timeout of broky's client.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// The room for one read begins small, for thousands of clients. It doubles whenever a read fills it.
const READ_BYTES_MIN: usize = 1 << 10;
const READ_BYTES_MAX: usize = 256 << 10;
/// Limit of the buffered bytes of one connection. A window of 16 of the largest messages fits.
pub(super) const BUFFER_BYTES_MAX: usize = 17 * (64 << 20);
/// An error quotes this many bytes of an unexpected answer.
const QUOTE_BYTES: usize = 60;

/// A connection with its unprocessed input.
pub(super) struct Wire {
    socket: TcpStream,
    pub(super) input: BytesMut,
    read_bytes: usize,
}

impl Wire {
    pub(super) fn new(socket: TcpStream) -> Result<Self> {
        socket.set_nodelay(true)?;
        Ok(Self { socket, input: BytesMut::new(), read_bytes: READ_BYTES_MIN })
    }

    /// Connects, sends `hello`, and waits for exactly this answer.
    pub(super) async fn open(address: &str, hello: &[u8], answer: &[u8]) -> Result<Self> {
        ensure!(tls().is_none(), "the benchmark has TLS only for broky and NATS");
        in_time(async {
            let mut wire = Self::new(TcpStream::connect(address).await?)?;
            wire.send(hello).await?;
            wire.expect(answer).await?;
            Ok(wire)
        })
        .await
    }

    pub(super) async fn send(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(self.socket.write_all(bytes).await?)
    }

    /// Waits for more input. Cancelling the call loses no bytes.
    pub(super) async fn read(&mut self) -> Result<()> {
        ensure!(self.input.len() < BUFFER_BYTES_MAX, "the peer sends a message without an end");
        self.input.reserve(self.read_bytes);
        let count = self.socket.read_buf(&mut self.input).await?;
        ensure!(count > 0, "the peer hung up");
        self.read_bytes = (2 * count).clamp(self.read_bytes, READ_BYTES_MAX);
        Ok(())
    }

    /// Waits for these bytes, and removes them from the input.
    pub(super) async fn expect(&mut self, start: &[u8]) -> Result<()> {
        while !self.input.starts_with(start) {
            self.read().await?;
            expect_start(&self.input, start)?;
        }
        let _ = self.input.split_to(start.len());
        Ok(())
    }
}

/// Limits the time of a handshake, or of a single question.
pub(super) async fn in_time<T>(exchange: impl Future<Output = Result<T>>) -> Result<T> {
    let outcome = tokio::time::timeout(ANSWER_TIMEOUT, exchange).await;
    outcome.map_err(|_| anyhow!("no answer within {} s", ANSWER_TIMEOUT.as_secs()))?
}

/// Fails as soon as the peer's first bytes differ from `start`.
pub(super) fn expect_start(said: &[u8], start: &[u8]) -> Result<()> {
    if said.starts_with(start) || start.starts_with(said) { Ok(()) } else { Err(unexpected(said)) }
}

pub(super) fn unexpected(said: &[u8]) -> anyhow::Error {
    let quote = printable(said.get(..QUOTE_BYTES).unwrap_or(said));
    anyhow!("the peer speaks another protocol, or refuses: it says \"{quote}\"")
}
