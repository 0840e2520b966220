//! Reports from the cluster's [record of losses](broky_ring::loss).
//!
//! The vbuckets of one accident finish one by one. So a node waits until a pause, and then announces their sum as an event.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use broky_control::ClusterStatus;
use broky_proto::id::VBucketId;
use broky_ring::lineage::{first_lineage, founding_time};
use broky_ring::loss::{Kept, Loss};
use broky_ring::map::{ClusterMap, Liveness, Node};

use super::events::Kind;
use super::outlook::NOTHING_LOST;
use super::shortages::{answering_processes, stuck_commits, unanswered_pushes};
use super::{Question, outlook};
use crate::admin::Admin;
use crate::admin::json::Outlook;
use crate::worker::{Recovered, Recovery, ToWorker};

/// `/status` waits this long for another node. A node that is silent for longer soon counts as dead.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// The sums of this node's recoveries.
#[derive(Default)]
pub(crate) struct Announcements {
    /// At the last look.
    seen: Recovered,
    /// At the last event.
    announced: Recovered,
}

impl Announcements {
    /// Takes the node's sums. Returns the recoveries to announce, when none has finished since the last call.
    fn look(&mut self, sums: Recovered) -> Option<Recovered> {
        let is_settled = std::mem::replace(&mut self.seen, sums) == sums;
        (is_settled && sums != self.announced).then(|| sums.since(std::mem::replace(&mut self.announced, sums)))
    }
}

impl Admin {
    /// Logs and publishes the recoveries that have finished. Call this every few seconds.
    pub(super) async fn announce_recovered(self: &Arc<Self>) {
        let Some(workers) = self.workers.ask_all(ToWorker::Recovery).await else { return };
        let sums = Recovery::sum(workers).finished;
        let news = self.journal.recoveries.lock().unwrap_or_else(PoisonError::into_inner).look(sums);
        let Some(Recovered { vbuckets, empty_vbuckets, messages, values, .. }) = news else { return };
        tracing::warn!(
            vbuckets,
            empty_vbuckets,
            messages,
            values,
            "vbuckets had no complete copy, and continue from the best one: the newest messages may be missing"
        );
        self.announce(Kind::Recovered { vbuckets, empty_vbuckets, messages, values });
    }

    /// The running recoveries of this node, and the finished ones that the cluster has not recorded.
    pub(super) async fn own_recovery(&self) -> Option<Recovery> {
        let running = Recovery::sum(self.workers.ask_all(ToWorker::Recovery).await?);
        let map = self.control.map().borrow().clone();
        let known = self.facts.losses.unrecorded(map.losses()).into_iter().filter(|(_, it)| it.kept != Kept::Unknown);
        Some(Recovery { finished: Recovered::of(known.map(|(_, loss)| loss)), ..running })
    }

    /// Judges the cluster.
    pub(crate) async fn outlook(self: &Arc<Self>, cluster: &ClusterStatus) -> Outlook {
        let has_past = has_had_loss(&self.control.map().borrow());
        let is_asked = |node: &Node| cluster.is_current && node.liveness == Liveness::Alive;
        let (answers, shortages) = tokio::join!(
            self.ask_some::<Recovery>(&Question::Recovery, |node| has_past && is_asked(node), ANSWER_WITHIN),
            self.ask_some(&Question::Shortage, is_asked, ANSWER_WITHIN),
        );
        let map = self.control.map().borrow().clone();
        let mut recovery = Recovery::sum(answers.into_iter().filter_map(|(_, answer)| answer));
        recovery.finished = finished(&map, self.facts.losses.unrecorded(map.losses()), &recovery);
        let mut outlook = outlook::judge(&map, cluster, &recovery);
        outlook::add_stuck_commits(&mut outlook, &stuck_commits(&shortages));
        outlook::add_unanswered_pushes(&mut outlook, &map, &unanswered_pushes(&shortages));
        outlook::add_tls_faults(&mut outlook, cluster);
        // The other states have their own words for missing copies.
        if cluster.is_current && cluster.leaderless == 0 {
            outlook::add_silent_holders(&mut outlook, &map, &answering_processes(&shortages));
        }
        self.add_shortages(&mut outlook, &map, shortages);
        if outlook.data == NOTHING_LOST {
            outlook.data = past(&map);
        }
        outlook
    }
}

/// The sums of the recent losses, without those whose recovery still runs. `answered` has the sums of the nodes.
///
/// A result counts only when it is recorded, so that a later status cannot know less.
fn finished(map: &ClusterMap, unrecorded: Vec<(VBucketId, Loss)>, answered: &Recovery) -> Recovered {
    let recorded = map.losses().vbuckets();
    let all = recorded.len() + unrecorded.into_iter().filter(|(vbucket, _)| !recorded.contains_key(vbucket)).count();
    let mut sums = Recovered::of(recorded.values().copied());
    let explained = sums.vbuckets.saturating_add(sums.empty_vbuckets).saturating_add(answered.vbuckets as u64);
    sums.unknown_vbuckets = (all as u64).saturating_sub(explained);
    sums
}

fn has_had_loss(map: &ClusterMap) -> bool {
    map.vbuckets().any(|(_, vbucket)| vbucket.lineage > first_lineage(map.cluster()))
}

/// The past of a cluster without a recent loss. A new cluster can replace one that has lost everything, and cannot know that.
fn past(map: &ClusterMap) -> String {
    if let Some(last) = last_loss(map) {
        return last;
    }
    if has_had_loss(map) {
        return "the last loss has no date, because it happened before the cluster recorded losses".to_owned();
    }
    let founded = founding_time(map.cluster()).and_then(|time| date(time.as_secs().try_into().ok()?));
    let founded = founded.map(|date| format!(" at {date}")).unwrap_or_default();
    format!("{NOTHING_LOST} since the founding{founded}")
}

/// The date of the last loss, in a sentence.
pub(super) fn last_loss(map: &ClusterMap) -> Option<String> {
    Some(format!("the last loss was at {}", date(map.losses().last_unix_s()?)?))
}

fn date(unix_s: i64) -> Option<String> {
    Some(jiff::Timestamp::from_second(unix_s).ok()?.strftime("%Y-%m-%d %H:%M:%S UTC").to_string())
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU16;
    use std::time::Instant;

    use broky_proto::id::VBucketCount;
    use broky_ring::command::Command;
    use broky_ring::level::Level;
    use broky_ring::lineage::dated_cluster_id;
    use broky_ring::member::{Copies, LogIndex};
    use broky_ring::state::ClusterState;

    use super::*;
    use crate::exchange::Hour;

    const FOUNDED_UNIX_S: u64 = 1_800_000_000;

    fn apply(state: &mut ClusterState, command: Command) {
        state.apply(LogIndex(state.applied().0 + 1), command);
    }

    fn founded(level: Level) -> ClusterState {
        let mut state = ClusterState::new();
        let cluster = dated_cluster_id([1; 16], Duration::from_secs(FOUNDED_UNIX_S));
        let vbuckets = VBucketCount::new(4).unwrap();
        let shards = NonZeroU16::MIN;
        apply(&mut state, Command::Found { cluster, vbuckets, shards, copies: Copies::DEFAULT, expect: 1 });
        state.set_level(level);
        state
    }

    #[test]
    fn report_lasts_a_day_of_elapsed_time_and_then_leaves_its_date() {
        let mut state = founded(Level::CURRENT);
        assert_eq!(past(state.map()), "nothing is lost since the founding at 2027-01-15 08:00:00 UTC");
        state.doubt(LogIndex(10));
        apply(&mut state, Command::NoteLosses { vbuckets: Vec::new(), groups: Vec::new(), unix_s: 1_800_000_060 });
        let start = Instant::now();
        let mut nodes = [Hour::default(), Hour::default()];
        let ends_at = (0..3_000).find(|minute| {
            if *minute == 30 {
                nodes = Default::default();
            }
            let hour = state.map().losses().hour();
            let commands = nodes.each_mut().map(|node| node.look(start + Duration::from_mins(*minute), hour));
            commands.into_iter().flatten().for_each(|command| apply(&mut state, command));
            finished(state.map(), Vec::new(), &Recovery::default()).is_empty()
        });
        assert!((24 * 60 + 30..25 * 60).contains(&ends_at.unwrap()), "{ends_at:?}");
        assert_eq!(past(state.map()), "the last loss was at 2027-01-15 08:01:00 UTC");
    }

    #[test]
    fn loss_from_before_the_record_has_no_date() {
        let mut state = founded(Level(0));
        state.doubt(LogIndex(10));
        assert!(past(state.map()).starts_with("the last loss has no date"));
    }
}
