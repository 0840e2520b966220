//! `broky demo`: pushes real lines through a cluster, kills a node midway, and checks every delivery.
//!
//! The demo starts three nodes as separate processes, which form a cluster. A producer pushes lines, and subscribers
//! with different patterns read them over real connections. Midway, the demo kills the node that has received the most
//! pushes, with `kill -9`. Later it starts the node again. The node has lost its messages, and copies them from the
//! other nodes while the pushes continue.
//!
//! The demo computes the expected messages of each subscriber from the input, not from the broker. A subscriber must
//! get every acked message once, in order per key_partition, with the pushed bytes. The ledger of `broky verify` judges that.
//!
//! The demo also measures the *interruption*: the longest time between two acks at the producer. The measurement covers
//! only the key_partitions that the killed node led, and ends when that node is restarted.

#![deny(missing_docs)]

mod acks;
mod input;
mod pusher;
mod readers;
mod report;

use std::sync::Arc;
use std::time::Duration;

use broky_client::Client;
use broky_flags::demo as args;
use broky_node::json::Status;
use broky_shell::exit::{FAILED, INTERRUPTED, fail, is_broken_pipe};
use broky_shell::runtime::block_on;
use broky_shell::signals::Signals;
use broky_shell::units::show_count;
use tokio::task::JoinHandle;

use self::args::DemoArgs;
use self::input::Input;
use self::pusher::Pusher;
use self::readers::Readers;
use self::report::Report;
use crate::local::{MEMORY_MIB, Nodes, Setup, default_workers, watch};
use crate::verify::timeline::{Timeline, show_time};

/// A subscription pattern, and a predicate that is true for the keys that the subscriber must receive.
type Subscriber = (&'static str, fn(&[u8]) -> bool);

/// The demo's subscribers. Their predicates are independent of the broker's code, so they reveal pattern matching bugs.
const SUBSCRIBERS: [Subscriber; 4] = [
    ("*", |_| true),
    ("line.short", |key| key == b"line.short"),
    ("line.l*", |key| key.starts_with(b"line.l")),
    ("*.???", |key| key.len() >= 4 && key.get(key.len() - 4) == Some(&b'.')),
];
/// The compiler does not tell its level of optimization. But only the unoptimized profiles have debug assertions.
const IS_OPTIMIZED: bool = !cfg!(debug_assertions);
/// The percentages of pushed lines at which the demo chooses a node, kills it, and restarts it.
const CHOICE_PERCENT: u64 = 35;
const DEATH_PERCENT: u64 = 40;
const RETURN_PERCENT: u64 = 60;
/// How long the restarted node may take to copy all messages.
const FULL_WITHIN: Duration = Duration::from_secs(30);

/// Runs the demo, and prints its report.
///
/// # Errors
/// When a node cannot start, or when a message is lost, repeated or reordered.
pub(crate) fn run(args: &DemoArgs) -> anyhow::Result<()> {
    let input = Arc::new(Input::open(args)?);
    block_on(async {
        // Install the signal handlers before the first node starts, so that an interrupted demo stops all its nodes
        // before it exits.
        let mut signals = Signals::of_command()?;
        let timeline = &Timeline::new();
        tokio::select! {
            outcome = demo(&input, args.workers.unwrap_or_else(default_workers), timeline) => outcome,
            _ = signals.next() => Err(interrupted(timeline)),
        }
    })
}

fn interrupted(timeline: &Timeline) -> anyhow::Error {
    timeline.say("interrupted: the nodes are stopped");
    fail(INTERRUPTED, "interrupted")
}

async fn demo(input: &Arc<Input>, workers: u16, timeline: &Timeline) -> anyhow::Result<()> {
    timeline.say(format_args!(
        "starting three nodes on this machine, with {MEMORY_MIB} MiB for messages and {workers} worker(s) each"
    ));
    let mut nodes = Nodes::start(&Setup { nodes: 3, workers, has_proxy: false, mark: None, judge: None }).await?;
    let outcome = async { Demo::start(input, timeline, &nodes).await?.run(&mut nodes).await }.await;
    if outcome.as_ref().is_err_and(|error| !is_broken_pipe(error)) {
        timeline.say(nodes.keep_logs());
    }
    outcome
}

struct Demo {
    input: Arc<Input>,
    timeline: Timeline,
    client: Client,
    pusher: Pusher,
    readers: Readers,
}

/// The node that the demo kills.
struct Victim {
    at: usize,
    name: String,
    status: Status,
    /// For each key_partition, whether the victim leads the vbucket of that key_partition.
    leads: Vec<bool>,
    /// The admin address of a node that is not killed.
    survivor: String,
}

impl Demo {
    async fn start(input: &Arc<Input>, timeline: &Timeline, nodes: &Nodes) -> anyhow::Result<Self> {
        let addresses: Vec<_> = nodes.iter().map(|node| node.client.to_string()).collect();
        for node in nodes.iter().take(1) {
            let cluster = watch::fetch(&node.admin).await?.cluster;
            timeline.say(format_args!(
                "they are a cluster: {} vbuckets, {} copies of each, {} of which must hold a message",
                cluster.vbuckets, cluster.replicas, cluster.min_isr
            ));
        }
        let readers = Readers::start(&addresses, input).await?;
        let client = Client::connect(addresses).await?;
        let pusher = Pusher::start(&client, input)?;
        Ok(Self { input: input.clone(), timeline: timeline.clone(), client, pusher, readers })
    }

    async fn run(mut self, nodes: &mut Nodes) -> anyhow::Result<()> {
        let (total, timeline) = (self.input.total, self.timeline.clone());
        let at = |percent: u64| total / 100 * percent + total % 100 * percent / 100;
        timeline.say(format_args!(
            "{} subscribers listen; pushing {} lines from {}",
            SUBSCRIBERS.len(),
            show_count(total),
            self.input.name
        ));
        self.pusher.push(0..at(CHOICE_PERCENT), &mut self.readers).await?;
        // Continue to push while the demo chooses the node to kill. So some pushes are unanswered when that node is
        // killed.
        let admins = nodes.iter().map(|node| node.admin.clone()).collect();
        let choosing = tokio::spawn(choose(admins, self.client.clone(), self.input.clone()));
        let mut percent = CHOICE_PERCENT;
        while percent < DEATH_PERCENT || percent < RETURN_PERCENT - 1 && !choosing.is_finished() {
            self.pusher.push(at(percent)..at(percent + 1), &mut self.readers).await?;
            percent += 1;
        }
        let victim = choosing.await??;
        self.kill(&victim, nodes);
        self.pusher.push(at(percent)..at(RETURN_PERCENT), &mut self.readers).await?;
        // Wait for all outcomes before reading how long the kill interrupted the acks. A pause is recorded only when an
        // ack ends it. With a short input, all these pushes can be sent before a new leader acks the first one.
        self.pusher.settle(..at(RETURN_PERCENT)).await;
        let interruption = self.pusher.watch(victim.leads.clone());
        timeline.say(format_args!(
            "others lead in its place: pushes to its keys have waited for {}",
            show_time(interruption.all)
        ));
        nodes.start_one(victim.at)?;
        timeline.say(format_args!("{} is started again, with nothing", victim.name));
        let returning = self.wait_for(&victim);
        self.pusher.push(at(RETURN_PERCENT)..total, &mut self.readers).await?;
        let pushed = self.pusher.finish().await?;
        timeline.say(format_args!("everything is pushed: {} of {} lines acked", pushed.acked, pushed.pushed));
        let returned = returning.await??;
        self.readers.until_done().await?;
        let counts = self.readers.stop(&self.input, &pushed.unacked).await?;
        self.client.close().await;
        let report = Report { victim: victim.name, pushed, counts, interruption, returned };
        let printed = report.print();
        if report.is_good() { printed } else { Err(fail(FAILED, "the demo did not go as promised")) }
    }

    fn kill(&self, victim: &Victim, nodes: &mut Nodes) {
        let Victim { name, status, .. } = victim;
        let pid = nodes.pid(victim.at);
        let partitions = victim.leads.iter().filter(|is_led| **is_led).count();
        let leads_raft = status.cluster.raft.leader.as_ref() == Some(name);
        self.timeline.say(format_args!(
            "{name} is the busiest: it leads {partitions} of {} key_partitions{}, and serves {} of {} subscribers",
            victim.leads.len(),
            if leads_raft { " and the control plane" } else { "" },
            status.subscriptions,
            SUBSCRIBERS.len()
        ));
        self.timeline.say(format_args!("kill -9 {pid}, which is {name}; pushing goes on"));
        self.pusher.watch(victim.leads.clone());
        nodes.kill(victim.at);
    }

    /// Waits in the background until the restarted node has all its copies.
    fn wait_for(&self, victim: &Victim) -> JoinHandle<anyhow::Result<Duration>> {
        let before = victim.status.cluster.nodes.iter().find(|node| node.name == victim.name);
        let before = before.map_or(0, |node| node.incarnation);
        let (name, survivor, timeline) = (victim.name.clone(), victim.survivor.clone(), self.timeline.clone());
        tokio::spawn(async move {
            let time = watch::until_full_isr(&survivor, &name, before, FULL_WITHIN).await?;
            timeline.say(format_args!(
                "{name} has caught up after {}: every vbucket has all its copies in sync",
                show_time(time)
            ));
            Ok(time)
        })
    }
}

/// Returns the node that has received the most pushes, among the nodes with these admin addresses.
async fn choose(admins: Vec<String>, client: Client, input: Arc<Input>) -> anyhow::Result<Victim> {
    let mut statuses = Vec::new();
    for admin in &admins {
        statuses.push(watch::fetch(admin).await?);
    }
    let busiest = statuses.into_iter().enumerate().max_by_key(|(_, s)| (s.pushed_messages, s.vbuckets_led));
    let (at, status) = busiest.ok_or_else(|| fail(FAILED, "there are no nodes"))?;
    let survivor = admins.into_iter().enumerate().find(|(other, _)| *other != at);
    let map = client.topology().await?;
    let is_led = |name: &[u8]| map.leader(map.vbucket_of(name, b"")).is_some_and(|(node, _)| node.name == status.name);
    Ok(Victim {
        at,
        name: status.name.clone(),
        leads: input.partitions.iter().map(String::as_bytes).map(is_led).collect(),
        survivor: survivor.map(|(_, admin)| admin).unwrap_or_default(),
        status,
    })
}
