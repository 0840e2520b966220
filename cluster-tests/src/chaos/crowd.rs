//! The clients of a run: producers, subscribers during the run, and readers of the whole log at the end of the run.

use std::time::{Duration, Instant};

use futures_util::future::join_all;

use super::members::Members;
use super::setup::Setup;
use super::subscriber::{Profile, Subscriber};
use super::workload::{KEYS, Workload};
use crate::error::HarnessError;
use crate::history::{CloseReason, ReaderRole};
use crate::journal::{Folder, Journal};
use crate::launch::supervisor::Supervisor;
use crate::secure::{builder, connect};

/// The harness waits until a reader has all messages. When the reader gets no new message for this time, the harness
/// stops waiting, even if messages are missing.
const PATIENCE: Duration = Duration::from_secs(15);
/// When no subscriber receives a message for this time, the harness assumes that all have caught up. This matters for
/// subscribers that read only some keys, because their reported position may never reach the end of the log.
const QUIET: Duration = Duration::from_secs(3);
/// Number of subscribers that share one client, in scenarios that add many subscribers with
/// [`super::Subscribers::herd`].
const HERD_PER_CLIENT: usize = 50;
/// Pause of a slow subscriber after each delivery.
const SLOW_REST: Duration = Duration::from_millis(500);

/// The producers, subscribers and group members of a run.
#[derive(Debug)]
pub(super) struct Crowd {
    pub(super) workload: Workload,
    pub(super) members: Members,
    subscribers: Vec<Subscriber>,
    folder: Folder,
    pushed: Journal,
}

impl Crowd {
    /// Connects all clients. The producers do not push before `Workload::go` is called.
    pub(super) async fn gather(
        setup: &Setup,
        cluster: &Supervisor,
        folder: Folder,
        cluster_id: String,
    ) -> Result<Self, HarnessError> {
        let pushed = folder.journal("producers")?;
        let members = Members::start(setup, &cluster.addresses(), &folder, &cluster_id)?;
        let workload = Workload::start(setup, &cluster.addresses(), &pushed, cluster_id).await?;
        let mut crowd = Self { workload, members, subscribers: Vec::new(), folder, pushed };
        let kinds = [
            ("reader", setup.subscribers.readers, ReaderRole::Plain, Duration::ZERO),
            ("filtered", setup.subscribers.filtered, ReaderRole::Plain, Duration::ZERO),
            ("slow", setup.subscribers.slow, ReaderRole::Slow, SLOW_REST),
        ];
        for (kind, count, role, rest) in kinds {
            for number in 0..count {
                let patterns =
                    if kind == "filtered" { vec![format!("k{}.*", number % KEYS)] } else { vec!["*".to_owned()] };
                let name = format!("{kind}-{number}");
                let profile = Profile { name, patterns, is_earliest: number % 2 == 0, role, rest };
                crowd.subscribe(cluster, number, profile).await?;
            }
        }
        crowd.gather_herd(cluster, setup.subscribers.herd).await?;
        Ok(crowd)
    }

    /// Adds `count` subscribers. Each subscriber reads a hundredth of the keys, and all of them connect to the first
    /// node.
    async fn gather_herd(&mut self, cluster: &Supervisor, count: usize) -> Result<(), HarnessError> {
        let addresses = cluster.addresses();
        for first in (0..count).step_by(HERD_PER_CLIENT) {
            let journal = self.folder.journal(&format!("herd-{first}"))?;
            let client = builder().address(addresses.first().cloned().unwrap_or_default());
            let client = client.connect().await?;
            for number in first..count.min(first + HERD_PER_CLIENT) {
                let (name, patterns) = (format!("herd-{number}"), vec![format!("*{:02}", number % 100)]);
                let (role, rest) = (ReaderRole::Plain, Duration::ZERO);
                let profile = Profile { name, patterns, is_earliest: false, role, rest };
                self.subscribers.push(Subscriber::open(profile, client.clone(), journal.clone()).await?);
            }
        }
        Ok(())
    }

    /// Adds a subscriber that connects to the node `first` and knows the addresses of all nodes.
    async fn subscribe(&mut self, cluster: &Supervisor, first: usize, profile: Profile) -> Result<(), HarnessError> {
        let mut addresses = cluster.addresses();
        let first = first % addresses.len().max(1);
        addresses.rotate_left(first);
        let journal = self.folder.journal(&profile.name)?;
        let client = connect(addresses).await?;
        self.subscribers.push(Subscriber::open(profile, client, journal).await?);
        Ok(())
    }

    /// Reads the whole log at each running node, one node after the other. The checker compares these logs.
    pub(super) async fn read_everything(&self, cluster: &Supervisor) -> Result<(), HarnessError> {
        let ends = self.workload.ends();
        for (_, node) in cluster.running() {
            let name = format!("final-{}", node.name);
            let profile = Profile {
                name: name.clone(),
                patterns: vec!["*".to_owned()],
                is_earliest: true,
                role: ReaderRole::Final,
                rest: Duration::ZERO,
            };
            let client = connect(vec![node.client_address().to_string()]).await?;
            let reader = Subscriber::open(profile, client, self.folder.journal(&name)?).await?;
            reader.until(&ends, PATIENCE).await;
            reader.close(CloseReason::Done).await;
        }
        Ok(())
    }

    /// Waits until the subscribers have caught up with the log, then closes them. Closes slow subscribers without this
    /// wait.
    pub(super) async fn disperse(&mut self) {
        let ends = self.workload.ends();
        let is_reading = |role| role == ReaderRole::Plain;
        for subscriber in self.subscribers.iter().filter(|it| is_reading(it.profile().role)) {
            if subscriber.profile().patterns == ["*"] {
                subscriber.until(&ends, PATIENCE).await;
            }
        }
        // A subscriber that reads only some keys reports its position only when it gets a message. So the harness
        // cannot tell whether it has reached the end of the log. Instead, wait until no more messages arrive.
        let (mut known, mut since) = (self.messages(), Instant::now());
        while since.elapsed() < QUIET {
            tokio::time::sleep(Duration::from_millis(50)).await;
            let messages = self.messages();
            if messages != known {
                (known, since) = (messages, Instant::now());
            }
        }
        let close = |subscriber: Subscriber| {
            let is_done = is_reading(subscriber.profile().role);
            subscriber.close(if is_done { CloseReason::Done } else { CloseReason::Stopped })
        };
        join_all(self.subscribers.drain(..).map(close)).await;
        self.pushed.flush();
    }

    /// Total number of messages that the subscribers have received. Slow subscribers do not count.
    fn messages(&self) -> u64 {
        let reading = self.subscribers.iter().filter(|it| it.profile().role == ReaderRole::Plain);
        reading.map(Subscriber::messages).sum()
    }

    pub(super) fn folder(&self) -> &Folder {
        &self.folder
    }
}
