//! `broky sub`: subscribes, and writes the messages to stdout.

mod format;
mod gaps;
mod group;
mod hints;
mod notices;
mod output;
mod position;

mod recent;
mod session;
mod settle;
mod template;
mod then;

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use broky_client::{Client, GroupMember, OnSlow, Opener, ResumeToken, Start, SubscribeError, SubscribeOptions};
use broky_flags::bytes;
use broky_flags::sub as args;
use broky_shell::connect::{Reach, Refusal, check_zone, use_zone};
use broky_shell::exit::{FAILED, fail};
use broky_shell::runtime::block_on_with;
use broky_shell::say;
use bytes::Bytes;
pub(crate) use notices::{Connected, Notices};
pub(crate) use session::LOOK_EVERY;

use self::args::{Begin, SubArgs};
use self::position::PositionFile;
use self::recent::Recent;
use self::session::Session;

/// Writes messages to stdout until `--count` is reached, the subscription ends, or the user interrupts the command.
pub(crate) fn run(args: &SubArgs) -> anyhow::Result<()> {
    use_zone(args.zone.as_deref().unwrap_or_default());
    // Formatting messages keeps this thread busy, so a second thread drives the connection.
    block_on_with(tokio::runtime::Builder::new_multi_thread().worker_threads(1), subscribe(args))
}

async fn subscribe(args: &SubArgs) -> anyhow::Result<()> {
    if !args.quiet {
        let hints = args.pattern.iter().filter_map(|pattern| hints::hint(pattern.as_bytes()));
        hints.for_each(|hint| say!("broky: note: {hint}"));
    }
    if let Some(name) = &args.group {
        return group::consume(args, name).await;
    }
    let options = options(args);
    let file = args.position.as_deref().map(PositionFile::open).transpose()?;
    let start = match (file.as_ref().and_then(PositionFile::start), &args.from) {
        (Some(token), _) if token.covers(&options) => Start::Resume(token),
        (Some(token), _) => return Err(narrower(args, &token)),
        (None, Begin::Live | Begin::Latest) => Start::Live,
        (None, Begin::Earliest | Begin::Since(_)) => Start::Earliest,
    };
    let is_resumed = matches!(start, Start::Resume(_));
    let is_latest = args.from == Begin::Latest && !is_resumed;
    let (recent, options) = match args.last {
        None => (None, options.start(start)),
        Some(count) => {
            let recent =
                open(args, async |client| Recent::read(opener(args, client, &options), count, &args.format).await);
            let (_, recent) = recent.await?;
            let start = recent.end.clone().map_or(Start::Live, Start::Resume);
            (Some(recent), options.start(start))
        }
    };
    // `--last N` has already read up to the newest committed message. With `--until-end`, print those N messages and
    // read no more.
    let is_over = args.until_end && recent.is_some();
    let opened = open(args, async |client| {
        let opener = opener(args, client, &options);
        let opener = if is_latest { opener.latest() } else { opener };
        let opener = if args.stale { opener.stale() } else { opener };
        if args.until_end { opener.until_now().await?.await } else { opener.await }
    });
    let (client, mut subscription) = opened.await?;
    // When the whole cluster restarts, it loses its messages and gets a new cluster id. With a position file, the
    // subscription then fails, so that the user notices the loss. Without a position file, it continues in the new
    // cluster.
    if file.is_none() {
        subscription.follow_new_clusters();
    }
    let mut session = Session::new(args, subscription, file, is_resumed)?;
    if let Some(recent) = recent {
        session.begin_with(recent, is_over);
    }
    let code = session.run(&client).await?;
    client.close().await;
    if code == 0 { Ok(()) } else { Err(fail(code, "interrupted")) }
}

/// The patterns of a member's group, for notices.
pub(crate) fn patterns_of(member: &GroupMember) -> Vec<OsString> {
    member.definition().patterns.iter().map(|pattern| OsStr::from_bytes(pattern).to_owned()).collect()
}

fn options(args: &SubArgs) -> SubscribeOptions {
    let on_slow = if args.no_skip { OnSlow::Disconnect } else { OnSlow::DropOldest };
    SubscribeOptions::new(bytes(&args.patterns())).key_partitions(bytes(&args.partition)).on_slow(on_slow)
}

fn opener(args: &SubArgs, client: &Client, options: &SubscribeOptions) -> Opener {
    let opener = client.subscription(options.clone());
    match &args.name {
        Some(name) => opener.name(name),
        None => opener,
    }
}

/// The error for a position file that does not cover all requested patterns and key_partitions. Resuming from such a
/// file could skip messages that the new subscription wants.
fn narrower(args: &SubArgs, token: &ResumeToken) -> anyhow::Error {
    let list = |texts: &[Bytes]| {
        let texts: Vec<_> = texts.iter().map(|text| format!("'{}'", String::from_utf8_lossy(text))).collect();
        texts.join(", ")
    };
    let partitions = match token.key_partitions() {
        [] => String::new(),
        partitions => format!(" with --partition {}", list(partitions)),
    };
    let (file, patterns) = (args.position.as_deref().unwrap_or(Path::new("")).display(), list(token.patterns()));
    let words = format!(
        "the position in {file} is that of a subscription to {patterns}{partitions}, which has passed messages that this one \
         asks for. Use another file, or delete {file} to start over with new messages"
    );
    fail(FAILED, words)
}

/// Connects and subscribes. Retries until a node accepts the subscription, at most for `--timeout`.
async fn open<T>(
    args: &SubArgs,
    subscribe: impl AsyncFn(&Client) -> Result<T, SubscribeError>,
) -> anyhow::Result<(Client, T)> {
    let reach = Reach { servers: &args.server, timeout: args.timeout, is_quiet: args.quiet };
    let opened = reach.open(async |client| subscribe(client).await.map_err(|error| refusal(args, error))).await?;
    if !args.quiet {
        check_zone(&opened.0).await;
    }
    Ok(opened)
}

fn refusal(args: &SubArgs, error: SubscribeError) -> Refusal {
    match error {
        SubscribeError::ForeignCluster(_) => Refusal::Final(failure(args, &error)),
        error => error.into(),
    }
}

/// Explains to the user why the subscription has ended.
fn failure(args: &SubArgs, error: &SubscribeError) -> anyhow::Error {
    match (args.position.as_deref().map(Path::display), error) {
        (Some(file), SubscribeError::ForeignCluster(_)) => {
            let words = format!(
                "the position in {file} belongs to another cluster: the broker was started anew and has lost its messages, \
                 or --server names another one. To start over with new messages, delete {file}"
            );
            fail(FAILED, words)
        }
        (_, error) => fail(FAILED, error),
    }
}
