//! Serves one client: reads its commands, and writes the messages of its subscriptions.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::rc::Rc;

use broky_client::PushError;
use bytes::{Buf as _, BytesMut};
use tokio::net::TcpStream;

use super::backlog::Published;
use super::command::{Command, Decoder};
use super::fault::Fault;
use super::gateway::Gateway;
use super::interests::ConnectionId;
use super::queue::Chunk;

/// Number of bytes to read at once.
const READ_BYTES: usize = 64 << 10;
/// Maximum number of buffers in one vectored write.
const SLICES: usize = 64;

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
enum End {
    /// The client closed the connection, or the network failed.
    #[error("the client has left")]
    Left,
    #[error("its input ends in the middle of a command")]
    Truncated,
    #[error(transparent)]
    Fault(#[from] Fault),
    #[error("the cluster cannot store this message: {0}")]
    Push(#[from] PushError),
}

impl From<io::Error> for End {
    fn from(_: io::Error) -> Self {
        Self::Left
    }
}

/// The connection of a client. Dropping this value removes its subscriptions.
pub(super) struct Connection {
    gateway: Rc<Gateway>,
    id: ConnectionId,
    peer: SocketAddr,
}

impl Connection {
    pub(super) fn new(gateway: &Rc<Gateway>, peer: SocketAddr) -> Self {
        let id = gateway.hub.borrow_mut().connect(peer);
        Self { gateway: Rc::clone(gateway), id, peer }
    }

    /// Serves the client until it leaves or breaks the protocol. The protocol has no error replies, so the reason goes
    /// to the log.
    pub(super) async fn serve(self, stream: TcpStream) {
        let end = tokio::select! {
            end = read(&self, &stream) => end,
            end = write(&self, &stream) => end,
        };
        match end {
            Ok(()) | Err(End::Left) => {}
            Err(end) => broky_shell::say!("broky: closed the connection of {}: {end}", self.peer),
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.gateway.hub.borrow_mut().disconnect(self.id);
    }
}

/// Carries out the client's commands.
async fn read(connection: &Connection, stream: &TcpStream) -> Result<(), End> {
    let Connection { gateway, id, .. } = connection;
    let mut decoder = Decoder::new(gateway.command_bytes_max);
    // The loop frees this buffer whenever it is empty, so that idle connections take little memory.
    let mut buffer = BytesMut::new();
    let mut last = None;
    loop {
        stream.readable().await?;
        buffer.reserve(READ_BYTES);
        match stream.try_read_buf(&mut buffer) {
            Ok(0) if buffer.is_empty() => return Ok(()),
            Ok(0) => return Err(End::Truncated),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                if buffer.is_empty() {
                    buffer = BytesMut::new();
                }
                continue;
            }
            Err(error) => return Err(error.into()),
        }
        let mut rest = &buffer[..];
        while let Some((command, len)) = decoder.next(rest)? {
            gateway.hub.borrow_mut().counters.commands += 1;
            match command {
                Command::Publish { topic, value } => last = Some(gateway.publish(topic, &value).await?),
                Command::Subscribe { pattern } => {
                    wait_for(gateway, &mut last).await;
                    gateway.hub.borrow_mut().subscribe(*id, pattern)?;
                }
                Command::Unsubscribe { pattern } => {
                    wait_for(gateway, &mut last).await;
                    gateway.hub.borrow_mut().unsubscribe(*id, pattern);
                }
            }
            rest = rest.get(len..).unwrap_or_default();
        }
        let read = buffer.len() - rest.len();
        if read == buffer.len() { buffer = BytesMut::new() } else { buffer.advance(read) }
    }
}

/// Waits until the gateway has received this client's last published message back from the cluster. Only then does the
/// gateway choose the message's receivers. Without the wait, a later `Subscribe` or `Unsubscribe` could overtake the
/// message, and change whether this client receives it.
async fn wait_for(gateway: &Gateway, last: &mut Option<Published>) {
    if let Some(last) = last.take() {
        gateway.backlog.wait_for(last).await;
    }
}

/// Writes the waiting messages.
async fn write(connection: &Connection, stream: &TcpStream) -> Result<(), End> {
    let Connection { gateway, id, .. } = connection;
    let mut chunks = VecDeque::new();
    loop {
        poll_fn(|cx| gateway.hub.borrow_mut().poll_take(*id, &mut chunks, cx)).await;
        let messages: u64 = chunks.iter().map(|chunk: &Chunk| chunk.messages).sum();
        while !chunks.is_empty() {
            stream.writable().await?;
            let mut slices = [IoSlice::new(&[]); SLICES];
            for (slice, chunk) in slices.iter_mut().zip(&chunks) {
                *slice = IoSlice::new(&chunk.bytes);
            }
            match stream.try_write_vectored(&slices) {
                Ok(written) => remove_written(&mut chunks, written),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error.into()),
            }
        }
        gateway.hub.borrow_mut().counters.sent += messages;
    }
}

fn remove_written(chunks: &mut VecDeque<Chunk>, mut written: usize) {
    while let Some(chunk) = chunks.front_mut() {
        if written < chunk.bytes.len() {
            chunk.bytes.advance(written);
            return;
        }
        written -= chunk.bytes.len();
        chunks.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use super::super::queue::Memory;
    use super::*;

    #[test]
    fn partly_written_chunk_continues_at_its_next_byte() {
        let chunk = |text: &str| Chunk::new(text.as_bytes().to_vec(), 1, &Memory::default());
        let mut chunks = VecDeque::from([chunk("abc"), chunk("def"), chunk("ghi")]);
        let rest = |chunks: &VecDeque<Chunk>| chunks.iter().flat_map(|chunk| chunk.bytes.to_vec()).collect::<Vec<_>>();
        remove_written(&mut chunks, 4);
        assert_eq!(rest(&chunks), b"efghi");
        remove_written(&mut chunks, 0);
        remove_written(&mut chunks, 2);
        assert_eq!((rest(&chunks), chunks.len()), (b"ghi".to_vec(), 1));
        remove_written(&mut chunks, 3);
        assert!(chunks.is_empty());
    }
}
