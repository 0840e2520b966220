//! Sends HTTP requests to the admin port of a node.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use crate::shell::connect::{tls, token};
use anyhow::{Context as _, anyhow};
use broky_net::tls::{ClientTls, explain_certificate, is_without_tls};

/// Timeout of a request. It must cover the slowest requests: cluster changes such as a drain, which wait for a raft
/// commit.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The command reads at most this many bytes of an answer (16 MiB), and ignores the rest.
const ANSWER_BYTES_MAX: u64 = 16 << 20;
const NO_ADMIN: &str = "this is not the admin port of a node";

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
    anyhow::ensure!(answer.status == 200, show_status(address, answer.status, answer.body.trim()));
    Ok(answer.body)
}

/// Sends a GET request, and returns the answer with any status.
pub(crate) fn probe(address: &str, path: &str) -> anyhow::Result<Answer> {
    ask(address, "GET", path, TIMEOUT)
}

/// Sends a POST request, which changes the cluster: for example, it drains a node or deletes a group.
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
    answer.map_err(|error| match error.downcast_ref().map(io::Error::kind) {
        Some(io::ErrorKind::InvalidData) if tls().is_some() => error.context(format!("cannot connect to {address}")),
        _ => error.context(format!("no node answers on {address}")),
    })
}

/// The error text for an answer with an unexpected status.
pub(crate) fn show_status(address: &str, status: u16, body: &str) -> String {
    match status {
        400 | 401 | 403 => format!("{address} refuses the request: status {status}: {body}"),
        _ => format!("no node answers on {address}: status {status}: {body}"),
    }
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
    let mut socket = connect(address, timeout)?;
    socket.set_read_timeout(Some(timeout))?;
    socket.set_write_timeout(Some(timeout))?;
    let authorization = token().map(|token| format!("authorization: Bearer {token}\r\n")).unwrap_or_default();
    let request = format!("{method} {path} HTTP/1.0\r\nhost: {address}\r\n{authorization}content-length: 0\r\n\r\n");
    let answer = match tls {
        Some(tls) => send_encrypted(tls, address, socket, &request).context("the TLS connection failed")?,
        None => send(&mut socket, &request).context(NO_ADMIN)?,
    };
    let (head, body) = answer.split_once("\r\n\r\n").ok_or_else(|| anyhow!(NO_ADMIN))?;
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).ok_or_else(|| anyhow!(NO_ADMIN))?;
    Ok(Answer { status, body: body.to_owned() })
}

/// Does the same as [`send`], with TLS. When a side rejects a certificate, the error names the cause.
fn send_encrypted(tls: &ClientTls, address: &str, socket: TcpStream, request: &str) -> io::Result<String> {
    let mut stream = tls.connect_blocking(address, socket)?;
    send(&mut stream, request).map_err(|error| {
        // With TLS 1.3, the node can reject the client's certificate while the client already writes its request. The
        // write then fails, and an unread TLS alert holds the reason. Read the alert with `read_tls`, because
        // `stream.read` would repeat the failed write.
        let is_closed = matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset);
        if is_closed
            && stream.conn.read_tls(&mut stream.sock).is_ok()
            && let Err(alert) = stream.conn.process_new_packets()
        {
            return explain_certificate(io::Error::new(io::ErrorKind::InvalidData, alert));
        }
        explain_certificate(error)
    })
}

/// Writes a request, and reads the whole answer.
fn send(stream: &mut (impl Read + Write), request: &str) -> io::Result<String> {
    stream.write_all(request.as_bytes())?;
    stream.flush()?;
    let mut answer = String::new();
    stream.take(ANSWER_BYTES_MAX).read_to_string(&mut answer)?;
    Ok(answer)
}

/// Resolves `address`, and tries each IP address until one accepts the connection.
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
    let encode = |byte: &u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => char::from(*byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    bytes.as_ref().iter().map(encode).collect()
}
