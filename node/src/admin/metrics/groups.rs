//! Metrics of groups, with or without members. Each has the label `group`.

use super::record::{Kind, labelled, labelled_seconds};
use crate::admin::json::GroupReport;

/// A node exports metrics for at most this many groups: the first ones by name.
const GROUPS_MAX: usize = 1_024;

/// Name, type and help text of a metric, and its value.
type Metric = (&'static str, Kind, &'static str, fn(&GroupReport) -> u64);

const METRICS: [Metric; 18] = [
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
        "Messages that no member could process. Rising: see broky jobs, or the group's dead letter key.",
        |group| group.dead_letters,
    ),
    (
        "broky_group_lost_messages_total",
        Kind::Counter,
        "Messages dropped before a member settled them. Rising: add members, or raise backlog_max or --memory.",
        |group| group.lost_messages,
    ),
    (
        "broky_group_uncounted_gaps_total",
        Kind::Counter,
        "Gaps in which the group lost an unknown number of messages. Rising: look for restarts, or raise --memory.",
        |group| group.uncounted_gaps,
    ),
    (
        "broky_group_received_messages_total",
        Kind::Counter,
        "Messages that the group has read. Faster than the acknowledgements: add members.",
        |group| group.received_messages,
    ),
    (
        "broky_group_expired_messages_total",
        Kind::Counter,
        "Messages whose time to live passed before a member got them. Rising: add members.",
        |group| group.expired_messages,
    ),
    (
        "broky_group_delayed_messages",
        Kind::Gauge,
        "Messages that wait for the end of a nack's delay. The lag includes them.",
        |group| group.delayed_messages,
    ),
    (
        "broky_group_scheduled_messages",
        Kind::Gauge,
        "Messages whose push has a delay that still runs. They are no lag.",
        |group| group.scheduled_messages,
    ),
    (
        "broky_group_dead_messages",
        Kind::Gauge,
        "Dead letters that stay with the group. Above 0: retry or delete them with broky jobs.",
        |group| group.dead_messages,
    ),
    ("broky_group_backlog_messages", Kind::Gauge, "Unsettled messages, including those that members hold.", |group| {
        group.backlog_messages
    }),
    (
        "broky_group_backlog_bytes",
        Kind::Gauge,
        "Size of the unsettled messages. Near the limit: add members, or raise backlog_max.",
        |group| group.backlog_bytes,
    ),
    (
        "broky_group_backlog_max_bytes",
        Kind::Gauge,
        "The limit of the backlog: backlog_max, or less while the nodes lack room.",
        |group| group.backlog_max_bytes,
    ),
    (
        "broky_group_rejecting",
        Kind::Gauge,
        "1 while a full backlog makes the nodes reject pushes. 1: add members, or raise backlog_max.",
        |group| u64::from(group.is_rejecting),
    ),
    (
        "broky_group_problems",
        Kind::Gauge,
        "Problems that keep the group from working normally. Above 0: broky groups show names them.",
        |group| group.problems.len() as u64,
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
    for group in &groups {
        labelled_seconds("broky_group_oldest_seconds", ("group", &group.name), group.oldest_seconds).help(
            "Age of the oldest unsettled message. Rising: members are missing or slow, or a message keeps failing.",
        );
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
        let group = |name: &str| GroupReport { name: name.to_owned(), ..GroupReport::default() };
        let text = render(vec![group("a"), group("b")]);
        for group in ["a", "b"] {
            assert!(text.contains(&format!("\nbroky_group_dead_letters_total{{group=\"{group}\"}} 0\n")), "{text}");
        }
        assert_eq!(text.lines().filter(|line| line.starts_with("broky_")).count(), 2 * (METRICS.len() + 1));
        assert_eq!(render(Vec::new()), "");
    }
}
