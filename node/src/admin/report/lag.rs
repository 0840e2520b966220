//! Keeps the lag of groups apart from the lag of subscribers.
//!
//! A group reads the log through a subscription of its own. That subscription keeps up even when no member does, so its
//! lag says nothing about the group. All views drop it, and show the [`GroupReport`] instead.

use broky_proto::limits::NAME_BYTES_MAX;

use crate::admin::json::{Explained, GroupReport, Groups, OnNode, Overview, ReaderReport};

/// An overview lists at most this many groups.
const GROUPS_MAX: usize = 100;

impl ReaderReport {
    /// The name of the group that reads this subscription. `None` for a client's subscription.
    pub(crate) fn group(&self) -> Option<&str> {
        self.name.strip_prefix("group ").filter(|_| self.address.is_none() && self.absent_seconds.is_none())
    }

    /// Whether this is the subscription of `group`. The name of a subscription can lack the end of a long group name.
    fn is_of(&self, group: &GroupReport) -> bool {
        let is_cut = self.name.len() >= NAME_BYTES_MAX;
        self.group().is_some_and(|name| group.name == name || is_cut && group.name.starts_with(name))
    }
}

impl Overview {
    /// Adds the groups with problems and those with the largest lag. Removes the subscriptions of groups.
    pub(super) fn set_groups(&mut self, Groups { mut groups, mut silent }: Groups) {
        self.slowest.retain(|reader| reader.report.group().is_none());
        let rank = |group: &GroupReport| (group.problems.is_empty(), std::cmp::Reverse(group.lag_messages));
        groups.sort_by(|OnNode { report: one, .. }, OnNode { report: other, .. }| {
            rank(one).cmp(&rank(other)).then_with(|| one.name.cmp(&other.name))
        });
        self.groups_omitted = groups.len().saturating_sub(GROUPS_MAX);
        groups.truncate(GROUPS_MAX);
        // A dead node coordinates no group.
        silent.retain(|name| self.cluster.nodes.iter().any(|it| it.name == *name && (it.is_alive() || it.leads > 0)));
        self.groups = groups;
        self.groups_silent = silent;
    }
}

impl Explained {
    /// Replaces the subscriptions of groups with the reports of these groups. The subscriptions tell which groups match
    /// the key, because a report omits the key_partitions and some patterns.
    pub(super) fn set_groups(&mut self, Groups { mut groups, silent }: Groups) {
        groups.retain(|group| self.subscribers.iter().any(|reader| reader.report.is_of(&group.report)));
        self.subscribers.retain(|reader| reader.report.group().is_none());
        self.groups = groups;
        self.silent.extend(silent);
        self.silent.sort_unstable();
        self.silent.dedup();
    }
}
