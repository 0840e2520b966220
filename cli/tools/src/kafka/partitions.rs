//! Keeps a task running for each partition of a topic, while this process holds the topic's lock.
//!
//! It looks at Kafka's metadata regularly, and soon after a failed call. That finds new partitions, new leaders, and a
//! topic that was deleted and created again.
//!
//! The hard case is a broker with stale metadata, whose old topic looks like a new one. So the copy starts anew only
//! when most brokers agree.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use broky_flags::kafka::Begin;
use broky_shell::say;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::attempts::Attempts;
use super::partition::Partition;
use super::position::Position;
use super::pusher::{PUSHES_MAX, Target};
use super::source::{Interruption, Source};
use super::store::REPAIR_EVERY;
use super::wire::{Doubt, End, KafkaError, Layout, LeaderEpoch, Routes, TopicId};

/// How often to look at the metadata. A deposed leader causes no error, so only this finds its successor.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// How often to look for a topic that does not exist yet.
const LOOK_FOR_TOPIC_EVERY: Duration = Duration::from_millis(500);
/// The shortest time between two looks, however many calls fail.
const LOOK_PAUSE: Duration = Duration::from_millis(50);
/// Brokers are asked in turn. So a dispute has ended only when no look has shown it for this time.
const DISPUTE_LASTS: Duration = Duration::from_secs(10);
/// At most this many doubts wait for a look. Further ones wait in their tasks, or are dropped if they need no reply.
const DOUBTS_MAX: usize = 1024;

/// How far this process has copied each partition. A position is `None` until the partition's task has chosen it.
pub(super) type Positions = BTreeMap<i32, watch::Sender<Option<Position>>>;

/// The running copy of a topic. Dropping it ends all tasks.
pub(super) struct Partitions<'a> {
    source: &'a mut Source,
    message_bytes_max: usize,
    tasks: JoinSet<()>,
    turns: Arc<Semaphore>,
    /// `None` until Kafka has the topic.
    routes: Option<Routes>,
    doubts: (mpsc::Sender<Doubt>, mpsc::Receiver<Doubt>),
    /// When this copy last stored the marker that the copy has begun.
    marked_at: Option<Instant>,
    /// The number of partitions in the latest notice. `Some(0)` after the notice that the topic is missing.
    announced: Option<usize>,
    /// When a broker last described another topic, without a majority.
    disputed_at: Option<Instant>,
}

/// Why a look at the metadata must be repeated soon.
#[derive(Debug, thiserror::Error)]
enum Trouble {
    #[error("Kafka: {0}")]
    Kafka(#[from] KafkaError),
    #[error("Kafka no longer has this topic")]
    Deleted,
    #[error("Kafka's brokers disagree whether the topic was replaced")]
    Disputed,
    #[error("partition {0} has no leader in Kafka")]
    NoLeader(i32),
    #[error("the positions cannot be stored: {0}")]
    Save(#[from] broky_client::PushError),
}

impl<'a> Partitions<'a> {
    pub(super) fn new(source: &'a mut Source, message_bytes_max: usize) -> Self {
        let (tasks, turns, doubts) = (JoinSet::new(), Arc::new(Semaphore::new(PUSHES_MAX)), mpsc::channel(DOUBTS_MAX));
        Self {
            source,
            message_bytes_max,
            tasks,
            turns,
            routes: None,
            doubts,
            marked_at: None,
            announced: None,
            disputed_at: None,
        }
    }

    /// Copies the topic until the caller drops the future.
    ///
    /// # Errors
    /// When the flags do not fit the Kafka cluster, or broky does not store the marker.
    pub(super) async fn copy(&mut self) -> Result<Infallible, Interruption> {
        let mut attempts = Attempts::new(self.source.store.topic.name.clone());
        let mut doubts = Vec::new();
        loop {
            let (earliest, latest) = match self.look(std::mem::take(&mut doubts)).await {
                Ok(()) => {
                    if self.disputed_at.is_none_or(|time| time.elapsed() > DISPUTE_LASTS) {
                        attempts.handle_success();
                    }
                    (LOOK_PAUSE, if self.routes.is_some() { LOOK_EVERY } else { LOOK_FOR_TOPIC_EVERY })
                }
                Err(Trouble::Kafka(error)) if !self.source.has_reached_kafka && error.exit_code().is_some() => {
                    return Err(Interruption::Kafka(error));
                }
                Err(trouble) => {
                    let pause = attempts.record_failure(&trouble);
                    (pause, pause)
                }
            };
            self.wait(Instant::now() + earliest, Instant::now() + latest, &mut doubts).await?;
        }
    }

    /// Waits until the next look is due, and collects the doubts for it.
    async fn wait(&mut self, earliest: Instant, latest: Instant, doubts: &mut Vec<Doubt>) -> Result<(), Interruption> {
        loop {
            let count = self.tasks.len();
            let is_unannounced = count > self.announced.unwrap_or(0);
            tokio::select! {
                () = tokio::time::sleep_until(if doubts.is_empty() { latest } else { earliest }) => return Ok(()),
                _ = self.doubts.1.recv_many(doubts, DOUBTS_MAX) => {}
                () = until_all_have_positions(&self.source.positions), if is_unannounced => {
                    self.mark_started().await?;
                    self.announced = Some(count);
                    say!("kafka: {}: copying {count} partitions", self.source.store.topic.name);
                }
            }
        }
    }

    async fn look(&mut self, doubts: Vec<Doubt>) -> Result<(), Trouble> {
        let layout = self.source.directory.look().await?;
        self.source.has_reached_kafka = true;
        if layout.leaders.is_empty() {
            return self.handle_absence().await;
        }
        let is_suspect = self.is_other_topic(&layout);
        let mut is_disputed = false;
        if is_suspect || doubts.iter().any(|doubt| matches!(doubt, Doubt::Leader(..))) {
            let votes = self.source.directory.poll().await;
            if is_suspect && votes.is_majority(|vote| vote.id == layout.id && self.is_other_topic(vote)) {
                self.handle_new_topic(layout.id).await?;
            } else {
                is_disputed = is_suspect;
                if let Some(routes) = &mut self.routes {
                    votes.layouts.iter().for_each(|vote| routes.update(vote));
                    doubts.into_iter().for_each(|doubt| routes.settle(doubt, &votes));
                }
            }
        }
        if is_disputed {
            self.disputed_at = Some(Instant::now());
            return Err(Trouble::Disputed);
        }
        if layout.id.is_some() && self.routes.as_ref().is_some_and(|routes| routes.id().is_none()) {
            // Kafka was upgraded to a release with topic ids. The new tasks store the id with their positions.
            self.stop().await;
        }
        let without_leader = self.follow(&layout);
        if self.marked_at.is_some() {
            self.mark_started().await?;
        }
        without_leader.map_or(Ok(()), |partition| Err(Trouble::NoLeader(partition)))
    }

    async fn handle_absence(&mut self) -> Result<(), Trouble> {
        if let Some(routes) = &mut self.routes {
            // One notice for the topic is better than one for each partition.
            routes.suspend();
            return Err(Trouble::Deleted);
        }
        // All records of the future topic are new ones, also for a later process.
        self.mark_started().await?;
        if self.announced.replace(0).is_none() {
            say!("kafka: {}: Kafka has no such topic yet; waiting", self.source.store.topic.name);
        }
        Ok(())
    }

    /// Whether a broker describes another topic than the copied one. Without ids, only a lower epoch shows that.
    fn is_other_topic(&self, layout: &Layout) -> bool {
        let differs = |(partition, id, epoch): (i32, Option<TopicId>, Option<LeaderEpoch>)| match id.zip(layout.id) {
            Some((ours, theirs)) => ours != theirs,
            None => layout.leaders.get(&partition).is_some_and(|leader| leader.epoch.is_some() && leader.epoch < epoch),
        };
        let stored = self.source.positions.iter().filter_map(|(partition, position)| {
            position.borrow().map(|position| (*partition, position.topic_id, position.epoch.map(|it| it.number)))
        });
        let routed =
            self.routes.iter().flat_map(|it| it.epochs().map(|(partition, epoch)| (partition, it.id(), epoch)));
        stored.chain(routed).any(differs)
    }

    /// Removes the positions in the old topic. So each partition is copied from its first record, also after a crash.
    async fn handle_new_topic(&mut self, id: Option<TopicId>) -> Result<(), Trouble> {
        self.stop().await;
        self.mark_started().await?;
        let is_old = |position: Option<Position>| id.is_none() || position.is_none_or(|it| it.topic_id != id);
        let old: Vec<i32> = self.source.positions.iter().filter(|it| is_old(*it.1.borrow())).map(|it| *it.0).collect();
        for partition in &old {
            self.source.store.forget(*partition).await?;
        }
        self.source.positions.retain(|partition, _| !old.contains(partition));
        say!(
            "kafka: {}: the topic was deleted and created again; records of the old topic that were not yet copied are \
             lost, and the copy continues at the first record of the new one",
            self.source.store.topic.name
        );
        Ok(())
    }

    /// Starts the tasks of new partitions, and updates the routes. Returns a partition without a leader.
    fn follow(&mut self, layout: &Layout) -> Option<i32> {
        let Source { store, access, positions, begin, skips_large, ready, .. } = &mut *self.source;
        let new = || Routes::new(store.topic.name.clone(), layout.id, Arc::clone(access), self.doubts.0.clone());
        let routes = self.routes.get_or_insert_with(new);
        // `--from newest` skips only the records that existed when the tool first ran for this topic. A partition that
        // was created later has no such records, so it starts at its earliest offset.
        let is_first = !*ready.borrow() && self.tasks.is_empty();
        let begin = if is_first && *begin == Begin::Newest { End::Last } else { End::First };
        for &partition in layout.leaders.keys() {
            let position = positions.entry(partition).or_default().clone();
            let Some(reader) = routes.add(partition, position.borrow().and_then(|it| Some(it.epoch?.number))) else {
                continue;
            };
            let (message_bytes_max, skips_large) = (self.message_bytes_max, *skips_large);
            let target = Target {
                store: store.clone(),
                partition,
                turns: Arc::clone(&self.turns),
                message_bytes_max,
                skips_large,
            };
            self.tasks.spawn(Partition { target, topic_id: routes.id(), position, begin }.copy(reader));
        }
        routes.update(layout);
        routes.without_leader()
    }

    async fn stop(&mut self) {
        self.tasks.shutdown().await;
        (self.routes, self.announced, self.disputed_at) = (None, None, None);
    }

    async fn mark_started(&mut self) -> Result<(), broky_client::PushError> {
        if self.marked_at.is_none_or(|time| time.elapsed() >= REPAIR_EVERY) {
            self.source.store.save_started().await?;
            self.marked_at = Some(Instant::now());
            self.source.ready.send_replace(true);
        }
        Ok(())
    }
}

async fn until_all_have_positions(positions: &Positions) {
    for position in positions.values() {
        // The wait cannot fail, because `positions` keeps the sender.
        let _ = position.subscribe().wait_for(Option::is_some).await;
    }
}
