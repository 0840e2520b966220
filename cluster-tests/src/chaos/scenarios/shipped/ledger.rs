//! The values, jobs and messages that the cluster has confirmed, and the reads that look for them.
//!
//! The keys begin with `!system`, so that the readers of the history do not get them. Each call has a new client, which has no
//! back-off from the last accident.

use std::collections::{BTreeMap, BTreeSet};
use std::future::IntoFuture as _;
use std::time::Duration;

use broky_client::{Client, HandlerError, JobState, Message, MessageRef, Start, SubscribeOptions};
use futures_util::future::try_join_all;

use super::patiently;
use crate::error::HarnessError;
use crate::secure::connect;

const VALUES: u64 = 128;
const TIMED_VALUES: u64 = 32;
const JOBS: u64 = 10;
const QUEUE: &str = "ledger";
/// The name and the payload of the delayed job.
const LATER: &str = "later";
const MESSAGE_BYTES: usize = 64 << 10;
const PORTION_MESSAGES: usize = 128;
/// The time to live of the timed values, the lease of the lock, and the delay of the job.
const HOUR_MS: u32 = 3_600_000;

pub(super) struct Ledger {
    addresses: Vec<String>,
    /// Counts the writes. Each value begins with this number.
    turn: u64,
    /// The payloads of all jobs since the last loss.
    jobs: BTreeSet<String>,
    /// Counts the calls of [`Ledger::push`]. The keys of the messages have this number.
    batch: u64,
}

/// The keys of the latest batch that every node delivers.
pub(super) struct Messages(BTreeSet<Vec<u8>>);

impl Messages {
    pub(super) fn bytes(&self) -> u64 {
        (self.0.len() * MESSAGE_BYTES) as u64
    }
}

impl Ledger {
    pub(super) fn new(addresses: Vec<String>) -> Self {
        Self { addresses, turn: 0, jobs: BTreeSet::new(), batch: 0 }
    }

    /// Replaces all values by new ones of about this total size, and adds jobs.
    pub(super) async fn write(&mut self, bytes: u64) -> Result<(), HarnessError> {
        self.turn += 1;
        let mut payload = self.stamp().into_bytes();
        payload.resize(payload.len().max(usize::try_from(bytes / VALUES).unwrap_or(0)), b'v');
        let jobs: Vec<_> = (0..JOBS).map(|number| format!("{} {number}", self.turn)).collect();
        self.call("the cluster takes values and jobs", async |client| {
            let value = |number| Message::new(key("value", number), payload.clone());
            try_join_all((0..VALUES).map(|number| client.set_value(value(number)))).await?;
            try_join_all(jobs.iter().map(|job| client.enqueue(QUEUE, job.clone()).create().into_future())).await?;
            Ok(())
        })
        .await?;
        self.jobs.extend(jobs);
        Ok(())
    }

    /// Describes the values and jobs that are lost. The ledger then forgets these jobs.
    pub(super) async fn missing(&mut self) -> Result<Option<String>, HarnessError> {
        let values = self.count("value", VALUES).await?;
        let listed = self.list().await?;
        let confirmed = self.jobs.len();
        self.jobs.retain(|job| listed.contains_key(job));
        let jobs = self.jobs.len();
        let is_lost = values < VALUES || jobs < confirmed;
        Ok(is_lost.then(|| format!("{values} of {VALUES} values and {jobs} of {confirmed} jobs are left")))
    }

    /// Writes values, a lock and a delayed job, which all last for an hour.
    pub(super) async fn write_timed(&self) -> Result<(), HarnessError> {
        self.call("the cluster takes values with a time to live", async |client| {
            let keys = (0..TIMED_VALUES).map(|number| key("timed", number)).chain([key("lock", 0)]);
            try_join_all(keys.map(|key| client.set_value(Message::new(key, self.stamp()).ttl_ms(HOUR_MS)))).await?;
            let delay = Duration::from_millis(HOUR_MS.into());
            client.enqueue(QUEUE, LATER).name(LATER).replace().delay(delay).await?;
            Ok(())
        })
        .await
    }

    /// Returns the rules for the data of [`Ledger::write_timed`], each with its violation.
    pub(super) async fn check_timed(&self) -> Result<[(&'static str, Option<String>); 3], HarnessError> {
        let values = self.count("timed", TIMED_VALUES).await?;
        let is_free = self.call("an answer for the lock", async |client| {
            match client.set_value(Message::new(key("lock", 0), "second").ttl_ms(HOUR_MS).if_absent()).await {
                Ok(_) => Ok(true),
                Err(error) if error.is_condition_failed() => Ok(false),
                Err(error) => Err(error.into()),
            }
        });
        let is_free = is_free.await?;
        let job = self.list().await?.remove(LATER);
        Ok([
            (
                "value that expires early",
                (values < TIMED_VALUES).then(|| format!("{values} of {TIMED_VALUES} are left")),
            ),
            ("lock with two holders", is_free.then(|| "a second holder gets it".to_owned())),
            ("delayed job that is early", (job != Some(JobState::Delayed)).then(|| format!("its state is {job:?}"))),
        ])
    }

    /// Pushes a new batch of messages with about this total size, evenly to all vbuckets.
    pub(super) async fn push(&mut self, bytes: u64) -> Result<(), HarnessError> {
        self.batch += 1;
        let kind = format!("batch.{}", self.batch);
        let payload = vec![0; MESSAGE_BYTES];
        let numbers: Vec<u64> = (0..bytes / MESSAGE_BYTES as u64).collect();
        // Each portion has its own time limit, so a slow machine only takes longer.
        for portion in numbers.chunks(PORTION_MESSAGES) {
            self.call("the cluster takes messages", async |client| {
                let producer = client.producer()?;
                for number in portion {
                    producer.push_detached(MessageRef::new(key(&kind, *number).as_bytes(), &payload)).await?;
                }
                // A repetition would evict messages. So the readers find out which ones the cluster has.
                producer.flush().await;
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Reads the latest batch at each node.
    pub(super) async fn messages(&self) -> Result<Messages, HarnessError> {
        let mut everywhere: Option<BTreeSet<_>> = None;
        for address in &self.addresses {
            let keys = patiently("a node delivers the history", async || {
                let options = SubscribeOptions::new([format!("!system/shipped/batch.{}.*", self.batch)]);
                let client = connect(vec![address.clone()]).await?;
                let mut history = client.subscription(options.start(Start::Earliest)).until_now().await?.await?;
                let mut keys = BTreeSet::<Vec<u8>>::new();
                while let Some(batch) = history.next_batch().await {
                    keys.extend(batch?.messages().map(|message| message.key().to_vec()));
                }
                Ok(keys)
            });
            let keys = keys.await?;
            everywhere.get_or_insert_with(|| keys.clone()).retain(|key| keys.contains(key));
        }
        Ok(Messages(everywhere.unwrap_or_default()))
    }

    /// Describes the messages of `had` that some node no longer delivers.
    pub(super) async fn missing_messages(&self, had: &Messages) -> Result<Option<String>, HarnessError> {
        if had.0.is_empty() {
            return Err(HarnessError::answer("read the latest messages", "the nodes had none before the accident"));
        }
        let left = self.messages().await?.0.intersection(&had.0).count();
        Ok((left < had.0.len()).then(|| format!("{left} of {} messages are left at all nodes", had.0.len())))
    }

    /// The number of values of this kind that are from the latest write.
    async fn count(&self, kind: &str, written: u64) -> Result<u64, HarnessError> {
        let stamp = self.stamp();
        self.call("the cluster returns values", async |client| {
            let values = try_join_all((0..written).map(|number| client.value(key(kind, number)))).await?;
            Ok(values.iter().flatten().filter(|value| value.payload().starts_with(stamp.as_bytes())).count() as u64)
        })
        .await
    }

    /// The states of all jobs, by their payloads.
    async fn list(&self) -> Result<BTreeMap<String, JobState>, HarnessError> {
        self.call("the queue lists its jobs", async |client| {
            // This creates the queue again if it is lost.
            client.enqueue(QUEUE, "").name("first").create().await?;
            let mut states = BTreeMap::new();
            let mut from = None;
            loop {
                let page = client.jobs(QUEUE).page(from, 10_000).await?;
                let jobs = page.jobs.iter();
                states.extend(jobs.map(|job| (String::from_utf8_lossy(job.message.payload()).into_owned(), job.state)));
                from = page.next;
                if from.is_none() {
                    return Ok(states);
                }
            }
        })
        .await
    }

    fn stamp(&self) -> String {
        format!("{} ", self.turn)
    }

    async fn call<T>(
        &self,
        what: &str,
        call: impl AsyncFn(Client) -> Result<T, HandlerError>,
    ) -> Result<T, HarnessError> {
        patiently(what, async || call(connect(self.addresses.clone()).await?).await).await
    }
}

fn key(kind: &str, number: u64) -> String {
    format!("!system/shipped/{kind}.{number}")
}
