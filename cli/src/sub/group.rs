//! `broky sub --group G`: writes this member's share of a consumer group's messages to stdout.
//!
//! The member acknowledges a message once the whole message has left stdout. With `--ack manual`, the program that reads
//! stdout acknowledges the messages ([`Settlements`]). When the command ends or stdout fails, the group delivers the
//! unacknowledged messages to another member.
//!
//! The cause of the end decides whether those messages are blamed. After a signal they are not, because a deployment
//! says nothing about a message. When the program is gone, one of them may have crashed it. The member then nacks them
//! all in its last request, and the group finds the cause by delivering them one at a time. Messages that
//! are still in the pipe have crashed nothing.

use std::process::Stdio;
use std::time::Duration;

use broky_client::{Client, GroupBuilder, GroupError, GroupEvent, GroupMember, GroupMessage, GroupStart};
use broky_shell::connect::Reach;
use broky_shell::exit::{FAILED, INTERRUPTED, IO_ERROR, OrExit as _, PIPE_CLOSED, USAGE, fail};
use broky_shell::say;
use broky_shell::signals::{Ending, Signals};
use broky_shell::stdout;
use futures_util::FutureExt as _;
use tokio::time::MissedTickBehavior;

use super::args::{Ack, Begin, Format, SubArgs};
use super::format::write_message;
use super::gaps::Gaps;
use super::notices::Notices;
use super::output::Output;
use super::session::{DRAIN_WAIT, LOOK_EVERY};
use super::settle::Settlements;
use super::then::Then;
use super::{bytes, patterns_of};

/// The default limit for this member's unacknowledged messages. With a higher limit, messages would wait for a slow
/// stdout while other members are idle.
const CREDIT: u64 = 256;
/// The pause after a failed attempt to join again.
const JOIN_PAUSE: Duration = Duration::from_millis(100);
/// A signal to a process group may end the program before this command sees the signal. So when the program is gone, the
/// command waits this long for a signal before it blames the open messages.
const SIGNAL_WAIT: Duration = Duration::from_millis(100);

/// The next message, gap or error from the group. `None` when the membership has ended.
type Next = Option<Result<GroupEvent, GroupError>>;

/// Joins the group, and writes its messages to stdout. Ends when `--count` is reached, the membership ends, or the user
/// interrupts the command.
pub(super) async fn consume(args: &SubArgs, group: &str) -> anyhow::Result<()> {
    if !matches!(args.from, Begin::Live | Begin::Earliest) {
        let words = "a group keeps its own position: with --group, use --from live or --from earliest";
        return Err(fail(USAGE, words));
    }
    let has_id = match &args.format {
        Format::Payload | Format::Lines => false,
        Format::Json => true,
        Format::Template(template) => template.has_id(),
    };
    if args.ack == Ack::Manual && !has_id {
        let words = "--ack manual needs the id of each message in the output: use --format '%v:%o %p\\n', or json";
        return Err(fail(USAGE, words));
    }
    let reach = Reach { servers: &args.server, timeout: args.timeout, is_quiet: args.quiet };
    let (client, member) = reach.open(async |client| Ok(join(args, group, client).await?)).await?;
    let mut session = Session {
        args,
        member,
        output: Output::start(args.ack == Ack::Auto).or_exit(IO_ERROR)?,
        is_signalled: false,
        settlements: if args.ack == Ack::Manual { Settlements::read()? } else { Settlements::default() },
        left: args.count,
        is_over: args.count == Some(0),
        must_rejoin: false,
        failure: None,
        gaps: Gaps::default(),
    };
    let outcome = session.run(&client, group).await;
    // The open messages stay in `session` until the member has left, because dropping one would nack it.
    if session.is_signalled || args.ack == Ack::Auto && !session.output.has_begun_message() {
        session.member.release().await
    } else {
        session.member.leave().await
    }
    client.close().await;
    let code = outcome?;
    if code == 0 { Ok(()) } else { Err(fail(code, "interrupted")) }
}

/// Joins the group. Without a pattern on the command line, a new group reads all keys, and an existing one keeps its
/// patterns.
async fn join(args: &SubArgs, group: &str, client: &Client) -> Result<GroupMember, GroupError> {
    let refusal = match prepare(args, client.group(group, bytes(&args.patterns()))).await {
        Err(error @ (GroupError::Mismatch(_) | GroupError::Refused { .. })) if args.pattern.is_empty() => error,
        joined => return joined,
    };
    prepare(args, client.join_group(group)).await.map_err(|error| match (&refusal, &error) {
        // A group that does not exist is not the cause of the first refusal.
        (GroupError::Refused { .. }, GroupError::Mismatch(_)) => refusal,
        _ => error,
    })
}

fn prepare(args: &SubArgs, member: GroupBuilder) -> GroupBuilder {
    let member = args.backlog.state(args.delivery.state(member));
    let member = member.key_partitions(bytes(&args.partition)).weight(args.weight.unwrap_or(1));
    let credit = args.credit.unwrap_or(CREDIT);
    let mut member = member.credit(args.count.map_or(credit, |count| count.min(credit)));
    if args.from == Begin::Earliest {
        member = member.start(GroupStart::Earliest);
    }
    match &args.name {
        Some(name) => member.name(name),
        None => member,
    }
}

/// A running `broky sub --group`.
struct Session<'a> {
    args: &'a SubArgs,
    member: GroupMember,
    /// Its receipts are the messages that the member acknowledges once they have left stdout. None with `--ack manual`.
    output: Output<GroupMessage>,
    settlements: Settlements,
    /// Whether a signal ends the command.
    is_signalled: bool,
    /// Number of messages until `--count` is reached. `None` without `--count`.
    left: Option<u64>,
    /// Whether to read no more messages: `--count` is reached, or the membership has ended.
    is_over: bool,
    /// Whether to join the group again, because the cluster has restarted with a new cluster id, or the group's stored
    /// position is lost.
    must_rejoin: bool,
    failure: Option<anyhow::Error>,
    gaps: Gaps,
}

impl Session<'_> {
    /// Runs until `--count` is reached, the membership ends, or a signal arrives. Returns the exit code.
    async fn run(&mut self, client: &Client, group: &str) -> anyhow::Result<u8> {
        let mut signals = Signals::of_command()?;
        let args = self.args;
        let patterns = if args.pattern.is_empty() { patterns_of(&self.member) } else { args.pattern.clone() };
        let notices = Notices::start(client, &self.member, args.quiet, &patterns, Some(group)).await?;
        // With `--ack manual`, `sub` reads acknowledgements from stdin, so the `--then` command must not read stdin.
        let stdin = if args.ack == Ack::Manual { Stdio::null() } else { Stdio::inherit() };
        let mut then = match &args.then {
            Some(command) if args.delivery.exclusive => Then::start_locked(command, &args.server, stdin)?,
            Some(command) => Then::start(command, &args.server, stdin)?,
            None => Then::default(),
        };
        let join_after = async |pause| {
            tokio::time::sleep(pause).await;
            join(args, group, client).await
        };
        let delivered = self.deliver(join_after, notices, &mut then, &mut signals).await;
        let outcome = self.finish(delivered, &mut signals).await;
        // A program that has decided about all messages of `--count` may exit before its decisions are read.
        let is_done = self.is_over && self.output.is_drained() && !self.settlements.has_open() && !then.is_running();
        let outcome = outcome.map(|code| if code == PIPE_CLOSED && is_done { 0 } else { code });
        if args.delivery.exclusive {
            // The `--then` command may run only while this process is the group's sole member. Stop it before leaving.
            let ending = if matches!(outcome, Ok(INTERRUPTED)) { Ending::Interrupt } else { Ending::Terminate };
            then.stop(ending, &mut signals).await;
        }
        outcome
    }

    /// Writes messages to stdout until `sub` must end. Returns the exit code.
    async fn deliver(
        &mut self,
        join_after: impl AsyncFn(Duration) -> Result<GroupMember, GroupError>,
        mut notices: Notices,
        then: &mut Then,
        signals: &mut Signals<Ending>,
    ) -> anyhow::Result<u8> {
        let mut reader_gone = stdout::closed();
        let mut look = tokio::time::interval(LOOK_EVERY);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut joining = Box::pin(join_after(Duration::ZERO));
        let code = loop {
            let is_busy = then.is_running() || self.settlements.has_open();
            if self.is_over && self.output.is_drained() && (self.failure.is_some() || !is_busy) {
                break 0;
            }
            // With `--exclusive`, the membership acts as a lock: the `--then` command may run only while this process
            // is the member. When the membership fails, leave the loop, so that the caller stops the command.
            //
            // Only `member.next()` reports that failure. Normally the loop skips this call after `--count` is reached,
            // or while the output is full. `is_lock_lost` forces the call in these cases too.
            let needs_lock = self.args.delivery.exclusive && then.is_running();
            if needs_lock && self.failure.is_some() {
                // Leave the loop without waiting for stdout. A blocked stdout must not keep the `--then` command
                // running.
                break 0;
            }
            let is_lock_lost = needs_lock && self.member.has_ended();
            let may_read = !self.must_rejoin && (is_lock_lost || !self.is_over && !self.output.is_full());
            tokio::select! {
                biased;
                ending = signals.next() => {
                    self.is_signalled = true;
                    break if ending == Ending::Interrupt { INTERRUPTED } else { 0 };
                }
                // After the last message, only a failed write or a missing decision counts.
                () = &mut reader_gone, if !self.is_over || self.settlements.has_open() => break PIPE_CLOSED,
                progress = self.output.progress(), if self.output.is_busy() => progress.or_exit(IO_ERROR)?,
                is_open = self.settlements.next() => {
                    if !is_open? {
                        break 0;
                    }
                }
                ended = then.ended(), if then.is_running() => {
                    if let Err(error) = ended {
                        self.is_over = true;
                        self.failure.get_or_insert(error);
                    }
                }
                joined = &mut joining, if self.must_rejoin => {
                    let pause = if joined.is_ok() { Duration::ZERO } else { JOIN_PAUSE };
                    joining.set(join_after(pause));
                    self.handle_joined(joined);
                }
                event = self.member.next(), if may_read => self.take_all(event),
                _ = look.tick() => self.extend(),
            }
            notices.look(&self.member);
            self.send();
        };
        Ok(code)
    }

    /// Completes the output, and carries out the decisions that have arrived on stdin. `delivered` is the result of
    /// [`Session::deliver`]. Returns the exit code.
    async fn finish(&mut self, delivered: anyhow::Result<u8>, signals: &mut Signals<Ending>) -> anyhow::Result<u8> {
        let mut drained = Ok(());
        if delivered.as_ref().is_ok_and(|code| *code != PIPE_CLOSED) {
            // If stdout does not take all messages within `DRAIN_WAIT`, the group delivers the rest to another member.
            drained = tokio::time::timeout(DRAIN_WAIT, self.drain()).await.unwrap_or(Ok(()));
        } else {
            // The last write may have succeeded just before the pipe closed.
            let time = if delivered.is_ok() { DRAIN_WAIT } else { Duration::ZERO };
            self.output.end_write(time).await;
        }
        self.output.take_receipts().for_each(GroupMessage::ack);
        if let Some(time) = self.args.drain.filter(|_| self.is_signalled) {
            drop(self.member.drain());
            tokio::select! {
                decided = self.settlements.await_all() => decided?,
                () = tokio::time::sleep(time) => {}
                _ = signals.next() => {}
            }
        }
        let has_open = self.settlements.has_open() || self.output.first_receipt().is_some();
        if has_open && !self.is_signalled {
            self.is_signalled = tokio::time::timeout(SIGNAL_WAIT, signals.next()).await.is_ok();
        }
        let settled = tokio::time::timeout(DRAIN_WAIT, self.settlements.finish()).await.unwrap_or(Ok(()));
        let code = delivered?;
        // The signal may have ended the reader of stdout too.
        drained.or_else(|error| if self.is_signalled { Ok(()) } else { Err(error) })?;
        self.failure.take().map_or(settled.map(|()| code), Err)
    }

    async fn drain(&mut self) -> anyhow::Result<()> {
        self.send();
        while !self.output.is_drained() {
            self.output.progress().await.or_exit(IO_ERROR)?;
            self.send();
        }
        Ok(())
    }

    /// Passes new messages to stdout, and acknowledges those that have left it.
    fn send(&mut self) {
        self.output.send();
        self.output.take_receipts().for_each(GroupMessage::ack);
    }

    /// Keeps the messages in the pipe from timing out while the reader works on an earlier one. The member cannot take them
    /// back, so that reader would get them twice. With a full pipe, the reader counts as hung, and the deadline applies.
    fn extend(&self) {
        if let Some(first) = self.output.first_receipt().filter(|_| !self.output.is_writing()) {
            first.extend();
        }
    }

    /// Handles the result of an attempt to join the consumer group again.
    fn handle_joined(&mut self, joined: Result<GroupMember, GroupError>) {
        match joined {
            Ok(member) => (self.member, self.must_rejoin) = (member, false),
            Err(error) if error.is_retryable() => {}
            Err(error) => self.fail(&error),
        }
    }

    /// Handles an event, and all further events that are available now, until the output buffer is full. Then reports
    /// gaps.
    fn take_all(&mut self, first: Next) {
        let mut next = Some(first);
        while let Some(event) = next {
            match event {
                None => self.is_over = true,
                Some(Err(GroupError::ClusterLost)) => {
                    say!("broky: the broker was started anew: messages may be lost; the member joins the group again");
                    self.must_rejoin = true;
                }
                Some(Err(error @ GroupError::PositionLost)) => {
                    say!("broky: {error}; the member joins the group again");
                    self.must_rejoin = true;
                }
                Some(Err(error)) => self.fail(&error),
                Some(Ok(GroupEvent::Gap(gap))) => self.gaps.add(gap),
                Some(Ok(GroupEvent::Message(message))) => self.write(message),
            }
            if self.is_over || self.must_rejoin || self.output.is_full() {
                break;
            }
            next = self.member.next().now_or_never();
        }
        for line in self.gaps.report().lines() {
            say!("{line}");
        }
    }

    fn write(&mut self, message: GroupMessage) {
        // Writing to a vector cannot fail.
        let _ = write_message(self.output.buffer(), &self.args.format, &message.view(), Some(message.attempt()));
        match self.args.ack {
            // The member's credit bounds the receipts.
            Ack::Auto => self.output.add_receipt(message, usize::MAX),
            Ack::Manual => self.settlements.add(message),
        }
        if let Some(left) = &mut self.left {
            *left = left.saturating_sub(1);
            self.is_over = *left == 0;
        }
    }

    fn fail(&mut self, error: &GroupError) {
        self.is_over = true;
        self.must_rejoin = false;
        self.failure = Some(fail(FAILED, error));
    }
}
