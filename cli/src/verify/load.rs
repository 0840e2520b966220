//! [`Load`]: the tasks that push, receive and audit numbered messages.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use broky_client::{
    Client, ErrorCode, GapReason, Producer, ProducerOptions, PushError, Start, SubscribeError, Subscription,
    TopologyError,
};
use broky_shell::connect::{Reach, Refusal};
use broky_shell::exit::{NOT_PERMITTED, UNAVAILABLE, USAGE, fail};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::keys::{BURST, Keys};
use super::ledger::Ledger;
use super::{Timeline, Verdict, audit, lock, observe};

/// The name of the subscriptions in `broky subscribers`.
pub(super) const NAME: &str = "broky verify";
/// The time between two looks at the ledger.
pub(super) const POLL: Duration = Duration::from_millis(50);
pub(super) const RETRY_AFTER: Duration = Duration::from_millis(250);
const MESSAGES_PER_SECOND: u64 = 200;

/// A light load that runs in the background. Dropping it ends its tasks.
pub(crate) struct Load {
    run: Arc<Run>,
    /// Only the audit ends without an error.
    tasks: JoinSet<anyhow::Result<()>>,
    /// The result of the first task that has ended.
    ended: Option<Result<(), String>>,
}

/// The state that the tasks share.
pub(super) struct Run {
    pub(super) client: Client,
    pub(super) producer: Producer,
    pub(super) keys: Arc<Keys>,
    pub(super) timeline: Timeline,
    /// The longest wait without progress.
    pub(super) timeout: Duration,
    /// The reason to report when the present step of the audit does not end.
    pub(super) audit_obstacle: Mutex<String>,
    ledger: Mutex<Ledger>,
    is_ending: watch::Sender<bool>,
}

impl Load {
    /// Starts the load, on keys that begin with `prefix`.
    ///
    /// # Errors
    /// When the cluster accepts no subscription or no push within the timeout of `reach`, or a permission is missing.
    pub(crate) async fn start(reach: Reach<'_>, prefix: &str, timeline: &Timeline) -> anyhow::Result<Self> {
        let refusal = |error| match error {
            SubscribeError::Refused { code, reason } => Refusal::Final(refused(code, &reason, prefix)),
            error => error.into(),
        };
        let open = async |client: &Client| {
            let map = client.topology().await.map_err(|error| match error {
                TopologyError::Connect(error) => error.into(),
                TopologyError::Call(error) if error.is_retryable() => Refusal::Passing(error.to_string()),
                TopologyError::Call(error) => Refusal::Final(refused(error.code(), &error.to_string(), prefix)),
            })?;
            let keys = Arc::new(Keys::new(prefix, &map));
            let start = audit::present_position(client, &keys).await.map_err(refusal)?;
            let live = client.subscription(keys.subscription()).name(NAME).current().await.map_err(refusal)?;
            Ok((map, keys, start, live))
        };
        let (client, (map, keys, start, live)) = reach.open(open).await?;
        // Without a delivery timeout, an outage of any length is one wait, and the promise of order holds throughout.
        let options = ProducerOptions { delivery_timeout: Duration::MAX, want_positions: true, ..Default::default() };
        let run = Arc::new(Run {
            producer: client.producer_with(options)?,
            client,
            ledger: Mutex::new(Ledger::new(keys.clone())),
            keys,
            timeline: timeline.clone(),
            timeout: reach.timeout,
            audit_obstacle: Mutex::default(),
            is_ending: watch::Sender::new(false),
        });
        probe(&run, prefix).await?;
        timeline.say(format_args!(
            "pushing {MESSAGES_PER_SECOND} messages a second to {} node(s), with the key {}",
            map.nodes.len(),
            run.keys.key
        ));
        // In boxes, the tasks share one copy of tokio's code for a task.
        let mut tasks = JoinSet::new();
        tasks.spawn(push(run.clone()).boxed());
        tasks.spawn(receive(run.clone(), live).boxed());
        tasks.spawn(audit::audit_all(run.clone(), start).boxed());
        tasks.spawn(observe::nodes(run.clone(), map).boxed());
        tasks.spawn(observe::waits(run.clone()).boxed());
        tasks.spawn(observe::progress(run.clone()).boxed());
        Ok(Self { run, tasks, ended: None })
    }

    pub(crate) fn client(&self) -> &Client {
        &self.run.client
    }

    /// Waits until a task ends. Before [`Load::finish`], only a failure does that, such as a removed permission.
    pub(super) async fn ended(&mut self) {
        if self.ended.is_none() {
            let result = self.tasks.join_next().await.context("the load has ended");
            self.ended = Some(result.and_then(|joined| joined?).map_err(|error| format!("{error:#}")));
        }
    }

    /// Ends the pushes, and reads the messages again. Gives up when that makes no progress for the timeout.
    pub(crate) async fn finish(&mut self) -> Verdict {
        let run = self.run.clone();
        run.is_ending.send_replace(true);
        let obstacle = tokio::select! {
            () = self.ended() => self.ended.clone().and_then(Result::err),
            () = run.stalled() => {
                let reason = run.push_obstacle().unwrap_or_else(|| lock(&run.audit_obstacle).clone());
                Some(format!("{reason}; gave up after {:?}", run.timeout))
            }
        };
        self.end(obstacle)
    }

    /// Ends the load at once. The verdict is never "passed".
    pub(crate) fn give_up(&mut self, reason: &str) -> Verdict {
        self.end(Some(reason.to_owned()))
    }

    fn end(&mut self, obstacle: Option<String>) -> Verdict {
        self.tasks.abort_all();
        observe::report_wait(&self.run);
        Verdict::new(self.run.ledger().counts(Instant::now()), obstacle)
    }
}

impl Run {
    pub(super) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        lock(&self.ledger)
    }

    /// Waits for [`Load::finish`].
    pub(super) async fn ending(&self) {
        // The wait cannot fail, because `self` holds the sender.
        let _ = self.is_ending.subscribe().wait_for(|is_ending| *is_ending).await;
    }

    pub(super) fn push_obstacle(&self) -> Option<String> {
        self.producer.obstacle().or_else(|| Some(self.producer.back_pressure()?.to_string()))
    }

    /// Waits until the ledger has made no progress for the timeout. Counts polls, so a pause of this process adds nothing.
    async fn stalled(&self) {
        let mut idle = Duration::ZERO;
        while idle < self.timeout {
            let before = self.ledger().progress();
            tokio::time::sleep(POLL).await;
            idle = if self.ledger().progress() == before { idle + POLL } else { Duration::ZERO };
        }
    }
}

/// Pushes one message, so that a cluster that accepts none is an error at the start.
async fn probe(run: &Run, prefix: &str) -> anyhow::Result<()> {
    let reason = match tokio::time::timeout(run.timeout, run.producer.send(run.keys.probe())).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(PushError::Rejected { code, reason, retry: false })) => return Err(refused(code, &reason, prefix)),
        Ok(Err(error)) => error.to_string(),
        Err(_) => run.push_obstacle().unwrap_or_else(|| format!("no answer within {:?}", run.timeout)),
    };
    Err(fail(UNAVAILABLE, format!("the cluster accepts no push: {reason}")))
}

/// The error for a permanent refusal at the start. Its exit code differs from that of a failed check.
fn refused(code: ErrorCode, reason: &str, prefix: &str) -> anyhow::Error {
    if code == ErrorCode::Denied {
        let cure = format!("the user must be allowed to push and subscribe to \"{prefix}*\"; --prefix sets other keys");
        return fail(NOT_PERMITTED, format!("{reason}; {cure}"));
    }
    fail(if code == ErrorCode::Unauthenticated { NOT_PERMITTED } else { USAGE }, reason)
}

async fn push(run: Arc<Run>) -> anyhow::Result<()> {
    let mut ticks = tokio::time::interval(Duration::from_millis(1_000 * BURST / MESSAGES_PER_SECOND));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut tickets = FuturesUnordered::new();
    let mut last_failure = None;
    loop {
        tokio::select! {
            _ = ticks.tick() => for _ in 0..BURST {
                let number = if *run.is_ending.borrow() { None } else { run.ledger().push(Instant::now()) };
                let Some(number) = number else { break };
                let ticket = run.producer.push(run.keys.message(number)).await?;
                tickets.push(ticket.map(move |outcome| (number, outcome)));
            },
            Some((number, outcome)) = tickets.next() => match outcome {
                Ok(receipt) => run.ledger().handle_ack(Instant::now(), number, receipt.position.map(|at| at.offset)),
                Err(error) if error.is_retryable() => {
                    run.ledger().handle_failure(number);
                    if last_failure.replace(error.clone()).as_ref() != Some(&error) {
                        run.timeline.say(format_args!("pushes fail: {error}"));
                    }
                }
                Err(error) => bail!("cannot push: {error}"),
            },
        }
    }
}

async fn receive(run: Arc<Run>, mut live: Subscription) -> anyhow::Result<()> {
    live.follow_new_clusters();
    loop {
        let batch = match live.next_batch().await.context("the subscription has ended")? {
            Ok(batch) => batch,
            // The node may only lag behind the cluster.
            Err(error @ SubscribeError::PositionAhead(_)) => {
                run.timeline.say(format_args!("the subscriber retries: {error}"));
                let position = live.resume_token().context(error)?;
                tokio::time::sleep(RETRY_AFTER).await;
                while live.restart(Start::Resume(position.clone())).await.is_err() {
                    tokio::time::sleep(RETRY_AFTER).await;
                }
                continue;
            }
            Err(error) => {
                if matches!(error, SubscribeError::Corrupted { .. }) {
                    run.ledger().handle_delivery(Instant::now(), None);
                }
                bail!("the subscription has ended: {error}");
            }
        };
        let lost = batch.gaps().filter(|gap| gap.reason == GapReason::Lost).count();
        if lost > 0 {
            run.timeline.say(format_args!("the cluster reports lost messages in {lost} vbucket(s)"));
        }
        let mut ledger = run.ledger();
        batch.gaps().for_each(|gap| ledger.handle_gap(gap));
        batch.messages().for_each(|message| ledger.handle_delivery(Instant::now(), run.keys.parse(message)));
    }
}
