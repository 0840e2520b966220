//! Holds one subscription for each user, with the default settings of the Rust client.
//!
//! `gateway ADDRESS...` has one client for each address. It reads commands, and answers each with one line of JSON:
//!
//! - `open COUNT wide|narrow` subscribes to the keys from `user.0` on. A narrow subscription names its key_partition.
//! - `push PREFIX COUNT ROUND` pushes one message to each key from `PREFIX.0` on. A user must get the rounds 1, 2 and so on.
//! - `probe` begins to push 200 confirmed messages a second. Each later answer has their p99 since the previous answer.
//! - `count` only answers.
//!
//! With `GATEWAY_LOG=broky_client=debug`, it logs why each stream has ended.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a script reads the output")]

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use broky_client::{Client, Message, Producer, SubscribeOptions, Subscription};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tracing_subscriber::EnvFilter;

/// So many subscriptions open at a time.
const OPENINGS_MAX: usize = 256;
/// So many pushes wait for their outcome.
const PUSHES_MAX: usize = 2_000;
const PROBE_PERIOD: Duration = Duration::from_millis(5);

static MESSAGES: AtomicU64 = AtomicU64::new(0);
static GAPS: AtomicU64 = AtomicU64::new(0);
/// Wrong, repeated and skipped messages, and ended subscriptions.
static FAULTS: AtomicU64 = AtomicU64::new(0);

#[tokio::main(worker_threads = 1)]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_env_filter(EnvFilter::from_env("GATEWAY_LOG")).with_writer(std::io::stderr).init();
    let mut clients = Vec::new();
    for address in std::env::args().skip(1) {
        clients.push(Client::connect([address]).await?);
    }
    let producer = Arc::new(clients.first().context("no address is given")?.producer()?);
    let (probed, mut times) = mpsc::unbounded_channel();
    for line in std::io::stdin().lines() {
        match line?.split_whitespace().collect::<Vec<_>>()[..] {
            ["open", count, kind] => open(&clients, count.parse()?, kind == "narrow").await?,
            ["push", prefix, count, round] => push(&producer, prefix, count.parse()?, round.parse()?).await?,
            ["probe"] => drop(tokio::spawn(probe(Arc::clone(&producer), probed.clone()))),
            ["count"] => {}
            ref other => bail!("unknown command {other:?}"),
        }
        let mut times: Vec<Duration> = std::iter::from_fn(|| times.try_recv().ok()).collect();
        times.sort_unstable();
        let p99_ms = times.get(times.len() * 99 / 100).map_or(0.0, |time| time.as_secs_f64() * 1e3);
        let [messages, gaps, faults] = [&MESSAGES, &GAPS, &FAULTS].map(|count| count.load(Relaxed));
        println!(r#"{{"messages": {messages}, "gaps": {gaps}, "faults": {faults}, "p99_ms": {p99_ms}}}"#);
    }
    Ok(())
}

async fn open(clients: &[Client], count: usize, is_narrow: bool) -> Result<()> {
    let mut openings = JoinSet::new();
    for (user, client) in (0..count).zip(clients.iter().cycle().cloned()) {
        openings.spawn(async move {
            let key = format!("user.{user}");
            let options = if is_narrow { SubscribeOptions::for_keys } else { SubscribeOptions::new }([key.clone()]);
            tokio::spawn(read(client.subscribe(options).await?, key));
            anyhow::Ok(())
        });
        if openings.len() >= OPENINGS_MAX {
            openings.join_next().await.transpose()?.transpose()?;
        }
    }
    openings.join_all().await.into_iter().collect()
}

async fn read(mut subscription: Subscription, key: String) {
    let mut round = 0;
    let end = loop {
        let batch = match subscription.next_batch().await {
            Some(Ok(batch)) => batch,
            end => break end,
        };
        GAPS.fetch_add(batch.gaps().count() as u64, Relaxed);
        for message in batch.messages() {
            round += 1;
            let is_right = message.key() == key.as_bytes() && message.payload() == payload(round).as_bytes();
            if is_right { &MESSAGES } else { &FAULTS }.fetch_add(1, Relaxed);
        }
    };
    eprintln!("the subscription to {key} has ended: {end:?}");
    FAULTS.fetch_add(1, Relaxed);
}

async fn push(producer: &Producer, prefix: &str, count: usize, round: u64) -> Result<()> {
    for first in (0..count).step_by(PUSHES_MAX) {
        let mut tickets = Vec::new();
        for number in first..count.min(first + PUSHES_MAX) {
            tickets.push(producer.push(Message::new(format!("{prefix}.{number}"), payload(round))).await?);
        }
        for ticket in tickets {
            ticket.await?;
        }
    }
    Ok(())
}

/// Sends on a schedule, so that a stall counts for each message that it delays.
async fn probe(producer: Arc<Producer>, times: mpsc::UnboundedSender<Duration>) {
    let mut ticks = tokio::time::interval(PROBE_PERIOD);
    for number in 0..=u64::MAX {
        ticks.tick().await;
        let producer = Arc::clone(&producer);
        let times = times.clone();
        tokio::spawn(async move {
            let begun = Instant::now();
            let outcome = producer.send(Message::new(format!("probe.{number}"), payload(0))).await;
            FAULTS.fetch_add(outcome.is_err().into(), Relaxed);
            times.send(begun.elapsed())
        });
    }
}

fn payload(round: u64) -> String {
    format!("{round:0100}")
}
