//! Passes the log events of the Rust client to Python's `logging`.
//!
//! Each event is one datagram: a byte with Python's level, then the text. A Python thread reads them. So the background
//! thread needs neither the GIL nor a lock that a `fork` could leave locked. When the socket is full, events are dropped.

use std::fmt::{Debug, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixDatagram;
use std::sync::OnceLock;

use pyo3::prelude::*;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber, span};

static SOCKET: OnceLock<UnixDatagram> = OnceLock::new();

struct Forwarder(&'static UnixDatagram);

#[derive(Default)]
struct Line {
    message: String,
    fields: String,
}

/// The descriptor to which log events are sent. Python replaces it with a connected socket, through `dup2`.
#[pyfunction]
pub(crate) fn log_descriptor() -> PyResult<i32> {
    let unconnected = UnixDatagram::unbound()?;
    let socket = SOCKET.get_or_init(|| unconnected);
    // This fails when an earlier call has set the same subscriber.
    let _ = tracing::subscriber::set_global_default(Forwarder(socket));
    Ok(socket.as_raw_fd())
}

impl Subscriber for Forwarder {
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
        let _ = self.0.send(&[&[level], line.message.as_bytes(), line.fields.as_bytes()].concat());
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
