//! The counters of the gateway, and the messages that report them.

use std::net::SocketAddr;
use std::time::Duration;

use broky_proto::system::LBROKER_METRICS;
use rmp::encode;

/// The gateway's counters for the current metrics interval.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Counters {
    /// Number of commands received from clients.
    pub(super) commands: u64,
    /// Messages that were written to a connection, once for each connection.
    pub(super) sent: u64,
    /// Messages that a connection missed because its client read too slowly.
    pub(super) missed: u64,
}

/// The state of the gateway at the end of a metrics interval.
#[derive(Clone, Copy, Debug)]
pub(super) struct Report {
    pub(super) counters: Counters,
    pub(super) connections: usize,
    /// The connection that missed the most messages, and how many it missed.
    pub(super) slowest: Option<(SocketAddr, u64)>,
    /// Number of messages that the gateway did not retain, because its memory for retained messages was full.
    pub(super) omitted: u64,
    /// The length of the metrics interval.
    pub(super) elapsed: Duration,
}

/// The value of a metric.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Metric {
    Count(u64),
    PerSecond(f64),
}

impl Report {
    fn metrics(&self) -> [(&'static str, Metric); 6] {
        #[expect(clippy::cast_precision_loss, reason = "a rate for people")]
        let per_second = |count: u64| Metric::PerSecond(count as f64 / self.elapsed.as_secs_f64().max(1e-9));
        let Counters { commands, sent, missed } = self.counters;
        [
            ("commands", Metric::Count(commands)),
            ("commands-per-second", per_second(commands)),
            ("connections", Metric::Count(self.connections as u64)),
            ("messages-sent", Metric::Count(sent)),
            ("messages-sent-per-second", per_second(sent)),
            ("messages-missed", Metric::Count(missed)),
        ]
    }

    /// Topics and values for the subscribers of the metrics.
    pub(super) fn messages(&self) -> [(String, Vec<u8>); 6] {
        self.metrics().map(|(name, metric)| {
            let mut value = Vec::new();
            let is_written = match metric {
                Metric::Count(count) => encode::write_uint(&mut value, count).is_ok(),
                Metric::PerSecond(rate) => encode::write_f64(&mut value, rate).is_ok(),
            };
            debug_assert!(is_written, "writing to a vector cannot fail");
            (format!("{LBROKER_METRICS}{name}"), value)
        })
    }

    /// A line for the log: a JSON object, or text.
    pub(super) fn line(&self, is_json: bool) -> String {
        let fields = self.metrics().map(|(name, metric)| {
            let value = match metric {
                Metric::Count(count) => count.to_string(),
                Metric::PerSecond(rate) => format!("{rate:.2}"),
            };
            if is_json { format!("\"{name}\":{value}") } else { format!("{name}={value}") }
        });
        if is_json { format!("{{{}}}", fields.join(",")) } else { format!("broky: {}", fields.join(" ")) }
    }
}

#[cfg(test)]
mod tests {
    use rmpv::Value;

    use super::*;

    const REPORT: Report = Report {
        counters: Counters { commands: 50, sent: 300, missed: 7 },
        connections: 3,
        slowest: None,
        omitted: 0,
        elapsed: Duration::from_secs(10),
    };

    /// The five metrics of the original lbroker keep their topics and value types. broky
    /// adds `messages-missed`.
    #[test]
    fn metrics_have_the_topics_and_types_of_the_original() {
        let read = |(topic, value): (String, Vec<u8>)| (topic, rmpv::decode::read_value(&mut &value[..]).unwrap());
        let expected = [
            ("commands", Value::from(50)),
            ("commands-per-second", Value::F64(5.0)),
            ("connections", Value::from(3)),
            ("messages-sent", Value::from(300)),
            ("messages-sent-per-second", Value::F64(30.0)),
            ("messages-missed", Value::from(7)),
        ];
        assert_eq!(
            REPORT.messages().map(read),
            expected.map(|(name, value)| (format!("!system/metrics/{name}"), value))
        );
    }

    /// The gateway can log its metrics as JSON.
    #[test]
    fn log_lines_are_text_or_json() {
        assert!(REPORT.line(false).starts_with("broky: commands=50 commands-per-second=5.00 connections=3 "));
        let json = REPORT.line(true);
        assert!(json.starts_with("{\"commands\":50,") && json.ends_with(",\"messages-missed\":7}"), "{json}");
    }
}
