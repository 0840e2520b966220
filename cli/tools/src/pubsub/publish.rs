//! `pubmsg`: copies stdin to a topic, line by line, as the topic's only publisher.
//!
//! The producer sends a line at once when no other request is on its way. Otherwise it collects lines, so batches grow
//! with the load. `pubmsg` ends after the cluster has confirmed every line.

use std::io;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use broky_client::{Client, MessageRef, OnBacklogFull, Producer, ProducerOptions};
use broky_flags::pubsub::PubmsgArgs;
use broky_shell::back_pressure::BackPressure;
use broky_shell::connect::Reach;
use broky_shell::exit::{FAILED, INTERRUPTED, IO_ERROR, NO_INPUT, OrExit as _, UNAVAILABLE, fail};
use broky_shell::say;
use broky_shell::signals::Signals;
use broky_shell::stdin::{Stdin, read_on_thread};
use broky_shell::stdio::print;
use tokio::sync::mpsc;

use super::lines::{Line, Lines};
use super::lock::Lock;
use super::topics::Topics;

/// Maximum number of bytes in one read.
const READ_BYTES: usize = 256 << 10;
/// Number of chunks of stdin to read ahead.
const READ_AHEAD: usize = 4;
/// Maximum size of a message with `--raw`, which publishes each read from stdin as one message.
///
/// It equals the default capacity of a pipe, so one read can take the pipe's whole content. A smaller read could split
/// the bytes of one write across two messages.
const RAW_BYTES: usize = 64 << 10;
/// Bytes to reserve for the encoding of a message, in addition to its key and its line.
const OVERHEAD_BYTES: usize = 64;
/// How often to check whether lines are committed.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// When no line is committed for this long, stderr shows the reason.
const NOTICE_AFTER: Duration = Duration::from_secs(1);

type Chunks = mpsc::Receiver<io::Result<Chunk>>;

/// The result of one read from stdin.
enum Chunk {
    Bytes(Vec<u8>),
    /// A signal has stopped the reading before the end of the input.
    Stopped,
}

/// Publishes stdin until it ends.
pub(crate) async fn publish(args: &PubmsgArgs) -> anyhow::Result<()> {
    let topics = Topics::open(&args.topics)?;
    let missing = |reason| fail(FAILED, format!("Topic does not exist: {:?}: {reason}", args.topic));
    let key = topics.key(&args.topic).map_err(missing)?;
    let reach = Reach { servers: &args.server, timeout: args.timeout, is_quiet: false };
    let client = reach.connect().await?;
    let mut lock = None;
    if !args.raw {
        // The original pubmsg prints these two lines, with the quotes. If stdout fails, publish anyway.
        let _ = print("\"Topic does exist\"\n");
        lock = Some(Lock::take(reach, &client, &key, args.wait).await?);
        let _ = print("\"locked topic\"\n");
    }
    let published = copy_stdin(args, &client, &key, &mut lock).await;
    if let Some(lock) = lock {
        lock.free().await;
    }
    published
}

async fn copy_stdin(args: &PubmsgArgs, client: &Client, key: &str, lock: &mut Option<Lock<'_>>) -> anyhow::Result<()> {
    let options = options(args, client).await;
    let line_bytes_max = options.message_bytes_max.saturating_sub(key.len() + OVERHEAD_BYTES).max(1);
    let producer = client.producer_with(options).or_exit(UNAVAILABLE)?;
    producer.on_backlog_full(OnBacklogFull::WaitForever);
    let read_bytes = if args.raw { RAW_BYTES.min(line_bytes_max) } else { READ_BYTES };
    let (mut stdin, reading) = Stdin::open().context("cannot read stdin").or_exit(NO_INPUT)?;
    let chunks = read_on_thread(READ_AHEAD, move || match stdin.read_available(read_bytes)? {
        Some(bytes) => Ok(Some(Chunk::Bytes(bytes))),
        None => Ok(stdin.is_stopped().then_some(Chunk::Stopped)),
    });
    let chunks = chunks.context("cannot read stdin").or_exit(NO_INPUT)?;
    let mut reading = Some(reading);
    let mut signals = Signals::of_command()?;
    let mut ending = None;
    let copy = async {
        let too_long = match args.raw {
            true => copy_blocks(&producer, key, chunks).await?,
            false => copy_lines(&producer, key, chunks, line_bytes_max).await?,
        };
        producer.flush().await;
        anyhow::Ok(too_long)
    };
    let mut copy = std::pin::pin!(copy);
    let too_long = loop {
        tokio::select! {
            biased;
            // After the first signal, publish the lines that were read. The second signal ends the command at once, and so
            // does the first one while the lines wait for a full backlog.
            signal = signals.next() => {
                if ending.replace(signal).is_some() {
                    return Err(fail(INTERRUPTED, "interrupted"));
                }
                reading = None;
                if let Some(rejection) = producer.back_pressure() {
                    say!("broky: {} messages published; the others are given up: {rejection}", producer.summary().committed);
                    return signal.outcome().and(Err(fail(FAILED, "not all messages were committed")));
                }
                producer.on_backlog_full(OnBacklogFull::Wait);
            }
            reason = lost(lock) => return Err(reason),
            reason = failed(&producer, args.timeout) => return Err(reason),
            copied = &mut copy => break copied?,
        }
    };
    drop(reading);
    let summary = producer.summary();
    let missing = summary.rejected + summary.unknown;
    if missing > 0 {
        return Err(fail(FAILED, format!("{missing} messages were not committed")));
    }
    if too_long > 0 {
        return Err(fail(FAILED, format!("{too_long} lines were too long, and were not published")));
    }
    match ending {
        Some(ending) => ending.outcome(),
        None => {
            say!("broky: end of input; published messages: {}", summary.committed);
            Ok(())
        }
    }
}

async fn options(args: &PubmsgArgs, client: &Client) -> ProducerOptions {
    let defaults = ProducerOptions { delivery_timeout: args.timeout, ..ProducerOptions::default() };
    // Use the cluster's maximum message size. Fall back to the default if the request fails.
    let told = client.topology().await.ok().and_then(|topology| topology.message_bytes_max());
    ProducerOptions { message_bytes_max: told.unwrap_or(defaults.message_bytes_max), ..defaults }
}

/// Publishes each line as a message. Returns the number of lines that were too long.
async fn copy_lines(producer: &Producer, key: &str, mut chunks: Chunks, bytes_max: usize) -> anyhow::Result<u64> {
    let mut lines = Lines::new(bytes_max);
    let (mut number, mut too_long) = (0_u64, 0);
    let mut is_open = true;
    while is_open {
        match next_chunk(&mut chunks).await? {
            Some(Chunk::Bytes(bytes)) => lines.add(bytes.into()),
            Some(Chunk::Stopped) => {
                if lines.last().is_some() {
                    say!("broky: stopped while line {} is incomplete: not published", number + 1);
                }
                break;
            }
            None => is_open = false,
        }
        while let Some(line) = if is_open { lines.next() } else { lines.last() } {
            number += 1;
            match line {
                Line::Whole(line) => push(producer, key, &line).await?,
                Line::TooLong(bytes) => {
                    if too_long == 0 {
                        say!("broky: line {number} has {bytes} bytes, and the nodes accept {bytes_max}: not published");
                    }
                    too_long += 1;
                }
            }
        }
    }
    Ok(too_long)
}

/// Publishes the bytes of each read as a message.
async fn copy_blocks(producer: &Producer, key: &str, mut chunks: Chunks) -> anyhow::Result<u64> {
    while let Some(Chunk::Bytes(bytes)) = next_chunk(&mut chunks).await? {
        push(producer, key, &bytes).await?;
    }
    Ok(0)
}

async fn next_chunk(chunks: &mut Chunks) -> anyhow::Result<Option<Chunk>> {
    chunks.recv().await.transpose().context("cannot read stdin").or_exit(IO_ERROR)
}

async fn push(producer: &Producer, key: &str, payload: &[u8]) -> anyhow::Result<()> {
    producer.push_detached(MessageRef::new(key.as_bytes(), payload)).await.or_exit(FAILED)
}

/// Waits until this publisher loses the topic's lock, and returns the reason. Without a lock, waits for ever.
async fn lost(lock: &mut Option<Lock<'_>>) -> anyhow::Error {
    match lock {
        Some(lock) => lock.lost().await,
        None => std::future::pending().await,
    }
}

/// Waits until a message has failed, after all retries. Returns the reason. When commits stall for [`NOTICE_AFTER`],
/// reports the cause on stderr.
async fn failed(producer: &Producer, timeout: Duration) -> anyhow::Error {
    let mut flowing = Instant::now();
    let mut committed = 0;
    let mut obstacle = None;
    let mut is_told = false;
    let mut back_pressure = BackPressure::default();
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let summary = producer.summary();
        let missing = summary.rejected + summary.unknown;
        if missing > 0 {
            let (code, reason) = obstacle.map_or((FAILED, "rejected".to_owned()), |reason| (UNAVAILABLE, reason));
            return fail(
                code,
                format!("{} messages published, and then {missing} failed: {reason}", summary.committed),
            );
        }
        if summary.committed > committed {
            committed = summary.committed;
            flowing = Instant::now();
        }
        let rejection = producer.back_pressure();
        back_pressure.look(rejection.as_ref());
        match producer.obstacle().filter(|_| rejection.is_none()) {
            None => (flowing, is_told) = (Instant::now(), false),
            Some(reason) => {
                if !is_told && flowing.elapsed() >= NOTICE_AFTER {
                    is_told = true;
                    say!("broky: no commit for a second: {reason}; retrying for up to {timeout:?}");
                }
                obstacle = Some(reason);
            }
        }
    }
}
