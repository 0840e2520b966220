//! Sends HTTP requests to the admin port of a node.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use broky_tls::{ClientTls, explain_certificate, is_without_tls};

use crate::connect::{tls, token};

/// Timeout of a request. The slowest requests are decisions such as a drain, because a majority of the nodes must
/// agree.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of an answer. No node sends a larger answer.
const ANSWER_BYTES_MAX: u64 = 16 << 20;
const NO_ADMIN: &str = "this is not the admin port of a node";

/// The answer of a node.
pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) body: String,
}

/// Sends a GET request, and returns the body. Any status but 200 is an error.
pub(crate) fn get(address: &str, path: &str) -> anyhow::Result<String> {
    get_within(address, path, TIMEOUT)
}

/// Does the same as [`get`], with another timeout.
pub(crate) fn get_within(address: &str, path: &str, timeout: Duration) -> anyhow::Result<String> {
    let answer = ask(address, "GET", path, timeout)?;
    anyhow::ensure!(answer.status == 200, "{}: status {}: {}", no_answer(address), answer.status, answer.body.trim());
    Ok(answer.body)
}

/// Sends a GET request, and returns the answer with any status.
pub(crate) fn probe(address: &str, path: &str) -> anyhow::Result<Answer> {
    ask(address, "GET", path, TIMEOUT)
}

/// Sends a POST request, which asks the cluster for a decision.
pub(crate) fn post(address: &str, path: &str) -> anyhow::Result<Answer> {
    ask(address, "POST", path, TIMEOUT)
}

/// Sends one HTTP/1.0 request and reads the answer. The body ends when the node closes the connection.
///
/// An admin port on a loopback address uses no TLS. So when a loopback address answers without TLS, this function
/// retries in plain text.
fn ask(address: &str, method: &str, path: &str, timeout: Duration) -> anyhow::Result<Answer> {
    let answer = match exchange(address, tls(), method, path, timeout) {
        Err(error) if tls().is_some() && error.downcast_ref().is_some_and(is_without_tls) && is_local(address) => {
            exchange(address, None, method, path, timeout)
        }
        outcome => outcome,
    };
    answer.with_context(|| no_answer(address))
}

/// The beginning of the error text for every failed request.
pub(crate) fn no_answer(address: &str) -> String {
    format!("no node answers on {address}")
}

fn is_local(address: &str) -> bool {
    address.to_socket_addrs().is_ok_and(|mut all| all.all(|address| address.ip().is_loopback()))
}

fn exchange(
    address: &str,
    tls: Option<&ClientTls>,
    method: &str,
    path: &str,
    timeout: Duration,
) -> anyhow::Result<Answer> {
    let socket = connect(address, timeout)?;
    socket.set_read_timeout(Some(timeout))?;
    socket.set_write_timeout(Some(timeout))?;
    let mut stream: Box<dyn Stream> = match tls {
        Some(tls) => Box::new(tls.connect_blocking(address, socket)?),
        None => Box::new(socket),
    };
    let authorization = token().map(|token| format!("authorization: Bearer {token}\r\n")).unwrap_or_default();
    write!(stream, "{method} {path} HTTP/1.0\r\nhost: {address}\r\n{authorization}content-length: 0\r\n\r\n")?;
    stream.flush()?;
    let mut answer = String::new();
    let failure = if tls.is_some() { "the TLS connection failed" } else { NO_ADMIN };
    stream.take(ANSWER_BYTES_MAX).read_to_string(&mut answer).map_err(explain_certificate).context(failure)?;
    let (head, body) = answer.split_once("\r\n\r\n").ok_or_else(|| anyhow!(NO_ADMIN))?;
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).ok_or_else(|| anyhow!(NO_ADMIN))?;
    Ok(Answer { status, body: body.to_owned() })
}

/// A connection with or without TLS.
trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

/// Connects to the first address of the host that accepts a connection.
fn connect(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let mut failed = io::Error::new(io::ErrorKind::NotFound, "the host has no address");
    for address in address.to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, timeout) {
            Ok(stream) => return Ok(stream),
            Err(error) => failed = error,
        }
    }
    Err(failed)
}

/// Encodes bytes for use in a URL's path or query.
pub(crate) fn encode(bytes: impl AsRef<[u8]>) -> String {
    let bytes = bytes.as_ref();
    let mut out = String::with_capacity(bytes.len());
    for byte in bytes.iter().copied() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => out.push(char::from(byte)),
            _ => out.push_str(&format!("%{byte:02X}")),
        }
    }
    out
}
