//! A low-level HTTP/1.1 client: it sends any bytes and parses the response.

use std::net::SocketAddr;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use crate::wait::in_time;

/// An HTTP response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Answer {
    /// The status code, such as 200.
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    /// The body.
    pub body: String,
}

impl Answer {
    /// The JSON documents of the body.
    ///
    /// # Panics
    /// When the body is not JSON.
    #[must_use]
    pub fn documents(&self) -> Vec<Value> {
        let documents = serde_json::Deserializer::from_str(&self.body).into_iter().collect::<Result<_, _>>();
        documents.unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// The first JSON document of the body.
    #[must_use]
    pub fn json(&self) -> Value {
        self.documents().into_iter().next().unwrap_or_default()
    }
}

/// A stream of server-sent events, read as a browser does.
#[derive(Debug)]
pub struct EventStream {
    lines: BufReader<TcpStream>,
    /// The id that a browser would send when it reconnects.
    pub last_id: String,
}

impl EventStream {
    /// Requests events. `headers` are whole lines. The error is an answer whose status is not 200.
    ///
    /// # Errors
    /// The node has refused the request.
    ///
    /// # Panics
    /// When the response is not HTTP.
    pub async fn open(address: SocketAddr, target: &str, headers: &str) -> Result<Self, Answer> {
        Self::request(address, &format!("GET {target}"), headers).await
    }

    /// Like [`EventStream::open`], but `start` has the method and the target.
    ///
    /// # Errors
    /// The node has refused the request.
    ///
    /// # Panics
    /// When the response is not HTTP.
    pub async fn request(address: SocketAddr, start: &str, headers: &str) -> Result<Self, Answer> {
        let mut lines = BufReader::new(TcpStream::connect(address).await.unwrap());
        let request = format!("{start} HTTP/1.0\r\naccept: text/event-stream\r\n{headers}\r\n");
        lines.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        while !answer.ends_with("\r\n\r\n") {
            assert!(in_time("the head", lines.read_line(&mut answer)).await.unwrap() > 0, "not HTTP: {answer:?}");
        }
        if parse(&answer).status == 200 {
            return Ok(Self { lines, last_id: String::new() });
        }
        in_time("the body", lines.read_to_string(&mut answer)).await.unwrap();
        Err(parse(&answer))
    }

    /// The data of the next event. `None` at the end of the stream.
    ///
    /// # Panics
    /// When the data is not JSON, or no event comes in time.
    pub async fn next(&mut self) -> Option<Value> {
        let (mut id, mut data) = (None, String::new());
        loop {
            let mut line = String::new();
            in_time("an event", self.lines.read_line(&mut line)).await.ok()?;
            let line = line.strip_suffix('\n')?;
            // Unoptimized, one search for both characters takes most of the time of a test with large events.
            assert!(!line.contains('\r') && !line.contains('\0'), "a browser would read this differently: {line:?}");
            match line.split_once(": ") {
                Some(("id", value)) => id = Some(value.to_owned()),
                Some(("data", value)) => data.push_str(value),
                None if line.is_empty() && !data.is_empty() => break,
                Some(_) | None => {}
            }
        }
        if let Some(id) = id {
            self.last_id = id;
        }
        Some(serde_json::from_str(&data).unwrap())
    }

    /// The next event that carries more than an id.
    ///
    /// # Panics
    /// At the end of the stream.
    pub async fn next_news(&mut self) -> Value {
        loop {
            let event = self.next().await.unwrap();
            if event.get("type").is_some_and(|kind| kind != "position") {
                return event;
            }
        }
    }
}

/// Sends a request of HTTP/1.0, whose answer has no chunks. `line` has the method and the target, and `headers` are whole
/// lines.
pub async fn call(address: SocketAddr, line: &str, headers: &str, body: impl AsRef<[u8]>) -> Answer {
    let head = format!("{line} HTTP/1.0\r\n{headers}content-length: {}\r\n\r\n", body.as_ref().len());
    send(address, &[head.as_bytes(), body.as_ref()].concat()).await
}

/// Sends a GET request and reads until the server closes the connection.
///
/// # Panics
/// When the response is not HTTP.
pub async fn get(address: SocketAddr, path: &str) -> Answer {
    send(address, format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n").as_bytes()).await
}

/// Sends raw bytes and reads until the server closes the connection.
///
/// # Panics
/// When the response is not HTTP.
pub async fn send(address: SocketAddr, bytes: &[u8]) -> Answer {
    parse(&String::from_utf8(exchange(address, bytes).await).unwrap())
}

fn parse(answer: &str) -> Answer {
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_else(|| panic!("not HTTP: {answer:?}"));
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    let status = status.unwrap_or_else(|| panic!("no status in {head:?}"));
    Answer { status, head: head.to_owned(), body: body.to_owned() }
}

/// Sends raw bytes and returns everything that the server sends until it closes or resets the connection.
///
/// # Panics
/// When the server does not close the connection in time.
pub async fn exchange(address: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).await.unwrap();
    // The server may reply and close the connection before it has read all bytes, so ignore errors.
    let _ = stream.write_all(bytes).await;
    let mut answer = Vec::new();
    let _ = in_time("the server closes", stream.read_to_end(&mut answer)).await;
    answer
}
