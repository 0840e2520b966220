//! Copies a topic: finds its partitions, and copies each of them in its own task.
//!
//! Several processes, called *sources*, can be started for one topic. Only the source with the topic's lock copies. The
//! lock is an exclusive consumer group in broky, which admits one member at a time. When that member leaves, a waiting
//! source takes over.
//!
//! A source can notice late that it has lost the lock, so two sources may copy for a moment. Both use the same producer
//! id and sequences, so broky drops the duplicates.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use broky_client::{Client, GroupError, GroupMember, GroupMode};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::args::Begin;
use super::attempts::Attempts;
use super::partition::Partition;
use super::position::{Position, Stored, Topic};
use super::protocol::{End, Kafka, KafkaError, Reader};
use crate::shell::exit::{FAILED, fail};
use crate::shell::say::say;

/// How often to look for new partitions.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// How often to look for a topic that does not exist yet.
const LOOK_FOR_TOPIC_EVERY: Duration = Duration::from_millis(500);
/// How often to retry the topic's lock while another process copies the topic.
const TAKE_OVER_EVERY: Duration = Duration::from_millis(500);
/// How long the command waits at its end for broky to store the last positions.
const SAVE_WITHIN: Duration = Duration::from_secs(2);
/// A placeholder key, to which no program pushes. The consumer group that serves as the topic's lock needs no messages,
/// but must subscribe to some key.
const NO_KEY: &str = "!system/kafka-lock";

/// Copies one Kafka topic into broky, with one task per partition.
pub(crate) struct Source {
    broky: Client,
    /// The addresses of Kafka's brokers.
    pub(crate) kafka: Vec<String>,
    topic: Topic,
    begin: Begin,
    /// Whether to leave out records that are too large for broky.
    pub(crate) skips_large: bool,
    /// How far this process has copied each partition. If broky loses the stored positions, copying continues from the
    /// positions in this map.
    positions: BTreeMap<i32, watch::Receiver<Position>>,
    /// Whether this process holds the topic's lock and is copying. Only then may `finish` save `positions`. Otherwise
    /// it could overwrite the newer positions of another process.
    is_active: bool,
}

/// Why an attempt to copy the topic stopped. `Source::copy` retries, except after a permanent error of the topic's
/// lock.
#[derive(Debug, thiserror::Error)]
enum Interruption {
    #[error("{0}")]
    Lock(#[from] GroupError),
    #[error("the positions cannot be read: {0}")]
    Load(#[from] broky_client::SubscribeError),
    #[error("the positions cannot be stored: {0}")]
    Save(#[from] broky_client::PushError),
    #[error("Kafka: {0}")]
    Kafka(#[from] KafkaError),
}

impl Source {
    pub(crate) fn new(broky: Client, kafka: Vec<String>, source: &str, topic: &str, begin: Begin) -> Self {
        let topic = Topic { source: source.to_owned(), name: topic.to_owned() };
        Self { broky, kafka, topic, begin, skips_large: false, positions: BTreeMap::new(), is_active: false }
    }

    /// Copies the topic until the caller drops the future, or no further attempt can succeed.
    pub(crate) async fn copy(&mut self) -> anyhow::Result<Infallible> {
        let mut attempts = Attempts::new(self.topic.name.clone());
        let mut is_waiting = false;
        loop {
            let interruption = match self.lock().await {
                Ok(lock) => {
                    is_waiting = false;
                    self.copy_with(lock, &mut attempts).await
                }
                Err(GroupError::Mismatch(holder)) => {
                    if !std::mem::replace(&mut is_waiting, true) {
                        say!("kafka: {}: another source copies this topic: {holder}; waiting", self.topic.name);
                    }
                    tokio::time::sleep(TAKE_OVER_EVERY).await;
                    continue;
                }
                Err(error) => error.into(),
            };
            match interruption {
                Interruption::Lock(GroupError::Mismatch(_)) => {}
                Interruption::Lock(GroupError::PositionLost) => {
                    say!("kafka: {}: the cluster has lost the lock; locking again", self.topic.name);
                }
                Interruption::Lock(error) if !error.is_retryable() => return Err(fail(FAILED, error)),
                error => attempts.handle_failure(&error).await,
            }
        }
    }

    /// Saves the Kafka position of each partition in broky at shutdown, so that the next run need not resend records.
    pub(crate) async fn finish(&self) {
        let save = async {
            for (partition, position) in &self.positions {
                let position = *position.borrow();
                // Ignore errors: a restart then begins at an older position, and broky drops the duplicates.
                let _ = self.topic.save(&self.broky, *partition, position).await;
            }
        };
        if self.is_active {
            let _ = tokio::time::timeout(SAVE_WITHIN, save).await;
        }
    }

    async fn lock(&self) -> Result<GroupMember, GroupError> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        let name = format!("kafka.{}.{}", self.topic.source, self.topic.name).replace(|c| !is_allowed(c), "_");
        self.broky.group(name, [NO_KEY]).mode(GroupMode::Exclusive).credit(1).await
    }

    /// Copies the topic until an error occurs, or this process loses the topic's lock.
    async fn copy_with(&mut self, mut lock: GroupMember, attempts: &mut Attempts) -> Interruption {
        let lost = async {
            loop {
                match lock.next().await {
                    Some(Ok(_)) => {}
                    Some(Err(error)) => return error.into(),
                    // The client was closed, because the command ends.
                    None => std::future::pending().await,
                }
            }
        };
        let interruption = tokio::select! {
            interruption = lost => interruption,
            Err(interruption) = self.copy_partitions(attempts) => interruption,
        };
        self.is_active = false;
        lock.leave().await;
        interruption
    }

    async fn copy_partitions(&mut self, attempts: &mut Attempts) -> Result<Infallible, Interruption> {
        let kafka = Kafka { brokers: self.kafka.clone(), topic: self.topic.name.clone() };
        let mut stored = self.topic.load(&self.broky).await?;
        let mut tasks = JoinSet::new();
        let mut copied = Vec::new();
        let mut was_absent = false;
        loop {
            let mut new = match kafka.partitions().await {
                Ok(partitions) => partitions,
                // Keep the tasks of the known partitions running. They retry by themselves when Kafka fails.
                Err(_) if !tasks.is_empty() => Vec::new(),
                Err(error) => return Err(error.into()),
            };
            new.retain(|partition| !copied.contains(partition));
            if copied.is_empty() && new.is_empty() {
                if !std::mem::replace(&mut was_absent, true) {
                    say!("kafka: {}: Kafka has no such topic yet; waiting", self.topic.name);
                }
                tokio::time::sleep(LOOK_FOR_TOPIC_EVERY).await;
                continue;
            }
            let mut opened = Vec::new();
            for partition in &new {
                // `--from newest` skips only the records that existed when the tool first ran for this topic. A
                // partition that was created later has no such records, so it starts at its earliest offset.
                let is_new = was_absent || stored.is_started;
                opened.push(self.open(&kafka, *partition, &stored, is_new).await?);
            }
            if !stored.is_started {
                self.topic.save_started(&self.broky).await?;
                stored.is_started = true;
            }
            self.is_active = true;
            attempts.handle_success();
            if !new.is_empty() {
                say!("kafka: {}: copying {} partitions", self.topic.name, copied.len() + new.len());
            }
            copied.extend(new);
            for (partition, reader) in opened {
                tasks.spawn(async move { partition.copy(reader).await });
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Prepares to copy a Kafka partition, and chooses the start position. Stores this position if broky has none yet.
    async fn open(
        &mut self,
        kafka: &Kafka,
        number: i32,
        stored: &Stored,
        is_new: bool,
    ) -> Result<(Partition, Reader), Interruption> {
        let mut reader = Reader::new(kafka.clone(), number);
        let known = self.positions.get(&number).map(|position| *position.borrow());
        let in_broky = stored.positions.get(&number).copied();
        let position = match (known, in_broky) {
            // `known` is the position in this process's memory, and `stored` is the one saved in broky. Either can be
            // ahead: saving lags behind copying, but another process may have copied further. If both have the same
            // producer id, take the later one. Otherwise take `stored`.
            (Some(known), Some(stored)) if known.producer == stored.producer && known.next > stored.next => known,
            (_, Some(stored)) => stored,
            (Some(known), None) => known,
            (None, None) => {
                let end = if is_new || self.begin == Begin::Earliest { End::First } else { End::Last };
                Position::new(reader.offset(end).await?)
            }
        };
        if in_broky.is_none() {
            self.topic.save(&self.broky, number, position).await?;
        }
        let (sender, receiver) = watch::channel(position);
        self.positions.insert(number, receiver);
        let (topic, broky) = (self.topic.clone(), self.broky.clone());
        let partition = Partition { topic, number, broky, position: sender, skips_large: self.skips_large };
        Ok((partition, reader))
    }
}
