//! `broky push`: reads stdin, and pushes each line or chunk of bytes as a message.

mod failed;
mod keyed;
mod outcomes;
mod pace;
pub(crate) mod source;
pub(crate) mod terms;
mod unread;

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use anyhow::Context as _;
use broky_client::{
    AsMessage, Client, ErrorCode, FlushSummary, MessageRef, OnBacklogFull, Producer, ProducerOptions, PushError,
};
use broky_flags::push as args;
use broky_proto::limits::MESSAGE_BYTES_HARD_MAX;
use broky_proto::v1;
use broky_shell::connect::Reach;
use broky_shell::exit::{FAILED, INTERRUPTED, IO_ERROR, NO_INPUT, OrExit as _, UNAVAILABLE, USAGE, fail};
use broky_shell::runtime::block_on;
use broky_shell::say;
use broky_shell::signals::{Ending, Signals};
use bytes::Bytes;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::time::Instant;

use self::args::{Chunk, PushArgs};
use self::failed::FailedFile;
use self::keyed::{Cell, Keyed, Row};
use self::outcomes::Outcomes;
use self::pace::Pace;
use self::source::{Content, Input, Lines};
use self::terms::{WithTerms, filter_for_layout, message_of_line};
use self::unread::Unread;

/// When an interrupted push waits longer than this for the outcomes of its messages, the command tells the user.
const NOTICE_AFTER: Duration = Duration::from_millis(500);
/// The cure for a file that `--retain` would cut into several values of one key.
const SEVERAL_LINES: &str = "stdin is more than one line that fits into a message, and each line would replace the value; add \
    --chunk whole to store all as one value, or --chunk lines to store one line after the other";

/// Pushes stdin until the input ends, no node can be reached, or the user interrupts the command.
pub(crate) fn run(args: &PushArgs) -> anyhow::Result<()> {
    if args.block_size == 0 {
        return Err(fail(USAGE, "--block-size must be at least 1 byte"));
    }
    if args.rate == Some(0) {
        return Err(fail(USAGE, "--rate must be at least 1 message per second"));
    }
    if args.keyed.as_ref().is_some_and(|delimiter| delimiter.is_empty()) {
        return Err(fail(USAGE, "--keyed needs a delimiter of at least 1 byte"));
    }
    if args.ttl.is_some_and(|ttl| u32::try_from(ttl.as_millis()).is_err()) {
        return Err(fail(USAGE, "--ttl must be at most 49 days 17 hours"));
    }
    block_on(push(args))
}

/// Why the push reads no more input.
enum End {
    /// The input has ended.
    Input,
    Failed(anyhow::Error),
    /// No node has accepted a message for the whole timeout. Contains the error of the last message.
    Unreachable(PushError),
    Interrupted,
}

async fn push(args: &PushArgs) -> anyhow::Result<()> {
    let client = Reach { servers: &args.server, timeout: args.timeout(), is_quiet: args.quiet }.connect().await?;
    let message_bytes_max = message_bytes_max(&client).await;
    let options = ProducerOptions { message_bytes_max, delivery_timeout: args.timeout(), ..ProducerOptions::default() };
    let producer = client.producer_with(options).or_exit(UNAVAILABLE)?;
    if args.timeout.is_none() {
        producer.on_backlog_full(OnBacklogFull::WaitForever);
    }
    let failed = args.failed.as_deref().map(|path| FailedFile::create(path, args.chunk())).transpose()?;
    let input = Input::open(args.chunk(), args.block_size, args.exact, message_bytes_max);
    let mut input = input.context("cannot read stdin").or_exit(NO_INPUT)?;
    let progress = progress(args, input.bytes);
    let outcomes = Outcomes::new(&producer, args.timeout(), args.quiet, failed);
    let mut pusher = Pusher::new(args, &client, &producer, &outcomes, message_bytes_max);
    let started = Instant::now();
    let mut signals = Signals::of_command()?;
    let end = tokio::select! {
        // Ctrl-C also ends the program that writes to stdin. Take the signal first, so that a cut line is not pushed.
        biased;
        _ = signals.next() => End::Interrupted,
        error = outcomes.until_unreachable() => End::Unreachable(error),
        pushed = pusher.push_all(&mut input, &progress) => pushed.map_or_else(End::Failed, |()| End::Input),
    };
    progress.finish_and_clear();
    let pushed = pusher.pushed;
    // Wait for the outcomes of the pushed messages, even after an error or a signal.
    let mut is_interrupted = matches!(end, End::Interrupted);
    let settled = see_through(args, &producer, &outcomes, &mut signals, &mut is_interrupted).await;
    outcomes.settle();
    let FlushSummary { committed, rejected, unknown, .. } = match &settled {
        Settled::All(settled) => outcomes.report(settled, None),
        Settled::Interrupted | Settled::Unreachable => outcomes.report(&producer.summary(), Some(pushed)),
    };
    if !args.quiet {
        say!(
            "{committed} committed, {rejected} rejected, {unknown} unknown in {:.1} s",
            started.elapsed().as_secs_f64()
        );
    }
    if pusher.expired > 0 {
        say!("broky: expired messages skipped: {}; to push them, remove their `expires_ms`", pusher.expired);
    }
    if !matches!(end, End::Input) {
        save_unpushed(args, &mut pusher, &mut input).await;
    }
    let mut unread = pusher.unread;
    let (unreachable, has_given_up) = (outcomes.unreachable(), outcomes.has_backlog_failures());
    outcomes.finish(unknown, matches!(end, End::Input) || input.is_whole_file())?;
    match settled {
        Settled::All(_) => {
            tokio::join!(producer.close(), unread.finish());
        }
        Settled::Interrupted => return Err(fail(INTERRUPTED, "interrupted")),
        // Do not close the producer. `close` would wait for the unanswered messages, which the command has already
        // reported as unknown.
        Settled::Unreachable => {}
    }
    let failed = rejected + unknown;
    match (end, unreachable) {
        (End::Failed(error), _) => Err(error),
        (End::Interrupted, _) => Err(fail(INTERRUPTED, "interrupted")),
        (End::Input, _) if is_interrupted && has_given_up => Err(fail(INTERRUPTED, "interrupted")),
        (End::Unreachable(error), _) | (End::Input, Some(error)) => {
            Err(fail(UNAVAILABLE, format!("no node took a message within {:?}: {error}", args.timeout())))
        }
        (End::Input, None) if failed > 0 => Err(fail(FAILED, format!("{failed} messages were not committed"))),
        (End::Input, None) => Ok(()),
    }
}

/// After an early end of the push, reports how far stdin was read, and adds the unpushed messages to `--failed FILE`.
///
/// When that file replaces the input, reads the input to its end, because the unread messages would be lost.
async fn save_unpushed(args: &PushArgs, pusher: &mut Pusher<'_>, input: &mut Input) {
    if !args.failed.as_deref().is_some_and(failed::is_stdin) {
        input.stop();
    }
    let left = pusher.leave(input).await;
    let unpushed = if left > 0 { format!("; the last {left} were not pushed") } else { String::new() };
    let partial = if pusher.lines.rest().is_some() { "; the next line was read in part and is left out" } else { "" };
    say!("broky: stdin was read up to message {}{unpushed}{partial}", pusher.number() + left);
}

/// The size limit for a message in this cluster. If the request fails, this function returns the
/// protocol's limit, and the nodes reject messages that are too large for them.
async fn message_bytes_max(client: &Client) -> usize {
    let told = client.topology().await.ok().and_then(|topology| topology.message_bytes_max());
    told.unwrap_or(MESSAGE_BYTES_HARD_MAX)
}

/// How the wait for outcomes ended.
enum Settled {
    /// Every message has an outcome.
    All(FlushSummary),
    /// The user has interrupted the wait with a second signal.
    Interrupted,
    /// No node has answered within `--timeout`. The command gives up the remaining messages at once.
    Unreachable,
}

/// Waits until every pushed message has an outcome. The first signal only ends the reading of stdin, and the pushed
/// messages are still retried, unless they wait for a full backlog. The second signal gives up the messages without an
/// outcome. `is_interrupted` says whether the first signal has arrived.
async fn see_through(
    args: &PushArgs,
    producer: &Producer,
    outcomes: &Outcomes<'_>,
    signals: &mut Signals<Ending>,
    is_interrupted: &mut bool,
) -> Settled {
    let mut settled = std::pin::pin!(producer.flush());
    let mut notice = std::pin::pin!(tokio::time::sleep(NOTICE_AFTER));
    let mut is_told = args.quiet;
    loop {
        if *is_interrupted {
            producer.on_backlog_full(OnBacklogFull::FailAll);
        }
        tokio::select! {
            biased;
            settled = &mut settled => return Settled::All(settled),
            _ = signals.next() => {
                if std::mem::replace(is_interrupted, true) {
                    return Settled::Interrupted;
                }
                notice.as_mut().reset(Instant::now() + NOTICE_AFTER);
            }
            () = &mut notice, if *is_interrupted && !is_told => {
                is_told = true;
                say!(
                    "broky: waiting up to {:?} for what became of the last messages; interrupt once more to end at once",
                    args.timeout()
                );
            }
            _ = outcomes.until_unreachable() => return Settled::Unreachable,
        }
    }
}

struct Pusher<'a> {
    producer: &'a Producer,
    outcomes: &'a Outcomes<'a>,
    chunk: Chunk,
    /// Whether the input must not begin with several lines, because they may be one value or several.
    needs_one_line: bool,
    /// Whether a blank line counts only as the whole input. Among other lines, it would remove their value.
    skips_blanks: bool,
    first_blank: Option<Bytes>,
    key: &'a [u8],
    /// How to find the key in each line. `None` without `--keyed`.
    keyed: Option<Keyed<'a>>,
    /// Whether the warning about a key that is not UTF-8 was printed.
    has_warned: bool,
    partition: &'a [u8],
    headers: Vec<(String, Bytes)>,
    retain: bool,
    ttl_ms: u32,
    terms: Vec<u8>,
    is_json: bool,
    message_bytes_max: usize,
    pace: Pace,
    lines: Lines,
    /// Number of messages handled so far: those passed to the producer, plus those that `broky push` rejected without
    /// sending them.
    pushed: u64,
    /// Number of skipped lines, and of those among them whose message has expired.
    skipped: u64,
    expired: u64,
    /// The message that waits for room in the producer.
    offered: Option<Bytes>,
    unread: Unread,
}

impl<'a> Pusher<'a> {
    fn new(
        args: &'a PushArgs,
        client: &Client,
        producer: &'a Producer,
        outcomes: &'a Outcomes<'a>,
        message_bytes_max: usize,
    ) -> Self {
        let bytes = |text: &'a Option<OsString>| text.as_ref().map(|text| text.as_bytes());
        let headers = args.header.iter().map(|(name, value)| (name.clone(), value.clone().into()));
        let is_value = args.retain && args.key.is_some();
        Self {
            producer,
            outcomes,
            chunk: args.chunk(),
            needs_one_line: is_value && args.chunk.is_none() && !std::io::IsTerminal::is_terminal(&std::io::stdin()),
            skips_blanks: is_value && args.chunk() == Chunk::Lines,
            first_blank: None,
            key: bytes(&args.key).unwrap_or_default(),
            keyed: bytes(&args.keyed).map(|delimiter| Keyed { delimiter, is_exact: args.exact }),
            has_warned: false,
            partition: bytes(&args.partition).unwrap_or_default(),
            headers: headers.collect(),
            retain: args.retain,
            // 32 bits of milliseconds limit the time to live to 49 days. Use at least 1 ms, because 0 means no expiry.
            ttl_ms: args.ttl.map_or(0, |ttl| u32::try_from(ttl.as_millis()).unwrap_or(u32::MAX).max(1)),
            message_bytes_max,
            pace: Pace::new(args.rate),
            terms: args.terms.encode(),
            is_json: args.json,
            // JSON needs up to six characters for a byte.
            lines: Lines::new(if args.json { 6 * message_bytes_max + 1_024 } else { message_bytes_max }),
            pushed: 0,
            skipped: 0,
            expired: 0,
            offered: None,
            unread: Unread::start(client.clone()),
        }
    }

    /// The number of the last message. Skipped lines count, so that the number leads to the line in the file.
    fn number(&self) -> u64 {
        self.pushed + self.skipped
    }

    async fn push_all(&mut self, input: &mut Input, progress: &ProgressBar) -> anyhow::Result<()> {
        if self.needs_one_line && input.may_have_several_lines(self.message_bytes_max).await {
            return Err(fail(USAGE, SEVERAL_LINES));
        }
        while let Some(content) = input.next().await {
            let content = content.map_err(unreadable)?;
            if let Content::Bytes(bytes) = &content {
                progress.inc(bytes.len() as u64);
            }
            match (self.chunk, content) {
                (Chunk::Lines, Content::Bytes(chunk)) => {
                    self.lines.add(chunk);
                    while let Some(line) = self.lines.next() {
                        self.push_one(line).await?;
                    }
                }
                (_, content) => self.push_one(content).await?,
            }
            self.outcomes.settle();
        }
        if let Some(line) = self.lines.rest() {
            self.push_one(line).await?;
        }
        if let Some(line) = self.first_blank.take().filter(|_| self.number() == 1) {
            self.skips_blanks = false;
            self.skipped = 0;
            self.push_one(Content::Bytes(line)).await?;
        }
        Ok(())
    }

    async fn push_one(&mut self, content: Content) -> anyhow::Result<()> {
        let bytes = match content {
            Content::Bytes(line) if self.skips_blanks && line.trim_ascii().is_empty() => {
                self.skipped += 1;
                self.first_blank.get_or_insert(line);
                return Ok(());
            }
            Content::Bytes(bytes) => bytes,
            Content::TooLong(bytes) => {
                let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
                self.pushed += 1;
                let error = PushError::MessageTooLarge { bytes, bytes_max: self.message_bytes_max };
                self.outcomes.refuse_too_large(self.number(), &too_large(&error), None);
                return Ok(());
            }
        };
        let parsed;
        let (key, payload);
        let message = if self.is_json {
            if let Some(filter) = filter_for_layout(&bytes) {
                self.offered = Some(bytes);
                return Err(fail(
                    IO_ERROR,
                    format!("--json needs one message per line; convert stdin with jq -c '{filter}'"),
                ));
            }
            let Some(message) = self.parse(&bytes) else { return Ok(()) };
            parsed = message;
            WithTerms(parsed.as_message(), parsed.terms())
        } else {
            (key, payload) = match self.keyed {
                None => (self.key.into(), bytes[..].into()),
                Some(keyed) => match self.divide(keyed, &bytes)? {
                    Some(cells) => cells,
                    None => return Ok(()),
                },
            };
            let Self { partition: key_partition, ref headers, retain, ttl_ms, .. } = *self;
            WithTerms(
                MessageRef { key_partition, headers, retain, ttl_ms, ..MessageRef::new(&key, &payload) },
                &self.terms,
            )
        };
        self.unread.check(&message);
        // A signal can cancel this function at an `await` below. Keep the message in `offered`, so that [`Self::leave`]
        // can then count it as not pushed.
        self.offered = Some(bytes.clone());
        self.pace.wait().await;
        let pushed = self.producer.push(message).await;
        self.offered = None;
        self.pushed += 1;
        match pushed {
            Ok(ticket) => self.outcomes.add(self.number(), ticket, &bytes),
            Err(error @ PushError::MessageTooLarge { .. }) => {
                self.outcomes.refuse_too_large(self.number(), &too_large(&error), Some(&bytes));
            }
            Err(error) => return Err(error).or_exit(FAILED),
        }
        Ok(())
    }

    /// The message in a line of JSON. Returns `None` after skipping or rejecting the line.
    fn parse(&mut self, line: &Bytes) -> Option<broky_client::Message> {
        match message_of_line(line) {
            // Subscribers must still learn that a value with `announce_expiry` has ended.
            Ok(Some(read)) if read.is_expired() && !read.message.announce_expiry => {
                self.skipped += 1;
                self.expired += 1;
            }
            Ok(Some(read)) => return Some(v1::Message { ttl_ms: read.ttl_ms(), ..read.message }.into()),
            Err(reason) => {
                self.pushed += 1;
                self.outcomes.refuse(self.number(), &reason, Some(line));
            }
            Ok(None) => self.skipped += 1,
        }
        None
    }

    /// The key and the payload of a line. Returns `None` after skipping or rejecting the line.
    fn divide<'b>(&mut self, keyed: Keyed<'_>, line: &'b Bytes) -> anyhow::Result<Option<(Cell<'b>, Cell<'b>)>> {
        match keyed.parse(line, self.number() == 0) {
            Row::Message { key, payload } => {
                if !keyed.is_exact && !self.has_warned && str::from_utf8(&key).is_err() {
                    self.has_warned = true;
                    say!(
                        "broky: warning: message {}: the key is not UTF-8, so patterns in UTF-8 do not match it; save the \
                         file as UTF-8, or convert it with `iconv -f WINDOWS-1252 -t UTF-8`; --exact hides this warning",
                        self.number() + 1
                    );
                }
                return Ok(Some((key, payload)));
            }
            Row::Blank => self.skipped += 1,
            Row::Undivided => {
                self.pushed += 1;
                self.outcomes.refuse(self.number(), &keyed.explain_undivided(line), Some(line));
            }
            Row::EmptyKey => {
                self.pushed += 1;
                self.outcomes.refuse(self.number(), &"the key is empty; if that is meant, use --exact", Some(line));
            }
            // The next lines are the rest of the cell, and no rows.
            Row::OpenQuote => {
                self.offered = Some(line.clone());
                let cure = "remove the line breaks from the cell, or use --json; --exact reads each line as it is";
                let words =
                    format!("message {}: a cell opens a quote and does not close it; {cure}", self.number() + 1);
                return Err(fail(IO_ERROR, words));
            }
            Row::Workbook => {
                return Err(fail(IO_ERROR, "stdin is a workbook or an archive; save the sheet as CSV in UTF-8"));
            }
        }
        Ok(None)
    }

    /// Takes the remaining messages of `input` without pushing them, and returns their number. With `--failed FILE`,
    /// also records these messages in that file. A line that was read in part stays in `lines`.
    async fn leave(&mut self, input: &mut Input) -> u64 {
        let mut left = 0;
        let mut leave = |content: Content| {
            left += 1;
            match content {
                Content::Bytes(bytes) => self.outcomes.leave(Some(&bytes)),
                Content::TooLong(_) => self.outcomes.leave(None),
            }
        };
        self.offered.take().map(Content::Bytes).into_iter().for_each(&mut leave);
        loop {
            while let Some(line) = self.lines.next() {
                leave(line);
            }
            let Some(Ok(content)) = input.next().await else { break };
            match (self.chunk, content) {
                (Chunk::Lines, Content::Bytes(chunk)) => self.lines.add(chunk),
                // The writer of a pipe may have ended in the middle of the only message.
                (Chunk::Whole, _) if input.bytes.is_none() => {}
                (_, content) => leave(content),
            }
        }
        if input.is_whole_file() {
            self.lines.rest().into_iter().for_each(leave);
        }
        left
    }
}

/// Formats the error of a message that is too large, in the same words as a node's rejection.
fn too_large(error: &PushError) -> String {
    format!("rejected ({}): {error}", ErrorCode::MessageTooLarge.name())
}

/// The error for a failed read of stdin.
fn unreadable(error: io::Error) -> anyhow::Error {
    let cure = if error.kind() == io::ErrorKind::InvalidData { "; for binary lines, use --exact" } else { "" };
    fail(IO_ERROR, format!("cannot read stdin: {error}{cure}"))
}

/// A progress bar, if stderr is a terminal and the length of the input is known.
fn progress(args: &PushArgs, bytes: Option<u64>) -> ProgressBar {
    let (Some(bytes), false, true) = (bytes, args.quiet, io::stderr().is_terminal()) else {
        return ProgressBar::hidden();
    };
    let bar = ProgressBar::with_draw_target(Some(bytes), ProgressDrawTarget::stderr_with_hz(5));
    let template = "{wide_bar} {binary_bytes}/{binary_total_bytes} {binary_bytes_per_sec} {eta}";
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar
}
