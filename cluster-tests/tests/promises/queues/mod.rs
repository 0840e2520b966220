//! Groups as job queues, through the Rust client. This file has the nodes and the workers that the tests share.

mod calls;
mod cuts;
mod full;
mod kept;
mod names;
mod rate;
mod rights;
mod schedules;
mod work;

use std::future::IntoFuture as _;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use broky_client::{Client, GroupError, GroupMember, Jobs, Message, Task, Work};
use broky_cluster_tests::http::get;
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::outcomes::assert_all_ok;
use broky_cluster_tests::wait::{DEADLINE, in_time, until};
use broky_node::NodeConfig;
use broky_proto::system::group_partition;
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

const QUEUE: &str = "mail";
const HOUR: Duration = Duration::from_secs(3_600);
/// The workers of each node.
const WORKERS: u16 = 3;

/// The number of a group's jobs in each state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Counts {
    waiting: u64,
    scheduled: u64,
    running: u64,
    dead: u64,
}

const EMPTY: Counts = Counts { waiting: 0, scheduled: 0, running: 0, dead: 0 };

/// Three nodes, with their names.
struct Cluster(Vec<(&'static str, TestNode)>);

/// A running [`Work`].
struct Worker {
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), GroupError>>,
}

/// The calls of handlers, in their order.
#[derive(Clone, Default)]
struct Runs(Arc<Mutex<Vec<Run>>>);

#[derive(Clone, Debug)]
struct Run {
    payload: String,
    attempt: u32,
    begun: Instant,
}

impl Cluster {
    async fn start(change: fn(&mut NodeConfig)) -> Self {
        let names = ["a", "b", "c"];
        let nodes = TestNode::start_cluster(&names, WORKERS, change).await;
        for node in &nodes {
            let status = async || get(node.admin(), "/status").await.json()["cluster"]["under_replicated"].take();
            until("all copies are in sync", status, |missing| *missing == 0).await;
        }
        Self(names.into_iter().zip(nodes).collect())
    }

    async fn client(&self) -> Client {
        let addresses = self.0.iter().map(|(_, node)| node.address().to_string());
        Client::builder().addresses(addresses).connect_timeout(DEADLINE).connect().await.unwrap()
    }

    /// The index of the node that coordinates [`QUEUE`].
    async fn coordinator(&self) -> usize {
        let topology = self.client().await.topology().await.unwrap();
        let (leader, _) = topology.leader(topology.vbucket_of(group_partition(QUEUE).as_bytes(), b"")).unwrap();
        self.0.iter().position(|(name, _)| *name == leader.name).unwrap()
    }

    /// Stops a node. The later nodes then have lower indexes.
    async fn stop(&mut self, at: usize) {
        self.0.remove(at).1.stop().await;
    }
}

impl Worker {
    fn spawn(work: Work) -> Self {
        let (stop, stopped) = oneshot::channel();
        let work = work.until(async { stopped.await.unwrap_or_default() });
        Self { stop, task: tokio::spawn(work.into_future()) }
    }

    /// A worker whose jobs succeed at once.
    fn noting(client: &Client, runs: &Runs) -> Self {
        let runs = runs.clone();
        Self::spawn(client.work(QUEUE, 1, move |job| {
            runs.note(&job);
            async { Ok(()) }
        }))
    }

    async fn stop(self) {
        drop(self.stop);
        in_time("the worker ends", self.task).await.unwrap().unwrap();
    }
}

impl Runs {
    fn note(&self, job: &Task) {
        self.0.lock().unwrap().push(Run {
            payload: text(job.payload()),
            attempt: job.attempt(),
            begun: Instant::now(),
        });
    }

    fn all(&self) -> Vec<Run> {
        self.0.lock().unwrap().clone()
    }

    /// The payloads of all runs, sorted.
    fn payloads(&self) -> Vec<String> {
        let mut payloads: Vec<_> = self.all().into_iter().map(|run| run.payload).collect();
        payloads.sort();
        payloads
    }

    async fn until_count(&self, count: usize) {
        until("the jobs begin", async || self.all().len(), |begun| *begun >= count).await;
    }
}

/// A lone node that has [`QUEUE`], and a client.
async fn queue() -> (TestNode, Client) {
    let node = TestNode::start(WORKERS);
    let client = node.client().await;
    client.create_queue(QUEUE).await.unwrap();
    (node, client)
}

async fn join(client: &Client, credit: u64) -> GroupMember {
    client.group(QUEUE, Vec::<&str>::new()).credit(credit).await.unwrap()
}

/// Enqueues one job for each number, in one go.
async fn enqueue_numbers(client: &Client, numbers: std::ops::Range<u32>) {
    let sent: Vec<_> = numbers.map(|number| client.enqueue(QUEUE, number.to_string()).into_future()).collect();
    for job in sent {
        job.await.unwrap();
    }
}

async fn push(client: &Client, messages: impl IntoIterator<Item = Message>) {
    for batch in Vec::from_iter(messages).chunks(64) {
        assert_all_ok(&client.push(batch).await.unwrap());
    }
}

async fn counts(jobs: &Jobs) -> Counts {
    let all = jobs.counts().await.unwrap();
    Counts { waiting: all.waiting, scheduled: all.scheduled, running: all.running, dead: all.dead }
}

async fn until_counts(client: &Client, expected: Counts) {
    until(&format!("{expected:?}"), async || counts(&client.jobs(QUEUE)).await, |seen| *seen == expected).await;
}

async fn until_members(client: &Client, count: u32) {
    let members = async || client.jobs(QUEUE).counts().await.map(|counts| counts.members);
    until("the members have joined", members, |members| *members == Ok(count)).await.unwrap();
}

/// The report of a group at the admin port, or null.
async fn report(node: &TestNode, group: &str) -> Value {
    let all = get(node.admin(), "/groups").await.json();
    all["groups"].as_array().unwrap().iter().find(|it| it["name"] == group).cloned().unwrap_or_default()
}

async fn until_problem(node: &TestNode, group: &str, words: &str) {
    until(words, async || report(node, group).await["problems"].to_string(), |shown| shown.contains(words)).await;
}

fn text(payload: &[u8]) -> String {
    String::from_utf8(payload.to_vec()).unwrap()
}
