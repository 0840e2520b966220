//! Computes how many messages the copies of each node lack.
//!
//! Each copy is compared with the copy of its vbucket that is furthest ahead. The nodes answer at nearly the same time.
//! Under load, messages pushed between two answers count as lag too. Without pushes the number is exact.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Question;
use crate::admin::Admin;
use crate::admin::json::HeldLog;
use crate::worker::ToWorker;

impl Admin {
    /// The logs of this node. `None` when a worker does not answer.
    pub(crate) async fn own_logs(&self) -> Option<Vec<HeldLog>> {
        let logs = self.workers.ask_all(ToWorker::Logs).await?;
        Some(logs.iter().flatten().map(|log| HeldLog(log.vbucket.0, log.lineage.0, log.start.0, log.end.0)).collect())
    }

    /// The lag of each node that reports its logs, by the node's name.
    pub(crate) async fn copy_lags(self: &Arc<Self>) -> BTreeMap<String, u64> {
        let (names, logs): (Vec<_>, Vec<_>) = self.ask_all::<Vec<HeldLog>>(&Question::Logs).await.into_iter().unzip();
        names.into_iter().zip(lags(&logs)).filter_map(|(name, lag)| Some((name, lag?))).collect()
    }
}

/// Computes each node's lag: the number of messages that the node's replicas lack. `logs` has one entry per node.
fn lags(logs: &[Option<Vec<HeldLog>>]) -> Vec<Option<u64>> {
    let mut furthest: BTreeMap<u16, HeldLog> = BTreeMap::new();
    for log in logs.iter().flatten().flatten() {
        let known = furthest.entry(log.0).or_insert(*log);
        if (log.1, log.3) > (known.1, known.3) {
            *known = *log;
        }
    }
    let lag = |log: &HeldLog| furthest.get(&log.0).map_or(0, |first| behind(*log, *first));
    logs.iter().map(|logs| logs.as_ref().map(|logs| logs.iter().map(lag).sum())).collect()
}

/// Number of messages that `log` lacks, compared with `other`, a log that is further ahead. Messages that
/// `other` no longer holds do not count, because they cannot be copied.
fn behind(log: HeldLog, other: HeldLog) -> u64 {
    let from = if log.1 == other.1 { log.3.max(other.2) } else { other.2 };
    other.3.saturating_sub(from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_counts_from_the_most_advanced_replica() {
        let logs = [
            Some(vec![HeldLog(0, 1, 0, 100), HeldLog(1, 1, 0, 40)]),
            Some(vec![HeldLog(0, 1, 0, 90), HeldLog(1, 1, 0, 50)]),
            None,
        ];
        assert_eq!(lags(&logs), [Some(10), Some(10), None]);
    }

    #[test]
    fn evicted_messages_do_not_count_as_lag() {
        let logs = [Some(vec![HeldLog(0, 1, 70, 100)]), Some(vec![HeldLog(0, 1, 0, 10)])];
        assert_eq!(lags(&logs), [Some(0), Some(30)]);
    }

    #[test]
    fn copy_of_an_older_lineage_lacks_everything() {
        let logs = [Some(vec![HeldLog(0, 2, 1000, 1005)]), Some(vec![HeldLog(0, 1, 0, 2000)])];
        assert_eq!(lags(&logs), [Some(0), Some(5)]);
    }
}
