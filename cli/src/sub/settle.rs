//! `sub --group G --ack manual`: the program that reads stdout decides about each message, with a line on stdin.
//!
//! | line | effect |
//! |---|---|
//! | `ack ID` | the message is processed |
//! | `nack ID`, `nack ID 30s` | the group delivers the message again: after its back-off, or after this time |
//! | `postpone ID 30s` | the same, without using an attempt |
//! | `dead-letter ID` | the message becomes a dead letter |
//! | `extend ID` | the deadline of the message begins anew |
//!
//! A nack or a dead letter can end with ` -- ` and the reason.
//!
//! ID is `VBUCKET:OFFSET`. With these lines, a program in any language can be a member of a group, without a client
//! library. When stdin ends, the command ends, and the group delivers the unsettled messages to other members.

use std::collections::HashMap;
use std::future::pending;
use std::io::{self, BufRead as _, BufReader, PipeWriter, Read as _};
use std::time::Duration;

use anyhow::Context as _;
use broky_client::{GroupMessage, Offset, VBucketId};
use broky_shell::exit::{FAILED, IO_ERROR, OrExit as _, fail};
use broky_shell::say;
use broky_shell::stdin::{Stdin, read_on_thread};
use broky_shell::text::Text;
use broky_shell::units::parse_time;
use tokio::sync::mpsc;

/// A longer line on stdin is cut. Only a reason can be so long.
const LINE_BYTES_MAX: u64 = 1_024;
/// How many lines the stdin thread reads ahead.
const READ_AHEAD: usize = 256;

type MessageId = (VBucketId, Offset);

/// Reads decisions such as `ack` from stdin, and holds the messages that wait for a decision. Empty without
/// `--ack manual`.
#[derive(Default)]
pub(super) struct Settlements {
    lines: Option<mpsc::Receiver<io::Result<String>>>,
    /// Dropping this handle ends `lines`, after the lines that have already arrived.
    reading: Option<PipeWriter>,
    open: HashMap<MessageId, GroupMessage>,
}

/// The action that a line on stdin requests for a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Decision {
    Ack,
    /// The group delivers the message again, after this time.
    Nack(Duration),
    Postpone(Duration),
    DeadLetter,
    Extend,
}

impl Settlements {
    /// Starts to read decisions from stdin, on a separate thread.
    ///
    /// # Errors
    /// When the thread cannot be started.
    pub(super) fn read() -> anyhow::Result<Self> {
        let (stdin, reading) = Stdin::open().context("cannot read stdin").or_exit(IO_ERROR)?;
        let mut stdin = BufReader::new(Text::new(stdin.draining()));
        let lines = read_on_thread(READ_AHEAD, move || read_line(&mut stdin));
        let lines = lines.context("cannot read stdin").or_exit(FAILED)?;
        Ok(Self { lines: Some(lines), reading: Some(reading), open: HashMap::new() })
    }

    /// Adds a message that needs a decision on stdin. Call this before the message is written to stdout, because the
    /// reader of stdout may answer at once.
    pub(super) fn add(&mut self, message: GroupMessage) {
        self.open.insert((message.vbucket(), message.offset()), message);
    }

    /// Whether a message still waits for a decision on stdin.
    pub(super) fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Carries out the decisions that the program has written so far.
    ///
    /// # Errors
    /// As for [`Settlements::next`].
    pub(super) async fn finish(&mut self) -> anyhow::Result<()> {
        self.reading = None;
        self.await_all().await
    }

    /// Carries out decisions until no message is open, or stdin ends.
    pub(super) async fn await_all(&mut self) -> anyhow::Result<()> {
        while self.has_open() && self.next().await? {}
        Ok(())
    }

    /// Waits for the next decision, and carries it out. Returns false at the end of stdin. Cancelling the call loses
    /// nothing.
    ///
    /// # Errors
    /// When stdin cannot be read, or a line is not a decision.
    pub(super) async fn next(&mut self) -> anyhow::Result<bool> {
        let Some(lines) = &mut self.lines else { return pending().await };
        let Some(line) = lines.recv().await else { return Ok(false) };
        let line = line.context("cannot read stdin").or_exit(IO_ERROR)?;
        if line.is_empty() {
            return Ok(true);
        }
        let (words, error) = line.split_once(" --").map_or((&*line, ""), |(words, error)| (words, error.trim()));
        let Some((id, decision)) = parse(words) else {
            return Err(fail(
                FAILED,
                format!("this line on stdin is neither ack, nack, postpone, dead-letter nor extend: {line:?}"),
            ));
        };
        if matches!(decision, Decision::Nack(delay) | Decision::Postpone(delay) if delay.as_millis() > u128::from(u32::MAX))
        {
            say!("broky: a message waits for at most 49 days: {line}");
        }
        match (self.open.remove(&id), decision) {
            (None, _) => {
                say!("broky: message {}:{} is not open, so this line on stdin has no effect: {line}", id.0, id.1)
            }
            (Some(message), Decision::Ack) => message.ack(),
            (Some(message), Decision::Nack(delay)) => message.with_error(error).nack_after(delay),
            (Some(message), Decision::Postpone(delay)) => message.postpone(delay),
            (Some(message), Decision::DeadLetter) => message.with_error(error).dead_letter(),
            (Some(message), Decision::Extend) => {
                message.extend();
                self.open.insert(id, message);
            }
        }
        Ok(true)
    }
}

/// Reads a line from stdin. `None` at the end.
fn read_line(stdin: &mut BufReader<Text<Stdin>>) -> io::Result<Option<String>> {
    let mut line = Vec::new();
    stdin.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
    if !line.ends_with(b"\n") && memchr::memmem::find(&line, b" -- ").is_some() {
        stdin.skip_until(b'\n')?;
    }
    // Drop a line that the stop has cut, because a part of an id may name another message.
    let is_whole = !line.is_empty() && !stdin.get_ref().source().is_stopped();
    Ok(is_whole.then(|| String::from_utf8_lossy(&line).trim_end().to_owned()))
}

fn parse(line: &str) -> Option<(MessageId, Decision)> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let (id, decision) = match words[..] {
        ["ack", id] => (id, Decision::Ack),
        ["nack", id] => (id, Decision::Nack(Duration::ZERO)),
        ["nack", id, delay] => (id, Decision::Nack(parse_time(delay).ok()?)),
        ["postpone", id, delay] => (id, Decision::Postpone(parse_time(delay).ok()?)),
        ["dead-letter", id] => (id, Decision::DeadLetter),
        ["extend", id] => (id, Decision::Extend),
        _ => return None,
    };
    let (vbucket, offset) = id.split_once(':')?;
    Some(((VBucketId(vbucket.parse().ok()?), Offset(offset.parse().ok()?)), decision))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_has_a_decision_and_a_message() {
        let id = (VBucketId(17), Offset(4711));
        assert_eq!(parse("ack 17:4711"), Some((id, Decision::Ack)));
        assert_eq!(parse("nack 17:4711"), Some((id, Decision::Nack(Duration::ZERO))));
        assert_eq!(parse("nack 17:4711 2s"), Some((id, Decision::Nack(Duration::from_secs(2)))));
        assert_eq!(parse(" dead-letter  17:4711 "), Some((id, Decision::DeadLetter)));
        assert_eq!(parse("extend 17:4711"), Some((id, Decision::Extend)));
        for bad in
            ["", "ack", "ack 17", "ack 17:", "ack 70000:1", "ack 17:4711 2s", "nack 17:4711 soon", "done 17:4711"]
        {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }
}
