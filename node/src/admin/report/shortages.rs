//! Tells the operator which limits reject or drop data at present, and how long evictable values last.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use broky_group::{GroupName, vbucket_of};
use broky_mqtt::Loss;
use broky_proto::id::Member;
use broky_ring::map::ClusterMap;
use broky_shard::ShardStats;
use serde::{Deserialize, Serialize};

use super::outlook::{NOTHING_LOST, NOTHING_TO_DO};
use crate::admin::Admin;
use crate::admin::json::{Outlook, Shortage};
use crate::facts::shortages::{Cause, Effect, LOST_NAMES_MAX, NAMES_MAX, QUEUE_LOST, Sign};
use crate::helpers::words::list;
use crate::worker::{Counts, ToWorker};

/// How long the status mentions an eviction.
const EVICTION_SHOWN_FOR: Duration = Duration::from_mins(10);

/// How long the status uses the last answer of a silent node.
const ANSWER_KEPT_FOR: Duration = Duration::from_mins(1);

/// The name of each node, with its answer.
type Answers = Vec<(String, Option<NodeShortages>)>;

/// The recent effects of a lack of room at one node.
#[derive(Clone, Default, Serialize, Deserialize, Debug)]
#[serde(default)]
pub(super) struct NodeShortages {
    signs: Vec<Sign>,
    /// The mean age of the latest evicted values.
    evicted_after_seconds: Option<f64>,
    /// The process that answers.
    process: Option<Member>,
    /// The vbuckets that it leads, and whose commits wait for a follower.
    stuck_vbuckets: Vec<u16>,
    /// The processes that leave its forwarded pushes unanswered.
    silent_leaders: BTreeSet<Member>,
}

/// The name of each node that cannot commit, with those vbuckets.
pub(super) fn stuck_commits(answers: &Answers) -> Vec<(&str, &[u16])> {
    let all = answers.iter().filter_map(|(node, answer)| Some((node.as_str(), &answer.as_ref()?.stuck_vbuckets[..])));
    all.filter(|(_, vbuckets)| !vbuckets.is_empty()).collect()
}

/// The name of each node whose forwarded pushes get no answer, with each such leader.
pub(super) fn unanswered_pushes(answers: &Answers) -> Vec<(&str, Member)> {
    let all = answers.iter().filter_map(|(node, answer)| Some((node.as_str(), &answer.as_ref()?.silent_leaders)));
    all.flat_map(|(node, leaders)| leaders.iter().map(move |leader| (node, *leader))).collect()
}

pub(super) fn answering_processes(answers: &Answers) -> BTreeSet<Member> {
    answers.iter().filter_map(|(_, answer)| answer.as_ref()?.process).collect()
}

/// The node's counters at the last look.
#[derive(Default)]
pub(super) struct Watch {
    causes: BTreeMap<Cause, Counter>,
    evicted: Counter,
    ages_ms: Counter,
    /// The time of the latest evictions, and the mean age of their values.
    eviction: Option<(Instant, Duration)>,
    /// The last answer of each node, and its time.
    answers: BTreeMap<String, (Instant, NodeShortages)>,
}

#[derive(Default)]
struct Counter(u64);

impl Counter {
    /// Returns the growth. Concurrent reports can bring an older total after a newer one.
    fn update(&mut self, total: u64) -> u64 {
        let growth = total.saturating_sub(self.0);
        self.0 += growth;
        growth
    }
}

impl Watch {
    /// Replaces each missing answer with the node's last one. Returns the nodes that did not answer.
    fn complete(&mut self, now: Instant, answers: &mut Answers) -> Vec<String> {
        self.answers.retain(|_, (at, _)| now.duration_since(*at) < ANSWER_KEPT_FOR);
        let mut silent = Vec::new();
        for (node, answer) in answers {
            if let Some(answer) = answer {
                self.answers.insert(node.clone(), (now, answer.clone()));
            } else {
                *answer = self.answers.get(node).map(|(_, last)| last.clone());
                silent.push(node.clone());
            }
        }
        silent
    }

    fn evicted_after_seconds(&mut self, now: Instant, shards: &[ShardStats]) -> Option<f64> {
        let sum = |of: fn(&ShardStats) -> u64| shards.iter().map(of).fold(0, u64::saturating_add);
        let evicted = self.evicted.update(sum(|it| it.evicted_values));
        let ages_ms = self.ages_ms.update(sum(|it| it.evicted_value_ages_ms));
        self.eviction = ages_ms.checked_div(evicted).map(|ms| (now, Duration::from_millis(ms))).or(self.eviction);
        self.eviction.filter(|(at, _)| now.duration_since(*at) < EVICTION_SHOWN_FOR).map(|(_, age)| age.as_secs_f64())
    }
}

impl Admin {
    /// Adds the answers of the nodes to an outlook, and the lost queues that the cluster has recorded.
    pub(super) fn add_shortages(&self, outlook: &mut Outlook, map: &ClusterMap, mut answers: Answers) {
        let mut watch = self.journal.shortages.lock().unwrap_or_else(PoisonError::into_inner);
        outlook.silent = watch.complete(Instant::now(), &mut answers);
        answers.extend(map.losses().groups().iter().filter_map(|name| {
            let vbucket = map.vbucket(vbucket_of(&GroupName::new(name).ok()?, map.vbucket_count()?))?;
            let node = vbucket.leader.map(|leader| leader.node).or(vbucket.replicas.first().copied())?;
            let lost = NodeShortages { signs: vec![Cause::QueueLost.sign(name, None)], ..NodeShortages::default() };
            Some((map.name_of(node).to_owned(), Some(lost)))
        }));
        add_shortages(outlook, &answers);
    }

    pub(super) async fn own_shortages(&self) -> Option<NodeShortages> {
        let process = Some(self.control.me()?);
        Some(NodeShortages { process, ..self.watch_shortages(&self.workers.ask_all(ToWorker::Counts).await?) })
    }

    /// Call this every few seconds, because a shortage is dated by the call that first sees its counter grow.
    pub(super) fn watch_shortages(&self, workers: &[Counts]) -> NodeShortages {
        let evicted_after_seconds = self.evicted_after_seconds(workers.iter().map(|worker| worker.shard));
        let sum = |of: fn(&Counts) -> u64| workers.iter().map(of).fold(0, u64::saturating_add);
        let mut watch = self.journal.shortages.lock().unwrap_or_else(PoisonError::into_inner);
        for (cause, total) in [
            (Cause::Values, sum(|it| it.shard.values_full_messages)),
            (Cause::Groups, sum(|it| it.shard.records_full_messages)),
            (Cause::Retries, sum(|it| it.shard.retries_full_messages)),
            (Cause::Copies, sum(|it| it.shard.declined_copies)),
            (Cause::QueueFull, sum(|it| it.shard.backlog_full_messages)),
            (Cause::SlowReaders, sum(|it| it.delivery.eviction_gaps + it.delivery.slow_ended)),
            (Cause::MqttQueue, sum(|it| mqtt_losses(it, Loss::QueueFull))),
            (Cause::MqttMemory, sum(|it| mqtt_losses(it, Loss::MemoryFull))),
            (Cause::MqttPacket, sum(|it| mqtt_losses(it, Loss::TooLarge))),
            (Cause::MqttSessions, sum(|it| it.mqtt.refusals)),
            (Cause::ConnectionMemory, self.account.refused()),
            (Cause::OpenFiles, self.client_port.stats().refused),
        ] {
            if watch.causes.entry(cause).or_default().update(total) > 0 {
                let follower = matches!(cause, Cause::Values | Cause::Groups).then(|| self.full_follower(workers));
                self.facts.shortages.note_for(cause, &follower.flatten().unwrap_or_default(), None);
            }
        }
        for quota in self.config.access.quotas().iter().filter(|quota| quota.take_rejection()) {
            self.facts.shortages.note_for(Cause::UserValues, &quota.name, None);
        }
        let signs = self.facts.shortages.recent(Instant::now());
        let stuck_vbuckets = workers.iter().flat_map(|it| &it.stuck_vbuckets).map(|vbucket| vbucket.0).collect();
        let silent_leaders = workers.iter().flat_map(|it| &it.silent_leaders).copied().collect();
        NodeShortages { signs, evicted_after_seconds, process: None, stuck_vbuckets, silent_leaders }
    }

    /// Names a follower for whose room this node rejects writes.
    fn full_follower(&self, workers: &[Counts]) -> Option<String> {
        let node = workers.iter().find_map(|worker| worker.shard.full_follower)?;
        self.control.map().borrow().node(node).map(|node| format!("node {}", node.name))
    }

    pub(super) fn evicted_after_seconds(&self, shards: impl Iterator<Item = ShardStats>) -> Option<f64> {
        let mut watch = self.journal.shortages.lock().unwrap_or_else(PoisonError::into_inner);
        watch.evicted_after_seconds(Instant::now(), &Vec::from_iter(shards))
    }
}

fn mqtt_losses(counts: &Counts, loss: Loss) -> u64 {
    Loss::ALL.into_iter().zip(counts.mqtt.lost_messages).filter(|(it, _)| *it == loss).map(|(_, count)| count).sum()
}

/// Adds the shortages of the named nodes to an outlook. Evictions leave the state as it is: they can last for ever, and scripts
/// wait for `well`.
fn add_shortages(outlook: &mut Outlook, nodes: &[(String, Option<NodeShortages>)]) {
    let signs: Vec<_> =
        nodes.iter().flat_map(|(node, own)| own.iter().flat_map(|own| &own.signs).map(move |it| (node, it))).collect();
    let is_full = signs.iter().any(|(_, sign)| sign.effect == Effect::Full);
    if is_full && matches!(outlook.state.as_str(), "well" | "recovered") {
        "full".clone_into(&mut outlook.state);
        outlook.summary.clear();
    }
    let mut causes = BTreeSet::new();
    for (_, first) in signs.iter().filter(|(_, sign)| causes.insert(&sign.cause)) {
        let shortage = merge(first, &signs);
        match first.effect {
            Effect::Full | Effect::Rejects => add_sentence(&mut outlook.summary, "", &shortage.summary),
            Effect::Drops => add_sentence(&mut outlook.data, NOTHING_LOST, &shortage.summary),
        }
        add_sentence(&mut outlook.action, NOTHING_TO_DO, &shortage.action);
        outlook.shortages.push(shortage);
    }
    if !outlook.silent.is_empty() {
        let note = format!("{} did not answer, so rejections and drops may be missing", list(&outlook.silent, "and"));
        add_sentence(&mut outlook.summary, "", &note);
    }
    outlook.evicted_after_seconds =
        nodes.iter().filter_map(|(_, own)| own.as_ref()?.evicted_after_seconds).min_by(f64::total_cmp);
    if let Some(seconds) = outlook.evicted_after_seconds {
        let loss = format!("evictable values give way, and now last about {}", in_words(seconds));
        add_sentence(&mut outlook.data, NOTHING_LOST, &loss);
        let cure = "if evictable values must last longer, store fewer or smaller ones, or raise --memory";
        add_sentence(&mut outlook.action, NOTHING_TO_DO, cure);
    }
}

/// Combines the signs of all nodes that have the cause of `first`.
fn merge(first: &Sign, signs: &[(&String, &Sign)]) -> Shortage {
    let signs = signs.iter().filter(|(_, sign)| sign.cause == first.cause);
    let nodes: BTreeSet<&String> = signs.clone().map(|(node, _)| *node).collect();
    let cures: BTreeMap<_, _> =
        signs.filter(|(_, it)| !it.name.is_empty()).map(|(_, it)| (&it.name, &it.cure)).collect();
    let place =
        if nodes.len() > NAMES_MAX { format!("{} nodes", nodes.len()) } else { list(nodes.iter().copied(), "and") };
    let is_lost = first.cause == QUEUE_LOST;
    let names_max = if is_lost { LOST_NAMES_MAX } else { NAMES_MAX };
    let names: Vec<String> = cures.keys().take(names_max).map(|name| (*name).clone()).collect();
    let mut summary = format!("at {place}, {}", first.fault);
    let mut action = first.cure.clone();
    if !names.is_empty() {
        summary += &format!(" ({}{})", names.join(", "), if cures.len() > names_max { " and more" } else { "" });
    }
    // All lost queues have the same cure.
    if !names.is_empty() && !is_lost {
        action =
            Vec::from_iter(cures.iter().take(NAMES_MAX).map(|(name, cure)| format!("for {name}, {cure}"))).join("; ");
    }
    Shortage { cause: first.cause.clone(), nodes: nodes.into_iter().cloned().collect(), names, summary, action }
}

/// Appends a sentence, or replaces the text if that is the `placeholder`.
pub(super) fn add_sentence(text: &mut String, placeholder: &str, sentence: &str) {
    *text = if text == placeholder { sentence.to_owned() } else { format!("{text}; {sentence}") };
}

fn in_words(seconds: f64) -> String {
    match seconds {
        ..120.0 => format!("{seconds:.1} s"),
        120.0..7_200.0 => format!("{:.0} minutes", seconds / 60.0),
        _ => format!("{:.0} hours", seconds / 3_600.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::shortages::Shortages;

    #[test]
    fn status_names_many_lost_queues_for_a_day() {
        let shortages = Shortages::default();
        (0..1_000).for_each(|number| shortages.note_for(Cause::QueueLost, &number.to_string(), None));
        let signs = shortages.recent(Instant::now() + Duration::from_hours(23));
        assert_eq!(signs.len(), LOST_NAMES_MAX + 1);
        let mut outlook = Outlook::default();
        add_shortages(&mut outlook, &[("a".to_owned(), Some(NodeShortages { signs, ..NodeShortages::default() }))]);
        assert_eq!(outlook.shortages[0].names.len(), LOST_NAMES_MAX);
        assert!(outlook.data.ends_with("997, 998 and more)"), "{}", outlook.data);
        assert!(shortages.recent(Instant::now() + Duration::from_hours(24)).is_empty());
    }

    #[test]
    fn full_node_that_answers_late_stays_full_for_a_minute_and_is_named() {
        let start = Instant::now();
        let mut watch = Watch::default();
        let mut judge = |after: Duration, answer: Option<NodeShortages>| {
            let mut answers = vec![("a".to_owned(), answer)];
            let silent = watch.complete(start + after, &mut answers);
            let mut outlook = Outlook { state: "well".to_owned(), silent, ..Outlook::default() };
            add_shortages(&mut outlook, &answers);
            (outlook.state, outlook.summary.contains("a did not answer"))
        };
        let full = NodeShortages { signs: vec![Cause::Values.sign("", None)], ..NodeShortages::default() };
        assert_eq!(judge(Duration::ZERO, Some(full)), ("full".to_owned(), false));
        assert_eq!(judge(ANSWER_KEPT_FOR / 2, None), ("full".to_owned(), true));
        assert_eq!(judge(ANSWER_KEPT_FOR, None), ("well".to_owned(), true));
    }

    #[test]
    fn shortage_shows_the_latest_evictions_and_ends_by_itself() {
        let now = Instant::now();
        let mut watch = Watch::default();
        let first = ShardStats { evicted_values: 1, evicted_value_ages_ms: 90_000, ..ShardStats::default() };
        watch.evicted_after_seconds(now, &[first]);
        let later = ShardStats { evicted_values: 3, evicted_value_ages_ms: 94_000, ..first };
        assert_eq!(watch.evicted_after_seconds(now, &[later]), Some(2.0));
        assert_eq!(watch.evicted_after_seconds(now + EVICTION_SHOWN_FOR, &[later]), None);
    }
}
