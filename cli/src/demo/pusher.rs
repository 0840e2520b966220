//! The demo's producer. It pushes the lines in order, and records for each one whether and when it was acked.
//!
//! The outcomes of one key_partition arrive in order. So one task per key_partition awaits them one after the other,
//! and notices each ack when it arrives.

use std::ops::{Range, RangeTo};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use broky_client::{Client, MessageRef, Producer, PushError, Ticket};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::acks::{AckClock, Interruption};
use super::input::Input;
use super::readers::Readers;
use crate::verify::numbers::Numbers;

/// After this many messages, the producer checks again whether the subscribers keep up.
const LOOK_EVERY: u64 = 256;
/// How often [`Pusher::settle`] checks whether the outcomes are recorded.
const PERIOD: Duration = Duration::from_millis(1);

/// The demo's producer, and the tasks that wait for outcomes.
pub(super) struct Pusher {
    input: Arc<Input>,
    producer: Producer,
    journal: Arc<Mutex<Journal>>,
    /// For each key_partition, the channel to the task that awaits its outcomes. The channels need no limit of their
    /// own, because the producer limits the number of messages without an outcome.
    tickets: Vec<mpsc::UnboundedSender<(u64, Ticket)>>,
    tasks: Vec<JoinHandle<()>>,
}

/// Outcomes of the messages so far.
struct Journal {
    clock: AckClock,
    /// Number of messages with an outcome.
    settled: u64,
    unacked: Numbers,
    failure: Option<PushError>,
}

/// Outcomes of all messages.
pub(super) struct Pushed {
    pub(super) pushed: u64,
    pub(super) acked: u64,
    pub(super) unacked: Numbers,
    /// The error of the first failed push.
    pub(super) failure: Option<PushError>,
    /// The longest time without an ack since the last call of [`Pusher::watch`].
    pub(super) interruption: Interruption,
}

impl Pusher {
    pub(super) fn start(client: &Client, input: &Arc<Input>) -> anyhow::Result<Self> {
        let journal = Journal {
            clock: AckClock::new(input.partitions.len(), Instant::now()),
            settled: 0,
            unacked: Numbers::default(),
            failure: None,
        };
        let journal = Arc::new(Mutex::new(journal));
        let (mut tickets, mut tasks) = (Vec::new(), Vec::new());
        for partition in 0..input.partitions.len() {
            let (sender, receiver) = mpsc::unbounded_channel();
            tickets.push(sender);
            tasks.push(tokio::spawn(settle(partition, receiver, journal.clone())));
        }
        Ok(Self { input: input.clone(), producer: client.producer()?, journal, tickets, tasks })
    }

    /// Pushes the input lines in the range `numbers`, as fast as the cluster and the subscribers can take them.
    pub(super) async fn push(&self, numbers: Range<u64>, readers: &mut Readers) -> anyhow::Result<()> {
        for number in numbers {
            if number % LOOK_EVERY == 0 {
                readers.until_near().await?;
            }
            let line = self.input.line(number);
            let uid = self.input.uid(number);
            let message = MessageRef {
                key_partition: line.partition,
                uid: Some(&uid),
                ..MessageRef::new(line.key, line.payload)
            };
            let ticket = self.producer.push(message).await?;
            readers.note_pushed(line.key, line.payload);
            if let Some(tickets) = self.tickets.get(self.input.partition_of(number)) {
                // The receiving task runs until [`Pusher::finish`], so this cannot fail.
                let _ = tickets.send((number, ticket));
            }
        }
        Ok(())
    }

    /// Waits until the messages below `numbers.end` have an outcome. `numbers.end` must be the number of messages that
    /// were pushed so far.
    pub(super) async fn settle(&self, numbers: RangeTo<u64>) {
        self.producer.flush().await;
        while lock(&self.journal).settled < numbers.end {
            tokio::time::sleep(PERIOD).await;
        }
    }

    /// Starts to measure the longest time without an ack, for the key_partitions that `is_watched` selects. Returns the
    /// result of the previous measurement.
    pub(super) fn watch(&self, is_watched: Vec<bool>) -> Interruption {
        lock(&self.journal).clock.watch(is_watched)
    }

    /// Waits until every message has an outcome, and returns the results.
    pub(super) async fn finish(mut self) -> anyhow::Result<Pushed> {
        self.tickets.clear();
        for task in self.tasks {
            task.await?;
        }
        self.producer.close().await;
        let (pushed, mut journal) = (self.input.total, lock(&self.journal));
        let unacked = std::mem::take(&mut journal.unacked);
        let (failure, interruption) = (journal.failure.take(), journal.clock.longest());
        Ok(Pushed { pushed, acked: pushed - unacked.len(), unacked, failure, interruption })
    }
}

async fn settle(partition: usize, mut tickets: mpsc::UnboundedReceiver<(u64, Ticket)>, journal: Arc<Mutex<Journal>>) {
    while let Some((number, ticket)) = tickets.recv().await {
        let outcome = ticket.await;
        let mut journal = lock(&journal);
        journal.settled += 1;
        match outcome {
            Ok(_) => journal.clock.handle_ack(partition, Instant::now()),
            Err(error) => {
                journal.unacked.insert(number);
                journal.failure.get_or_insert(error);
            }
        }
    }
}

fn lock(journal: &Mutex<Journal>) -> MutexGuard<'_, Journal> {
    journal.lock().unwrap_or_else(PoisonError::into_inner)
}
