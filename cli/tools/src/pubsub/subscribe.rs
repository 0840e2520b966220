//! `submsg`: writes the lines of topics to stdout.
//!
//! One subscription reads all topics. The lines of a topic keep their order, because all of them have the same key.

use std::io;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use broky_client::{Batch, MessageView, SubscribeOptions, Subscription};
use broky_flags::pubsub::SubmsgArgs;
use broky_shell::connect::{Reach, connect};
use broky_shell::exit::{FAILED, INTERRUPTED, IO_ERROR, OrExit as _, PIPE_CLOSED, USAGE, fail};
use broky_shell::say;
use broky_shell::signals::{Ending, Signals};
use broky_shell::stdout;
use broky_shell::stdout::Writer;
use tokio::time::{Instant, Interval, MissedTickBehavior};

use super::backlog::Backlog;
use super::notices::Notices;
use super::topics::{Selection, Topics};

/// How often to report lost lines and check the connection.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// When the buffer of `--buffer-size` has no room for a new line for this long, `submsg` drops the buffered lines.
const STUCK_AFTER: Duration = Duration::from_millis(100);
/// How long stdout may take to accept the remaining lines after a signal.
const DRAIN_WAIT: Duration = Duration::from_secs(1);

/// Writes lines to stdout until a signal arrives, or stdout has no reader.
pub(crate) async fn subscribe(args: &SubmsgArgs) -> anyhow::Result<()> {
    if args.buffer_size == Some(0) {
        return Err(fail(USAGE, "--buffer-size must be at least 1 byte"));
    }
    let Some(selection) = Topics::open(&args.topics)?.select(&args.names, args.exclude) else {
        return Err(fail(FAILED, "No valid topics"));
    };
    let reach = Reach { servers: &args.server, timeout: args.timeout, is_quiet: false };
    let subscribed = reach.retry(async || {
        let client = connect(&args.server).await?;
        let subscription = client.subscribe(SubscribeOptions::new(selection.patterns.clone())).await?;
        Ok((client, subscription))
    });
    let (_client, subscription) = subscribed.await?;
    // Install the signal handlers before printing "subscribed". A script may send a signal as soon as it reads that
    // line, and without a handler the signal would kill the process.
    let mut signals = Signals::of_command()?;
    say!("broky: subscribed to {}", show(&selection));
    let mut session = Session::new(args, selection, subscription)?;
    let code = tokio::select! {
        biased;
        ending = signals.next() => if ending == Ending::Interrupt { INTERRUPTED } else { 0 },
        () = stdout::closed() => PIPE_CLOSED,
        copied = session.copy() => return copied,
    };
    if code != PIPE_CLOSED {
        // If stdout does not accept the remaining lines in time, drop them.
        tokio::time::timeout(DRAIN_WAIT, session.drain()).await.unwrap_or(Ok(()))?;
    }
    session.report();
    if code == 0 { Ok(()) } else { Err(fail(code, "interrupted")) }
}

/// Formats the first three patterns of a selection for stderr.
fn show(selection: &Selection) -> String {
    let shown: Vec<_> = selection.patterns.iter().take(3).map(|pattern| String::from_utf8_lossy(pattern)).collect();
    let more = if selection.patterns.len() > 3 { ", .." } else { "" };
    let except = if selection.excluded.is_empty() { "" } else { ", with exceptions" };
    format!("{}{more}{except}", shown.join(", "))
}

struct Session {
    selection: Selection,
    is_raw: bool,
    subscription: Subscription,
    backlog: Backlog,
    output: Writer<Vec<u8>>,
    notices: Notices,
    look: Interval,
    /// When the subscription became active, in nanoseconds since the Unix epoch.
    active_since: i64,
    /// Whether the subscription has switched to a new cluster, for example after all nodes restarted. It then continues
    /// at that cluster's oldest message. `submsg` shows only lines published after its own start, so it must skip
    /// messages from before `active_since`.
    is_new_cluster: bool,
}

impl Session {
    fn new(args: &SubmsgArgs, selection: Selection, mut subscription: Subscription) -> anyhow::Result<Self> {
        subscription.follow_new_clusters();
        let mut look = tokio::time::interval(LOOK_EVERY);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Ok(Self {
            selection,
            is_raw: args.raw,
            subscription,
            backlog: Backlog::new(args.buffer_size),
            output: Writer::start().or_exit(IO_ERROR)?,
            notices: Notices::default(),
            look,
            active_since: i64::try_from(since_epoch.as_nanos()).unwrap_or(i64::MAX),
            is_new_cluster: false,
        })
    }

    /// Copies lines to stdout until the subscription ends.
    async fn copy(&mut self) -> anyhow::Result<()> {
        loop {
            tokio::select! {
                biased;
                written = self.output.written(), if self.output.is_writing() => {
                    self.handle_written(written)?;
                }
                batch = self.subscription.next_batch(), if !self.backlog.is_full() => match batch {
                    Some(batch) => self.take(&batch.or_exit(FAILED)?).await?,
                    None => return Ok(()),
                },
                _ = self.look.tick() => self.report(),
            }
            self.send();
        }
    }

    async fn take(&mut self, batch: &Batch) -> anyhow::Result<()> {
        for gap in batch.gaps() {
            self.is_new_cluster |= gap.is_cluster_lost();
            self.notices.add_gap(gap);
        }
        for message in batch.messages() {
            if self.is_unwanted(&message) {
                continue;
            }
            let line = message.payload();
            // A message from `pubmsg --raw` may already end with a newline. Do not add a second one.
            let end: &[u8] = if self.is_raw || line.ends_with(b"\n") { b"" } else { b"\n" };
            if self.backlog.would_overrun(line.len() + end.len()) {
                self.make_room(line.len() + end.len()).await?;
            }
            self.backlog.add(line, end);
        }
        Ok(())
    }

    fn is_unwanted(&self, message: &MessageView<'_>) -> bool {
        let is_excluded = !self.selection.excluded.is_empty() && self.selection.excluded.contains(message.key());
        is_excluded || self.is_new_cluster && message.ts_broker() < self.active_since
    }

    /// Waits until the line fits into the buffer of `--buffer-size`. If that takes longer than [`STUCK_AFTER`], drops
    /// the buffered lines (an overrun).
    async fn make_room(&mut self, line_bytes: usize) -> anyhow::Result<()> {
        let deadline = Instant::now() + STUCK_AFTER;
        while self.backlog.would_overrun(line_bytes) {
            self.send();
            match tokio::time::timeout_at(deadline, self.output.written()).await {
                Ok(written) => self.handle_written(written)?,
                Err(_) => self.backlog.overrun(),
            }
        }
        Ok(())
    }

    /// Reports on stderr when lines were lost, or when the state of the connection has changed.
    fn report(&mut self) {
        self.notices.add_dropped(self.backlog.take_lost_lines());
        self.notices.report(&self.subscription);
    }

    /// Passes the waiting lines to stdout, unless the previous write is still in progress.
    fn send(&mut self) {
        if !self.output.is_writing()
            && let Some(lines) = self.backlog.next_write()
        {
            self.output.write(lines);
        }
    }

    fn handle_written(&mut self, written: io::Result<Vec<u8>>) -> anyhow::Result<()> {
        self.backlog.handle_written(written.context("cannot write to stdout").or_exit(IO_ERROR)?);
        Ok(())
    }

    async fn drain(&mut self) -> anyhow::Result<()> {
        self.send();
        while !self.backlog.is_empty() {
            let written = self.output.written().await;
            self.handle_written(written)?;
            self.send();
        }
        Ok(())
    }
}
