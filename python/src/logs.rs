//! Passes the log events of the Rust client to Python's `logging`.
//!
//! Each event is one datagram: a byte with Python's level, then the text. A Python thread reads them. So the background
//! thread needs neither the GIL nor a lock that a `fork` could leave locked. When the socket is full, events are dropped.

use std::fmt::{Debug, Write as _};
use std::net::{Ipv4Addr, UdpSocket};

use pyo3::prelude::*;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber, span};

/// macOS drops a longer datagram between Unix sockets.
const DATAGRAM_BYTES_MAX: usize = 2048;

/// Sends each event with this function.
struct Forwarder<F>(F);

#[derive(Default)]
struct Line {
    message: String,
    fields: String,
}

/// The descriptor to which log events are sent. Python replaces it with a connected socket, through `dup2`.
#[cfg(unix)]
#[pyfunction]
pub(crate) fn log_descriptor() -> PyResult<i32> {
    use std::os::fd::AsRawFd as _;
    use std::os::unix::net::UnixDatagram;

    static SOCKET: std::sync::OnceLock<UnixDatagram> = std::sync::OnceLock::new();
    let unconnected = UnixDatagram::unbound()?;
    let socket = SOCKET.get_or_init(|| unconnected);
    forward(|event| drop(socket.send(event)));
    Ok(socket.as_raw_fd())
}

/// Sends log events to this UDP port on loopback, and returns the port that they come from. Only the first call of a
/// process has an effect, so this way is for systems without `fork`.
#[pyfunction]
pub(crate) fn log_to_port(port: u16) -> PyResult<u16> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.connect((Ipv4Addr::LOCALHOST, port))?;
    socket.set_nonblocking(true)?;
    let own = socket.local_addr()?.port();
    forward(move |event| drop(socket.send(event)));
    Ok(own)
}

fn forward(send: impl Fn(&[u8]) + Send + Sync + 'static) {
    // This fails when an earlier call has set the subscriber.
    let _ = tracing::subscriber::set_global_default(Forwarder(send));
}

impl<F: Fn(&[u8]) + 'static> Subscriber for Forwarder<F> {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let is_ours = metadata.target().starts_with("broky") || metadata.target().starts_with("_native");
        is_ours && metadata.is_event() && *metadata.level() <= Level::DEBUG
    }

    fn event(&self, event: &Event<'_>) {
        let level = match *event.metadata().level() {
            Level::ERROR => 40,
            Level::WARN => 30,
            Level::INFO => 20,
            _ => 10,
        };
        let mut line = Line::default();
        event.record(&mut line);
        let mut datagram = [&[level], line.message.as_bytes(), line.fields.as_bytes()].concat();
        datagram.truncate(DATAGRAM_BYTES_MAX);
        self.0(&datagram);
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        // Writing to a `String` does not fail.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }
}
