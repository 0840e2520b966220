//! Metrics of running groups. Each has the label `group`.

use super::record::{Kind, labelled};
use crate::worker::GroupReport;

/// A node exports metrics for at most this many groups: the first ones by name.
const GROUPS_MAX: usize = 1_024;

/// Name, type and help text of a metric, and its value.
type Metric = (&'static str, Kind, &'static str, fn(&GroupReport) -> u64);

const METRICS: [Metric; 7] = [
    (
        "broky_group_members",
        Kind::Gauge,
        "Members of a consumer group that this node coordinates. 0: nobody handles its messages.",
        |group| group.members.len() as u64,
    ),
    (
        "broky_group_lag_messages",
        Kind::Gauge,
        "Messages that wait for a member. Rising: add members, or look for silent ones with broky groups.",
        |group| group.lag_messages.unwrap_or_default(),
    ),
    ("broky_group_outstanding_messages", Kind::Gauge, "Messages that members hold and have not settled.", |group| {
        group.outstanding_messages as u64
    }),
    ("broky_group_acked_messages_total", Kind::Counter, "Messages that members have acknowledged.", |group| {
        group.acked_messages
    }),
    (
        "broky_group_redelivered_messages_total",
        Kind::Counter,
        "Messages delivered again. Rising: members fail, or need more time than the deadline allows.",
        |group| group.redelivered_messages,
    ),
    (
        "broky_group_dead_letters_total",
        Kind::Counter,
        "Messages that no member could process. Rising: look at the group's dead letter key.",
        |group| group.dead_letters,
    ),
    (
        "broky_group_lost_messages_total",
        Kind::Counter,
        "Messages evicted before a member handled them. Rising: add members, or raise --memory.",
        |group| group.lost_messages,
    ),
];

/// Adds the metrics of the first [`GROUPS_MAX`] consumer groups to a scrape. `groups` is sorted by name.
pub(crate) fn record_groups(mut groups: Vec<GroupReport>) {
    groups.truncate(GROUPS_MAX);
    for (name, kind, help, value) in METRICS {
        for group in &groups {
            labelled(kind, name, ("group", &group.name), value(group)).help(help);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(groups: Vec<GroupReport>) -> String {
        super::super::scrape(|| record_groups(groups))
    }

    #[test]
    fn each_metric_has_one_line_for_each_group() {
        let group = |name: &str| GroupReport::of_idle(name.to_owned(), &broky_group::Options::default());
        let text = render(vec![group("a"), group("b")]);
        for group in ["a", "b"] {
            assert!(text.contains(&format!("\nbroky_group_dead_letters_total{{group=\"{group}\"}} 0\n")), "{text}");
        }
        assert_eq!(text.lines().filter(|line| line.starts_with("broky_")).count(), 2 * METRICS.len());
        assert_eq!(render(Vec::new()), "");
    }
}
