//! Invariant I11: pushes are interrupted only for a short time.
//!
//! An interruption of a vbucket is a time span in which pushes wait, and the broker acknowledges none of them. The
//! interruption begins with the previous acknowledgement. If no push was waiting at that moment, it begins with the
//! next push. The interruption ends with the next acknowledgement, or with the end of the history.
//!
//! Time without a running majority of the nodes does not count, because the cluster cannot elect leaders then. If the
//! history has no records of processes, all time counts.
//!
//! The checker notices an unavailable vbucket only when a client pushes to it. So the measured interruption can be
//! shorter than the real one, by at most the time between two pushes to the vbucket.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::id::VBucketId;

use super::compact::Entry;
use super::coverage::Coverage;
use super::facts::Facts;
use super::finding::{Finding, Findings};
use super::kind::Kind;
use super::nemesis::Period;
use super::vbucket::Log;
use crate::history::Nanos;
use crate::percentile::spread;

/// The interruptions of pushes in a run.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Interruptions {
    /// The longest interruption of each vbucket.
    pub by_vbucket: Vec<Duration>,
    /// For each kind of fault: the longest interruption of each vbucket after such a fault and before the next fault.
    ///
    /// The key names the fault and the role of its target for the vbucket: `kill of the leader`, `kill of a follower`
    /// or `kill of another node`. For the time before the first fault, the key is `no fault`.
    pub by_fault: BTreeMap<String, Vec<Duration>>,
    longest: Option<(Span, VBucketId)>,
}

impl Interruptions {
    /// The interruptions after one kind of fault. `fault` is a key of [`Interruptions::by_fault`].
    #[must_use]
    pub fn after(&self, fault: &str) -> &[Duration] {
        self.by_fault.get(fault).map_or(&[], Vec::as_slice)
    }

    /// The interruptions as text.
    pub(super) fn lines(&self) -> Vec<String> {
        let Some((longest, vbucket)) = self.longest else { return Vec::new() };
        let (length, by_vbucket) = (longest.length(), spread(&self.by_vbucket));
        let first =
            format!("longest {length:.0?}: vbucket {vbucket} from {} on; by vbucket {by_vbucket}", longest.from);
        let by_fault = self.by_fault.iter().map(|(fault, lengths)| format!("{fault}: {}", spread(lengths)));
        [first].into_iter().chain(by_fault).collect()
    }

    /// Records the interruptions of one vbucket in these statistics, and returns the longest one. `spans` lists the
    /// interruptions in order of time.
    fn add(&mut self, log: &Log<'_>, spans: &[Span], facts: &Facts) -> Option<Span> {
        let longest = *spans.iter().max_by_key(|span| (span.length(), Reverse(span.from)))?;
        self.by_vbucket.push(longest.length());
        let rank = |(span, vbucket): &(Span, VBucketId)| (span.length(), Reverse((span.from, *vbucket)));
        self.longest = self.longest.into_iter().chain([(longest, log.vbucket)]).max_by_key(rank);
        let periods = facts.nemesis.periods();
        let ends = periods.iter().skip(1).map(|next| next.from).chain([Nanos(u64::MAX)]);
        for (period, end) in periods.iter().zip(ends) {
            let first = spans.partition_point(|span| span.to <= period.from);
            let within = spans.iter().skip(first).take_while(|span| span.from < end);
            let lengths = within.map(|span| span.to.min(end).since(span.from.max(period.from)));
            if let Some(length) = lengths.max() {
                self.by_fault.entry(name_of(period, log, facts)).or_default().push(length);
            }
        }
        Some(longest)
    }
}

/// The name of a fault as seen from one vbucket, for example `kill of the leader`. It is the key in
/// [`Interruptions::by_fault`].
fn name_of(period: &Period<'_>, log: &Log<'_>, facts: &Facts) -> String {
    let Some(kind) = period.kind else { return "no fault".to_owned() };
    if !period.targets.iter().any(|target| facts.lives.has_process(target, period.from)) {
        return kind.to_owned();
    }
    let versions = log.clusters().filter_map(|(cluster, _)| {
        let version = facts.control.version_at(cluster, log.vbucket, period.from)?;
        Some((cluster, version))
    });
    let role = versions.max_by_key(|(_, version)| version.at).map_or("another node", |(cluster, version)| {
        let is_target =
            |member| facts.lives.node_of(cluster, member).is_some_and(|node| period.targets.contains(&node));
        if version.meta.leader.is_some_and(is_target) {
            "the leader"
        } else if version.meta.isr.iter().copied().any(is_target) {
            "a follower"
        } else {
            "another node"
        }
    });
    format!("{kind} of {role}")
}

/// An interruption of pushes to one vbucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Span {
    pub(super) from: Nanos,
    pub(super) to: Nanos,
}

impl Span {
    pub(super) fn length(&self) -> Duration {
        self.to.since(self.from)
    }
}

pub(super) fn judge_log(log: &Log<'_>, facts: &Facts, coverage: &mut Coverage, findings: &mut Findings) {
    let first = log.entries.iter().filter(|entry| entry.is_first);
    let pushed = first.filter_map(|entry| Some((entry.settled.unwrap_or(facts.end), entry.invoked?, entry)));
    let mut pushed: Vec<(Nanos, Nanos, &Entry)> = pushed.collect();
    pushed.sort_unstable_by_key(|(settled, invoked, entry)| (*settled, *invoked, entry.message));
    for (settled, _, _) in pushed.iter().filter(|(_, _, entry)| entry.is_acked()) {
        coverage.ack(*settled, facts);
    }
    let dark = facts.lives.without_majority();
    let spans: Vec<Span> = spans(&pushed).into_iter().filter_map(|span| longest_lit(span, &dark)).collect();
    let Some(longest) = coverage.interruptions.add(log, &spans, facts) else { return };
    let Some(bound) = facts.options.unavailable_max.filter(|bound| longest.length() > *bound) else { return };
    findings.add(Kind::Unavailable, longest.to, || {
        let what = format!(
            "pushes to vbucket {} were tried and none acked for {:.0?} from {}; the bound is {bound:?}",
            log.vbucket,
            longest.length(),
            longest.from
        );
        let end = pushed.iter().find(|(settled, _, _)| *settled >= longest.to).map(|(_, _, entry)| entry.origin);
        let cluster = log.clusters().next().map(|(cluster, _)| cluster);
        let near = cluster.map(|cluster| facts.control.around(cluster, log.vbucket, longest.from, &facts.lives));
        Finding::new(Kind::Unavailable, longest.to, what).maybe_with("ended by", end).near(near.unwrap_or_default())
    });
}

/// Finds the interruptions: time spans in which a push waited, and the broker acknowledged no push. Each entry of
/// `pushed` has the time of the outcome, the time of the push, and the message. `pushed` is sorted by the time of the
/// outcome.
fn spans(pushed: &[(Nanos, Nanos, &Entry)]) -> Vec<Span> {
    // `waiting_since[i]` is the time at which the oldest push in `pushed[i..]` began.
    let mut waiting_since = vec![Nanos(u64::MAX); pushed.len() + 1];
    let mut earliest = Nanos(u64::MAX);
    for ((_, invoked, _), since) in pushed.iter().zip(&mut waiting_since).rev() {
        earliest = earliest.min(*invoked);
        *since = earliest;
    }
    let mut spans = Vec::new();
    let (mut last_ack, mut first_waiting) = (Nanos(0), 0);
    for (at, (settled, _, entry)) in pushed.iter().enumerate() {
        let is_last = at + 1 == pushed.len();
        if !entry.is_acked() && !is_last {
            continue;
        }
        let waited = waiting_since.get(first_waiting).copied().unwrap_or(Nanos(u64::MAX));
        let from = waited.max(last_ack);
        if from < *settled {
            spans.push(Span { from, to: *settled });
        }
        (last_ack, first_waiting) = (*settled, at + 1);
    }
    spans
}

/// Returns the longest part of the interruption `span` during which a majority of the nodes was running. `dark` lists
/// the time spans without a majority, in ascending order.
fn longest_lit(span: Span, dark: &[(Nanos, Nanos)]) -> Option<Span> {
    let mut longest: Option<Span> = None;
    let mut from = span.from;
    let end = (span.to, span.to);
    for (dark_from, dark_to) in dark.iter().chain([&end]) {
        let to = (*dark_from).min(span.to);
        let lit = Span { from, to };
        if from < to && longest.is_none_or(|longest| longest.length() < lit.length()) {
            longest = Some(lit);
        }
        from = from.max(*dark_to);
    }
    longest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lit(span: (u64, u64), dark: &[(u64, u64)]) -> Option<(u64, u64)> {
        let dark: Vec<_> = dark.iter().map(|(from, to)| (Nanos(*from), Nanos(*to))).collect();
        longest_lit(Span { from: Nanos(span.0), to: Nanos(span.1) }, &dark).map(|span| (span.from.0, span.to.0))
    }

    #[test]
    fn time_without_a_majority_does_not_count() {
        assert_eq!(lit((10, 50), &[]), Some((10, 50)));
        assert_eq!(lit((10, 50), &[(0, 20)]), Some((20, 50)));
        assert_eq!(lit((10, 50), &[(40, 90)]), Some((10, 40)));
        assert_eq!(lit((10, 50), &[(15, 20), (45, 60)]), Some((20, 45)));
        assert_eq!(lit((10, 50), &[(0, 5), (60, 70)]), Some((10, 50)));
        assert_eq!(lit((10, 50), &[(0, 90)]), None);
    }
}
