//! Sets up a node's logging, with the filter from `--log` or `BROKY_LOG`.
//!
//! A wrong filter does not stop the node. The node prints its warning about the filter directly on stderr, because that
//! same filter could suppress a logged warning.
//!
//! While a majority of the nodes is down, openraft logs the same errors many times a second. The node logs each of
//! these errors only once a minute, so that the node's own lines can be found.

use std::collections::HashMap;
use std::fmt::Debug;
use std::io::IsTerminal as _;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use broky_shell::printable::printable;
use broky_shell::say;
use broky_shell::say::LogWriter;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber, callsite};
use tracing_subscriber::field::{RecordFields, VisitOutput as _};
use tracing_subscriber::filter::FilterExt as _;
use tracing_subscriber::fmt::format::{DefaultVisitor, FormatFields, Writer};
use tracing_subscriber::layer::{Context, Filter, Layer as _, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, fmt, registry};

/// The filter of a node without `--log`. It hides `openraft::replication`, which logs an error for every attempt to
/// reach a dead node.
const DEFAULT: &str = "info,openraft=error,openraft::replication=off";
/// The prefix of all `tracing` targets in the openraft library.
const LIBRARY: &str = "openraft";
/// Each log statement in openraft's code writes at most one line in this time.
const REPEATED_EVERY: Duration = Duration::from_secs(60);

/// Starts logging. Uses the default filter if `filter` is `None` or invalid.
pub(crate) fn start(filter: Option<&str>) {
    let parsed = filter.map(parse).transpose();
    if let (Err(error), Some(filter)) = (&parsed, filter) {
        say!("broky: --log {filter:?} (BROKY_LOG) is no log filter: {error}; the default applies: {DEFAULT}");
    }
    let chosen = parsed.ok().flatten().unwrap_or_else(|| EnvFilter::new(DEFAULT));
    // If the filter names openraft, the user wants all of openraft's lines. So do not suppress repeated lines then.
    let wants_library = filter.is_some_and(|filter| filter.contains(LIBRARY));
    let lines =
        fmt::layer().fmt_fields(PrintableFields).with_writer(|| LogWriter).with_ansi(std::io::stderr().is_terminal());
    registry().with(lines.with_filter(chosen.and(Repeats::new(!wants_library)))).init();
    // A mistyped level such as `verbose` parses without an error, as the name of a module. The filter then hides all
    // log lines of broky, so warn the user.
    let is_silent = !tracing::enabled!(target: "broky_node", Level::ERROR);
    if let Some(filter) = filter.filter(|_| is_silent && LevelFilter::current() != LevelFilter::OFF) {
        say!(
            "broky: --log {filter:?} (BROKY_LOG) hides all messages of broky itself: the levels are error, warn, info, \
             debug, trace and off"
        );
    }
}

/// Parses a filter: directives, separated by commas. Ignores blanks and empty directives.
fn parse(filter: &str) -> Result<EnvFilter, tracing_subscriber::filter::ParseError> {
    let directives: Vec<_> = filter.split(',').map(str::trim).filter(|directive| !directive.is_empty()).collect();
    EnvFilter::try_new(directives.join(","))
}

/// Formats the message and the fields of a log line with [`printable`], because they quote clients.
struct PrintableFields;

struct PrintableVisitor<'a>(DefaultVisitor<'a>);

impl<'a> FormatFields<'a> for PrintableFields {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'a>, fields: R) -> std::fmt::Result {
        let mut visitor = PrintableVisitor(DefaultVisitor::new(writer, true));
        fields.record(&mut visitor);
        visitor.0.finish()
    }
}

impl Visit for PrintableVisitor<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.0.record_debug(field, &format_args!("{}", printable(format!("{value:?}"))));
    }

    /// Quotes a string. Its `Debug` would also escape the joiners and vowel signs of many scripts.
    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" {
            return self.record_debug(field, &format_args!("{value}"));
        }
        self.record_debug(field, &format_args!("\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\"")));
    }
}

/// A log filter that passes at most one line per minute from each log statement of openraft.
struct Repeats {
    is_on: bool,
    /// When each log statement in openraft's code last wrote a line.
    seen: Mutex<HashMap<callsite::Identifier, Instant>>,
}

impl Repeats {
    fn new(is_on: bool) -> Self {
        Self { is_on, seen: Mutex::default() }
    }

    fn is_due(&self, line: callsite::Identifier, now: Instant) -> bool {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = seen.get(&line).is_none_or(|at| now.duration_since(*at) >= REPEATED_EVERY);
        if is_due {
            seen.insert(line, now);
        }
        is_due
    }
}

impl<S: Subscriber> Filter<S> for Repeats {
    fn enabled(&self, _: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        true
    }

    fn event_enabled(&self, event: &Event<'_>, _: &Context<'_, S>) -> bool {
        let metadata = event.metadata();
        !self.is_on || !metadata.target().starts_with(LIBRARY) || self.is_due(metadata.callsite(), Instant::now())
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::TRACE)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// A log output that only counts the lines written to it.
    #[derive(Clone, Default)]
    struct Lines(Arc<AtomicUsize>);

    impl std::io::Write for Lines {
        fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Ok(line.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn message_and_fields_stay_on_one_line() {
        let (mut reader, writer) = std::io::pipe().unwrap();
        let layer = fmt::layer().fmt_fields(PrintableFields).with_writer(Mutex::new(writer)).with_ansi(false);
        let text = "\x1b[31m\n\u{202e}हिन्दी\"";
        tracing::subscriber::with_default(registry().with(layer), || tracing::error!(a = text, b = %text, "{text}"));
        let line = std::io::read_to_string(&mut reader).unwrap();
        let shown = r"\x1b[31m\n\u{202e}हिन्दी";
        assert!(line.ends_with(&format!("{shown}\" a=\"{shown}\\\"\" b={shown}\"\n")), "{line}");
    }

    #[test]
    fn only_repeated_errors_of_openraft_are_dropped() {
        let count = |is_on: bool| {
            let lines = Lines::default();
            let writer = lines.clone();
            let layer = fmt::layer().with_writer(move || writer.clone()).with_filter(Repeats::new(is_on));
            tracing::subscriber::with_default(registry().with(layer), || {
                for _ in 0..3 {
                    tracing::error!(target: "openraft::core", "no quorum");
                    tracing::error!(target: "broky_node", "a fault");
                }
            });
            lines.0.load(Ordering::Relaxed)
        };
        assert_eq!([count(true), count(false)], [4, 6]);
    }
}
