//! Collects the recoveries of this node and of the cluster, and announces the finished ones.
//!
//! The vbuckets of one accident finish one by one. So a node waits until a pause, and then announces their sum.

use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use broky_control::ClusterStatus;
use broky_ring::lineage::first_lineage;
use broky_ring::map::Liveness;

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

/// The node's sums of finished recoveries at three moments.
#[derive(Default)]
pub(crate) struct Announcements {
    /// At the last look.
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
}

impl Admin {
    /// Logs and publishes the recoveries that have finished. Call this every few seconds.
    pub(super) async fn announce_recovered(&self) {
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
        self.announce(Kind::Recovered { vbuckets, empty_vbuckets, messages, values });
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
            recovery = Recovery::sum(answers.await.into_iter().filter_map(|(_, answer)| answer));
        }
        let mut outlook = outlook::judge(&map, cluster, &recovery);
        if cluster.is_current {
            let answers = self.ask_some(&Question::Shortage, |node| node.liveness == Liveness::Alive, SHORTAGE_WITHIN);
            shortages::add_shortages(&mut outlook, &answers.await);
        }
        outlook
    }
}
