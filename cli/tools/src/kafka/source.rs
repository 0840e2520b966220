//! Copies a topic while this process holds the topic's lock.
//!
//! Several processes, called *sources*, can be started for one topic. A waiting source reads the stored positions
//! regularly. So it can take over also when broky has lost them.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use broky_client::{Client, GroupError, SubscribeError};
use broky_flags::kafka::Begin;
use broky_proto::limits::MESSAGE_BYTES_MAX;
use broky_shell::exit::{FAILED, fail};
use broky_shell::say;
use futures_util::{StreamExt as _, stream};
use tokio::sync::watch;
use tokio::time::Instant;

use super::Kafka;
use super::attempts::Attempts;
use super::lock::{Lease, Lock};
use super::partitions::{Partitions, Positions};
use super::position::Position;
use super::pusher::PUSHES_MAX;
use super::store::{Store, Topic};
use super::wire::{Access, Directory, KafkaError};

/// How often to retry the topic's lock while another process copies the topic.
const TAKE_OVER_EVERY: Duration = Duration::from_millis(500);
/// How often a waiting source reads the positions.
const LOAD_EVERY: Duration = Duration::from_secs(2);
/// How long the command waits at its end for broky to store the last positions.
const SAVE_WITHIN: Duration = Duration::from_secs(2);

/// Copies one Kafka topic into broky, with one task per partition.
pub(crate) struct Source {
    pub(super) store: Store,
    pub(super) access: Arc<Access>,
    pub(super) directory: Directory,
    /// Whether Kafka has answered this process. From then on, a rejected login or certificate is retried.
    pub(super) has_reached_kafka: bool,
    pub(super) begin: Begin,
    /// Whether to leave out records that are too large for broky.
    pub(super) skips_large: bool,
    /// If broky loses the stored positions, copying continues from these.
    pub(super) positions: Positions,
    /// See [`Source::ready`].
    pub(super) ready: watch::Sender<bool>,
}

/// Why an attempt to copy the topic stopped. `Source::copy` retries, except after a permanent error of the topic's
/// lock or of Kafka.
#[derive(Debug, thiserror::Error)]
pub(super) enum Interruption {
    #[error("{0}")]
    Lock(#[from] GroupError),
    #[error("the positions cannot be read: {0}")]
    Load(#[from] SubscribeError),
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
            store: Store {
                topic: Topic { source: source.to_owned(), name: topic.to_owned() },
                broky,
                lease: Lease::ended(),
            },
            directory: Directory::new(&kafka.addresses, Arc::clone(&access), topic.to_owned()),
            access,
            has_reached_kafka: false,
            begin,
            skips_large: false,
            positions: Positions::new(),
            ready: watch::Sender::new(false),
        }
    }

    /// Becomes true when broky has a start position for the topic. From then on, every new record in Kafka is copied,
    /// by this process or by another one.
    pub(crate) fn ready(&self) -> watch::Receiver<bool> {
        self.ready.subscribe()
    }

    /// Copies the topic until the caller drops the future, or no further attempt can succeed.
    pub(crate) async fn copy(&mut self) -> anyhow::Result<Infallible> {
        let name = self.store.topic.name.clone();
        let mut attempts = Attempts::new(name.clone());
        loop {
            let interruption = match self.wait_for_lock(&mut attempts).await {
                Ok(lock) => self.copy_with(lock, &mut attempts).await,
                Err(interruption) => interruption,
            };
            match interruption {
                Interruption::Lock(GroupError::Mismatch(_)) => {}
                Interruption::Lock(GroupError::PositionLost) => {
                    say!("kafka: {name}: the cluster has lost the lock; locking again");
                }
                Interruption::Lock(error) if !error.is_retryable() => return Err(fail(FAILED, error)),
                Interruption::Kafka(ref error) => return Err(fail(error.exit_code().unwrap_or(FAILED), &interruption)),
                error => attempts.handle_failure(&error).await,
            }
        }
    }

    /// Saves the Kafka position of each partition in broky at shutdown, so that the next run need not resend records.
    pub(crate) async fn finish(&self) {
        let positions = self.positions.iter().filter_map(|(partition, it)| Some((*partition, (*it.borrow())?)));
        let saves = positions.map(|(partition, position)| self.store.save(partition, position));
        if self.store.lease.is_valid() {
            // Ignore errors: a restart then begins at an older position, and broky drops the duplicates.
            let _ = tokio::time::timeout(SAVE_WITHIN, stream::iter(saves).buffer_unordered(PUSHES_MAX).count()).await;
        }
    }

    async fn wait_for_lock(&mut self, attempts: &mut Attempts) -> Result<Lock, Interruption> {
        let mut loaded_at: Option<Instant> = None;
        loop {
            let holder = match Lock::take(&self.store.broky, &self.store.topic).await {
                Err(GroupError::Mismatch(holder)) => holder,
                outcome => return Ok(outcome?),
            };
            if !*self.ready.borrow() || loaded_at.is_none_or(|time| time.elapsed() >= LOAD_EVERY) {
                self.load().await?;
                if loaded_at.replace(Instant::now()).is_none() {
                    say!("kafka: {}: another source copies this topic: {holder}; waiting", self.store.topic.name);
                }
                self.try_kafka(attempts).await?;
            }
            tokio::time::sleep(TAKE_OVER_EVERY).await;
        }
    }

    /// Finds wrong flags while this source waits, and not only when it must take over.
    async fn try_kafka(&mut self, attempts: &mut Attempts) -> Result<(), Interruption> {
        if !self.has_reached_kafka {
            match self.directory.look().await {
                Ok(_) => self.has_reached_kafka = true,
                Err(error) if error.exit_code().is_some() => return Err(Interruption::Kafka(error)),
                Err(error) => {
                    attempts.record_failure(&Interruption::Kafka(error));
                    return Ok(());
                }
            }
        }
        attempts.handle_success();
        Ok(())
    }

    /// Copies the topic until an error occurs, or this process loses the topic's lock.
    async fn copy_with(&mut self, mut lock: Lock, attempts: &mut Attempts) -> Interruption {
        let interruption = loop {
            let lease = lock.lease();
            tokio::select! {
                held = lock.hold() => if let Err(error) = held { break error.into() },
                Err(interruption) = self.copy_partitions(lease, attempts) => break interruption,
            }
        };
        lock.leave().await;
        interruption
    }

    async fn copy_partitions(&mut self, lease: Lease, attempts: &mut Attempts) -> Result<Infallible, Interruption> {
        let message_bytes_max = self.store.broky.topology().await?.message_bytes_max().unwrap_or(MESSAGE_BYTES_MAX);
        self.load().await?;
        // Only now may `finish` store the positions of this process.
        self.store.lease = lease;
        attempts.handle_success();
        Partitions::new(self, message_bytes_max).copy().await
    }

    /// Adds the stored positions to those that this process knows.
    async fn load(&mut self) -> Result<(), SubscribeError> {
        let stored = self.store.load().await?;
        // The channels are new, because a task of the previous copy may not have ended yet.
        let known = std::mem::take(&mut self.positions);
        let known = known.into_iter().filter_map(|(partition, it)| Some((partition, (*it.borrow())?)));
        let mut positions = stored.positions;
        for (partition, known) in known {
            // Either position can be ahead: saving lags behind copying, but another process may have copied further. If
            // both have the same producer id, take the later one. Otherwise take the stored one.
            let is_current = |stored: &&Position| stored.producer != known.producer || stored.next >= known.next;
            positions.insert(partition, positions.get(&partition).filter(is_current).copied().unwrap_or(known));
        }
        self.positions = positions.into_iter().map(|(number, it)| (number, watch::Sender::new(Some(it)))).collect();
        self.ready.send_modify(|is_ready| *is_ready |= stored.is_started);
        Ok(())
    }
}
