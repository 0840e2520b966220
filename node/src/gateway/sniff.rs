//! Finds the protocol of a client connection from its first bytes.
//!
//! When only one side uses TLS, or a balancer sends a PROXY header, the client gets an answer that names the cause.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use broky_mqtt::codec::{CONNECT, Reason, refusal, version_of};
use broky_net::plain::{OFFER_BYTES, is_start_of_offer};
use broky_net::tls::{NodeTls, Stream, begins_with_tls};
use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;

use broky_net::handshakes::Handshakes;

use crate::memory::process::{Intake, pressure};
use crate::memory::unsent::{Debt, Unsent};
use crate::threads::Movable;
use crate::worker::Gauge;

/// The first bytes that every HTTP/2 client sends.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// How long the node waits for a rejected client to read the answer and close the connection.
const DISMISS_TIMEOUT: Duration = Duration::from_secs(1);

/// How many bytes may wait in the kernel for a client. Without this limit, a hundred readers that never read fill the memory
/// of a container. The window of HTTP/2 is no help, because the client chooses it.
const UNSENT_BYTES_MAX: u32 = 64 << 10;
/// The data that TLS can buffer for a slow reader.
const TLS_BUFFER_BYTES: usize = 32 << 10;

/// When an HTTP/1 or MQTT client takes no byte for this long, it counts as gone. A quiet event stream sends bytes every 15 s.
pub(super) const HTTP1_STALL_MAX: Duration = Duration::from_secs(45);
/// The same limit for a connection with a member of a group, which gets a heartbeat each second. A member that is gone
/// delays each job that it gets.
const MEMBER_STALL_MAX: Duration = Duration::from_secs(10);

/// The first HTTP/2 frame of a server.
const EMPTY_SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";
/// The frame that refuses a client without TLS: a GOAWAY with the error INADEQUATE_SECURITY and a text.
const TLS_REQUIRED: &[u8] = b"\0\0\x1e\x07\0\0\0\0\0\0\0\0\0\0\0\0\x0cthis port requires TLS";
/// The pause between [`EMPTY_SETTINGS`] and [`TLS_REQUIRED`]. Python's grpcio reports the error text only if the error
/// arrives after grpcio has sent its call. Without the pause, grpcio reconnects at once, a thousand times a second.
const REFUSAL_DELAY: Duration = Duration::from_millis(100);

/// The first bytes of versions 1 and 2 of the PROXY protocol.
const PROXY_HEADERS: [&[u8]; 2] = [b"PROXY ", b"\r\n\r\n\0\r\nQUIT\n"];
const PROXY_HINT: &str = "the connection begins with a PROXY header: turn off the PROXY protocol in the load balancer";

/// The error response for a client that uses TLS when the port does not, or the other way round.
fn http1_answer(has_tls: bool) -> String {
    bad_request(match has_tls {
        true => "This port speaks gRPC and HTTP with TLS: use https.\n",
        false => "This port speaks gRPC and HTTP without TLS.\n",
    })
}

fn bad_request(body: &str) -> String {
    let head = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close";
    format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

/// The protocol of a connection.
#[derive(Debug)]
pub(crate) enum Sniffed {
    /// The connection begins as HTTP/2, and may offer the plain framing. Reading the stream returns its first bytes again.
    Http2(Replayed),
    /// The connection begins like an HTTP/1 request. Reading the stream returns its first bytes again.
    Http1(Replayed),
    /// The connection begins like the CONNECT of MQTT. Reading the stream returns its first bytes again.
    Mqtt(Replayed),
    /// The connection uses another protocol.
    Other,
    /// The client closed the connection before it sent a whole preface.
    Silent,
    /// The worker was at its limit of concurrent TLS handshakes, and aborted this handshake because it took too long.
    Late,
    /// Only one side uses TLS, the client's certificate is wrong, or the connection begins with a PROXY header.
    Refused(io::Error),
}

/// Reads the first bytes of a connection. The caller must set a timeout.
///
/// With `tls`, the client must begin with TLS.
pub(crate) async fn sniff(socket: TcpStream, tls: Option<&NodeTls>, handshakes: &Handshakes) -> Sniffed {
    let Ok(has_begun_tls) = begins_with_tls(&socket).await else { return Sniffed::Silent };
    // `Box::pin` allocates the large state of a TLS handshake only now that the client has sent data. Without it, that
    // state would be part of this future, and every silent connection would occupy the memory.
    if tls.is_none() || !has_begun_tls {
        return Box::pin(begin(socket, tls, has_begun_tls)).await;
    }
    Box::pin(handshakes.run(|| begin(socket, tls, true))).await.unwrap_or(Sniffed::Late)
}

async fn begin(socket: TcpStream, tls: Option<&NodeTls>, has_begun_tls: bool) -> Sniffed {
    let mut stream = match tls.filter(|_| has_begun_tls) {
        Some(tls) => match tls.accept_client(socket).await {
            Ok(stream) => stream,
            Err(error) => return Sniffed::Refused(error),
        },
        None => Stream::Plain(socket),
    };
    if stream.limit_unsent(UNSENT_BYTES_MAX).is_err() {
        return Sniffed::Silent;
    }
    let mut read = Vec::with_capacity(OFFER_BYTES);
    match read_preface(&mut stream, &mut read).await {
        Ok(true) if tls.is_some() && !has_begun_tls => {
            if stream.write_all(EMPTY_SETTINGS).await.is_ok() {
                tokio::time::sleep(REFUSAL_DELAY).await;
                dismiss(&mut stream, TLS_REQUIRED).await;
            }
            Sniffed::Refused(io::Error::other("the client does not use TLS"))
        }
        Ok(true) => Sniffed::Http2(Replayed::new(stream, read.into())),
        Ok(false) if PROXY_HEADERS.iter().any(|header| read.starts_with(header)) => {
            dismiss(&mut stream, bad_request(PROXY_HINT).as_bytes()).await;
            Sniffed::Refused(io::Error::other(PROXY_HINT))
        }
        // The unencrypted answer lets the client detect that this port has no TLS.
        Ok(false) if has_begun_tls && tls.is_none() => {
            dismiss(&mut stream, http1_answer(false).as_bytes()).await;
            Sniffed::Refused(io::Error::other("the client uses TLS, and this node has no --tls"))
        }
        Ok(false) if is_mqtt(&read) && tls.is_some() && !has_begun_tls => {
            dismiss(&mut stream, &refusal(version_of(&read), Reason::NOT_AUTHORIZED)).await;
            Sniffed::Refused(io::Error::other("the client does not use TLS"))
        }
        Ok(false) if !looks_like_http1(&read) && !is_mqtt(&read) => Sniffed::Other,
        Ok(false) if tls.is_some() && !has_begun_tls => {
            dismiss(&mut stream, http1_answer(true).as_bytes()).await;
            Sniffed::Refused(io::Error::other("the client does not use TLS"))
        }
        Ok(false) => match stream.limit_stall(HTTP1_STALL_MAX) {
            Ok(()) if is_mqtt(&read) => Sniffed::Mqtt(Replayed::new(stream, read.into())),
            Ok(()) => Sniffed::Http1(Replayed::new(stream, read.into())),
            Err(_) => Sniffed::Silent,
        },
        Err(_) => Sniffed::Silent,
    }
}

/// Sends a last answer, and reads until the client closes the connection. If the node closed it with unread bytes, the
/// system would reset the connection, and the client could miss the answer.
pub(super) async fn dismiss(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), answer: &[u8]) {
    let dismissed = async {
        stream.write_all(answer).await?;
        stream.shutdown().await?;
        // The buffer is on the heap, because an array would enlarge the future of every handshake.
        let mut unread = vec![0; 4 << 10];
        while stream.read(&mut unread).await? > 0 {}
        io::Result::Ok(())
    };
    // Ignore errors and the timeout, because the node closes this connection in any case.
    let _ = tokio::time::timeout(DISMISS_TIMEOUT, dismissed).await;
}

/// Also reads an offer of the plain framing, if its start arrives with the preface. Some clients send only the preface, and wait.
async fn read_preface(stream: &mut Stream, read: &mut Vec<u8>) -> io::Result<bool> {
    while read.len() < OFFER_BYTES && read.len() != PREFACE.len() && is_start_of_offer(read) {
        let mut limited = (&mut *stream).take((OFFER_BYTES - read.len()) as u64);
        if limited.read_buf(read).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(read.starts_with(PREFACE))
}

fn is_mqtt(read: &[u8]) -> bool {
    read.first() == Some(&CONNECT)
}

fn looks_like_http1(read: &[u8]) -> bool {
    read.first().is_some_and(u8::is_ascii_uppercase)
}

/// A connection from which [`sniff`] has read the first bytes. It yields these bytes again before all others.
#[derive(Debug)]
pub(crate) struct Replayed {
    stream: Movable,
    /// The first bytes, as far as the server has not read them yet.
    unread: Bytes,
    has_new_member: Arc<AtomicBool>,
    meters: Option<(Arc<Gauge>, Arc<Unsent>)>,
    /// The charge for the full buffers of the socket, while it takes no more bytes.
    blocked: Option<Box<Debt>>,
    intake: Intake,
}

impl Replayed {
    fn new(stream: Stream, unread: Bytes) -> Self {
        let stream = Movable::new(stream);
        Self { stream, unread, has_new_member: Arc::default(), meters: None, blocked: None, intake: Intake::default() }
    }

    /// Counts all further bytes.
    pub(super) fn measure(&mut self, gauge: Arc<Gauge>, unsent: Arc<Unsent>) {
        self.meters = Some((gauge, unsent));
    }

    /// The memory of the socket's buffers when they are full.
    pub(super) fn buffer_bytes(&self) -> usize {
        UNSENT_BYTES_MAX as usize + if self.is_encrypted() { TLS_BUFFER_BYTES } else { 0 }
    }

    #[inline]
    fn note_write(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        let Some((gauge, unsent)) = &self.meters else { return written };
        match written {
            Poll::Ready(Ok(bytes)) => {
                gauge.note_sent(bytes);
                unsent.note_written(bytes);
                self.blocked = None;
            }
            Poll::Pending if self.blocked.is_none() => self.blocked = Some(Box::new(unsent.owe(self.buffer_bytes()))),
            Poll::Pending | Poll::Ready(Err(_)) => {}
        }
        written
    }

    /// Ready when the client has closed its side of the connection. A byte that arrives instead stays for the next read.
    pub(crate) fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.unread.is_empty() {
            let mut byte = [0];
            let mut read = ReadBuf::new(&mut byte);
            if std::task::ready!(Pin::new(&mut self.stream).poll_read(cx, &mut read)).is_err()
                || read.filled().is_empty()
            {
                return Poll::Ready(());
            }
            self.unread = Bytes::copy_from_slice(&byte);
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Like [`Replayed::poll_end`], when no further request may come. Such bytes would hide the end, so they count as the end.
    /// Some clients send a line end after their request.
    pub(crate) fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if std::mem::take(&mut self.unread).trim_ascii().is_empty() { self.poll_end(cx) } else { Poll::Ready(()) }
    }

    /// Set this flag when a member of a group joins. The next flush then applies [`MEMBER_STALL_MAX`]. The caller cannot
    /// do that itself, because the HTTP/2 library owns the stream.
    pub(crate) fn member_flag(&self) -> Arc<AtomicBool> {
        self.has_new_member.clone()
    }

    /// Sets after which time without progress of a write the connection counts as broken. Zero leaves that to the system.
    pub(crate) fn limit_stall(&self, limit: Duration) -> io::Result<()> {
        self.stream.get()?.limit_stall(limit)
    }

    /// Whether the first bytes offer the plain framing.
    pub(crate) fn offers_plain(&self) -> bool {
        self.unread.len() == OFFER_BYTES && is_start_of_offer(&self.unread)
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.stream.get().is_ok_and(Stream::is_encrypted)
    }

    /// The name in the client's certificate. `None` when it has shown none.
    pub(crate) fn client_name(&self) -> Option<String> {
        self.stream.get().ok()?.peer_name()
    }

    fn poll_bytes(&mut self, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, out);
        }
        let count = self.unread.len().min(out.remaining());
        out.put_slice(&self.unread.split_to(count));
        // Otherwise this method and `poll_end` would take turns, and pass an upload byte by byte.
        if out.remaining() > 0 {
            let _ = Pin::new(&mut self.stream).poll_read(cx, out);
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for Replayed {
    /// After an orderly close, the kernel would keep the bytes of a stalled reader for minutes.
    fn drop(&mut self) {
        if self.blocked.is_some() {
            // The call fails only for a broken socket, which keeps nothing.
            let _ = self.stream.get().and_then(Stream::reset_on_close);
        }
    }
}

impl AsyncRead for Replayed {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        std::task::ready!(self.intake.poll_ready(cx, pressure()))?;
        let room = out.remaining();
        std::task::ready!(self.poll_bytes(cx, out))?;
        let bytes = room - out.remaining();
        self.intake.note_read(bytes);
        self.meters.iter().for_each(|(gauge, _)| gauge.note_received(bytes));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Replayed {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.note_write(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bytes);
        self.note_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.has_new_member.load(Ordering::Relaxed) {
            self.has_new_member.store(false, Ordering::Relaxed);
            self.stream.get()?.limit_stall(MEMBER_STALL_MAX)?;
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size of the futures that a function returns.
    fn bytes<A, B, C, F>(_: impl Fn(A, B, C) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn silent_connection_reserves_no_memory_for_a_handshake() {
        let bytes =
            bytes(|socket, tls: Option<&'static NodeTls>, handshakes: &'static _| sniff(socket, tls, handshakes));
        assert!(bytes < 250, "{bytes}");
    }

    #[test]
    fn refusal_has_the_lengths_it_claims() {
        for frame in [EMPTY_SETTINGS, TLS_REQUIRED] {
            assert_eq!(frame.len(), 9 + usize::from(frame[2]));
        }
        let answer = http1_answer(true);
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        assert!(head.ends_with(&format!("content-length: {}", body.len())), "{head}");
    }

    #[tokio::test]
    async fn look_for_the_end_does_not_shorten_the_next_read() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (socket, _) = listener.accept().await.unwrap();
        client.write_all(b"upload").await.unwrap();
        socket.readable().await.unwrap();
        let mut stream = Replayed::new(Stream::Plain(socket), Bytes::new());
        assert!(stream.poll_end(&mut Context::from_waker(std::task::Waker::noop())).is_pending());
        assert_eq!(stream.read(&mut [0; 64]).await.unwrap(), 6);
    }
}
