//! Sends HTTP requests to the admin port of a node.

use std::io;
use std::net::ToSocketAddrs as _;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use broky_net::tls::{Alert, ClientTls, Stream, is_without_tls};
use broky_node::LocalToken;
use broky_proto::error::{CAUSE_METADATA, Cause};
use broky_shell::connect::{tls, token};
use broky_shell::runtime::block_on;
use bytes::Bytes;
use http::{HeaderMap, Method, Request, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use tokio::net::TcpStream;

/// Timeout of a request. It must cover the slowest requests: cluster changes such as a drain, which wait for a raft
/// commit.
const TIMEOUT: Duration = Duration::from_secs(10);
/// A longer answer is an error: 256 MiB. Each consumer group takes about 1 KiB of a list.
const ANSWER_BYTES_MAX: usize = 256 << 20;
const TLS_FAILED: &str = "the TLS connection failed";
const NO_ADMIN: &str = "this is not the admin port of a node";

pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) body: String,
    headers: HeaderMap,
}

impl Answer {
    fn cause(&self) -> Option<Cause> {
        Cause::from_name(self.headers.get(CAUSE_METADATA)?.to_str().ok()?)
    }
}

/// Sends a GET request, and returns the body. Any status but 200 is an error.
pub fn get(address: &str, path: &str) -> anyhow::Result<String> {
    get_within(address, path, TIMEOUT)
}

/// Does the same as [`get`], with another timeout.
pub(crate) fn get_within(address: &str, path: &str, timeout: Duration) -> anyhow::Result<String> {
    let answer = ask(address, &Method::GET, path, "", timeout)?;
    anyhow::ensure!(answer.status == 200, show_status(address, answer.status, answer.body.trim()));
    Ok(answer.body)
}

/// Sends a GET request, and returns the answer with any status.
pub(crate) fn probe(address: &str, path: &str) -> anyhow::Result<Answer> {
    ask(address, &Method::GET, path, "", TIMEOUT)
}

/// Sends a POST request, which changes the cluster: for example, it drains a node or deletes a group.
pub(crate) fn post(address: &str, path: &str) -> anyhow::Result<Answer> {
    ask(address, &Method::POST, path, "", TIMEOUT)
}

/// Does the same as [`post`], with a JSON body.
pub(crate) fn post_json(address: &str, path: &str, body: &str) -> anyhow::Result<Answer> {
    ask(address, &Method::POST, path, body, TIMEOUT)
}

/// Sends one request, and blocks until the answer is read. Do not call it on a thread that runs asynchronous tasks.
///
/// A secured node refuses a local caller without an identity, and names the file with its token. This function then
/// retries with that token.
fn ask(address: &str, method: &Method, path: &str, body: &str, timeout: Duration) -> anyhow::Result<Answer> {
    let answer = ask_with(None, address, method, path, body, timeout)?;
    match (answer.status == 401).then(|| LocalToken::named_in(&answer.headers)).flatten() {
        Some(token) => ask_with(Some(&token), address, method, path, body, timeout),
        None => Ok(answer),
    }
}

/// An admin port on a loopback address may have no TLS. So when a loopback address answers without TLS, this function
/// retries in plain text.
///
/// To keep web pages out, a node rejects host names that it does not know, such as an alias in DNS. This function then
/// retries with a name that every node accepts. The first attempt has the real name, because proxies route by it.
fn ask_with(
    local: Option<&LocalToken>,
    address: &str,
    method: &Method,
    path: &str,
    body: &str,
    timeout: Duration,
) -> anyhow::Result<Answer> {
    let attempt = |tls, host| exchange(address, tls, local, request(host, method, path, body)?, timeout);
    let as_host = |host| match attempt(tls(), host) {
        Err(error) if tls().is_some() && error.downcast_ref().is_some_and(is_without_tls) && is_local(address) => {
            attempt(None, host)
        }
        outcome => outcome,
    };
    let answer = match as_host(address) {
        Ok(answer) if answer.cause() == Some(Cause::ForeignHost) => as_host("localhost"),
        outcome => outcome,
    };
    answer.map_err(|error| match error.downcast_ref().map(io::Error::kind) {
        Some(io::ErrorKind::InvalidData) if tls().is_some() => error.context(format!("cannot connect to {address}")),
        _ => error.context(format!("no node answers on {address}")),
    })
}

/// Whether a status from a node or a proxy means that the cluster cannot answer now, so that a retry can succeed.
pub(crate) fn is_unavailable(status: u16) -> bool {
    matches!(status, 429 | 502..=504)
}

/// The error text for an answer with an unexpected status.
pub(crate) fn show_status(address: &str, status: u16, body: &str) -> String {
    match status {
        400 | 401 | 403 => format!("{address} refuses the request: status {status}: {body}"),
        _ => format!("no node answers on {address}: status {status}: {body}"),
    }
}

pub(crate) fn is_local(address: &str) -> bool {
    address.to_socket_addrs().is_ok_and(|mut all| all.all(|address| address.ip().is_loopback()))
}

fn request(host: &str, method: &Method, path: &str, body: &str) -> anyhow::Result<Request<Full<Bytes>>> {
    let mut request = Request::builder().method(method).uri(path).header(header::HOST, host);
    if let Some(token) = token() {
        request = request.header(header::AUTHORIZATION, format!("Bearer {token}").into_bytes());
    }
    if !body.is_empty() {
        request = request.header(header::CONTENT_TYPE, "application/json");
    }
    Ok(request.header(header::CONTENT_LENGTH, body.len()).body(Full::from(body.to_owned()))?)
}

fn exchange(
    address: &str,
    tls: Option<&ClientTls>,
    local: Option<&LocalToken>,
    request: Request<Full<Bytes>>,
    timeout: Duration,
) -> anyhow::Result<Answer> {
    block_on(async {
        let answer = tokio::time::timeout(timeout, send(address, tls, local, request)).await;
        answer.map_err(|_| anyhow!("no answer within {timeout:?}"))?
    })
}

async fn send(
    address: &str,
    tls: Option<&ClientTls>,
    local: Option<&LocalToken>,
    mut request: Request<Full<Bytes>>,
) -> anyhow::Result<Answer> {
    let socket = TcpStream::connect(address).await?;
    if let Some(local) = local
        && let Some(token) = local.for_connection(socket.local_addr()?.ip(), socket.peer_addr()?)
    {
        request.headers_mut().insert(header::AUTHORIZATION, format!("Bearer {token}").try_into()?);
    }
    let stream = match tls {
        Some(tls) => tls.connect_admin(address, socket).await.context(TLS_FAILED)?,
        None => Stream::Plain(socket),
    };
    let alert = Alert::default();
    let (mut sender, connection) = http1::handshake(TokioIo::new(alert.watch(stream))).await?;
    tokio::spawn(connection);
    let response = sender.send_request(request).await.map_err(|error| match alert.text() {
        Some(alert) => anyhow::Error::new(io::Error::new(io::ErrorKind::InvalidData, alert)).context(TLS_FAILED),
        None => anyhow::Error::new(error).context(NO_ADMIN),
    })?;
    let status = response.status().as_u16();
    let headers = response.headers().clone();
    let kind = headers.get(header::CONTENT_TYPE);
    // The error page of a proxy says no more than its status, in many lines.
    if !response.status().is_success() && kind.is_some_and(|kind| kind.as_bytes().starts_with(b"text/html")) {
        return Ok(Answer { status, headers, body: format!("a proxy or web server answers {}", response.status()) });
    }
    let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await.map_err(|error| anyhow!(error))?;
    Ok(Answer { status, headers, body: String::from_utf8(body.to_bytes().into()).context(NO_ADMIN)? })
}

/// Encodes bytes for use in a URL's path or query.
pub(crate) fn encode(bytes: impl AsRef<[u8]>) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    percent_encode(bytes.as_ref(), RESERVED).to_string()
}
