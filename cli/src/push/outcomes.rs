//! Collects the outcomes of pushed messages, reports failures, and detects when no node answers any more.
//!
//! The client retries each message for `--timeout`. One failed message does not end `broky push`, because other
//! messages may still be committed. But the command ends when no node answers for the whole timeout, because all
//! further messages would time out too. A node that permanently rejects a message is reachable, so such a rejection
//! counts as an answer.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt::Display;
use std::time::Duration;

use broky_client::{FlushSummary, Producer, PushError, Ticket};
use broky_shell::back_pressure::BackPressure;
use broky_shell::say;
use bytes::Bytes;
use tokio::time::Instant;

use super::failed::FailedFile;

/// Each time this many bytes have been added to the queue `Inner::waiting`, all committed messages are removed from it.
/// At other times, messages leave only at the front. Without this cleanup, one retried message at the front would keep
/// all later ones in memory.
const QUEUED_BYTES_MAX: usize = 32 << 20;
/// Number of failure lines to show. Consecutive messages that failed for the same reason share a line.
const SHOWN_MAX: u64 = 10;
/// How often to check for new outcomes.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// When no node answers for this long, stderr shows the reason.
const NOTICE_AFTER: Duration = Duration::from_secs(1);

/// The outcomes of one `broky push`. Two futures on the same thread share this value: one pushes messages, the other
/// checks outcomes.
pub(super) struct Outcomes<'a> {
    producer: &'a Producer,
    /// How long the client retries a message.
    timeout: Duration,
    is_quiet: bool,
    inner: RefCell<Inner>,
}

struct Inner {
    /// Messages in the order of stdin, beginning with the oldest one without an outcome.
    waiting: VecDeque<Waiting>,
    /// Bytes added to `waiting` since its last cleanup. Above [`QUEUED_BYTES_MAX`], `add` removes all committed
    /// messages from `waiting`, and resets this count.
    queued_bytes: usize,
    /// Number of messages that `push` rejected before the producer sent them.
    refused: u64,
    /// The latest consecutive messages that failed for the same reason. Their error line is not printed yet, because
    /// the next failure may belong on the same line.
    run: Option<Run>,
    runs: u64,
    /// Number of failed messages that were not shown, because of [`SHOWN_MAX`].
    hidden: u64,
    /// Whether the user has been told how the size limit for a message works.
    is_limit_told: bool,
    committed: u64,
    /// When `push` last checked the outcomes of its messages.
    looked: Instant,
    /// Approximately when a node last answered with a commit or a permanent rejection. Initially the start of the
    /// command. When this time is older than the delivery timeout, `push` considers the cluster unreachable.
    answered: Instant,
    /// Whether `push` has printed the warning "no commit for a second" since a node last answered.
    is_wait_told: bool,
    /// The error of the latest message that the producer stopped retrying. A commit or a permanent rejection clears
    /// this field.
    unanswered: Option<PushError>,
    back_pressure: BackPressure,
    /// Whether a message has failed because the backlog of a group is full.
    has_backlog_failures: bool,
    file: Option<FailedFile>,
}

struct Waiting {
    number: u64,
    state: State,
    /// The message as it was read from stdin. `None` when the message was too long to be kept in memory. Without
    /// `--failed` the bytes are empty, because nothing needs them.
    content: Option<Bytes>,
}

enum State {
    Pushed(Ticket),
    /// The message was rejected before it was sent, for this reason.
    Refused(String),
    /// As `Refused`, because the message exceeds the limit of the nodes.
    TooLarge(String),
}

/// Consecutive messages that failed for the same reason. `first` and `last` are their numbers.
struct Run {
    first: u64,
    last: u64,
    reason: String,
}

impl<'a> Outcomes<'a> {
    /// Creates the list of outcomes. Messages that are not committed are written to `file`, if there is one.
    pub(super) fn new(producer: &'a Producer, timeout: Duration, is_quiet: bool, file: Option<FailedFile>) -> Self {
        let now = Instant::now();
        let inner = Inner {
            waiting: VecDeque::new(),
            queued_bytes: 0,
            refused: 0,
            run: None,
            runs: 0,
            hidden: 0,
            is_limit_told: false,
            committed: 0,
            looked: now,
            answered: now,
            is_wait_told: false,
            unanswered: None,
            back_pressure: BackPressure::default(),
            has_backlog_failures: false,
            file,
        };
        Self { producer, timeout, is_quiet, inner: RefCell::new(inner) }
    }

    /// Adds a message that the producer has accepted. The ticket later returns the outcome of the message.
    pub(super) fn add(&self, number: u64, ticket: Ticket, content: &Bytes) {
        self.inner.borrow_mut().add(number, State::Pushed(ticket), Some(content));
    }

    /// Adds a message that was rejected before it was sent. `content` is `None` when the message was too long to be
    /// kept.
    pub(super) fn refuse(&self, number: u64, reason: &impl Display, content: Option<&Bytes>) {
        self.add_refused(number, State::Refused(reason.to_string()), content);
    }

    /// Does the same as [`Outcomes::refuse`], and explains the limit of a message's size.
    pub(super) fn refuse_too_large(&self, number: u64, reason: &impl Display, content: Option<&Bytes>) {
        self.add_refused(number, State::TooLarge(reason.to_string()), content);
    }

    fn add_refused(&self, number: u64, state: State, content: Option<&Bytes>) {
        let mut inner = self.inner.borrow_mut();
        inner.refused += 1;
        inner.add(number, state, content);
    }

    /// Handles a message that was read from stdin but will not be pushed: writes it to the `--failed` file. `content`
    /// is `None` when the message was too long to keep in memory.
    pub(super) fn leave(&self, content: Option<&Bytes>) {
        self.inner.borrow_mut().keep(content);
    }

    /// Collects the outcomes that are known by now, and reports failures.
    pub(super) fn settle(&self) {
        self.inner.borrow_mut().settle(self.producer.summary().committed);
    }

    /// Collects outcomes regularly, until no node has answered for the whole delivery timeout. Returns the error of the
    /// last message that timed out.
    pub(super) async fn until_unreachable(&self) -> PushError {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            self.settle();
            self.report_wait();
            if let Some(error) = self.unreachable() {
                return error;
            }
        }
    }

    /// When messages wait and no node has answered for [`NOTICE_AFTER`], prints the reason once.
    fn report_wait(&self) {
        let mut inner = self.inner.borrow_mut();
        let rejection = self.producer.back_pressure().filter(|_| !self.is_quiet);
        inner.back_pressure.look(rejection.as_ref());
        let is_due = rejection.is_none() && !inner.waiting.is_empty() && inner.answered.elapsed() >= NOTICE_AFTER;
        if is_due && !inner.is_wait_told && !self.is_quiet {
            match self.producer.obstacle() {
                Some(reason) => {
                    say!("broky: no commit for a second: {reason}; retrying each for up to {:?}", self.timeout)
                }
                None => {
                    say!("broky: no commit for a second: no answer yet; waiting up to {:?} for progress", self.timeout)
                }
            }
            inner.is_wait_told = true;
        }
    }

    pub(super) fn has_backlog_failures(&self) -> bool {
        self.inner.borrow().has_backlog_failures
    }

    /// If no node has answered for the whole delivery timeout, returns the error of the last message that timed out.
    pub(super) fn unreachable(&self) -> Option<PushError> {
        let inner = self.inner.borrow();
        let is_silent = inner.answered.elapsed() >= self.timeout;
        inner.unanswered.clone().filter(|_| is_silent)
    }

    /// Returns the final counts of committed, rejected and unknown messages. Also prints the remaining failures, or
    /// only their number when there are too many.
    ///
    /// `settled` holds the producer's counts. `pushed` is `None` when every message has an outcome. Otherwise it is the
    /// total number of messages, and those without an outcome count as unknown.
    pub(super) fn report(&self, settled: &FlushSummary, pushed: Option<u64>) -> FlushSummary {
        let mut inner = self.inner.borrow_mut();
        while let Some(waiting) = inner.waiting.pop_front() {
            if let Some(waiting) = inner.take_outcome(waiting) {
                // `push` no longer waits for the outcome of this message, so add it to the `--failed` file.
                inner.keep(waiting.content.as_ref());
            }
        }
        inner.show_run();
        if inner.hidden > 0 {
            say!("broky: ... and {} more", inner.hidden);
        }
        let rejected = settled.rejected + inner.refused;
        let known = settled.committed + rejected;
        let unknown = pushed.map_or(settled.unknown, |pushed| pushed.saturating_sub(known));
        FlushSummary { rejected, unknown, ..*settled }
    }

    /// Flushes the `--failed` file and gives it its final name. `unknown` is the number of messages with an unknown
    /// outcome. `is_all_read` says whether the push has read all of stdin.
    pub(super) fn finish(self, unknown: u64, is_all_read: bool) -> anyhow::Result<()> {
        self.inner.into_inner().file.map_or(Ok(()), |file| file.finish(unknown, is_all_read, self.is_quiet))
    }
}

impl Inner {
    fn add(&mut self, number: u64, state: State, content: Option<&Bytes>) {
        let content = content.map(|content| if self.file.is_some() { content.clone() } else { Bytes::new() });
        self.queued_bytes += size_of::<Waiting>() + content.as_ref().map_or(0, Bytes::len);
        self.waiting.push_back(Waiting { number, state, content });
        // While one message is retried, thousands behind it may be committed. Remove the committed messages, so that
        // the queue does not grow.
        if self.queued_bytes > QUEUED_BYTES_MAX {
            self.queued_bytes = 0;
            let is_committed =
                |state: &State| matches!(state, State::Pushed(ticket) if matches!(ticket.outcome(), Some(Ok(_))));
            self.waiting.retain(|waiting| !is_committed(&waiting.state));
        }
    }

    fn settle(&mut self, committed: u64) {
        while let Some(waiting) = self.waiting.pop_front() {
            if let Some(waiting) = self.take_outcome(waiting) {
                self.waiting.push_front(waiting);
                break;
            }
        }
        self.show_run();
        if committed > self.committed {
            self.committed = committed;
            self.handle_answer();
        }
        self.looked = Instant::now();
    }

    /// Checks the outcome of a message. Reports a failed message and adds it to the `--failed` file. Returns the
    /// message if it has no outcome yet.
    fn take_outcome(&mut self, waiting: Waiting) -> Option<Waiting> {
        match &waiting.state {
            State::Pushed(ticket) => match ticket.outcome() {
                None => return Some(waiting),
                Some(Ok(_)) => return None,
                Some(Err(error)) => {
                    self.note_error(&error);
                    self.fail(waiting.number, &error);
                }
            },
            State::Refused(reason) => self.fail(waiting.number, reason),
            State::TooLarge(reason) => {
                self.fail(waiting.number, reason);
                self.explain_limit();
            }
        }
        self.keep(waiting.content.as_ref());
        None
    }

    /// Records that a node has answered since the previous check of the outcomes.
    ///
    /// The exact time of the answer is unknown, so this method uses the earliest possible one: `looked`, the time of
    /// that check. A message pushed right after the answer may later time out. [`Outcomes::unreachable`] must then see
    /// a whole timeout without an answer. With the current time, the silence would seem too short.
    fn handle_answer(&mut self) {
        self.answered = self.looked;
        self.unanswered = None;
        self.is_wait_told = false;
    }

    fn note_error(&mut self, error: &PushError) {
        self.has_backlog_failures |= error.is_backlog_full();
        match error {
            // These errors do not prove that the cluster is reachable, so `answered` stays unchanged. Even a retryable
            // rejection may come from a node that is shutting down.
            PushError::Rejected { retry: true, .. } | PushError::NotSent { .. } | PushError::Unknown { .. } => {
                self.unanswered = Some(error.clone());
            }
            PushError::Rejected { retry: false, code, .. } => {
                self.handle_answer();
                if *code == broky_client::ErrorCode::MessageTooLarge {
                    self.explain_limit();
                }
            }
            PushError::MessageTooLarge { .. } | PushError::WouldBlock | PushError::Closed => {}
        }
    }

    fn fail(&mut self, number: u64, reason: &impl Display) {
        let reason = reason.to_string();
        match &mut self.run {
            Some(run) if run.last + 1 == number && run.reason == reason => run.last = number,
            Some(_) | None => {
                self.show_run();
                self.run = Some(Run { first: number, last: number, reason });
            }
        }
    }

    fn show_run(&mut self) {
        let Some(Run { first, last, reason }) = self.run.take() else { return };
        self.runs += 1;
        if self.runs > SHOWN_MAX {
            self.hidden += last - first + 1;
        } else if first == last {
            say!("broky: message {first}: {reason}");
        } else {
            say!("broky: messages {first} to {last}: {reason}");
        }
    }

    fn explain_limit(&mut self) {
        if !std::mem::replace(&mut self.is_limit_told, true) {
            self.show_run();
            say!(
                "broky: the limit is the nodes' --message-max. It counts the encoded message: payload, key, key_partition and \
                 a few bytes for each; with --chunk raw a smaller --block-size leaves room for them"
            );
        }
    }

    fn keep(&mut self, content: Option<&Bytes>) {
        if let Some(file) = &mut self.file {
            file.add(content);
        }
    }
}
