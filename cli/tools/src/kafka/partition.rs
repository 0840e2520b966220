//! Follows the log of one Kafka partition, and hands its batches to a [`Pusher`].
//!
//! The task fetches the next batches while it pushes the previous fetch, and waits for both. So at most two fetches are
//! in memory.
//!
//! The hard case is a log that no longer continues at the position. After each change of the leader, the task asks where
//! the position's epoch ends in the new leader's log (KIP-320). That finds a truncation also when the log has grown past
//! the position again. A deposed leader has a short log too, so `OffsetOutOfRange` counts only from a confirmed leader.

use broky_shell::say;
use kafka_protocol::ResponseError;
use tokio::sync::watch;

use super::attempts::Attempts;
use super::position::Position;
use super::pusher::{Pusher, Target};
use super::records::{Batch, Damage, batches};
use super::wire::{End, KafkaError, LeaderEpoch, Reader, Route, TopicId};

/// The task that copies one Kafka partition into broky.
pub(super) struct Partition {
    pub(super) target: Target,
    pub(super) topic_id: Option<TopicId>,
    /// The position at which a restart could continue. All records before it are committed in broky, or were skipped.
    /// `None` until broky has stored the first position.
    pub(super) position: watch::Sender<Option<Position>>,
    /// Where to begin without a position.
    pub(super) begin: End,
}

/// The result of a fetch.
enum Step {
    Batches(Vec<Batch>),
    /// The log does not continue at the position. The copy continues at this one, and the text tells the user why.
    Jump(Position, String),
}

/// Why a fetch must be repeated.
#[derive(Debug, thiserror::Error)]
enum Setback {
    #[error("Kafka: {0}")]
    Kafka(#[from] KafkaError),
    #[error("Kafka: {0}")]
    Damage(#[from] Damage),
}

/// The log of a partition in Kafka.
struct Log {
    reader: Reader,
    place: String,
    /// The epoch of the latest leader whose log is known to continue at the position.
    checked: Option<LeaderEpoch>,
}

impl Partition {
    /// Copies records until the caller drops the future.
    pub(super) async fn copy(self, reader: Reader) {
        let place = self.target.place();
        let mut log = Log { reader, place: place.clone(), checked: None };
        let known = *self.position.borrow();
        let start = match known {
            Some(position) => Position { topic_id: self.topic_id, ..position },
            None => log.position_at(self.begin, self.topic_id).await,
        };
        let mut pusher = Pusher::new(self.target, self.position, start);
        pusher.jump(start).await;
        let (mut fetched, mut waiting, mut attempts) = (start, Vec::new(), Attempts::new(place.clone()));
        loop {
            let has_batches = !waiting.is_empty();
            let (step, pushed) = tokio::join!(log.fetch(fetched), pusher.push(std::mem::take(&mut waiting)));
            if let Err(damage) = pushed {
                (fetched, log.checked) = (pusher.position(), None);
                attempts.handle_failure(&format!("Kafka: offset {}: {damage}", fetched.next)).await;
                continue;
            }
            if has_batches {
                attempts.handle_success();
            }
            match step {
                Step::Batches(batches) => {
                    fetched = batches.iter().fold(fetched, |position, batch| position.after(batch.end, batch.epoch));
                    waiting = batches;
                }
                Step::Jump(position, reason) => {
                    say!("kafka: {place}: {reason}");
                    fetched = position;
                    pusher.jump(position).await;
                }
            }
        }
    }
}

impl Log {
    /// A new position at one end of the log.
    async fn position_at(&mut self, end: End, topic_id: Option<TopicId>) -> Position {
        let mut attempts = Attempts::new(self.place.clone());
        loop {
            let route = self.reader.route().await;
            if let Some(next) = settle(self.reader.end(&route, end).await.map_err(Into::into), &mut attempts).await {
                // The end of the log belongs to the present leader's epoch.
                return Position::new(next, topic_id).in_epoch(route.epoch().filter(|_| end == End::Last));
            }
        }
    }

    async fn fetch(&mut self, position: Position) -> Step {
        let mut attempts = Attempts::new(self.place.clone());
        loop {
            let route = self.reader.route().await;
            if let Some(step) = settle(self.try_fetch(&route, position).await, &mut attempts).await {
                return step;
            }
        }
    }

    async fn try_fetch(&mut self, route: &Route, position: Position) -> Result<Step, Setback> {
        if self.checked != route.epoch() {
            let jump = self.check_truncation(route, position).await?;
            self.checked = route.epoch();
            if let Some(jump) = jump {
                return Ok(jump);
            }
        }
        match self.reader.fetch(route, position.next).await {
            Ok(data) => {
                let mut batches = batches(data)?;
                // Only a leader that has an epoch can confirm it later. No leader stores a batch with a future epoch.
                batches.iter_mut().for_each(|batch| batch.epoch = batch.epoch.filter(|it| Some(*it) <= route.epoch()));
                Ok(Step::Batches(batches))
            }
            Err(error @ KafkaError::Refused(ResponseError::OffsetOutOfRange)) => {
                Ok(self.handle_out_of_range(route, position).await?.ok_or(error)?)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Checks that the leader's log has the copied records. An unclean election can remove them.
    async fn check_truncation(&mut self, route: &Route, position: Position) -> Result<Option<Step>, KafkaError> {
        let Some(ours) = position.epoch.filter(|ours| Some(ours.number) < route.epoch()) else { return Ok(None) };
        let Some((end, theirs)) = self.reader.epoch_end(route, ours.number).await? else { return Ok(None) };
        // A leader that does not know the epoch has none of its records.
        let common = if theirs.is_some_and(|theirs| theirs < ours.number) { end.min(ours.start) } else { end };
        Ok((common < position.next).then(|| {
            let count = position.next - common;
            let reason = format!(
                "Kafka has truncated it at offset {common}, and has lost up to {count} records that were copied; \
                 the copy continues there"
            );
            Step::Jump(Position::new(common, position.topic_id).in_epoch(theirs), reason)
        }))
    }

    /// Handles Kafka's `OffsetOutOfRange`. `None` when the leader may be deposed, or a second check finds the offset in
    /// range.
    async fn handle_out_of_range(&mut self, route: &Route, position: Position) -> Result<Option<Step>, KafkaError> {
        let (first, end) = (self.reader.end(route, End::First).await?, self.reader.end(route, End::Last).await?);
        let next = position.next;
        if (first..=end).contains(&next) || !self.reader.is_leader(route).await {
            return Ok(None);
        }
        Ok(Some(if next < first {
            let reason = format!("up to {} records are lost: Kafka deleted them before they were copied", first - next);
            Step::Jump(Position { next: first, epoch: None, ..position }, reason)
        } else {
            let reason = format!(
                "it ends at offset {end}, before the position {next}. So the topic was created again, or Kafka has lost \
                 the partition; the copy continues at its first record"
            );
            Step::Jump(Position::new(first, position.topic_id), reason)
        }))
    }
}

/// Returns the value of a successful attempt. After a failure, waits until the next attempt is due.
async fn settle<T>(outcome: Result<T, Setback>, attempts: &mut Attempts) -> Option<T> {
    match &outcome {
        Ok(_) => attempts.handle_success(),
        Err(Setback::Kafka(KafkaError::Moved)) => {}
        Err(setback) => attempts.handle_failure(&setback.to_string()).await,
    }
    outcome.ok()
}
