//! Writes the messages of a subscription to stdout, and stores its position.
//!
//! The session does three things at the same time. It collects messages from the subscription, writes them to stdout,
//! and stores the resume position each second. These steps do not wait for each other. So a signal ends the session
//! even while a write to stdout blocks.

use std::io;
use std::process::Stdio;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use broky_client::{Client, Event, Received, ResumeToken, SubscribeError, Subscription};
use broky_shell::exit::{INTERRUPTED, IO_ERROR, OrExit as _, PIPE_CLOSED};
use broky_shell::say;
use broky_shell::signals::{Ending, Signals};
use broky_shell::stdout;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::MissedTickBehavior;

use super::args::{Begin, SubArgs};
use super::failure;
use super::format::write_message;
use super::gaps::Gaps;
use super::notices::Notices;
use super::output::Output;
use super::position::PositionFile;
use super::recent::Recent;
use super::then::Then;

/// How often the position is stored.
const KEEP_EVERY: Duration = Duration::from_secs(1);
/// How often the connection is checked.
pub(crate) const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How long stdout may take to accept the remaining messages after a signal.
pub(super) const DRAIN_WAIT: Duration = Duration::from_secs(1);
/// At most this many positions wait for the reader of a pipe. Each can take several kilobytes.
const POSITIONS_MAX: usize = 64;

/// The next message, gap or error of a subscription.
type Next = Result<Event, SubscribeError>;

/// A running `broky sub`.
pub(super) struct Session<'a> {
    args: &'a SubArgs,
    subscription: Subscription,
    output: Output<Option<ResumeToken>>,
    file: Option<PositionFile>,
    /// The position after the messages that have left stdout.
    written: Option<ResumeToken>,
    /// Number of messages until `--count` is reached. `None` without `--count`.
    left: Option<u64>,
    /// Whether to read no more messages: `--count` is reached, or the subscription has ended, perhaps with an error.
    is_over: bool,
    failure: Option<anyhow::Error>,
    /// Gaps (ranges of lost messages) that the command must still report to the user.
    gaps: Gaps,
    /// When the subscription became active, in nanoseconds since the Unix epoch.
    active_since: i64,
    /// Whether the cluster has restarted with a new cluster id, and so lost its messages, while this command ran.
    is_new_cluster: bool,
    /// Whether the subscription continues at a stored position. Then `--from` does not apply.
    is_resumed: bool,
}

impl<'a> Session<'a> {
    /// Starts a session for a confirmed subscription, and stores its first position.
    pub(super) fn new(
        args: &'a SubArgs,
        subscription: Subscription,
        file: Option<PositionFile>,
        is_resumed: bool,
    ) -> anyhow::Result<Self> {
        let output = Output::start(file.is_some()).or_exit(IO_ERROR)?;
        let (left, is_over) = (args.count, args.count == Some(0));
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut session = Self {
            args,
            subscription,
            output,
            file,
            written: None,
            left,
            is_over,
            failure: None,
            gaps: Gaps::default(),
            active_since: i64::try_from(since_epoch.as_nanos()).unwrap_or(i64::MAX),
            is_new_cluster: false,
            is_resumed,
        };
        session.keep()?;
        Ok(session)
    }

    /// Queues the earlier messages that `--last N` asks for, before all other output. If `is_over` is true, the session
    /// ends after these messages.
    pub(super) fn begin_with(&mut self, recent: Recent, is_over: bool) {
        for message in recent.messages {
            if !self.is_over {
                self.output.buffer().extend_from_slice(&message);
                self.count_message();
            }
        }
        self.is_over |= is_over;
    }

    /// Counts a message towards `--count`.
    fn count_message(&mut self) {
        if let Some(left) = &mut self.left {
            *left = left.saturating_sub(1);
            self.is_over = *left == 0;
        }
    }

    /// Runs until `--count` is reached, the subscription ends, or a signal arrives. Returns the exit code.
    pub(super) async fn run(&mut self, client: &Client) -> anyhow::Result<u8> {
        let mut signals = Signals::of_command()?;
        let mut reader_gone = stdout::closed();
        let mut keep = tokio::time::interval_at(tokio::time::Instant::now() + KEEP_EVERY, KEEP_EVERY);
        keep.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut look = tokio::time::interval(LOOK_EVERY);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let args = self.args;
        let mut notices = Notices::start(client, &self.subscription, args.quiet, &args.patterns(), None).await?;
        let mut then = match &self.args.then {
            Some(command) => Then::start(command, &self.args.server, Stdio::inherit())?,
            None => Then::default(),
        };
        let code = loop {
            if self.is_over && self.output.is_drained() && (self.failure.is_some() || !then.is_running()) {
                break 0;
            }
            tokio::select! {
                biased;
                ending = signals.next() => break if ending == Ending::Interrupt { INTERRUPTED } else { 0 },
                // When the end is known, only a failed write counts. The reader may have left after the last message.
                () = &mut reader_gone, if !self.is_over && !args.until_end => break PIPE_CLOSED,
                _ = keep.tick(), if self.file.is_some() => self.keep()?,
                progress = self.output.progress(), if self.output.is_busy() => {
                    if let Err(error) = progress {
                        self.keep()?;
                        return Err(error).or_exit(IO_ERROR);
                    }
                }
                ended = then.ended(), if then.is_running() => {
                    if let Err(error) = ended {
                        self.is_over = true;
                        self.failure.get_or_insert(error);
                    }
                }
                event = self.subscription.next(), if !self.is_over && !self.output.is_full() => {
                    self.take_all(event, &mut notices);
                }
                _ = look.tick() => {}
            }
            notices.look(&self.subscription);
            self.send();
        };
        let mut drained = Ok(());
        if code == PIPE_CLOSED {
            self.output.end_write(DRAIN_WAIT).await;
        } else {
            // If stdout is too slow, give up. A run that resumes from the position file gets the rest.
            drained = tokio::time::timeout(DRAIN_WAIT, self.drain()).await.unwrap_or(Ok(()));
        }
        self.keep()?;
        // Only a signal leaves messages to drain, and it may have ended the reader of stdout too.
        drained
            .or_else(|error| if error.kind() == io::ErrorKind::BrokenPipe { Ok(()) } else { Err(error) })
            .or_exit(IO_ERROR)?;
        self.failure.take().map_or(self.gaps.outcome(args, code), Err)
    }

    async fn drain(&mut self) -> io::Result<()> {
        self.send();
        while !self.output.is_drained() {
            self.output.progress().await?;
            self.send();
        }
        Ok(())
    }

    /// Passes new messages to stdout, and notes the position of those that have left it.
    fn send(&mut self) {
        if self.output.send() && self.file.is_some() {
            self.output.add_receipt(self.subscription.resume_token(), POSITIONS_MAX);
        }
        self.note_position();
    }

    fn note_position(&mut self) {
        if let Some(position) = self.output.take_receipts().last() {
            self.written = position;
        }
    }

    /// Updates the `--position` file, so that the next run skips no message that has not left stdout.
    fn keep(&mut self) -> anyhow::Result<()> {
        self.note_position();
        let Some(file) = &mut self.file else { return Ok(()) };
        if self.output.is_drained() {
            // All received messages have left stdout, so the subscription's current position skips none of them. It can be
            // newer than `written`, because it also advances while no message matches.
            self.written = self.subscription.resume_token();
        }
        self.written.as_ref().map_or(Ok(()), |position| file.keep(position))
    }

    /// Handles the subscription event `first`, and all further events that are ready. Stops early when the output
    /// buffer is full. Then reports any gaps on stderr.
    fn take_all(&mut self, first: Option<Next>, notices: &mut Notices) {
        let mut next = Some(first);
        while let Some(event) = next {
            match event {
                None => self.is_over = true,
                Some(Err(error)) => {
                    self.is_over = true;
                    self.failure = Some(failure(self.args, &error));
                }
                Some(Ok(Event::Gap(gap))) => {
                    self.is_new_cluster |= gap.is_cluster_lost();
                    self.gaps.add(gap);
                }
                Some(Ok(Event::Message(message))) if self.is_too_old(&message) => {}
                Some(Ok(Event::Message(message))) => {
                    // Writing to a vector cannot fail.
                    let _ = write_message(self.output.buffer(), &self.args.format, &message.view(), None);
                    self.count_message();
                }
            }
            if self.is_over || self.output.is_full() {
                break;
            }
            next = self.subscription.next().now_or_never();
        }
        if self.gaps.is_cluster_lost() {
            notices.handle_new_cluster(&self.subscription);
        }
        for line in self.gaps.report().lines() {
            say!("{line}");
        }
    }

    /// Whether a message is older than the requested start.
    ///
    /// After a reconnect, the subscription may find a cluster with another cluster id. It reads that cluster from the
    /// oldest message, so that it misses nothing pushed during the outage. This can include messages from before this
    /// command started, which `--from live` must skip.
    fn is_too_old(&self, message: &Received) -> bool {
        let oldest = match self.args.from {
            Begin::Since(moment) if !self.is_resumed => moment,
            Begin::Live if self.is_new_cluster => self.active_since,
            Begin::Live | Begin::Earliest | Begin::Latest | Begin::Since(_) => return false,
        };
        message.view().ts_broker() < oldest
    }
}
