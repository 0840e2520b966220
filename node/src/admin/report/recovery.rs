//! Collects the recoveries of this node and of the cluster, and announces the finished ones.
//!
//! The vbuckets of one accident finish one by one. So a node waits until a pause, and then announces their sum.
//! It also tells the other nodes, so that its own death does not hide the loss.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use broky_control::ClusterStatus;
use broky_ring::lineage::first_lineage;
use broky_ring::map::Liveness;
use serde::{Deserialize, Serialize};

use super::events::Kind;
use super::{Question, outlook, shortages};
use crate::admin::Admin;
use crate::admin::json::Outlook;
use crate::worker::{Recovered, Recovery, ToWorker};

/// How long the status mentions a finished recovery.
const SHOWN_FOR: Duration = Duration::from_hours(24);
/// `/status` waits this long for the recoveries of another node.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// The same for its shortage of room. Each status asks for that, so a stalling node must not delay it for long.
const SHORTAGE_WITHIN: Duration = Duration::from_millis(250);
/// A node remembers the recoveries of at most this many processes.
const REPORTERS_MAX: usize = 256;

/// A random id of a process. Its incarnation does not serve, because a process can get another one after a lost majority.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub(crate) struct Reporter(u64);

impl Default for Reporter {
    fn default() -> Self {
        Self(RandomState::new().hash_one(()))
    }
}

/// One node's answer to [`Question::Recovery`]. Releases before 0.6.0 know only the fields of `own`.
#[derive(Serialize, Deserialize)]
pub(super) struct RecoveryReport {
    #[serde(flatten)]
    own: Recovery,
    reporter: Option<Reporter>,
    #[serde(default)]
    remembered: Vec<(Reporter, Recovered)>,
}

/// The finished recoveries that this node knows.
#[derive(Default)]
pub(crate) struct Announcements {
    reporter: Reporter,
    /// The latest sums that each process has announced, with the time of their arrival. The oldest is first.
    remembered: Vec<(Reporter, Recovered, Instant)>,
    /// The node's own sums at the last look.
    seen: Recovered,
    /// At the last event, and the time of that event.
    announced: Recovered,
    announced_at: Option<Instant>,
    /// When the status last stopped mentioning recoveries.
    expired: Recovered,
}

impl Announcements {
    /// Takes the node's sums. Returns the recoveries to announce, when none has finished since the last call.
    fn look(&mut self, now: Instant, sums: Recovered) -> Option<Recovered> {
        if self.announced_at.is_some_and(|at| now.duration_since(at) > SHOWN_FOR) {
            self.expired = self.announced;
        }
        if std::mem::replace(&mut self.seen, sums) != sums || sums == self.announced {
            return None;
        }
        self.announced_at = Some(now);
        Some(sums.since(std::mem::replace(&mut self.announced, sums)))
    }

    fn remember(&mut self, now: Instant, reporter: Reporter, sums: Recovered) {
        self.remembered.retain(|(other, ..)| *other != reporter);
        if self.remembered.len() == REPORTERS_MAX {
            self.remembered.remove(0);
        }
        self.remembered.push((reporter, sums, now));
    }

    fn report(&self, now: Instant, own: Recovery) -> RecoveryReport {
        let recent = self.remembered.iter().filter(|(.., at)| now.duration_since(*at) <= SHOWN_FOR);
        let remembered = recent.map(|(reporter, sums, _)| (*reporter, *sums)).collect();
        RecoveryReport { own, reporter: Some(self.reporter), remembered }
    }
}

impl Admin {
    /// Logs and publishes the recoveries that have finished. Call this every few seconds.
    pub(super) async fn announce_recovered(self: &Arc<Self>) {
        let Some(workers) = self.ask_workers(ToWorker::Recovery).await else { return };
        let sums = Recovery::sum(workers).finished;
        let news = self.journal.recoveries.lock().unwrap_or_else(PoisonError::into_inner).look(Instant::now(), sums);
        let Some(Recovered { vbuckets, empty_vbuckets, messages, values }) = news else { return };
        tracing::warn!(
            vbuckets,
            empty_vbuckets,
            messages,
            values,
            "vbuckets had no complete copy, and continue from the best one: the newest messages may be missing"
        );
        let question = {
            let own = self.journal.recoveries.lock().unwrap_or_else(PoisonError::into_inner);
            Question::RememberRecovered(own.reporter, sums.since(own.expired))
        };
        self.ask_some::<bool>(&question, |node| node.liveness == Liveness::Alive, ANSWER_WITHIN).await;
        self.announce(Kind::Recovered { vbuckets, empty_vbuckets, messages, values });
    }

    pub(super) fn remember_recovered(&self, reporter: Reporter, sums: Recovered) {
        self.journal.recoveries.lock().unwrap_or_else(PoisonError::into_inner).remember(Instant::now(), reporter, sums);
    }

    pub(super) async fn recovery_report(&self) -> Option<RecoveryReport> {
        let own = self.own_recovery().await?;
        Some(self.journal.recoveries.lock().unwrap_or_else(PoisonError::into_inner).report(Instant::now(), own))
    }

    /// The running recoveries of this node, and the finished ones that the status mentions.
    pub(super) async fn own_recovery(&self) -> Option<Recovery> {
        let recovery = Recovery::sum(self.ask_workers(ToWorker::Recovery).await?);
        let expired = self.journal.recoveries.lock().unwrap_or_else(PoisonError::into_inner).expired;
        Some(Recovery { finished: recovery.finished.since(expired), ..recovery })
    }

    /// Judges the cluster. Asks for recoveries only if a vbucket has ever begun a new lineage.
    pub(crate) async fn outlook(self: &Arc<Self>, cluster: &ClusterStatus) -> Outlook {
        let map = self.control.map().borrow().clone();
        let mut recovery = Recovery::default();
        if cluster.is_current && map.vbuckets().any(|(_, vbucket)| vbucket.lineage > first_lineage(map.cluster())) {
            let answers = self.ask_some(&Question::Recovery, |node| node.liveness == Liveness::Alive, ANSWER_WITHIN);
            recovery = sum_reports(answers.await.into_iter().filter_map(|(_, answer)| answer).collect());
        }
        let mut outlook = outlook::judge(&map, cluster, &recovery);
        if cluster.is_current {
            let answers = self.ask_some(&Question::Shortage, |node| node.liveness == Liveness::Alive, SHORTAGE_WITHIN);
            shortages::add_shortages(&mut outlook, &answers.await);
        }
        outlook
    }
}

/// Counts each process once: by its own report, or else by the memory of the other nodes.
fn sum_reports(reports: Vec<RecoveryReport>) -> Recovery {
    let mut absent: BTreeMap<Reporter, Recovered> = BTreeMap::new();
    for (reporter, sums) in reports.iter().flat_map(|report| &report.remembered) {
        // A node can have missed the latest announcement.
        let known = absent.entry(*reporter).or_default();
        *known = known.combine(*sums, u64::max);
    }
    for reporter in reports.iter().filter_map(|report| report.reporter) {
        absent.remove(&reporter);
    }
    let remembered = absent.into_values().map(|finished| Recovery { finished, ..Recovery::default() });
    Recovery::sum(reports.into_iter().map(|report| report.own).chain(remembered))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn emptied(empty_vbuckets: u64) -> Recovered {
        Recovered { empty_vbuckets, ..Recovered::default() }
    }

    #[test]
    fn node_remembers_a_bounded_number_of_processes_for_a_day() {
        let now = Instant::now();
        let mut node = Announcements::default();
        (0..1_000).for_each(|number| node.remember(now, Reporter(number), emptied(1)));
        let shown =
            |hours| sum_reports(vec![node.report(now + Duration::from_hours(hours), Recovery::default())]).finished;
        assert_eq!(shown(23), emptied(REPORTERS_MAX as u64));
        assert_eq!(shown(25), emptied(0));
    }

    #[test]
    fn old_and_new_nodes_read_the_reports_of_each_other() {
        let own = Recovery { finished: emptied(3), ..Recovery::default() };
        let old = serde_json::to_vec(&own).unwrap();
        let new = serde_json::to_vec(&Announcements::default().report(Instant::now(), own)).unwrap();
        assert_eq!(serde_json::from_slice::<Recovery>(&new).unwrap().finished, emptied(3));
        let both = [old, new].map(|bytes| serde_json::from_slice(&bytes).unwrap());
        assert_eq!(sum_reports(Vec::from(both)).finished, emptied(6));
    }
}
