//! Copies a topic while this process holds the topic's lock.
//!
//! Several processes, called *sources*, can be started for one topic. Only the source with the topic's lock copies. The
//! lock is an exclusive consumer group in broky, which admits one member at a time. When that member leaves, a waiting
//! source takes over.
//!
//! A source can notice late that it has lost the lock, so two sources may copy for a moment. Both use the same producer
//! id and sequences, so broky drops the duplicates.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use broky_client::{Client, GroupError, GroupMember, GroupMode};
use broky_proto::limits::MESSAGE_BYTES_MAX;
use futures_util::{StreamExt as _, stream};
use tokio::sync::watch;

use super::Kafka;
use super::args::Begin;
use super::attempts::Attempts;
use super::partitions::{Partitions, Positions};
use super::position::{Position, Topic};
use super::pusher::PUSHES_MAX;
use super::wire::{Access, Directory, KafkaError};
use crate::shell::exit::{FAILED, fail};
use crate::shell::say::say;

/// How often to retry the topic's lock while another process copies the topic.
const TAKE_OVER_EVERY: Duration = Duration::from_millis(500);
/// How long the command waits at its end for broky to store the last positions.
const SAVE_WITHIN: Duration = Duration::from_secs(2);
/// A placeholder key, to which no program pushes. The consumer group that serves as the topic's lock needs no messages,
/// but must subscribe to some key.
const NO_KEY: &str = "!system/kafka-lock";

/// Copies one Kafka topic into broky, with one task per partition.
pub(crate) struct Source {
    pub(super) broky: Client,
    pub(super) access: Arc<Access>,
    pub(super) directory: Directory,
    /// Whether Kafka has answered this process. From then on, a rejected login or certificate is retried.
    pub(super) has_reached_kafka: bool,
    pub(super) topic: Topic,
    pub(super) begin: Begin,
    /// Whether to leave out records that are too large for broky.
    pub(super) skips_large: bool,
    /// If broky loses the stored positions, copying continues from these.
    pub(super) positions: Positions,
    /// See [`Source::ready`].
    pub(super) ready: watch::Sender<bool>,
    /// Whether this process holds the topic's lock and is copying. Only then may `finish` save `positions`. Otherwise
    /// it could overwrite the newer positions of another process.
    is_active: bool,
}

/// Why an attempt to copy the topic stopped. `Source::copy` retries, except after a permanent error of the topic's
/// lock or of Kafka.
#[derive(Debug, thiserror::Error)]
pub(super) enum Interruption {
    #[error("{0}")]
    Lock(#[from] GroupError),
    #[error("the positions cannot be read: {0}")]
    Load(#[from] broky_client::SubscribeError),
    #[error("the positions cannot be stored: {0}")]
    Save(#[from] broky_client::PushError),
    #[error("Kafka: {0}")]
    Kafka(KafkaError),
    #[error("the limits of the nodes cannot be read: {0}")]
    Limits(#[from] broky_client::TopologyError),
}

impl Source {
    pub(crate) fn new(broky: Client, kafka: Kafka, source: &str, topic: &str, begin: Begin) -> Self {
        let access = Arc::new(kafka.access);
        Self {
            broky,
            directory: Directory::new(&kafka.addresses, Arc::clone(&access), topic.to_owned()),
            access,
            has_reached_kafka: false,
            topic: Topic { source: source.to_owned(), name: topic.to_owned() },
            begin,
            skips_large: false,
            positions: Positions::new(),
            ready: watch::Sender::new(false),
            is_active: false,
        }
    }

    /// Becomes true when broky has a start position for the topic. From then on, every new record in Kafka is copied,
    /// by this process or by another one.
    pub(crate) fn ready(&self) -> watch::Receiver<bool> {
        self.ready.subscribe()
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
                    if !*self.ready.borrow() && self.topic.load(&self.broky).await.is_ok_and(|it| it.is_started) {
                        self.ready.send_replace(true);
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
                Interruption::Kafka(ref error) => return Err(fail(error.exit_code().unwrap_or(FAILED), &interruption)),
                error => attempts.handle_failure(&error).await,
            }
        }
    }

    /// Saves the Kafka position of each partition in broky at shutdown, so that the next run need not resend records.
    pub(crate) async fn finish(&self) {
        let saves =
            self.known_positions().map(|(partition, position)| self.topic.save(&self.broky, partition, position));
        if self.is_active {
            // Ignore errors: a restart then begins at an older position, and broky drops the duplicates.
            let _ = tokio::time::timeout(SAVE_WITHIN, stream::iter(saves).buffer_unordered(PUSHES_MAX).count()).await;
        }
    }

    fn known_positions(&self) -> impl Iterator<Item = (i32, Position)> {
        self.positions.iter().filter_map(|(partition, position)| Some((*partition, (*position.borrow())?)))
    }

    async fn lock(&self) -> Result<GroupMember, GroupError> {
        self.broky.group(self.topic.lock_name(), [NO_KEY]).mode(GroupMode::Exclusive).credit(1).await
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
        let message_bytes_max = self.broky.topology().await?.message_bytes_max().unwrap_or(MESSAGE_BYTES_MAX);
        let stored = self.topic.load(&self.broky).await?;
        let mut positions: BTreeMap<_, _> = self.known_positions().collect();
        for (partition, stored) in stored.positions {
            // Either position can be ahead: saving lags behind copying, but another process may have copied further. If
            // both have the same producer id, take the later one. Otherwise take the stored one.
            let later = positions.get(&partition).filter(|it| it.producer == stored.producer && it.next > stored.next);
            positions.insert(partition, later.copied().unwrap_or(stored));
        }
        self.positions =
            positions.into_iter().map(|(partition, it)| (partition, watch::Sender::new(Some(it)))).collect();
        self.is_active = true;
        self.ready.send_modify(|is_ready| *is_ready |= stored.is_started);
        attempts.handle_success();
        Partitions::new(self, message_bytes_max, stored.is_started).copy().await
    }
}
