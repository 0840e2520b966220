//! `broky enqueue`: gives one job, or each line of stdin, to a group.
//!
//! Many jobs are under way at a time. The first failure or signal ends the reading of stdin. The command then still waits for
//! the jobs that it has sent, so that it can name each line that the group lacks.
//!
//! A blank line is skipped, unless it is the whole input: `echo | broky enqueue` only triggers a worker. So a blank first line
//! is held until the next line or the end of stdin.

use std::collections::VecDeque;
use std::future::IntoFuture;
use std::io::{self, IsTerminal as _};
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use anyhow::Context as _;
use broky_client::{Client, Enqueue, EnqueueError, Enqueued, ErrorCode};
use broky_flags::enqueue::EnqueueArgs;
use broky_flags::push::Chunk;
use broky_proto::limits::MESSAGE_BYTES_HARD_MAX;
use broky_shell::connect::builder;
use broky_shell::exit::{FAILED, INTERRUPTED, IO_ERROR, NO_INPUT, OrExit as _, UNAVAILABLE, fail};
use broky_shell::runtime::block_on;
use broky_shell::say;
use broky_shell::signals::Signals;
use broky_shell::stdio::print;
use bytes::Bytes;
use futures_util::future::OptionFuture;
use jiff::ZonedDateTime;

use crate::push::source::{Content, Input, Lines};

/// The most jobs without an outcome, and their size.
const OPEN_MAX: usize = 4_096;
const OPEN_BYTES_MAX: usize = 16 << 20;
/// The command names this many runs of failed lines.
const RUNS_MAX: usize = 10;
/// With `--json`, a held line is skipped after this time. The writer of stdin may wait for its outcome before it continues.
const HELD_MAX: Duration = Duration::from_secs(2);

/// The contents of the jobs.
struct Source {
    /// `None` when the job is an argument, and at the end of stdin.
    input: Option<Input>,
    /// `None` for one job.
    lines: Option<Lines>,
    given: Option<Bytes>,
}

#[derive(Default)]
struct Outcomes {
    /// The jobs without an outcome, in the order of stdin, each with its size. `None` is a blank line.
    open: VecDeque<(Option<<Enqueue as IntoFuture>::IntoFuture>, usize)>,
    open_bytes: usize,
    /// A blank first line, while no other line has followed.
    held: Option<Bytes>,
    added: u64,
    rejected: u64,
    unknown: u64,
    blank: u64,
    /// The first and the last line of each run of failures.
    failed: Vec<(u64, u64)>,
    /// The first failure. After it, the command reads no more input.
    error: Option<anyhow::Error>,
}

pub(crate) fn run(args: &EnqueueArgs) -> anyhow::Result<()> {
    block_on(async {
        let builder = builder(&args.nodes.server).connect_timeout(args.nodes.timeout);
        let client = args.nodes.reach().retry(async || Ok(builder.clone().connect().await?)).await?;
        let mut outcomes = Outcomes::default();
        let ended = enqueue_all(args, &client, &mut outcomes).await;
        if !args.is_single() {
            outcomes.report(args, ended.is_err());
        }
        ended.and(outcomes.error.map_or(Ok(()), Err))
    })
}

async fn enqueue_all(args: &EnqueueArgs, client: &Client, outcomes: &mut Outcomes) -> anyhow::Result<()> {
    let mut source = Source::open(args).context("cannot read stdin").or_exit(NO_INPUT)?;
    let mut signals = Signals::of_command()?;
    let mut has_input = true;
    let mut is_interrupted = false;
    loop {
        let is_reading = has_input && outcomes.error.is_none();
        if !is_reading && outcomes.open.is_empty() {
            return Ok(());
        }
        tokio::select! {
            // Ctrl-C also ends the program that writes to stdin. Take the signal first, so that a cut line is no job.
            biased;
            _ = signals.next() => {
                if std::mem::replace(&mut is_interrupted, true) {
                    return Err(fail(INTERRUPTED, "interrupted"));
                }
                outcomes.error.get_or_insert_with(|| fail(INTERRUPTED, "interrupted"));
            }
            noted = outcomes.note_next(args), if !outcomes.open.is_empty() => noted?,
            content = source.next(), if is_reading && outcomes.has_room() => match content {
                Ok(Some(content)) => outcomes.handle_content(args, client, content),
                Ok(None) => {
                    has_input = false;
                    if let Some(line) = outcomes.held.take() {
                        outcomes.send(args, client, Content::Bytes(line));
                    }
                }
                Err(error) => outcomes.error = Some(fail(IO_ERROR, format!("cannot read stdin: {error}"))),
            },
            () = tokio::time::sleep(HELD_MAX), if args.json && outcomes.held.is_some() => outcomes.skip_held(),
        }
    }
}

impl Source {
    fn open(args: &EnqueueArgs) -> io::Result<Self> {
        if let Some(payload) = &args.payload {
            return Ok(Self { input: None, lines: None, given: Some(Bytes::copy_from_slice(payload.as_bytes())) });
        }
        if io::stdin().is_terminal() && !args.quiet {
            say!("broky: reading from stdin; end it with Ctrl-D");
        }
        let lines = (!args.is_single()).then(|| Lines::new(MESSAGE_BYTES_HARD_MAX));
        // A single job is the first block. One byte above the limit proves that it is too long, even if stdin never ends.
        let chunk = if lines.is_some() { Chunk::Lines } else { Chunk::Raw };
        let input = Input::open(chunk, MESSAGE_BYTES_HARD_MAX + 1, false, MESSAGE_BYTES_HARD_MAX)?;
        Ok(Self { input: Some(input), lines, given: None })
    }

    /// `None` at the end. Cancelling the call loses nothing.
    async fn next(&mut self) -> io::Result<Option<Content>> {
        while let Some(input) = &mut self.input {
            if let Some(line) = self.lines.as_mut().and_then(Lines::next) {
                return Ok(Some(line));
            }
            if self.lines.as_ref().is_some_and(Lines::is_rest_too_long) {
                self.input = None;
                break;
            }
            match (input.next().await.transpose()?, &mut self.lines) {
                (Some(Content::Bytes(chunk)), Some(lines)) => lines.add(chunk),
                (block, None) => {
                    self.input = None;
                    return Ok(Some(block.unwrap_or(Content::Bytes(Bytes::new()))));
                }
                (Some(content), _) => return Ok(Some(content)),
                (None, _) => self.input = None,
            }
        }
        Ok(self.given.take().map(Content::Bytes).or_else(|| self.lines.as_mut()?.rest()))
    }
}

impl Outcomes {
    fn has_room(&self) -> bool {
        self.open.len() < OPEN_MAX && self.open_bytes < OPEN_BYTES_MAX
    }

    fn handle_content(&mut self, args: &EnqueueArgs, client: &Client, content: Content) {
        self.skip_held();
        match content {
            Content::Bytes(line) if !args.is_single() && line.trim_ascii().is_empty() => {
                if self.noted() == 0 && self.open.is_empty() {
                    self.held = Some(line);
                } else {
                    self.open.push_back((None, 0));
                }
            }
            content => self.send(args, client, content),
        }
    }

    fn skip_held(&mut self) {
        if self.held.take().is_some() {
            self.open.push_back((None, 0));
        }
    }

    fn send(&mut self, args: &EnqueueArgs, client: &Client, content: Content) {
        match content {
            Content::Bytes(payload) => {
                let bytes = payload.len();
                let job = client.enqueue_job(&args.group, args.job(payload));
                self.open.push_back((Some(if args.create { job.create() } else { job }.into_future()), bytes));
                self.open_bytes += bytes;
            }
            Content::TooLong(bytes) => {
                let reason = format!("the job has at least {bytes} bytes, which is more than any node accepts");
                let error = EnqueueError::Rejected { code: ErrorCode::MessageTooLarge, reason };
                self.open.push_back((Some(Box::pin(std::future::ready(Err(error)))), 0));
            }
        }
    }

    /// Waits for the outcome of the first open line, and notes it. Cancelling the call loses nothing.
    async fn note_next(&mut self, args: &EnqueueArgs) -> anyhow::Result<()> {
        let Some((job, bytes)) = self.open.front_mut() else { return Ok(()) };
        let result = OptionFuture::from(job.as_mut()).await;
        self.open_bytes -= *bytes;
        self.open.pop_front();
        if let Some(result) = result {
            return self.note(args, result);
        }
        self.blank += 1;
        if args.json { print("{\"outcome\":\"blank\"}\n").or_exit(IO_ERROR) } else { Ok(()) }
    }

    /// The number of lines with an outcome.
    fn noted(&self) -> u64 {
        self.added + self.rejected + self.unknown + self.blank
    }

    fn note(&mut self, args: &EnqueueArgs, result: Result<Enqueued, EnqueueError>) -> anyhow::Result<()> {
        let line = self.noted() + 1;
        let is_unknown = matches!(result, Err(EnqueueError::Unconfirmed(_)));
        let text = match result {
            Ok(enqueued) => {
                self.added += 1;
                return show(args, enqueued);
            }
            Err(error) => {
                *if is_unknown { &mut self.unknown } else { &mut self.rejected } += 1;
                match self.failed.last_mut().filter(|(_, last)| *last + 1 == line) {
                    Some((_, last)) => *last = line,
                    None => self.failed.push((line, line)),
                }
                self.error.get_or_insert_with(|| explain(error, args));
                if !args.json {
                    return Ok(());
                }
                format!("{{\"outcome\":\"{}\"}}\n", if is_unknown { "unknown" } else { "rejected" })
            }
        };
        print(&text).or_exit(IO_ERROR)
    }

    fn report(&self, args: &EnqueueArgs, is_cut: bool) {
        let Self { added, rejected, .. } = self;
        let unknown = self.unknown + self.open.iter().filter(|(job, _)| job.is_some()).count() as u64;
        if !args.quiet {
            say!("{added} added, {rejected} rejected, {unknown} unknown");
        }
        if self.blank > 0 {
            say!("broky: blank lines skipped: {}", self.blank);
        }
        if !self.failed.is_empty() {
            let run = |(first, last): &(u64, u64)| {
                if first == last { first.to_string() } else { format!("{first} to {last}") }
            };
            let runs: Vec<_> = self.failed.iter().take(RUNS_MAX).map(run).collect();
            let more = if self.failed.len() > RUNS_MAX { ", and more; --json lists all" } else { "" };
            say!("broky: these lines have failed: {}{more}", runs.join(", "));
        }
        if is_cut || self.error.is_some() {
            say!("broky: no line after line {} was sent", self.noted() + self.open.len() as u64);
        }
    }
}

fn show(args: &EnqueueArgs, enqueued: Enqueued) -> anyhow::Result<()> {
    let id = enqueued.id;
    let outcome = enqueued.outcome.name();
    let times = enqueued.next_due().filter_map(|time| ZonedDateTime::try_from(time).ok());
    if args.json {
        let times: Vec<_> = times.map(|time| time.timestamp().as_millisecond().to_string()).collect();
        let next = if times.is_empty() { String::new() } else { format!(",\"next_due_ms\":[{}]", times.join(",")) };
        return print(&format!("{{\"outcome\":\"{outcome}\",\"id\":\"{id}\"{next}}}\n")).or_exit(IO_ERROR);
    }
    if args.is_single() && !args.quiet {
        print(&format!("{outcome} {id}\n")).or_exit(IO_ERROR)?;
        for time in times {
            say!("due {}", time.strftime("%a %Y-%m-%d %H:%M:%S %:z"));
        }
    }
    Ok(())
}

fn explain(error: EnqueueError, args: &EnqueueArgs) -> anyhow::Error {
    match error {
        EnqueueError::NoQueue(reason) if args.create => fail(
            FAILED,
            format!("{reason}; --create also needs the permissions of a worker, or let an admin create it"),
        ),
        EnqueueError::NoQueue(reason) => fail(FAILED, format!("{reason}; start a worker first, or add --create")),
        EnqueueError::Unconfirmed(error) => {
            fail(UNAVAILABLE, format!("the group may or may not have the job: {error}"))
        }
        error => fail(FAILED, error),
    }
}
