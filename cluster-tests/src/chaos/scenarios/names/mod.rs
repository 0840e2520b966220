//! Producers enqueue, replace and cancel the same names, while coordinators and other nodes are killed and paused. The same
//! queue has a schedule, and a second queue has a rate. [`judge`] has the rules.
//!
//! The clients retry for longer than a fault lasts, so each call has a known outcome.

mod judge;

use std::future::IntoFuture as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use broky_client::{Client, EnqueueOutcome, GroupError, HandlerError, JobState, Task};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::judge::{Added, Cancel, Record, Span, Tick};
use crate::chaos::{Arena, Scenario, without_gaps};
use crate::error::HarnessError;
use crate::secure::builder;

const QUEUE: &str = "names";
const PRODUCERS: u64 = 16;
const NAMES: usize = 24;
const WORKERS: usize = 3;
/// The name and the interval of the schedule.
const TICK: &str = "tick";
const INTERVAL: Duration = Duration::from_millis(200);
/// The queue with a rate, its jobs a second, and its workers.
const PACED: &str = "paced";
const RATE: u32 = 20;
const PACED_WORKERS: u32 = 5;
const LIMIT: Duration = Duration::from_secs(60);
/// The pause between two lists of the queue.
const LIST_PERIOD: Duration = Duration::from_millis(100);

pub(super) const SCENARIO: Scenario = Scenario {
    name: "names",
    about: "16 producers enqueue, replace and cancel the same names while nodes die and pause; a schedule and a rate hold",
    setup: |setup| {
        setup.cluster.nodes = 5;
        setup.cluster.is_direct = true;
        setup.load.rate_per_second = 500;
        setup.subscribers.readers = 1;
        setup.subscribers.filtered = 0;
        setup.warm = Duration::from_secs(1);
        setup.plan(&["kill", "pause"]);
        setup.expect.leader_change = true;
        setup.expect.unrecorded_messages = true;
        setup.judge = without_gaps;
    },
    run: |arena| Box::pin(run(arena)),
};

/// The record, as all clients share it.
#[derive(Clone, Default)]
struct Shared(Arc<Mutex<Record>>);

/// Tasks that run until [`Crew::stop`].
#[derive(Default)]
struct Crew {
    is_over: watch::Sender<bool>,
    tasks: JoinSet<Result<(), String>>,
}

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let shared = Shared::default();
    let client = connect(arena).await?;
    prepare(&client, arena.setup.conditions.faults_for)
        .await
        .map_err(|it| HarnessError::answer("create the queues", it))?;
    let mut workers = Crew::default();
    for _ in 0..WORKERS {
        workers.work(&connect(arena).await?, QUEUE, 4, &shared, work);
    }
    for _ in 0..PACED_WORKERS {
        workers.work(&connect(arena).await?, PACED, 1, &shared, |record, _| record.paced.push(now()));
    }
    let mut producers = Crew::default();
    for number in 0..PRODUCERS {
        let random = SmallRng::seed_from_u64(arena.setup.conditions.seed.wrapping_mul(PRODUCERS).wrapping_add(number));
        producers.tasks.spawn(produce(
            connect(arena).await?,
            number,
            random,
            shared.clone(),
            producers.is_over.subscribe(),
        ));
    }
    producers.tasks.spawn(list(client.clone(), shared.clone(), producers.is_over.subscribe()));
    inject_faults(arena, &shared).await?;
    producers.stop(&shared).await;
    until_drained(&client, &shared).await;
    workers.stop(&shared).await;
    shared.lock().judge(&mut arena.verdict);
    Ok(())
}

async fn connect(arena: &Arena) -> Result<Client, HarnessError> {
    Ok(builder().addresses(arena.cluster.addresses()).connect_timeout(LIMIT).connect().await?)
}

/// Creates the queues and the schedule. The queue with a rate gets more jobs than the run can finish.
async fn prepare(client: &Client, faults_for: Duration) -> Result<(), HandlerError> {
    client.enqueue(QUEUE, TICK).name(TICK).every(INTERVAL).create().await?;
    client.create_queue(PACED).rate(RATE.into()).await?;
    let jobs = u64::from(RATE) * (faults_for + LIMIT).as_secs();
    futures_util::future::try_join_all((0..jobs).map(|_| client.enqueue(PACED, "").into_future())).await?;
    Ok(())
}

/// Each coordinator is killed and paused in the first four turns. The next two hit any node.
async fn inject_faults(arena: &mut Arena, shared: &Shared) -> Result<(), HarnessError> {
    let mut turn = 0;
    while arena.goes_on()? || turn < 4 {
        arena.pass_some(Duration::from_secs(1), Duration::from_secs(2)).await;
        let at = match turn % 6 {
            0 | 3 => arena.coordinator_of(QUEUE).await?,
            1 | 2 => arena.coordinator_of(PACED).await?,
            _ => arena.any(),
        };
        let from = now();
        if turn % 2 == 0 { arena.kill(at) } else { arena.pause(at) }?;
        arena.pass_some(Duration::from_millis(1_500), Duration::from_secs(3)).await;
        arena.mend_everything()?;
        arena.until_full(LIMIT).await?;
        shared.lock().faults.push(Span { from, to: now() });
        turn += 1;
    }
    Ok(())
}

async fn produce(
    client: Client,
    producer: u64,
    mut random: SmallRng,
    shared: Shared,
    is_over: watch::Receiver<bool>,
) -> Result<(), String> {
    for call in (0_u64..).take_while(|_| !*is_over.borrow()) {
        tokio::time::sleep(Duration::from_millis(random.random_range(20..80))).await;
        let name = random.random_range(0..NAMES).to_string();
        let kind = random.random_range(0..4);
        let from = now();
        if kind == 0 {
            let outcome = client.jobs(QUEUE).cancel(&name).await.map_err(|error| format!("cancel: {error}"))?;
            shared
                .lock()
                .names
                .entry(name)
                .or_default()
                .cancels
                .push(Cancel { outcome, call: Span { from, to: now() } });
            continue;
        }
        let payload = format!("{name} {producer} {call}");
        let delay = Duration::from_millis(random.random_range(0..400_u64).saturating_sub(200));
        let job = client.enqueue(QUEUE, payload.clone()).name(&name).delay(delay);
        let done = if kind == 1 { job.replace() } else { job }.await.map_err(|error| format!("enqueue: {error}"))?;
        if done.outcome != EnqueueOutcome::Ignored {
            let offset = done.id.to_string().rsplit(':').next().and_then(|it| it.parse().ok()).unwrap_or_default();
            let has_replaced = done.outcome == EnqueueOutcome::Replaced;
            let added = Added { offset, payload, has_replaced, call: Span { from, to: now() } };
            shared.lock().names.entry(name).or_default().jobs.push(added);
        }
    }
    Ok(())
}

fn work(record: &mut Record, job: &Task) {
    match job.due() {
        Some(due) => record.ticks.push(Tick { due: since_epoch(due), offset: job.message().offset().0, begun: now() }),
        None => _ = record.begun.insert(String::from_utf8_lossy(job.payload()).into_owned()),
    }
}

/// Lists the queue again and again. Only a single page shows one moment.
async fn list(client: Client, shared: Shared, is_over: watch::Receiver<bool>) -> Result<(), String> {
    while !*is_over.borrow() {
        tokio::time::sleep(LIST_PERIOD).await;
        let page = client.jobs(QUEUE).stale().page(None, 10_000).await.map_err(|error| format!("list: {error}"))?;
        // A replaced job only waits for the worker that has had it before a failover.
        let waiting =
            page.jobs.iter().filter(|it| matches!(it.state, JobState::Waiting | JobState::Delayed) && !it.is_replaced);
        if page.next.is_none() {
            shared.lock().check_list(waiting.map(|job| String::from_utf8_lossy(job.message.payload()).into_owned()));
        }
    }
    Ok(())
}

/// Waits until only the schedule is left, and has run again. The judge reports the jobs that are missing after the time limit.
async fn until_drained(client: &Client, shared: &Shared) {
    let since = Instant::now();
    shared.lock().ended = now();
    while since.elapsed() < LIMIT {
        tokio::time::sleep(LIST_PERIOD).await;
        let counts = client.jobs(QUEUE).counts().await;
        if counts.is_ok_and(|it| it.waiting + it.scheduled + it.running <= 1) && shared.lock().has_continued() {
            return;
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Record> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Crew {
    /// Starts a worker that calls `note` at the beginning of each job.
    fn work(
        &mut self,
        client: &Client,
        queue: &str,
        concurrency: usize,
        shared: &Shared,
        note: fn(&mut Record, &Task),
    ) {
        let shared = shared.clone();
        let mut is_over = self.is_over.subscribe();
        let work = client.work(queue, concurrency, move |job| {
            note(&mut shared.lock(), &job);
            async {
                tokio::time::sleep(Duration::from_millis(30)).await;
                Ok(())
            }
        });
        let work = work.until(async move { drop(is_over.wait_for(|is_over| *is_over).await) });
        self.tasks.spawn(async { work.await.map_err(|error: GroupError| format!("work: {error}")) });
    }

    async fn stop(self, shared: &Shared) {
        self.is_over.send_replace(true);
        for error in self.tasks.join_all().await.into_iter().filter_map(Result::err) {
            shared.lock().errors.add(|| error);
        }
    }
}

/// The time on the wall clock, on which runs of a schedule are due.
fn now() -> Duration {
    since_epoch(SystemTime::now())
}

fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}
