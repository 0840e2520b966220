//! Copies one Kafka partition into broky.
//!
//! A *run* is a sequence of records with consecutive offsets. Each run is one push request. The task fetches the next
//! records while it pushes the previous fetch, and waits for both. So at most two fetches are in memory. A run is
//! pushed only after the previous one is committed, so a retry cannot change the order.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use broky_client::{Client, ErrorCode, PushError, PushNumbers};
use kafka_protocol::ResponseError;
use tokio::sync::watch;
use tokio::time::Instant;

use super::attempts::Attempts;
use super::batches::records;
use super::position::{Position, Topic};
use super::protocol::{End, KafkaError, Reader};
use super::runs::{Run, runs};
use crate::shell::back_pressure::BackPressure;
use crate::shell::say::say;

/// The minimum interval at which a partition saves its Kafka position in broky.
const SAVE_EVERY: Duration = Duration::from_millis(300);
/// The pause for a group with a full backlog. It doubles from the first time to the second, until a record is stored.
const FULL_PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(100));

/// The task that copies one Kafka partition into broky.
pub(crate) struct Partition {
    pub(crate) topic: Topic,
    pub(crate) number: i32,
    pub(crate) broky: Client,
    /// The Kafka position at which a restart could continue. All records before it are committed in broky, or were
    /// skipped.
    pub(crate) position: watch::Sender<Position>,
    /// Whether to leave out records that are too large for broky.
    pub(crate) skips_large: bool,
}

impl Partition {
    fn place(&self) -> String {
        format!("{}, partition {}", self.topic.name, self.number)
    }

    /// Copies records until the caller drops the future.
    pub(crate) async fn copy(&self, mut kafka: Reader) {
        let mut fetched = *self.position.borrow();
        let mut pusher = Pusher::new(self, fetched);
        let mut waiting = Vec::new();
        loop {
            let pushed = pusher.push(std::mem::take(&mut waiting));
            let (outcome, ()) = tokio::join!(self.fetch(&mut kafka, fetched), pushed);
            match outcome {
                Ok((runs, next)) => {
                    (waiting, fetched.next) = (runs, next);
                    if waiting.is_empty() {
                        // Advance the position without a push: the fetch returned nothing, or only transaction markers
                        // and aborted records. This skips no record, because the `join!` above has waited until all
                        // earlier records were committed in broky.
                        self.position.send_modify(|position| position.next = next);
                    }
                }
                Err(start) => {
                    fetched = start;
                    self.position.send_replace(start);
                    // The offset was out of range, so copying continues at `start`. If the topic was recreated, `start`
                    // has a new random producer id. Save it before pushing any record. Otherwise a restart would push
                    // the same records under yet another id, and broky would store them twice.
                    pusher.save_until_stored(start).await;
                }
            }
        }
    }

    /// Fetches the next records. Returns them, and the offset after them.
    ///
    /// # Errors
    /// When the offset is out of range in Kafka. The error is the position to continue at.
    async fn fetch(&self, kafka: &mut Reader, position: Position) -> Result<(Vec<Run>, u64), Position> {
        let mut attempts = Attempts::new(self.place());
        loop {
            let fetched = kafka.fetch(position.next).await.and_then(|data| records(data, position.next));
            let error = match fetched {
                Ok((records, next)) => {
                    attempts.handle_success();
                    return Ok((runs(&self.topic, self.number, position.next, records), next));
                }
                Err(error) => error,
            };
            if let KafkaError::Refused(ResponseError::OffsetOutOfRange) = error
                && let Ok(Some(start)) = self.handle_out_of_range(kafka, position).await
            {
                return Err(start);
            }
            attempts.handle_failure(&format!("Kafka: {error}")).await;
        }
    }

    /// Handles Kafka's `OffsetOutOfRange`: returns the position at which to continue, and warns of lost records. `None`
    /// when a second check finds the offset in range.
    async fn handle_out_of_range(
        &self,
        kafka: &mut Reader,
        position: Position,
    ) -> Result<Option<Position>, KafkaError> {
        let (first, end) = (kafka.offset(End::First).await?, kafka.offset(End::Last).await?);
        let (place, next) = (self.place(), position.next);
        if next < first {
            let count = first - next;
            say!("kafka: {place}: up to {count} records are lost: Kafka deleted them before they were copied");
            return Ok(Some(Position { next: first, ..position }));
        }
        if next > end {
            say!("kafka: {place}: it ends at offset {end}, before the position {next}. So the topic is a new one");
            return Ok(Some(Position::new(first)));
        }
        Ok(None)
    }
}

/// Pushes the records of a Kafka partition, one request at a time. Also stores in broky how far the copy has got.
struct Pusher<'a> {
    partition: &'a Partition,
    epoch: u32,
    /// The Kafka position that was last saved in broky, and the time of the latest attempt to save one, successful or
    /// not.
    saved: (Position, Instant),
    back_pressure: BackPressure,
}

impl<'a> Pusher<'a> {
    fn new(partition: &'a Partition, saved: Position) -> Self {
        // The producer epoch is the current time, so that it grows across restarts. broky would reject records with a
        // lower epoch than that of the previous process.
        let seconds = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs());
        Self {
            partition,
            epoch: u32::try_from(seconds).unwrap_or(u32::MAX / 2),
            saved: (saved, Instant::now()),
            back_pressure: BackPressure::default(),
        }
    }

    /// Pushes each run of consecutive records in one request. Retries until broky has stored all records.
    async fn push(&mut self, runs: Vec<Run>) {
        for run in runs {
            let end = run.end();
            self.push_run(run).await;
            self.partition.position.send_modify(|position| position.next = end);
            self.save_if_due().await;
        }
        self.save_if_due().await;
    }

    async fn push_run(&mut self, run: Run) {
        let producer_id = self.partition.position.borrow().producer;
        let mut attempts = Attempts::new(self.partition.place());
        let (mut first, mut messages) = (run.first, &run.messages[..]);
        // While a full backlog admits few records, each request has about that many.
        let (mut records_max, mut pause) = (usize::MAX, FULL_PAUSES.0);
        while !messages.is_empty() {
            let numbers = PushNumbers { producer_id, epoch: self.epoch, sequence: Run::sequence(first) };
            let pushed =
                self.partition.broky.push_numbered(numbers, messages.get(..records_max).unwrap_or(messages)).await;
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
                say!("kafka: {}: the record at offset {first} is left out: {error}", self.partition.place());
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
        is_late || is_too_large(error) && self.partition.skips_large
    }

    async fn save_if_due(&mut self) {
        let position = *self.partition.position.borrow();
        let (saved, tried_at) = self.saved;
        if saved != position && tried_at.elapsed() >= SAVE_EVERY {
            // After an error, the next call retries. An outdated position is harmless: a restart pushes some records
            // again, and broky drops them as duplicates.
            let _ = self.save(position).await;
        }
    }

    async fn save_until_stored(&mut self, position: Position) {
        let mut attempts = Attempts::new(self.partition.place());
        while let Err(error) = self.save(position).await {
            attempts.handle_failure(&format!("the position is not stored: {error}")).await;
        }
        attempts.handle_success();
    }

    async fn save(&mut self, position: Position) -> Result<(), PushError> {
        let Partition { topic, number, broky, .. } = self.partition;
        let outcome = topic.save(broky, *number, position).await;
        self.saved = (if outcome.is_ok() { position } else { self.saved.0 }, Instant::now());
        outcome
    }
}

fn is_too_large(error: &PushError) -> bool {
    matches!(error, PushError::MessageTooLarge { .. } | PushError::Rejected { code: ErrorCode::MessageTooLarge, .. })
}
