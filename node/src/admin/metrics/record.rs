//! Records one series with the `metrics` crate, so that a metric's name, value and help text stand in one statement.

use metrics::{describe_counter, describe_gauge};

/// The type of a metric.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// A value that only grows while the process runs.
    Counter,
    /// A value that can rise and fall.
    Gauge,
}

/// A recorded metric that still needs its help text.
#[must_use]
pub(super) struct Recorded(Kind, &'static str);

impl Recorded {
    /// Sets the help text. It says what to do when the metric moves.
    pub(super) fn help(self, text: &'static str) {
        match self.0 {
            Kind::Counter => describe_counter!(self.1, text),
            Kind::Gauge => describe_gauge!(self.1, text),
        }
    }
}

pub(super) fn counter(name: &'static str, value: u64) -> Recorded {
    metrics::counter!(name).absolute(value);
    Recorded(Kind::Counter, name)
}

pub(super) fn gauge(name: &'static str, value: u64) -> Recorded {
    metrics::gauge!(name).set(float(value));
    Recorded(Kind::Gauge, name)
}

/// Records a gauge whose value is a time.
pub(super) fn seconds(name: &'static str, value: f64) -> Recorded {
    metrics::gauge!(name).set(value);
    Recorded(Kind::Gauge, name)
}

/// Records one series of a metric. `label` is the name and the value of the label that identifies the series.
pub(super) fn labelled(kind: Kind, name: &'static str, label: (&'static str, &str), value: u64) -> Recorded {
    let labels = [(label.0, label.1.to_owned())];
    match kind {
        Kind::Counter => metrics::counter!(name, &labels).absolute(value),
        Kind::Gauge => metrics::gauge!(name, &labels).set(float(value)),
    }
    Recorded(kind, name)
}

/// Records one series of a gauge whose value is a time.
pub(super) fn labelled_seconds(name: &'static str, label: (&'static str, &str), value: f64) -> Recorded {
    metrics::gauge!(name, &[(label.0, label.1.to_owned())]).set(value);
    Recorded(Kind::Gauge, name)
}

#[expect(clippy::cast_precision_loss, reason = "Prometheus stores every value as a float")]
fn float(value: u64) -> f64 {
    value as f64
}
