//! Metrics of running groups, in Prometheus' text format. Each has the label `group`.

use std::fmt::Write as _;

use super::report::GroupReport;

/// A node exports metrics for at most this many groups: the first ones by name.
const GROUPS_MAX: usize = 1_024;

/// Name, type and help text of a metric, and its value.
type Metric = (&'static str, &'static str, &'static str, fn(&GroupReport) -> u64);

const METRICS: [Metric; 7] = [
    (
        "broky_group_members",
        "gauge",
        "Members of a consumer group that this node coordinates. 0: nobody handles its messages.",
        |group| group.members.len() as u64,
    ),
    (
        "broky_group_lag_messages",
        "gauge",
        "Messages that wait for a member. Rising: add members, or look for silent ones with broky groups.",
        |group| group.lag_messages.unwrap_or_default(),
    ),
    ("broky_group_outstanding_messages", "gauge", "Messages that members hold and have not settled.", |group| {
        group.outstanding_messages as u64
    }),
    ("broky_group_acked_messages_total", "counter", "Messages that members have acknowledged.", |group| {
        group.acked_messages
    }),
    (
        "broky_group_redelivered_messages_total",
        "counter",
        "Messages delivered again. Rising: members fail, or need more time than the deadline allows.",
        |group| group.redelivered_messages,
    ),
    (
        "broky_group_dead_letters_total",
        "counter",
        "Messages that no member could process. Rising: look at the group's dead letter key.",
        |group| group.dead_letters,
    ),
    (
        "broky_group_lost_messages_total",
        "counter",
        "Messages evicted before a member handled them. Rising: add members, or raise --memory.",
        |group| group.lost_messages,
    ),
];

/// Renders the metrics of at most [`GROUPS_MAX`] consumer groups. Without groups, the text is empty.
pub(crate) fn render(mut groups: Vec<GroupReport>) -> String {
    groups.sort_by(|one, other| one.name.cmp(&other.name));
    groups.truncate(GROUPS_MAX);
    let mut text = String::new();
    for (name, kind, help, value) in METRICS.iter().filter(|_| !groups.is_empty()) {
        // Writing to a string cannot fail. A group's name has no characters that need an escape.
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
        for group in &groups {
            let _ = writeln!(text, "{name}{{group=\"{}\"}} {}", group.name, value(group));
        }
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_metric_has_one_line_for_each_group() {
        let group = |name: &str| GroupReport::of_idle(name.to_owned(), &broky_group::Options::default());
        let text = render(vec![group("b"), group("a")]);
        assert!(text.contains(
            "broky_group_dead_letters_total{group=\"a\"} 0\nbroky_group_dead_letters_total{group=\"b\"} 0\n"
        ));
        assert_eq!(text.lines().filter(|line| line.starts_with("broky_")).count(), 2 * METRICS.len());
        assert_eq!(render(Vec::new()), "");
    }
}
