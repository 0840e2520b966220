//! The options of a run: the cluster, the load, and the expected results.

use std::time::Duration;

use broky_shard::Budget;

use super::{Conditions, Scenario, Verdict};
use crate::check::{CheckOptions, Report};
use crate::history::{Expectations, Run};
use crate::launch::supervisor::{ClusterOptions, Host};

/// The options of a run. Each scenario changes some of the defaults.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The nodes and their settings.
    pub cluster: ClusterSetup,
    /// The producers and their messages.
    pub load: Load,
    /// The number of subscribers of each kind.
    pub subscribers: Subscribers,
    /// The members of the consumer group.
    pub group: GroupSetup,
    /// Time under load before the first fault. Default 5 s.
    pub warm: Duration,
    /// Events that may happen, such as the loss of all copies of a vbucket, and events that must happen, such as a
    /// leader change.
    pub expect: Expectations,
    /// Kinds of faults that the scenario must inject. The run is invalid unless each kind occurs at least once.
    pub faults: Vec<String>,
    /// Minimum number of acknowledged pushes during the faults. Default 1,000.
    pub min_acked_during_faults: u64,
    /// Time limits and other options of the history checker. The checker accepts interruptions of any length, unless
    /// `unavailable_max` is set.
    pub bounds: CheckOptions,
    /// For each vbucket, the harness takes the longest interruption of pushes. The 99th percentile of these times must
    /// not exceed this limit. Default: no limit.
    pub interruption_p99_max: Option<Duration>,
    /// The scenario's own time limits apply only when the machine has this many idle cores before the run. Default 0.
    pub idle_cores_min: u64,
    /// Applies the scenario's own rules to the checker's report, and adds the results to the verdict. An example is a
    /// time limit for interruptions after a kill. Default: no rules.
    pub judge: fn(&Report, &mut Verdict),
    /// Options from the command line, which do not depend on the scenario.
    pub conditions: Conditions,
    pub(super) scenario: &'static str,
}

/// The cluster that a run starts with.
#[derive(Clone, Debug)]
pub struct ClusterSetup {
    /// Number of nodes that form the cluster. Default 3. Each vbucket has three copies, and needs at least two of them
    /// in sync to accept pushes.
    pub nodes: usize,
    /// The zones of the first nodes. Further nodes have none.
    pub zones: &'static [&'static str],
    /// Whether nodes keep the raft log with the cluster metadata on disk. Messages are always in memory only. Default:
    /// no.
    pub is_durable: bool,
    /// Whether nodes and clients connect directly, without the proxy that injects network faults. Default: no. Set this
    /// in a scenario that measures interruptions of pushes and needs no network faults.
    pub is_direct: bool,
    /// Number of vbuckets. Default 64.
    pub vbuckets: u32,
    /// Each node's memory for messages, in MiB. A node gets more when its shards need more. The default holds all
    /// messages of the default load, so nodes evict no message.
    pub memory_mib: u64,
    /// Runs each node as the packages do: in a cgroup with this limit, without `--memory`, and with `--save-on-stop`. That
    /// needs root, and [`ClusterSetup::is_durable`]. Default: no.
    pub machine_bytes: Option<u64>,
}

/// The load that the producers of a run push.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Number of producers. Default 8.
    pub producers: u32,
    /// Messages per second, for all producers together. Default 5,000.
    pub rate_per_second: u32,
    /// Bytes of a payload. Default 1,024.
    pub payload_bytes: usize,
}

/// The subscribers of a run, by kind.
#[derive(Clone, Copy, Debug)]
pub struct Subscribers {
    /// Number of subscribers that read all keys. Their connections are spread over the nodes. Default 4.
    pub readers: usize,
    /// Number of subscribers that each read a quarter of the keys. Default 2.
    pub filtered: usize,
    /// Number of subscribers that read slower than the producers push. Default 0.
    pub slow: usize,
    /// Number of subscribers that each read a hundredth of the keys. All of them connect to the first node. Default 0.
    pub herd: usize,
}

/// The consumer group of a run. With 0 members, the run has no group.
#[derive(Clone, Copy, Debug)]
pub struct GroupSetup {
    /// Number of members of a consumer group. Default 0.
    pub members: usize,
    /// Whether the group reads only a hundredth of the keys. Default: it reads all keys.
    pub is_sparse: bool,
    /// The longest time that a member stays in the group. Then it leaves or dies, and another member joins. Default:
    /// members stay for the whole run.
    pub member_life_max: Option<Duration>,
}

impl Setup {
    /// The defaults with the scenario's changes.
    pub(super) fn new(scenario: &Scenario, conditions: &Conditions) -> Self {
        let mut setup = Self {
            cluster: ClusterSetup {
                nodes: 3,
                zones: &[],
                is_durable: false,
                is_direct: false,
                vbuckets: 64,
                memory_mib: roomy(conditions.faults_for),
                machine_bytes: None,
            },
            load: Load { producers: 8, rate_per_second: 5_000, payload_bytes: 1_024 },
            subscribers: Subscribers { readers: 4, filtered: 2, slow: 0, herd: 0 },
            group: GroupSetup { members: 0, is_sparse: false, member_life_max: None },
            warm: Duration::from_secs(5),
            expect: Expectations::default(),
            faults: Vec::new(),
            min_acked_during_faults: 1_000,
            bounds: if conditions.is_timed { CheckOptions::default() } else { patient() },
            interruption_p99_max: None,
            idle_cores_min: 0,
            judge: |_, _| (),
            conditions: conditions.clone(),
            scenario: scenario.name,
        };
        (scenario.setup)(&mut setup);
        setup.load.rate_per_second = setup.load.rate_per_second.min(conditions.rate_per_second_max.unwrap_or(u32::MAX));
        setup
    }

    /// Sets the kinds of faults that the scenario must inject.
    pub fn plan(&mut self, faults: &[&str]) {
        self.faults = faults.iter().map(ToString::to_string).collect();
    }

    /// Each node's memory for messages.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        (self.cluster.memory_mib << 20).max(u64::from(self.shards()) * Budget::SHARD_BYTES_MIN as u64)
    }

    /// The number of shards: the default of the largest node. So it does not depend on which node founds the cluster.
    fn shards(&self) -> u16 {
        self.conditions.workers.iter().max().map_or(1, |workers| workers.div_ceil(2).min(4))
    }

    pub(super) fn cluster_options(&self) -> ClusterOptions {
        ClusterOptions {
            host: self.conditions.host.clone(),
            directory: self.conditions.directory.join(self.scenario).join("nodes"),
            nodes: self.cluster.nodes,
            zones: self.cluster.zones,
            is_durable: self.cluster.is_durable,
            vbuckets: self.cluster.vbuckets,
            memory: format!("{}MiB", self.memory_bytes() >> 20),
            machine_bytes: self.cluster.machine_bytes,
            workers: self.conditions.workers.clone(),
            shards: self.shards(),
            proxy_seed: (!self.cluster.is_direct).then_some(self.conditions.seed),
        }
    }

    /// The text for the report that says how the nodes run.
    pub(super) fn host_words(&self) -> String {
        let host = match self.conditions.host {
            Host::Processes { .. } if self.cluster.is_direct => "processes",
            Host::Processes { .. } => "processes behind the proxy",
            Host::Containers { .. } => "containers of docker-compose.yml",
        };
        let workers: Vec<_> = self.conditions.workers.iter().map(u16::to_string).collect();
        format!("{host}, --workers {}", workers.join(","))
    }

    pub(super) fn head(&self) -> Run {
        Run {
            run: format!("{}-{}-{}", self.scenario, self.conditions.seed, std::process::id()),
            scenario: self.scenario.to_owned(),
            seed: self.conditions.seed,
            options: self.host_words(),
            vbuckets: self.cluster.vbuckets,
            replicas: Some(3),
            faults: self.faults.clone(),
            expect: self.expect,
            min_acked_during_faults: self.min_acked_during_faults,
        }
    }
}

/// Returns a value for `--memory`, in MiB, that is large enough to avoid evictions at the default load. It covers the fault
/// phase and 30 s of recovery.
///
/// This memory must also hold the messages that other nodes relay to the node for its subscribers.
fn roomy(faults_for: Duration) -> u64 {
    let mib_per_second = 6;
    512 + mib_per_second * faults_for.as_secs().saturating_add(30)
}

/// Time limits for a busy machine: the cluster must recover, but may take a minute.
fn patient() -> CheckOptions {
    let minute = Duration::from_secs(60);
    CheckOptions { leaders_within: minute, copies_within: minute, caught_up_within: minute, ..CheckOptions::default() }
}
