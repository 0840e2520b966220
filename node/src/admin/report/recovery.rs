//! Collects the recoveries of this node and of the cluster, and announces the finished ones.
//!
//! The vbuckets of one accident finish one by one. So a node waits until a pause, and then announces their sum.
//! Each node also passes the sums that it knows on to the other processes, so that no death or rolling restart hides a loss.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use broky_control::ClusterStatus;
use broky_proto::id::Incarnation;
use broky_ring::lineage::first_lineage;
use broky_ring::map::{Liveness, Node};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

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
/// A node waits this long before it sends reminders, so that one round has the news of many nodes.
const REMIND_AFTER: Duration = Duration::from_millis(100);
/// The pause before it repeats them for the nodes that did not answer.
const REMIND_AGAIN: Duration = Duration::from_secs(2);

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

/// The finished recoveries of one process, as nodes pass them on.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(crate) struct Reminder {
    reporter: Reporter,
    sums: Recovered,
    shown_for: Duration,
}

/// The finished recoveries that this node knows.
#[derive(Default)]
pub(crate) struct Announcements {
    reporter: Reporter,
    /// The sums of each process, and the time until which the status mentions them.
    remembered: BTreeMap<Reporter, (Recovered, Instant)>,
    /// Wakes [`keep_reminding`] when a sum in `remembered` has grown.
    grown: Arc<Notify>,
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
        if std::mem::replace(&mut self.seen, sums) != sums {
            let reminder = Reminder { reporter: self.reporter, sums: sums.since(self.expired), shown_for: SHOWN_FOR };
            self.remember(now, reminder);
            return None;
        }
        if sums == self.announced {
            return None;
        }
        self.announced_at = Some(now);
        Some(sums.since(std::mem::replace(&mut self.announced, sums)))
    }

    /// A reminder can be older than the known sums, so the larger values count.
    fn remember(&mut self, now: Instant, reminder: Reminder) {
        self.remembered.retain(|_, (_, until)| *until > now);
        let is_full = self.remembered.len() == REPORTERS_MAX;
        if is_full && !self.remembered.contains_key(&reminder.reporter) {
            let oldest = self.remembered.iter().min_by_key(|(_, (_, until))| *until).map(|(reporter, _)| *reporter);
            self.remembered.retain(|reporter, _| Some(*reporter) != oldest);
        }
        let (sums, until) = self.remembered.entry(reminder.reporter).or_insert((Recovered::default(), now));
        let larger = sums.combine(reminder.sums, u64::max);
        // Full nodes would send each other their evicted entries for ever.
        if larger != *sums && !is_full {
            self.grown.notify_one();
        }
        *sums = larger;
        *until = (*until).max(now + reminder.shown_for.min(SHOWN_FOR));
    }

    fn reminders(&self, now: Instant) -> Vec<Reminder> {
        let shown = self.remembered.iter().filter(|(_, (_, until))| *until > now);
        shown.map(|(&reporter, &(sums, until))| Reminder { reporter, sums, shown_for: until - now }).collect()
    }

    fn report(&self, now: Instant, own: Recovery) -> RecoveryReport {
        let remembered = self.reminders(now).iter().map(|reminder| (reminder.reporter, reminder.sums)).collect();
        RecoveryReport { own, reporter: Some(self.reporter), remembered }
    }
}

/// Passes the known recoveries on when they grow, and when a process joins the cluster. Never returns.
pub(crate) async fn keep_reminding(admin: Arc<Admin>) {
    let grown = admin.journal.recoveries.lock().unwrap_or_else(PoisonError::into_inner).grown.clone();
    let mut map = admin.control.map();
    let mut told = BTreeMap::new();
    loop {
        let are_all_told = admin.remind(&mut told).await;
        tokio::select! {
            () = grown.notified() => told.clear(),
            Ok(()) = map.changed() => {}
            () = tokio::time::sleep(REMIND_AGAIN), if !are_all_told => {}
        }
        tokio::time::sleep(REMIND_AFTER).await;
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
        self.announce(Kind::Recovered { vbuckets, empty_vbuckets, messages, values });
    }

    /// Sends the known recoveries to each living process that is not in `told`. Returns whether all have answered.
    async fn remind(self: &Arc<Self>, told: &mut BTreeMap<String, Incarnation>) -> bool {
        let reminders =
            self.journal.recoveries.lock().unwrap_or_else(PoisonError::into_inner).reminders(Instant::now());
        if reminders.is_empty() {
            return true;
        }
        let map = self.control.map().borrow().clone();
        let is_told = |node: &Node| told.get(&node.name) == Some(&node.incarnation);
        let is_asked = |node: &Node| node.liveness == Liveness::Alive && !is_told(node);
        let answers = self.ask_some(&Question::RememberRecovered(reminders), is_asked, ANSWER_WITHIN).await;
        let has_answered = |node: &Node| answers.contains(&(node.name.clone(), Some(true)));
        let informed = map.nodes().filter(|(_, node)| is_told(node) || has_answered(node));
        *told = informed.map(|(_, node)| (node.name.clone(), node.incarnation)).collect();
        answers.iter().all(|(_, answer)| answer.is_some())
    }

    pub(super) fn remember_recovered(&self, reminders: Vec<Reminder>) {
        let mut known = self.journal.recoveries.lock().unwrap_or_else(PoisonError::into_inner);
        if known.remembered.is_empty() {
            tracing::info!("another node reports a recent recovery: see `broky status`");
        }
        for reminder in reminders {
            known.remember(Instant::now(), reminder);
        }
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
        for number in 0..1_000 {
            node.remember(now, Reminder { reporter: Reporter(number), sums: emptied(1), shown_for: SHOWN_FOR });
        }
        let shown =
            |hours| sum_reports(vec![node.report(now + Duration::from_hours(hours), Recovery::default())]).finished;
        assert_eq!(shown(23), emptied(REPORTERS_MAX as u64));
        assert_eq!(shown(25), emptied(0));
    }

    #[test]
    fn passing_sums_on_neither_lowers_them_nor_prolongs_their_day() {
        let start = Instant::now();
        let at = |hours| start + Duration::from_hours(hours);
        let mut first = Announcements::default();
        first.look(at(0), emptied(1));
        let outdated = first.reminders(at(20));
        first.look(at(2), emptied(3));
        let mut second = Announcements::default();
        for reminder in [first.reminders(at(20)), outdated].concat() {
            second.remember(at(20), reminder);
        }
        let shown = |hours| sum_reports(vec![second.report(at(hours), Recovery::default())]).finished;
        assert_eq!(shown(25), emptied(3));
        assert_eq!(shown(27), emptied(0));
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
