//! `broky fanout`: a daemon that distributes the records of a topic among the instances of a service. The instances
//! connect to the daemon with the TCP protocol of the original fanout tool.
//!
//! Each connected instance is a member of a consumer group of broky. So several daemons with one `--id` at one cluster
//! share the work. A daemon that dies loses nothing: the group delivers its unacknowledged records to other instances.
//!
//! - [`frames`]: the protocol as bytes.
//! - [`instance`]: the records that an instance holds, and its time limits. It has no I/O.
//! - [`connection`]: the task of one instance.
//! - [`group`]: the group, and the membership of an instance.
//!
//! With `--kafka`, the daemon also copies the topic from Kafka into broky ([`super::kafka`]).

mod connection;
mod frames;
mod group;
mod instance;
mod links;
mod profile;
mod slots;
mod weights;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use broky_client::{Client, GroupMember};
use broky_flags::fanout::FanoutArgs;
use broky_flags::kafka::Begin;
use broky_shell::connect::{Reach, connect};
use broky_shell::exit::{CONFIG, OrExit as _, USAGE, fail};
use broky_shell::open_files;
use broky_shell::runtime::block_on_with;
use broky_shell::say;
use broky_shell::signals::Signals;
use futures_util::future::OptionFuture;
use tokio::net::TcpListener;
use tokio::sync::watch;

use self::group::Group;
use self::instance::Limits;
use self::profile::Profile;
use self::slots::Slots;
use self::weights::Weights;
use super::kafka::{Kafka, Source};
use super::node::LocalNode;

/// How long the daemon tries to reach a broky node at startup.
const REACH_WITHIN: Duration = Duration::from_secs(30);
/// How often the daemon joins the group while no instance is connected, so that it reports losses and creates a lost group.
const TOUCH_EVERY: Duration = Duration::from_secs(3600);
/// Outages shorter than this are not reported, because another node usually takes over within this time.
const OUTAGE_MIN: Duration = Duration::from_secs(3);
/// The pause after `accept` has failed, for example because of too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The state that all connections share.
pub(crate) struct Fanout {
    group: Group,
    limits: Limits,
    weights: Weights,
    slots: Slots,
    verbosity: u8,
    /// Whether the daemon has reported the current outage of broky on stderr.
    is_outage_reported: AtomicBool,
    /// Whether the copy from Kafka has its start position. `None` without Kafka.
    source_ready: Option<watch::Receiver<bool>>,
}

impl Fanout {
    fn new(args: &FanoutArgs, group: Group, source: Option<&Source>) -> Self {
        Self {
            group,
            limits: limits(args),
            weights: Weights(args.weight.clone()),
            slots: Slots::default(),
            verbosity: args.verbose,
            is_outage_reported: AtomicBool::new(false),
            source_ready: source.map(Source::ready),
        }
    }

    /// Waits until every record that is sent from now on reaches an instance.
    async fn until_ready(&self) {
        if let Some(mut ready) = self.source_ready.clone()
            && ready.wait_for(|is_ready| *is_ready).await.is_err()
        {
            // The source has ended, and so will the daemon.
            std::future::pending().await
        }
    }

    /// Writes a line to stderr, if the user gave `-v` at least `level` times.
    fn report(&self, level: u8, words: impl FnOnce() -> String) {
        if self.verbosity >= level {
            say!("fanout: {}", words());
        }
    }

    /// Prints a line to stderr when `member` has been unable to reach broky for [`OUTAGE_MIN`]. Prints another line
    /// when broky answers again.
    fn report_outage(&self, member: &GroupMember) {
        let outage = member.outage().filter(|outage| outage.since.elapsed() >= OUTAGE_MIN);
        let was_reported = self.is_outage_reported.swap(outage.is_some(), Ordering::Relaxed);
        match outage {
            Some(outage) if !was_reported => {
                let error = outage.error.map_or_else(|| "no node answers".to_owned(), |error| error.to_string());
                say!("fanout: broky does not answer: {error}; retrying");
            }
            None if was_reported => say!("fanout: broky answers again"),
            Some(_) | None => {}
        }
    }
}

pub(crate) fn run(args: &FanoutArgs) -> anyhow::Result<()> {
    let _profile = args.cpuprofile.as_deref().map(Profile::start).transpose()?;
    open_files::raise_limit();
    block_on_with(&mut tokio::runtime::Builder::new_multi_thread(), serve_until_signal(args))
}

async fn serve_until_signal(args: &FanoutArgs) -> anyhow::Result<()> {
    let kafka = find_kafka(args)?;
    let mut signals = Signals::of_command()?;
    let listener = TcpListener::bind(args.listen).await;
    let listener = listener.with_context(|| format!("cannot listen on {}", args.listen)).or_exit(CONFIG)?;
    let node = if args.server.is_empty() { Some(LocalNode::start()?) } else { None };
    if node.is_some() {
        let effect = if kafka.is_some() { "each of them delivers every record" } else { "each has its own records" };
        say!(
            "fanout: without --server, this daemon forms no cluster with others of --id {}: {effect}. To share the \
             records, run `broky serve`, and give its address to all daemons as --server",
            args.id
        );
    }
    let servers = node.as_ref().map_or_else(|| args.server.clone(), |node| vec![node.address.clone()]);
    let (client, group) = tokio::select! {
        joined = join(args, &servers) => joined?,
        ending = signals.next() => return ending.outcome(),
    };
    let from = kafka.as_ref().map_or_else(String::new, |kafka| format!(" of Kafka at {}", kafka.addresses.join(",")));
    let (topic, address, servers) = (&args.topic, listener.local_addr()?, servers.join(","));
    let mut source = kafka.map(|kafka| Source::new(client.clone(), kafka, "kafka", topic, Begin::Newest));
    let fanout = Arc::new(Fanout::new(args, group, source.as_ref()));
    let announce = async {
        fanout.until_ready().await;
        say!("fanout: ready: topic {topic}{from}, instances connect to {address}, broky is at {servers}");
        keep_group(&fanout).await
    };
    let ending = tokio::select! {
        ending = signals.next() => ending,
        Some(Err(error)) = OptionFuture::from(source.as_mut().map(Source::copy)) => return Err(error),
        never = accept(&fanout, listener) => match never {},
        never = announce => match never {},
    };
    OptionFuture::from(source.as_ref().map(Source::finish)).await;
    // Closing the client removes this daemon's service instances from the consumer group. The group then at once
    // redelivers the unacknowledged records to the instances of other daemons.
    client.close().await;
    ending.outcome()
}

/// The Kafka cluster that the flags or the variables of linked containers name.
fn find_kafka(args: &FanoutArgs) -> anyhow::Result<Option<Kafka>> {
    let addresses = if args.kafka.is_empty() { links::brokers(std::env::vars_os())? } else { args.kafka.clone() };
    if addresses.is_empty() && args.access.is_given() {
        return Err(fail(USAGE, "--kafka-tls-ca and --kafka-sasl need --kafka"));
    }
    (!addresses.is_empty()).then(|| Kafka::new(&addresses, &args.access)).transpose()
}

fn limits(args: &FanoutArgs) -> Limits {
    Limits { ack: args.ack_timeout, in_flight: args.in_flight.into() }
}

/// Connects to broky, and creates the group if it does not exist.
async fn join(args: &FanoutArgs, servers: &[String]) -> anyhow::Result<(Client, Group)> {
    let reach = Reach { servers, timeout: REACH_WITHIN, is_quiet: false };
    let joined = reach.retry(async || {
        let client = connect(servers).await?;
        let group = Group::new(client.clone(), &args.id, &args.topic, limits(args));
        group.touch().await?;
        Ok((client, group))
    });
    joined.await
}

async fn accept(fanout: &Arc<Fanout>, listener: TcpListener) -> Infallible {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let fanout = Arc::clone(fanout);
                tokio::spawn(async move { connection::serve(&fanout, stream).await });
            }
            Err(error) => {
                say!("fanout: cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Joins the group regularly while no instance is connected, because the group may be gone, or may have lost records.
async fn keep_group(fanout: &Fanout) -> Infallible {
    loop {
        tokio::time::sleep(TOUCH_EVERY).await;
        if fanout.slots.is_empty()
            && let Err(error) = fanout.group.touch().await
        {
            say!("fanout: group {}: {error}", fanout.group.name);
        }
    }
}
