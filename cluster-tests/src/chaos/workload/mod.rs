//! Producers that push unique messages to all vbuckets in turn, at a fixed rate, and record every outcome.
//!
//! A producer does not wait for acknowledgements, unless the client's buffer of unacknowledged messages (its *window*)
//! is full. So when pushes to some vbuckets are interrupted, the other vbuckets still get messages at the same rate.

mod attempts;
mod stamp;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use broky_client::{Client, MessageRef, Producer, ProducerOptions, Ticket, VBucketId};
use broky_proto::id::{ProducerId, Token, VBucketCount};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

pub(super) use self::attempts::Attempt;
use self::attempts::{Attempts, Cluster};
pub(super) use self::stamp::{Stamp, checksum, hash64};
use super::setup::Setup;
use crate::error::HarnessError;
use crate::journal::Journal;
use crate::secure::connect;

/// Number of key prefixes that a producer uses in turn: `k0.`, `k1.` and so on.
pub(super) const KEYS: usize = 4;
/// Time for which a producer retries a message.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for the outcomes of all pushes after the end of the load.
const SETTLE_LIMIT: Duration = Duration::from_secs(35);
/// Shortest interval at which producers push the messages that are due.
const TICK: Duration = Duration::from_millis(2);
/// Maximum number of overdue messages that a producer pushes in one burst.
///
/// While the client's window is full, the producer must wait, and falls behind its rate. Afterwards it pushes at most
/// this many of the overdue messages, and skips the rest.
const CATCH_UP_MAX: u64 = 1_000;

/// Running producers.
#[derive(Debug)]
pub(super) struct Workload {
    /// The current cluster. `None` after all nodes have died, until the harness knows the id of the next cluster.
    cluster: watch::Sender<Option<Cluster>>,
    logs: Vec<Arc<Attempts>>,
    gate: watch::Sender<bool>,
    clients: Vec<Client>,
    tasks: Vec<JoinHandle<()>>,
}

impl Workload {
    /// Connects the producers to the cluster with the id `cluster`. The producers push only after [`Workload::go`].
    ///
    /// # Errors
    /// When no node answers.
    pub(super) async fn start(
        setup: &Setup,
        addresses: &[String],
        journal: &Journal,
        cluster: String,
    ) -> Result<Self, HarnessError> {
        let (cluster, gate) =
            (watch::Sender::new(Some(Cluster { id: cluster, since: Instant::now() })), watch::Sender::new(false));
        let partitions: Arc<[String]> = partitions(setup.cluster.vbuckets).into();
        let mut workload = Self { cluster, logs: Vec::new(), gate, clients: Vec::new(), tasks: Vec::new() };
        for number in 0..setup.load.producers {
            let client = connect(addresses.to_vec()).await?;
            let producer = client.producer_with(ProducerOptions {
                want_positions: true,
                delivery_timeout: DELIVERY_TIMEOUT,
                ..ProducerOptions::default()
            })?;
            let (id, cluster) = (ProducerId(number.into()), workload.cluster.subscribe());
            let attempts = Arc::new(Attempts::new(id, journal.clone(), cluster));
            let (sent, receiver) = mpsc::unbounded_channel();
            let pusher = Pusher {
                producer,
                attempts: Arc::clone(&attempts),
                partitions: Arc::clone(&partitions),
                // The producers start at different vbuckets, so that they do not all push to the same vbucket at the
                // same time.
                turn: number as usize * partitions.len() / setup.load.producers as usize,
                rate_per_second: f64::from(setup.load.rate_per_second) / f64::from(setup.load.producers),
                payload_bytes: setup.load.payload_bytes,
                sent,
            };
            workload.tasks.push(tokio::spawn(collect(receiver, Arc::clone(&attempts))));
            workload.tasks.push(tokio::spawn(pusher.run(workload.gate.subscribe())));
            workload.logs.push(attempts);
            workload.clients.push(client);
        }
        Ok(workload)
    }

    /// Sets the id of the cluster. `None` means that all nodes have died, and that a new cluster may replace the old
    /// one.
    pub(super) fn set_cluster(&self, id: Option<String>) {
        self.cluster.send_if_modified(|known| {
            let is_new = known.as_ref().map(|known| &known.id) != id.as_ref();
            if is_new {
                *known = id.map(|id| Cluster { id, since: Instant::now() });
            }
            is_new
        });
    }

    /// Lets the producers push.
    pub(super) fn go(&self) {
        self.gate.send_replace(true);
    }

    /// Stops the producers, and waits until every message has an outcome.
    ///
    /// # Errors
    /// When that takes longer than [`SETTLE_LIMIT`].
    pub(super) async fn settle(&self) -> Result<(), HarnessError> {
        self.gate.send_replace(false);
        let deadline = Instant::now() + SETTLE_LIMIT;
        // Give the producers time to stop before counting the messages. A producer checks `gate` only between two
        // pushes, so it may still add a message.
        tokio::time::sleep(TICK * 2).await;
        loop {
            let mut pending = 0;
            // Check all messages: an old message can still lack its outcome when newer messages have theirs.
            self.for_each(|attempt| pending += usize::from(!attempt.is_settled));
            if pending == 0 {
                return Ok(());
            }
            if Instant::now() > deadline {
                let (what, seen) = ("every pushed message has an outcome".to_owned(), format!("{pending} have none"));
                return Err(HarnessError::Late { what, limit: SETTLE_LIMIT, seen });
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Calls `of` for every message that was pushed.
    pub(super) fn for_each(&self, mut of: impl FnMut(&Attempt)) {
        self.logs.iter().for_each(|log| log.lock().iter().for_each(&mut of));
    }

    /// For each vbucket: the offset after the newest message that the current cluster acknowledged.
    pub(super) fn ends(&self) -> BTreeMap<u16, u64> {
        let since = self.cluster.borrow().as_ref().map(|cluster| cluster.since);
        let mut ends: BTreeMap<u16, u64> = BTreeMap::new();
        self.for_each(|attempt| {
            if let Some(position) = attempt.position.filter(|_| Some(attempt.pushed) >= since) {
                let end = ends.entry(position.vbucket.0).or_default();
                *end = (position.offset.0 + 1).max(*end);
            }
        });
        ends
    }

    /// The number of acknowledged messages by vbucket. Omits messages that were pushed before `since`.
    pub(super) fn acked(&self, since: Option<Instant>) -> BTreeMap<VBucketId, u64> {
        let mut acked = BTreeMap::new();
        for log in &self.logs {
            let attempts = log.lock();
            let recent = attempts.iter().rev().take_while(|attempt| Some(attempt.pushed) >= since);
            for attempt in recent.filter(|attempt| attempt.acked.is_some()) {
                *acked.entry(attempt.vbucket).or_default() += 1;
            }
        }
        acked
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

/// Finds one key_partition for each vbucket, in the order of the vbuckets.
fn partitions(vbuckets: u32) -> Vec<String> {
    let Some(count) = VBucketCount::new(vbuckets) else { return Vec::new() };
    let mut found: Vec<Option<String>> = vec![None; count.len()];
    let mut missing = found.len();
    // Try the names `p0`, `p1` and so on, until every vbucket has a name that hashes to it. This takes about `count *
    // ln(count)` names (the coupon collector's problem).
    for number in 0_u32.. {
        if missing == 0 {
            break;
        }
        let name = format!("p{number}");
        let vbucket = count.vbucket_of(Token::of(name.as_bytes(), b""));
        if let Some(place @ None) = found.get_mut(usize::from(vbucket.0)) {
            *place = Some(name);
            missing -= 1;
        }
    }
    found.into_iter().flatten().collect()
}

struct Pusher {
    producer: Producer,
    attempts: Arc<Attempts>,
    /// One key_partition for each vbucket, in the order of the vbuckets.
    partitions: Arc<[String]>,
    /// Number of the next push. The number selects the vbucket.
    turn: usize,
    rate_per_second: f64,
    payload_bytes: usize,
    /// Passes each pushed message to `collect`, which records the outcome.
    sent: mpsc::UnboundedSender<(Stamp, Ticket)>,
}

impl Pusher {
    async fn run(mut self, mut gate: watch::Receiver<bool>) {
        // `wait_for` fails when the workload is dropped. Then the producer stops.
        while gate.wait_for(|is_open| *is_open).await.is_ok() {
            let mut ticks = tokio::time::interval(TICK.max(Duration::from_secs_f64(self.rate_per_second.recip())));
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let begun = Instant::now();
            let mut pushed = 0_u64;
            while *gate.borrow() {
                ticks.tick().await;
                #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a small positive number")]
                let due = (begun.elapsed().as_secs_f64() * self.rate_per_second) as u64;
                pushed = pushed.max(due.saturating_sub(CATCH_UP_MAX));
                while pushed < due && *gate.borrow() {
                    self.push().await;
                    pushed += 1;
                }
            }
        }
    }

    async fn push(&mut self) {
        let at = self.turn % self.partitions.len().max(1);
        self.turn += 1;
        let Some(partition) = self.partitions.get(at) else { return };
        let stamp = self.attempts.begin(VBucketId(u16::try_from(at).unwrap_or_default()));
        let key = format!("k{}.{}", stamp.sequence.0 % KEYS as u64, stamp.sequence);
        let payload = stamp.payload(self.payload_bytes);
        self.attempts.note_invocation(stamp, &key, partition, &payload);
        let message = MessageRef { key_partition: partition.as_bytes(), ..MessageRef::new(key.as_bytes(), &payload) };
        match self.producer.push(message).await {
            // Sending cannot fail, because the receiving task runs as long as this producer.
            Ok(ticket) => drop(self.sent.send((stamp, ticket))),
            Err(error) => self.attempts.settle(stamp, &Err(error)),
        }
    }
}

/// Records outcomes in the order of their arrival.
async fn collect(mut sent: mpsc::UnboundedReceiver<(Stamp, Ticket)>, attempts: Arc<Attempts>) {
    let mut waiting = FuturesUnordered::new();
    loop {
        tokio::select! {
            next = sent.recv() => {
                let Some((stamp, ticket)) = next else { return };
                waiting.push(async move { (stamp, ticket.await) });
            }
            Some((stamp, outcome)) = waiting.next(), if !waiting.is_empty() => attempts.settle(stamp, &outcome),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_vbucket_has_a_partition() {
        let count = VBucketCount::new(64).unwrap();
        let partitions = partitions(64);
        assert_eq!(partitions.len(), 64);
        for (number, name) in (0..).zip(&partitions) {
            assert_eq!(count.vbucket_of(Token::of(name.as_bytes(), b"")), VBucketId(number));
        }
    }
}
