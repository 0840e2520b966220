//! The demo's subscribers, each with its own connection. They keep reading until the demo ends, even after their last
//! expected message. So the demo also notices late duplicates and unexpected messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use broky_client::{Client, SubscribeOptions, Subscription};
use broky_shell::exit::{FAILED, fail};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::SUBSCRIBERS;
use super::input::{Input, Line};
use crate::verify::Counts;
use crate::verify::ledger::Reading;
use crate::verify::numbers::Numbers;

/// The demo pauses its pushes while a subscriber has more unread bytes than this. A node's memory holds four times as
/// much, so the node evicts no unread message.
const LEAD_BYTES_MAX: u64 = 24 << 20;
/// Estimated bytes that a message takes in a node's memory, in addition to its payload.
const OVERHEAD_BYTES: u64 = 128;
/// When no message arrives for this long, the demo stops waiting for more.
const STALL: Duration = Duration::from_secs(5);
/// How often the demo checks the progress of its subscribers.
const PERIOD: Duration = Duration::from_millis(1);

/// All subscribers of the demo.
pub(super) struct Readers {
    readers: Vec<Reader>,
    stop: watch::Sender<bool>,
}

struct Reader {
    wants: fn(&[u8]) -> bool,
    progress: Arc<Progress>,
    /// Number of pushed messages that this subscriber should receive. `pushed_bytes` is the size of these messages.
    pushed_messages: u64,
    pushed_bytes: u64,
    client: Client,
    task: JoinHandle<anyhow::Result<Reading>>,
}

/// The number of messages and bytes that a subscriber has read so far.
#[derive(Default)]
struct Progress {
    messages: AtomicU64,
    bytes: AtomicU64,
}

impl Readers {
    /// Starts the subscribers, and distributes them over `addresses` round-robin. Returns once all subscriptions are
    /// active.
    pub(super) async fn start(addresses: &[String], input: &Arc<Input>) -> anyhow::Result<Self> {
        let stop = watch::Sender::new(false);
        let mut readers = Vec::new();
        for ((pattern, wants), address) in SUBSCRIBERS.iter().zip(addresses.iter().cycle()) {
            // The client gets only this node's address, so it subscribes at this node. It learns the other addresses
            // from the cluster map.
            let client = Client::connect([address]).await?;
            let subscription = client.subscribe(SubscribeOptions::new([*pattern])).await?;
            let progress = Arc::<Progress>::default();
            let reading = read(subscription, input.clone(), *wants, progress.clone(), stop.subscribe());
            let task = tokio::spawn(reading);
            readers.push(Reader { wants: *wants, progress, pushed_messages: 0, pushed_bytes: 0, client, task });
        }
        Ok(Self { readers, stop })
    }

    /// Records a pushed message for each subscriber that should receive it.
    pub(super) fn note_pushed(&mut self, key: &[u8], payload: &[u8]) {
        for reader in self.readers.iter_mut().filter(|reader| (reader.wants)(key)) {
            reader.pushed_messages += 1;
            reader.pushed_bytes += payload.len() as u64 + OVERHEAD_BYTES;
        }
    }

    /// Waits while a subscriber is so far behind that the nodes would soon evict its unread messages. Gives up when no
    /// message arrives for [`STALL`]: the missing messages may be lost, and the wait would never end.
    pub(super) async fn until_near(&mut self) -> anyhow::Result<()> {
        let lag = |reader: &Reader| reader.pushed_bytes.saturating_sub(reader.progress.bytes.load(Ordering::Relaxed));
        if self.wait(|reader| lag(reader) <= LEAD_BYTES_MAX).await? {
            return Ok(());
        }
        for reader in &mut self.readers {
            reader.pushed_bytes = reader.progress.bytes.load(Ordering::Relaxed);
        }
        Ok(())
    }

    /// Waits until each subscriber has all messages that were pushed for it, or until no message arrives for [`STALL`].
    pub(super) async fn until_done(&mut self) -> anyhow::Result<()> {
        self.wait(|reader| reader.progress.messages.load(Ordering::Relaxed) >= reader.pushed_messages).await.map(drop)
    }

    /// Waits until `is_met` returns true for each subscriber. Returns false when no message arrives for [`STALL`].
    async fn wait(&mut self, is_met: impl Fn(&Reader) -> bool) -> anyhow::Result<bool> {
        let (mut before, mut since) = (self.messages(), Instant::now());
        while !self.readers.iter().all(&is_met) {
            if let Some(ended) = self.readers.iter().position(|reader| reader.task.is_finished()) {
                self.readers.swap_remove(ended).task.await??;
                return Err(fail(FAILED, "a subscription has ended"));
            }
            if since.elapsed() > STALL {
                return Ok(false);
            }
            tokio::time::sleep(PERIOD).await;
            let now = self.messages();
            if now != before {
                (before, since) = (now, Instant::now());
            }
        }
        Ok(true)
    }

    fn messages(&self) -> u64 {
        self.readers.iter().map(|reader| reader.progress.messages.load(Ordering::Relaxed)).sum()
    }

    /// Ends the subscriptions. Returns each subscriber's counts, in the order of [`SUBSCRIBERS`].
    pub(super) async fn stop(self, input: &Input, unacked: &Numbers) -> anyhow::Result<Vec<Counts>> {
        self.stop.send_replace(true);
        let mut counts = Vec::new();
        for reader in self.readers {
            let wanted = (0..input.total).filter(|number| (reader.wants)(input.line(*number).key));
            counts.push(reader.task.await??.finish(wanted, unacked));
            reader.client.close().await;
        }
        Ok(counts)
    }
}

async fn read(
    mut subscription: Subscription,
    input: Arc<Input>,
    wants: fn(&[u8]) -> bool,
    progress: Arc<Progress>,
    mut stop: watch::Receiver<bool>,
) -> anyhow::Result<Reading> {
    let mut reading = Reading::new(input.partitions.len());
    loop {
        let batch = tokio::select! {
            batch = subscription.next_batch() => batch,
            _ = stop.wait_for(|is_over| *is_over) => break,
        };
        let Some(batch) = batch else { break };
        let batch = batch?;
        let mut bytes = 0;
        for message in batch.messages() {
            bytes += message.payload().len() as u64 + OVERHEAD_BYTES;
            let uid = message.uid().unwrap_or_default();
            let line = Line { partition: message.key_partition(), key: message.key(), payload: message.payload() };
            match input.number_of(&uid, line, wants) {
                Some(number) => reading.handle_message(number, input.partition_of(number)),
                None => reading.handle_damage(),
            }
        }
        progress.bytes.fetch_add(bytes, Ordering::Relaxed);
        progress.messages.fetch_add(batch.len() as u64, Ordering::Relaxed);
    }
    Ok(reading)
}
