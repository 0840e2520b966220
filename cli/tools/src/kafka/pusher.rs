//! Pushes the records of one Kafka partition, and stores in broky how far the copy has got.
//!
//! Each [`Run`] is one push request. A run is pushed only after the previous one is committed, so a retry cannot change
//! the order.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use broky_client::{ErrorCode, PushError, PushNumbers};
use broky_shell::back_pressure::BackPressure;
use broky_shell::say;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;

use super::attempts::Attempts;
use super::position::Position;
use super::records::{Batch, Damage};
use super::runs::{Run, Runs};
use super::store::{REPAIR_EVERY, Store};

/// At most this many partitions decode and push at a time. That limits the memory, and the connections to broky.
pub(super) const PUSHES_MAX: usize = 16;
/// The minimum interval at which a partition saves its Kafka position in broky.
const SAVE_EVERY: Duration = Duration::from_millis(300);
/// The pause for a group with a full backlog. It doubles from the first time to the second, until a record is stored.
const FULL_PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(100));

/// A Kafka partition, and how its records get into broky.
pub(super) struct Target {
    pub(super) store: Store,
    pub(super) partition: i32,
    /// [`PUSHES_MAX`] permits, which all partitions share. A partition holds none while it waits for a retry.
    pub(super) turns: Arc<Semaphore>,
    /// The longest message that the nodes accept.
    pub(super) message_bytes_max: usize,
    /// Whether to leave out records that are too large for broky.
    pub(super) skips_large: bool,
}

/// Pushes the records of a Kafka partition, one request at a time.
pub(super) struct Pusher {
    target: Target,
    /// All records before this position are committed in broky, or were skipped.
    position: Position,
    /// Shows `position` to the source.
    shown: watch::Sender<Option<Position>>,
    /// The producer epoch.
    epoch: u32,
    /// The position that was last saved in broky, and the time of the latest attempt to save one, successful or not.
    saved: (Position, Instant),
    back_pressure: BackPressure,
}

impl Target {
    /// The partition's name in notices.
    pub(super) fn place(&self) -> String {
        format!("{}, partition {}", self.store.topic.name, self.partition)
    }

    /// The result is never `None`, because the semaphore is never closed.
    async fn turn(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.turns).acquire_owned().await.ok()
    }
}

impl Pusher {
    pub(super) fn new(target: Target, shown: watch::Sender<Option<Position>>, position: Position) -> Self {
        // The producer epoch is the current time, so that it grows across restarts. broky would reject records with a
        // lower epoch than that of the previous process.
        let seconds = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs());
        let (epoch, saved) = (u32::try_from(seconds).unwrap_or(u32::MAX / 2), (position, Instant::now()));
        Self { target, position, shown, epoch, saved, back_pressure: BackPressure::default() }
    }

    pub(super) fn position(&self) -> Position {
        self.position
    }

    /// Continues at another position, once broky has stored it.
    ///
    /// The position can have a new producer id. If records were pushed before that id is stored, a restart would push
    /// them under yet another id, and broky would store them twice.
    pub(super) async fn jump(&mut self, position: Position) {
        let mut attempts = Attempts::new(self.target.place());
        while let Err(error) = self.save(position).await {
            attempts.handle_failure(&format!("the position is not stored: {error}")).await;
        }
        attempts.handle_success();
        self.advance(position);
    }

    /// Pushes the records from the position on. Retries until broky has stored all of them.
    ///
    /// # Errors
    /// When a batch cannot be decoded. The position is then before that batch.
    pub(super) async fn push(&mut self, batches: Vec<Batch>) -> Result<(), Damage> {
        let Target { store, partition, message_bytes_max, .. } = &self.target;
        let mut runs = Runs::new(&store.topic, *partition, *message_bytes_max, self.position, batches);
        loop {
            let mut turn = self.target.turn().await;
            let Some(run) = runs.next()? else { break };
            let (start, (saved, _)) = (Position { next: run.first, ..run.after }, self.saved);
            if (start.producer, start.epoch) != (saved.producer, saved.epoch) {
                drop(turn.take());
                self.jump(start).await;
            }
            self.push_run(&run, turn).await;
            self.advance(run.after);
            self.save_if_due().await;
        }
        // Markers and aborted records after the last run advance the position too.
        self.advance(runs.position());
        self.save_if_due().await;
        Ok(())
    }

    fn advance(&mut self, position: Position) {
        self.position = position;
        self.shown.send_replace(Some(position));
    }

    async fn push_run(&mut self, run: &Run, mut first_turn: Option<OwnedSemaphorePermit>) {
        let producer_id = run.after.producer;
        let mut attempts = Attempts::new(self.target.place());
        let (mut first, mut messages) = (run.first, &run.messages[..]);
        // While a full backlog admits few records, each request has about that many.
        let (mut records_max, mut pause) = (usize::MAX, FULL_PAUSES.0);
        while !messages.is_empty() {
            let numbers = PushNumbers { producer_id, epoch: self.epoch, sequence: Run::sequence(first) };
            let turn = if first_turn.is_some() { first_turn.take() } else { self.target.turn().await };
            let pushed =
                self.target.store.broky.push_numbered(numbers, messages.get(..records_max).unwrap_or(messages)).await;
            drop(turn);
            let outcomes = pushed.unwrap_or_else(|error| vec![Err(error)]);
            let stored = outcomes.iter().take_while(|outcome| outcome.is_ok()).count();
            messages = messages.get(stored..).unwrap_or_default();
            first += stored as u64;
            if stored > 0 {
                pause = FULL_PAUSES.0;
            }
            let Some(Err(error)) = outcomes.into_iter().nth(stored) else {
                records_max = records_max.saturating_mul(2);
                continue;
            };
            if error.is_backlog_full() {
                // The epoch stays, because the next request begins with the rejected record.
                self.back_pressure.look(Some(&error));
                tokio::time::sleep(pause).await;
                (records_max, pause) = (stored.max(1), (2 * pause).min(FULL_PAUSES.1));
                continue;
            }
            let is_old = matches!(error, PushError::Rejected { code: ErrorCode::OutOfSequence, .. });
            // Each retry needs a higher producer epoch. Usually a step of 1 is enough.
            //
            // But `OutOfSequence` can mean that an earlier process used a far higher epoch. The first epoch is the
            // current time, and the clock may have been set back. So for that error, double the step with each failure
            // to overtake the old epoch quickly.
            self.epoch = self.epoch.saturating_add(if is_old { 1 << attempts.failures().min(20) } else { 1 });
            if self.must_leave_out(&error) {
                say!("kafka: {}: the record at offset {first} is left out: {error}", self.target.place());
                messages = messages.get(1..).unwrap_or_default();
                first += 1;
            } else {
                let help =
                    if is_too_large(&error) { "; raise --message-max of the nodes, or use --skip-large" } else { "" };
                attempts.handle_failure(&format!("the record at offset {first} is not stored: {error}{help}")).await;
            }
        }
        if records_max == usize::MAX {
            self.back_pressure.look(None);
        }
        attempts.handle_success();
    }

    /// Whether to skip the record that failed with `error`, instead of retrying it. `SequenceTooLow` is final, because
    /// broky has already stored a later record. An oversized record is skipped only with `--skip-large`.
    fn must_leave_out(&self, error: &PushError) -> bool {
        let is_late = matches!(error, PushError::Rejected { code: ErrorCode::SequenceTooLow, .. });
        is_late || is_too_large(error) && self.target.skips_large
    }

    async fn save_if_due(&mut self) {
        let position = self.position;
        let (saved, tried_at) = self.saved;
        if tried_at.elapsed() >= if saved == position { REPAIR_EVERY } else { SAVE_EVERY } {
            // After an error, the next call retries. An outdated position is harmless: a restart pushes some records
            // again, and broky drops them as duplicates.
            let _ = self.save(position).await;
        }
    }

    async fn save(&mut self, position: Position) -> Result<(), PushError> {
        let _turn = self.target.turn().await;
        let outcome = self.target.store.save(self.target.partition, position).await;
        self.saved = (if outcome.is_ok() { position } else { self.saved.0 }, Instant::now());
        outcome
    }
}

fn is_too_large(error: &PushError) -> bool {
    matches!(error, PushError::MessageTooLarge { .. } | PushError::Rejected { code: ErrorCode::MessageTooLarge, .. })
}
