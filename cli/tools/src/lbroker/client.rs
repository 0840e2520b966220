//! A client of the lbroker protocol, for Rust programs.

use std::sync::Arc;

use bytes::{Buf as _, BytesMut};
use rmpv::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::Mutex;

use super::msgpack::Partial;

/// A received message.
#[derive(Clone, PartialEq, Debug)]
pub struct Message {
    /// The topic.
    pub topic: String,
    /// The value.
    pub value: Value,
}

/// A connection to a server of the lbroker protocol.
///
/// The protocol has no replies. So each method of [`Sender`] returns as soon as the socket has accepted the bytes. The
/// client cannot know whether the server has carried out the command.
///
/// ```no_run
/// # async fn example() -> std::io::Result<()> {
/// use broky_cli::lbroker::Client;
///
/// let mut client = Client::connect("127.0.0.1:36912").await?;
/// client.sender().subscribe("weather/*").await?;
/// client.sender().publish("weather/oslo", 7.into()).await?;
/// while let Some(message) = client.recv().await {
///     println!("{} {}", message.topic, message.value);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Client {
    address: String,
    sender: Sender,
    reader: OwnedReadHalf,
    buffer: BytesMut,
    partial: Partial,
}

/// Sends commands. Clones use the same connection, also after [`Client::reconnect`].
#[derive(Clone, Debug)]
pub struct Sender(Arc<Mutex<Output>>);

#[derive(Debug)]
struct Output {
    writer: OwnedWriteHalf,
    /// The subscriptions to open again after a reconnect.
    patterns: Vec<String>,
}

impl Client {
    /// Connects to a server: `host:port`.
    ///
    /// # Errors
    /// When the server cannot be reached.
    pub async fn connect(address: impl Into<String>) -> std::io::Result<Self> {
        let address = address.into();
        let (reader, writer) = open(&address).await?;
        let sender = Sender(Arc::new(Mutex::new(Output { writer, patterns: Vec::new() })));
        Ok(Self { address, sender, reader, buffer: BytesMut::new(), partial: Partial::default() })
    }

    /// The sending part. Clone it to send from several tasks.
    #[must_use]
    pub fn sender(&self) -> &Sender {
        &self.sender
    }

    /// Waits for the next message. `None` when the connection has ended, or when the server sends data that is not a
    /// message. This method is cancel safe.
    pub async fn recv(&mut self) -> Option<Message> {
        loop {
            if self.partial.advance(&self.buffer).ok()?.is_none() {
                self.partial = Partial::default();
                return self.take_message();
            }
            if self.reader.read_buf(&mut self.buffer).await.ok()? == 0 {
                return None;
            }
        }
    }

    /// Reconnects, and restores the subscriptions. The client misses messages that were published while it was
    /// disconnected.
    ///
    /// # Errors
    /// When the server cannot be reached. The client can try again.
    pub async fn reconnect(&mut self) -> std::io::Result<()> {
        let (reader, writer) = open(&self.address).await?;
        (self.reader, self.buffer, self.partial) = (reader, BytesMut::new(), Partial::default());
        let mut output = self.sender.0.lock().await;
        output.writer = writer;
        for pattern in output.patterns.clone() {
            output.send("Subscribe", pattern.into()).await?;
        }
        Ok(())
    }

    fn take_message(&mut self) -> Option<Message> {
        let mut rest = &self.buffer[..];
        let frame = rmpv::decode::read_value(&mut rest).ok()?;
        let len = self.buffer.len() - rest.len();
        self.buffer.advance(len);
        let Value::Array(fields) = frame else { return None };
        let [topic, value] = <[Value; 2]>::try_from(fields).ok()?;
        Some(Message { topic: topic.as_str()?.to_owned(), value })
    }
}

impl Sender {
    /// Publishes a message.
    ///
    /// # Errors
    /// When the connection has ended.
    pub async fn publish(&self, topic: &str, value: Value) -> std::io::Result<()> {
        let message = Value::Array(vec![topic.into(), value]);
        self.0.lock().await.send("Publish", message).await
    }

    /// Subscribes to all topics that match the pattern. `?` matches one character, and `*` matches one or more.
    ///
    /// # Errors
    /// When the connection has ended.
    pub async fn subscribe(&self, pattern: &str) -> std::io::Result<()> {
        let mut output = self.0.lock().await;
        output.patterns.push(pattern.to_owned());
        output.send("Subscribe", pattern.into()).await
    }

    /// Undoes one subscription with this pattern.
    ///
    /// # Errors
    /// When the connection has ended.
    pub async fn unsubscribe(&self, pattern: &str) -> std::io::Result<()> {
        let mut output = self.0.lock().await;
        if let Some(at) = output.patterns.iter().position(|known| known == pattern) {
            output.patterns.remove(at);
        }
        output.send("Unsubscribe", pattern.into()).await
    }
}

impl Output {
    async fn send(&mut self, name: &str, argument: Value) -> std::io::Result<()> {
        let command = Value::Map(vec![(name.into(), Value::Array(vec![argument]))]);
        let mut bytes = Vec::new();
        rmpv::encode::write_value(&mut bytes, &command)?;
        self.writer.write_all(&bytes).await
    }
}

async fn open(address: &str) -> std::io::Result<(OwnedReadHalf, OwnedWriteHalf)> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream.into_split())
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// The client library can publish, subscribe, unsubscribe, receive and reconnect.
    /// `recv` reports the end of the connection.
    #[tokio::test]
    async fn client_sends_receives_and_reconnects() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = Client::connect(listener.local_addr().unwrap().to_string()).await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        let sender = client.sender().clone();
        sender.subscribe("a").await.unwrap();
        sender.subscribe("b").await.unwrap();
        sender.unsubscribe("b").await.unwrap();
        sender.publish("t", true.into()).await.unwrap();
        let expected = b"\x81\xa9Subscribe\x91\xa1a\x81\xa9Subscribe\x91\xa1b\x81\xabUnsubscribe\x91\xa1b\x81\xa7Publish\x91\x92\xa1t\xc3";
        let mut sent = vec![0; expected.len()];
        server.read_exact(&mut sent).await.unwrap();
        assert_eq!(sent, expected);

        server.write_all(b"\x92\xa1t\xc3\x92\xa1u").await.unwrap();
        assert_eq!(client.recv().await, Some(Message { topic: "t".to_owned(), value: true.into() }));
        server.write_all(b"\x07").await.unwrap();
        assert_eq!(client.recv().await, Some(Message { topic: "u".to_owned(), value: 7.into() }));
        drop(server);
        assert_eq!(client.recv().await, None);

        client.reconnect().await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        sender.publish("t", true.into()).await.unwrap();
        let expected = b"\x81\xa9Subscribe\x91\xa1a\x81\xa7Publish\x91\x92\xa1t\xc3";
        let mut sent = vec![0; expected.len()];
        server.read_exact(&mut sent).await.unwrap();
        assert_eq!(sent, expected);
    }
}
