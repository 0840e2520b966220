//! Collects the log lines and the panics of all processes on this thread.
//!
//! The world prints the lines, counts them as situations, and times accidents by them.

use std::cell::RefCell;
use std::fmt::Write as _;
use std::rc::Rc;
use std::sync::Once;

use tokio::sync::Notify;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::{Layer, Registry};

/// The message of a line that reports a panic.
pub(crate) const PANIC: &str = "panic";

/// A line of a process's log.
#[derive(Default, Debug)]
pub(crate) struct Line {
    pub(crate) speaker: String,
    pub(crate) message: String,
    pub(crate) fields: String,
}

impl Line {
    /// The value of a field, up to its first space.
    pub(crate) fn field(&self, name: &str) -> &str {
        self.fields.split(' ').find_map(|field| field.strip_prefix(name)?.strip_prefix('=')).unwrap()
    }
}

thread_local! {
    static SPEAKER: RefCell<String> = const { RefCell::new(String::new()) };
    static PANICKED: Rc<Notify> = Rc::default();
    static LINES: RefCell<Vec<Line>> = const { RefCell::new(Vec::new()) };
}

/// Begins an empty journal. `BROKY_LOG` selects other levels than `info`.
pub(crate) fn begin() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let chosen = std::env::var("BROKY_LOG").ok().and_then(|filter| filter.parse().ok());
        let filter = chosen.unwrap_or_else(|| Targets::new().with_target("broky_control", Level::INFO));
        tracing::subscriber::set_global_default(Registry::default().with(Collector).with(filter)).unwrap();
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            note(Line { message: PANIC.to_owned(), fields: panic.to_string(), ..Line::default() });
            PANICKED.with(|panicked| panicked.notify_waiters());
            usual(panic);
        }));
    });
    take();
}

/// Returns at the next panic. tokio catches that of a task, and the other tasks could then spin for ever.
pub(crate) async fn panicked() {
    PANICKED.with(Rc::clone).notified().await;
}

/// Names the process that runs next.
pub(crate) fn set_speaker(label: &str) {
    SPEAKER.with_borrow_mut(|speaker| label.clone_into(speaker));
}

/// Removes and returns the lines since the previous call.
pub(crate) fn take() -> Vec<Line> {
    LINES.take()
}

fn note(line: Line) {
    let speaker = SPEAKER.with_borrow(String::clone);
    LINES.with_borrow_mut(|lines| lines.push(Line { speaker, ..line }));
}

struct Collector;

impl<S: Subscriber> Layer<S> for Collector {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut line = Line::default();
        event.record(&mut line);
        note(line);
    }
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        match field.name() {
            "message" => self.message = format!("{value:?}"),
            name => write!(self.fields, " {name}={value:?}").unwrap(),
        }
    }
}
