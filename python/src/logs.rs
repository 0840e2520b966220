//! Passes the log events of the Rust client to Python's `logging`.
//!
//! Each runtime has a queue, which a Python thread reads. So the background thread needs no GIL, and a fork leaves no
//! descriptor behind. When the queue is full, events are dropped.

use std::fmt::{Debug, Write as _};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use pyo3::prelude::*;
use tokio::sync::Notify;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber, span};

use crate::convert::to_python_as_is;
use crate::operation::Operation;
use crate::runtime::{Runtime, lock};

const EVENTS_MAX: usize = 1_024;

#[derive(Default)]
pub(crate) struct Logs {
    /// Python's level, and the text.
    events: Mutex<Vec<(u8, String)>>,
    changed: Notify,
    has_reader: AtomicBool,
}

/// The reader of a runtime's events.
#[pyclass(frozen, module = "broky._native")]
pub(crate) struct LogReader(&'static Runtime);

to_python_as_is!((u8, String));

struct Forwarder;

#[derive(Default)]
struct Line {
    message: String,
    fields: String,
}

/// Starts a runtime if this process needs one. Returns the reader of its events to the first caller.
#[pyfunction]
pub(crate) fn start() -> PyResult<Option<LogReader>> {
    let runtime = Runtime::current()?;
    Ok((!runtime.logs.has_reader.swap(true, Ordering::Relaxed)).then_some(LogReader(runtime)))
}

#[pymethods]
impl LogReader {
    /// Waits for events, or for [`LogReader::interrupt`].
    fn receive(&self) -> Operation {
        let logs = &self.0.logs;
        Operation::local(self.0, async move {
            logs.changed.notified().await;
            Ok(std::mem::take(&mut *lock(&logs.events)))
        })
    }

    /// Adds an event with the level 0.
    fn interrupt(&self) -> PyResult<()> {
        Ok(self.0.enter(|| self.0.logs.add(0, String::new()))?)
    }
}

impl Logs {
    fn add(&self, level: u8, text: String) {
        let mut events = lock(&self.events);
        if level == 0 || events.len() < EVENTS_MAX {
            events.push((level, text));
        }
        drop(events);
        self.changed.notify_one();
    }
}

pub(crate) fn forward() {
    // This library has its own copy of `tracing`, so no other subscriber is set.
    let _ = tracing::subscriber::set_global_default(Forwarder);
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
        if let Some(runtime) = Runtime::of_thread() {
            runtime.logs.add(level, line.message + &line.fields);
        }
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
