//! Writes metrics in Prometheus' text format.
//!
//! A node reads its counters when Prometheus asks for them. So it needs no registry of metrics, only this format.

use std::collections::BTreeMap;
use std::fmt::Display;

/// The type of a metric.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// A value that only grows while the process runs.
    Counter,
    /// A value that can rise and fall.
    Gauge,
}

/// The response to one scrape.
#[derive(Default, Debug)]
pub(crate) struct MetricsText {
    /// The metrics by name. The format requires that all lines of a metric are consecutive.
    metrics: BTreeMap<&'static str, Metric>,
}

/// One metric of a [`MetricsText`], with all its series.
#[derive(Debug)]
pub(crate) struct Metric {
    kind: &'static str,
    help: &'static str,
    lines: String,
}

impl MetricsText {
    /// Adds a counter without labels.
    #[must_use]
    pub(crate) fn counter(&mut self, name: &'static str, value: u64) -> &mut Metric {
        self.add(name, "counter", &format!("{name} {value}\n"))
    }

    /// Adds a gauge without labels.
    #[must_use]
    pub(crate) fn gauge(&mut self, name: &'static str, value: impl Display) -> &mut Metric {
        self.add(name, "gauge", &format!("{name} {value}\n"))
    }

    /// Adds one series of a metric. `label` is the name and the value of the label that identifies the series.
    #[must_use]
    pub(crate) fn labelled(&mut self, kind: Kind, name: &'static str, label: (&str, &str), value: u64) -> &mut Metric {
        let kind = match kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
        };
        let escaped = label.1.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
        self.add(name, kind, &format!("{name}{{{}=\"{escaped}\"}} {value}\n", label.0))
    }

    /// Adds a histogram. `limits` has the upper limit of each bucket, and `counts` has the number of values in each
    /// bucket. One more entry of `counts` has the number of values above the highest limit.
    #[must_use]
    pub(crate) fn histogram(&mut self, name: &'static str, limits: &[f64], counts: &[u64], sum: f64) -> &mut Metric {
        let (mut lines, mut total) = (String::new(), 0);
        for (limit, count) in limits.iter().map(f64::to_string).chain(["+Inf".to_owned()]).zip(counts) {
            total += count;
            lines += &format!("{name}_bucket{{le=\"{limit}\"}} {total}\n");
        }
        self.add(name, "histogram", &format!("{lines}{name}_sum {sum}\n{name}_count {total}\n"))
    }

    /// The text of all metrics, sorted by name.
    #[must_use]
    pub(crate) fn into_string(self) -> String {
        let text =
            |(name, Metric { kind, help, lines })| format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{lines}\n");
        self.metrics.into_iter().map(text).collect()
    }

    fn add(&mut self, name: &'static str, kind: &'static str, lines: &str) -> &mut Metric {
        let metric = self.metrics.entry(name).or_insert(Metric { kind, help: "", lines: String::new() });
        metric.lines += lines;
        metric
    }
}

impl Metric {
    /// Sets the help text. It must not contain a backslash or a line feed.
    pub(crate) fn help(&mut self, text: &'static str) {
        self.help = text;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_of_a_metric_follow_one_header_and_have_escaped_labels() {
        let mut text = MetricsText::default();
        text.labelled(Kind::Counter, "a_total", ("port", "x"), 1).help("A.");
        text.gauge("b", 0.5).help("B.");
        text.labelled(Kind::Counter, "a_total", ("port", "\"\\\n"), 2).help("A.");
        let expected = r#"# HELP a_total A.
# TYPE a_total counter
a_total{port="x"} 1
a_total{port="\"\\\n"} 2

# HELP b B.
# TYPE b gauge
b 0.5

"#;
        assert_eq!(text.into_string(), expected);
    }
}
