//! `broky reply`: runs a command for each request, and replies with the output of the command.
//!
//! The process reads requests from a subscription. With `--group`, it joins a consumer group instead, and acknowledges
//! each request after the reply. So when this process dies, the group redelivers the unanswered requests to another
//! member.

mod backlog;
pub(crate) mod command;

use std::pin::pin;
use std::time::Duration;

use broky_client::{
    Client, Event, GroupError, GroupEvent, GroupMember, GroupMessage, Loss, MessageView, Outage, Received, ReplyError,
    SubscribeError, SubscribeOptions, Subscription,
};
use broky_flags::bytes;
use broky_flags::reply::ReplyArgs;
use broky_shell::connect::Reach;
use broky_shell::exit::{FAILED, fail};
use broky_shell::printable::printable;
use broky_shell::runtime::block_on;
use broky_shell::say;
use broky_shell::signals::{Ending, Signals};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::time::MissedTickBehavior;

use self::backlog::Backlog;
use self::command::Job;
use crate::sub::{Connected, LOOK_EVERY, Notices, patterns_of};

/// With `--group`: how often to extend the ack deadline of a request within that deadline, while its command runs.
const EXTENSIONS: u32 = 3;
/// The longest time between two extensions. It bounds the time until the command follows a shortened deadline.
const EXTEND_EVERY_MAX: Duration = Duration::from_secs(1);

/// Replies to requests until the user interrupts the command.
pub(crate) fn run(args: &ReplyArgs) -> anyhow::Result<()> {
    block_on(reply_until_signal(args))
}

async fn reply_until_signal(args: &ReplyArgs) -> anyhow::Result<()> {
    let mut signals = Signals::of_command()?;
    let mut work = Work::default();
    let outcome = loop {
        let (client, mut requests) = tokio::select! {
            opened = work.during(open(args)) => match opened {
                Ok(opened) => opened,
                Err(error) => break Err(error),
            },
            ending = signals.next() => break ending.outcome(),
        };
        let Some(ending) = serve(args, &client, &mut requests, &mut work, &mut signals).await? else { continue };
        let second = work.finish(args, &mut signals).await;
        if let Requests::Shared(member) = requests {
            // A signal is not the fault of the requests whose commands still run.
            member.release().await;
        }
        if second.is_none() {
            client.close().await;
        }
        return second.unwrap_or(ending).outcome();
    };
    work.finish(args, &mut signals).await.map_or(outcome, Ending::outcome)
}

/// The requests that have no reply yet. `broky reply` keeps them when it subscribes or joins its group again.
#[derive(Default)]
struct Work<'a> {
    running: FuturesUnordered<LocalBoxFuture<'a, ()>>,
    backlog: Backlog,
}

impl Work<'_> {
    /// Waits for `task`, and meanwhile sends the replies of the running commands.
    async fn during<T>(&mut self, task: impl Future<Output = T>) -> T {
        let mut task = pin!(task);
        loop {
            tokio::select! {
                output = &mut task => return output,
                Some(()) = self.running.next() => {}
            }
        }
    }

    /// Waits for the running commands. When a signal ends the wait, returns that signal.
    async fn finish(&mut self, args: &ReplyArgs, signals: &mut Signals<Ending>) -> Option<Ending> {
        if !self.running.is_empty() && !args.quiet {
            say!("broky: waiting for {} running commands; interrupt once more to end at once", self.running.len());
        }
        tokio::select! {
            ending = signals.next() => Some(ending),
            _ = self.running.by_ref().count() => None,
        }
    }
}

async fn open(args: &ReplyArgs) -> anyhow::Result<(Client, Requests)> {
    let reach = Reach { servers: &args.server, timeout: args.timeout, is_quiet: args.quiet };
    let opened = reach.open(async |client| {
        let patterns = bytes(&args.pattern);
        Ok(match &args.group {
            None => Requests::All(Box::new(client.subscribe(SubscribeOptions::new(patterns)).await?)),
            Some(group) => {
                Requests::Shared(args.backlog.state(client.group(group, patterns)).credit(args.jobs.into()).await?)
            }
        })
    });
    opened.await
}

/// Replies to requests until a signal arrives. Returns `None` when the caller must subscribe or join the group again.
async fn serve<'a>(
    args: &'a ReplyArgs,
    client: &Client,
    requests: &mut Requests,
    work: &mut Work<'a>,
    signals: &mut Signals<Ending>,
) -> anyhow::Result<Option<Ending>> {
    let patterns = match requests {
        Requests::Shared(member) if args.pattern.is_empty() => patterns_of(member),
        Requests::Shared(_) | Requests::All(_) => args.pattern.clone(),
    };
    let mut notices = Notices::start(client, requests, args.quiet, &patterns, args.group.as_deref()).await?;
    let mut look = tokio::time::interval(LOOK_EVERY);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let Work { running, backlog } = work;
    let jobs = usize::from(args.jobs);
    loop {
        while running.len() < jobs
            && let Some(request) = backlog.pop()
        {
            running.push(Box::pin(reply(args, client.clone(), request)));
        }
        let may_read = match requests {
            Requests::All(_) => backlog.has_room(),
            // A group member takes a request only when it can run the command at once. The other requests wait at the
            // coordinator, which drops those that expire.
            Requests::Shared(member) => running.len() < jobs || member.has_ended(),
        };
        tokio::select! {
            biased;
            ending = signals.next() => return Ok(Some(ending)),
            Some(()) = running.next() => {}
            item = requests.next(), if may_read => match item? {
                Item::Request(request) => backlog.push(request),
                Item::Missed(loss) => say!("broky: gap: {loss}"),
                Item::Lost(cause) => {
                    say!("broky: {cause}: requests may be lost");
                    return Ok(None);
                }
            },
            _ = look.tick() => notices.look(requests),
        }
    }
}

/// Runs the command for one request, and sends the reply.
async fn reply(args: &ReplyArgs, client: Client, request: Request) {
    let view = request.view();
    let key = printable(view.key());
    if view.reply_to().is_none() {
        say!("broky: a message with the key {key} is no request, and gets no reply");
        return request.ack();
    }
    let (command, servers) = (args.command.clone(), args.server.join(","));
    let job =
        Job { command, servers, key: view.key().to_vec(), payload: request.payload_bytes(), headers: view.headers() };
    let mut output = pin!(tokio::task::spawn_blocking(move || job.run()));
    let output = loop {
        tokio::select! {
            output = &mut output => break output.unwrap_or_else(|error| Err(error.to_string())),
            () = tokio::time::sleep(request.extend_every()) => request.extend(),
        }
    };
    let sent = match output {
        Ok(output) => client.reply(view, output).await,
        Err(reason) => {
            say!("broky: a request for {key} failed: {reason}");
            client.reply_error(view, reason).await
        }
    };
    if let Err(error) = sent {
        say!("broky: a request for {key} got no reply: {error}");
        // If the reply failed permanently, for example because it is too large, send the error text instead. The
        // requester then learns why it gets no result.
        if matches!(&error, ReplyError::Push(error) if !error.is_retryable()) {
            let _ = client.reply_error(view, error.to_string()).await;
        }
    }
    request.ack();
}

/// The source of the requests.
enum Requests {
    /// A subscription, which gets all requests.
    All(Box<Subscription>),
    /// A member of a group, which gets a share of the requests.
    Shared(GroupMember),
}

#[expect(clippy::large_enum_variant, reason = "nearly every item is a request")]
enum Item {
    Request(Request),
    Missed(Loss),
    /// The subscription or membership has ended for this reason. `broky reply` must open a new one.
    Lost(&'static str),
}

enum Request {
    OfAll(Received),
    Shared(GroupMessage),
}

impl Requests {
    /// The next request or gap, or [`Item::Lost`] when the subscription or membership has ended. Cancelling the call
    /// loses nothing.
    async fn next(&mut self) -> anyhow::Result<Item> {
        const NEW_CLUSTER: &str = "the broker was started anew";
        let item = match self {
            Self::All(subscription) => match subscription.next().await {
                Some(Ok(Event::Message(message))) => Item::Request(Request::OfAll(message)),
                Some(Ok(Event::Gap(gap))) => Item::Missed(subscription.loss(gap)),
                Some(Err(SubscribeError::ForeignCluster(_))) | None => Item::Lost(NEW_CLUSTER),
                Some(Err(error)) => return Err(fail(FAILED, error)),
            },
            Self::Shared(member) => match member.next().await {
                Some(Ok(GroupEvent::Message(message))) => Item::Request(Request::Shared(message)),
                Some(Ok(GroupEvent::Gap(gap))) => Item::Missed(member.loss(gap)),
                Some(Err(GroupError::ClusterLost)) | None => Item::Lost(NEW_CLUSTER),
                Some(Err(GroupError::PositionLost)) => Item::Lost("the position of the group is lost"),
                Some(Err(error)) => return Err(fail(FAILED, error)),
            },
        };
        Ok(item)
    }
}

impl Connected for Requests {
    fn address(&self) -> Option<String> {
        match self {
            Self::All(subscription) => Connected::address(&**subscription),
            Self::Shared(member) => Connected::address(member),
        }
    }

    fn outage(&self) -> Option<Outage> {
        match self {
            Self::All(subscription) => subscription.outage(),
            Self::Shared(member) => member.outage(),
        }
    }
}

impl Request {
    fn view(&self) -> MessageView<'_> {
        match self {
            Self::OfAll(message) => message.view(),
            Self::Shared(message) => message.view(),
        }
    }

    fn payload_bytes(&self) -> Bytes {
        match self {
            Self::OfAll(message) => message.payload_bytes(),
            Self::Shared(message) => message.payload_bytes(),
        }
    }

    fn extend_every(&self) -> Duration {
        match self {
            Self::OfAll(_) => EXTEND_EVERY_MAX,
            Self::Shared(message) => (message.ack_deadline() / EXTENSIONS).min(EXTEND_EVERY_MAX),
        }
    }

    fn extend(&self) {
        if let Self::Shared(message) = self {
            message.extend();
        }
    }

    fn ack(self) {
        if let Self::Shared(message) = self {
            message.ack();
        }
    }
}
