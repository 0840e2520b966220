//! The machines and processes of a run, and the passing of time.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use broky_control::{Control, ControlConfig, ControlError};
use broky_proto::id::{ClusterId, VBucketCount};
use broky_ring::level::Level;
use broky_ring::member::{Addresses, Zone};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::Report;
use crate::journal::{self, Line};
use crate::network::{Cut, Machine, Network};
use crate::process::Process;
use crate::rules::{Ledger, Outcome, Rule, Violation};
use crate::saved::Saved;
use crate::shape::{Joins, Shape};

/// Time passes in steps between these lengths: short ones while packets are under way.
const STEP_MIN: Duration = Duration::from_millis(2);
const STEP_MAX: Duration = Duration::from_millis(16);
/// The interval of the load, and of most checks.
const TICK: Duration = Duration::from_millis(48);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Deployment {
    Production,
    /// Another cluster with the same node names.
    Staging,
}

/// A node as an operator has installed it on a machine. Its processes come and go.
pub(crate) struct Seat {
    pub(crate) deployment: Deployment,
    pub(crate) config: ControlConfig,
    pub(crate) machine: Machine,
    pub(crate) process: Option<Process>,
    pub(crate) saved: Option<Saved>,
    /// The cluster of the latest process, while the directory remembers it.
    stored_cluster: Option<ClusterId>,
    /// Set when no process starts here any more.
    pub(crate) is_retired: bool,
}

pub(crate) struct World {
    pub(crate) shape: Shape,
    pub(crate) rng: SmallRng,
    pub(crate) network: Network,
    pub(crate) seats: Vec<Seat>,
    pub(crate) ledger: Ledger,
    /// Whether the replication links carry small frames under a rule.
    pub(crate) has_busy_links: bool,
    /// Whether the proposals under a rule are as large as with the default number of vbuckets.
    pub(crate) has_large_proposals: bool,
    /// When a process that kept stalling has stalled last.
    pub(crate) stalled_at: Option<Duration>,
    /// The log lines of the latest step.
    pub(crate) lines: Vec<Line>,
    machines: u16,
    /// The changes of DNS that are not visible yet.
    names: Vec<(Duration, String, Machine)>,
    next_tick: Duration,
    folder: PathBuf,
    situations: BTreeMap<String, u64>,
    digest: crc32fast::Hasher,
    is_verbose: bool,
}

impl Seat {
    /// The cluster that the process or the directory belongs to.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        let map = self.process.as_ref().map(Process::map);
        map.filter(|map| map.vbucket_count().is_some()).map(|map| map.cluster()).or(self.stored_cluster)
    }
}

impl World {
    pub(crate) fn new(seed: u64, shape: Shape, is_verbose: bool) -> Self {
        static RUNS: AtomicU64 = AtomicU64::new(0);
        journal::begin();
        let memory = Path::new("/dev/shm");
        let parent = if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() };
        let run = RUNS.fetch_add(1, Ordering::Relaxed);
        let mut world = Self {
            rng: SmallRng::seed_from_u64(!seed),
            network: Network::new(seed, shape.delay_max),
            shape,
            seats: Vec::new(),
            ledger: Ledger::default(),
            has_busy_links: false,
            has_large_proposals: false,
            stalled_at: None,
            lines: Vec::new(),
            machines: 0,
            names: Vec::new(),
            next_tick: Duration::ZERO,
            folder: parent.join(format!("broky-control-sim-{}-{run}", std::process::id())),
            situations: BTreeMap::new(),
            digest: crc32fast::Hasher::new(),
            is_verbose,
        };
        world.say(&format!("{:?}", world.shape));
        let machines: Vec<Machine> = (0..world.shape.nodes).map(|_| world.new_machine()).collect();
        world.install_all(Deployment::Production, &machines);
        world
    }

    pub(crate) fn now(&self) -> Duration {
        self.network.now()
    }

    pub(crate) fn new_machine(&mut self) -> Machine {
        self.machines += 1;
        Machine(self.machines)
    }

    /// Installs one node on each machine. Returns their seats.
    pub(crate) fn install_all(&mut self, deployment: Deployment, machines: &[Machine]) -> Vec<usize> {
        let install = |(number, machine): (usize, &Machine)| self.install(deployment, format!("n{number}"), *machine);
        let seats: Vec<usize> = machines.iter().enumerate().map(install).collect();
        self.update_joins(deployment);
        seats
    }

    /// Installs a node with an empty directory and without `--join`. Returns its seat.
    pub(crate) fn install(&mut self, deployment: Deployment, name: String, machine: Machine) -> usize {
        let at = self.seats.len();
        let peer = if self.shape.has_pods { format!("{name}.pods:7401") } else { machine.address().to_string() };
        let config = ControlConfig {
            name,
            cluster_name: if self.shape.has_names { format!("{deployment:?}") } else { String::new() },
            level: Level::CURRENT,
            oldest_level: Level::OLDEST,
            addresses: Addresses { peer, ..Addresses::default() },
            zone: Zone::default(),
            join: Vec::new(),
            expect: Some(u16::try_from(self.shape.expect).unwrap()),
            awaits_call: true,
            copies: self.shape.copies,
            vbuckets: VBucketCount::new(self.shape.vbuckets).unwrap(),
            message_bytes_max: 1 << 20,
            shards: NonZeroU16::MIN,
            data_dir: self.shape.has_folders.then(|| self.folder.join(at.to_string())),
            predecessors: Vec::new(),
            saved_generation: None,
            ancestor: None,
            dead_after: self.shape.dead_after,
            tls: None,
            is_private: false,
            audit: None,
        };
        self.seats.push(Seat {
            deployment,
            config,
            machine,
            process: None,
            saved: None,
            stored_cluster: None,
            is_retired: false,
        });
        at
    }

    /// Gives all nodes of a deployment the present addresses, for their next start.
    pub(crate) fn update_joins(&mut self, deployment: Deployment) {
        let installed = self.seats.iter().filter(|seat| seat.deployment == deployment && !seat.is_retired);
        let count = if self.shape.joins == Joins::Hub { 1 } else { usize::MAX };
        let join: Vec<String> = installed.map(|seat| seat.config.addresses.peer.clone()).take(count).collect();
        for seat in self.seats.iter_mut().filter(|seat| seat.deployment == deployment) {
            seat.config.join.clone_from(&join);
        }
    }

    /// The seats of production on which a process may run.
    pub(crate) fn production(&self) -> Vec<usize> {
        let is_in_use =
            |at: &usize| self.seats[*at].deployment == Deployment::Production && !self.seats[*at].is_retired;
        (0..self.seats.len()).filter(is_in_use).collect()
    }

    /// Whether the deployment has ever had another node of this seat's name.
    pub(crate) fn has_namesake(&self, at: usize) -> bool {
        let Seat { deployment, config, .. } = &self.seats[at];
        self.seats.iter().filter(|seat| seat.deployment == *deployment && seat.config.name == config.name).count() > 1
    }

    pub(crate) fn process(&self, at: usize) -> Option<&Process> {
        self.seats[at].process.as_ref()
    }

    pub(crate) fn processes(&self) -> impl Iterator<Item = &Process> {
        self.seats.iter().filter_map(|seat| seat.process.as_ref())
    }

    /// Starts all nodes, and waits until they serve.
    pub(crate) fn form(&mut self) -> Outcome {
        self.production().into_iter().try_for_each(|at| self.start(at))?;
        match self.until(Duration::from_secs(20), Self::is_whole)? {
            // The failure of a node would otherwise keep newer features from a cluster that was ready.
            true if self.processes().any(|process| process.map().level() < Level::CURRENT) => {
                Err(Violation::new(Rule::KeepsLevel, "a new cluster is ready without its feature level"))
            }
            true => Ok(()),
            false => Err(Violation::new(Rule::Returns, "the cluster does not form")),
        }
    }

    /// Starts a process, unless one runs or the seat is retired.
    pub(crate) fn start(&mut self, at: usize) -> Outcome {
        if self.seats[at].process.is_some() || self.seats[at].is_retired {
            return Ok(());
        }
        if self.shape.has_pods {
            self.network.cut_power(self.seats[at].machine);
            self.seats[at].machine = self.new_machine();
            let stale_ms = if self.now().is_zero() { 0 } else { self.rng.random_range(0..2_000) };
            let due = self.now() + Duration::from_millis(stale_ms);
            self.names.retain(|(_, name, _)| *name != self.seats[at].config.addresses.peer);
            self.names.push((due, self.seats[at].config.addresses.peer.clone(), self.seats[at].machine));
        }
        let wall_clock = self.draw_wall_clock(at);
        let Seat { config, machine, saved, .. } = &mut self.seats[at];
        config.predecessors = saved.as_ref().map(|saved| saved.boots.clone()).unwrap_or_default();
        config.saved_generation = saved.as_ref().and_then(|saved| saved.generation);
        let process = Process::start(config.clone(), &self.network, *machine, wall_clock, self.rng.random());
        // An accident can kill a replaced process before a tick has seen its end.
        if matches!(process, Err(ControlError::Ended(_))) && self.has_namesake(at) {
            self.seats[at].is_retired = true;
            return Ok(());
        }
        let process = process.map_err(|error| Violation::new(Rule::KeepsRunning, format!("no start: {error}")))?;
        if let Some(saved) = &mut self.seats[at].saved {
            saved.boots.push(process.inside(Control::boot));
        }
        self.say(&format!("{} starts, with its wall clock at {wall_clock:?}", process.label));
        self.seats[at].process = Some(process);
        Ok(())
    }

    pub(crate) fn kill(&mut self, at: usize) {
        self.seats[at].stored_cluster = self.seats[at].cluster().filter(|_| self.shape.has_folders);
        if let Some(process) = self.seats[at].process.take() {
            self.say(&format!("{} is killed", process.label));
        }
    }

    /// Kills a process, and deletes its directory.
    pub(crate) fn wipe(&mut self, at: usize) {
        self.delete_control_log(at);
        self.seats[at].saved = None;
    }

    /// Kills a process, and deletes all of its directory but the saved file.
    pub(crate) fn delete_control_log(&mut self, at: usize) {
        self.kill(at);
        self.seats[at].stored_cluster = None;
        if let Some(folder) = &self.seats[at].config.data_dir {
            let _ = std::fs::remove_dir_all(folder);
        }
    }

    pub(crate) fn pause(&mut self, at: usize, time: Duration) {
        let until = self.now() + time;
        if let Some(process) = &mut self.seats[at].process {
            process.paused_until = until;
            let label = process.label.clone();
            self.say(&format!("{label} is paused for {time:?}"));
        }
    }

    /// Cuts the packets from the machines of `from` to those of `to`.
    pub(crate) fn cut_one_way(&mut self, from: &[usize], to: &[usize], cut: Cut) {
        let machines = |seats: &[usize]| seats.iter().map(|at| self.seats[*at].machine).collect::<Vec<_>>();
        let from = machines(from);
        let to = machines(to);
        from.iter().for_each(|from| to.iter().for_each(|to| self.network.cut(*from, *to, cut)));
        self.say(&format!("{cut:?} from {from:?} to {to:?}"));
    }

    pub(crate) fn cut(&mut self, these: &[usize], those: &[usize], cut: Cut) {
        self.cut_one_way(these, those, cut);
        self.cut_one_way(those, these, cut);
    }

    pub(crate) fn heal(&mut self) {
        self.network.heal();
        self.say("the network heals");
    }

    pub(crate) fn pass(&mut self, time: Duration) -> Outcome {
        self.until(time, |_| false).map(drop)
    }

    /// Lets a long time pass at once. No process may run.
    pub(crate) fn sleep(&mut self, time: Duration) {
        assert!(self.processes().next().is_none());
        self.network.advance(self.now() + time);
        self.say(&format!("{time:?} have passed"));
    }

    /// Lets time pass until `condition` holds after a tick. Returns false after `limit`.
    pub(crate) fn until(
        &mut self,
        limit: Duration,
        mut condition: impl FnMut(&Self) -> bool,
    ) -> Result<bool, Violation> {
        let end = self.now() + limit;
        while self.now() < end {
            if self.step()? && condition(self) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Lets time pass until a process logs one of these messages. Returns its seat, or `None` after `limit`.
    pub(crate) fn until_logged(&mut self, limit: Duration, messages: &[&str]) -> Result<Option<usize>, Violation> {
        let end = self.now() + limit;
        while self.now() < end {
            self.step()?;
            if let Some(line) = self.lines.iter().find(|line| messages.contains(&line.message.as_str())) {
                return Ok(self.speaker_of(line));
            }
        }
        Ok(None)
    }

    /// The seat of the process that has logged a line, while it runs.
    pub(crate) fn speaker_of(&self, line: &Line) -> Option<usize> {
        (0..self.seats.len()).find(|at| self.process(*at).is_some_and(|it| it.label == line.speaker))
    }

    /// Lets all processes work for a few milliseconds. Returns whether the load has had a tick.
    fn step(&mut self) -> Result<bool, Violation> {
        let begin = self.now();
        for (_, name, machine) in self.names.extract_if(.., |(due, ..)| *due <= begin) {
            self.network.set_name(name, machine);
        }
        self.lines.clear();
        let mut end = begin + STEP_MIN;
        self.processes().for_each(|process| process.work(begin, end));
        self.read_logs()?;
        let idle_until = self.network.next_arrival().unwrap_or(Duration::MAX).min(begin + STEP_MAX);
        let idle = Duration::from_millis(idle_until.saturating_sub(end).as_millis().try_into().unwrap());
        if !idle.is_zero() {
            self.processes().for_each(|process| process.work(end, end + idle));
            end += idle;
        }
        self.network.advance(end);
        self.read_logs()?;
        if end < self.next_tick {
            return Ok(false);
        }
        self.next_tick = end + TICK;
        self.check_processes()?;
        self.run_load()?;
        Ok(true)
    }

    fn read_logs(&mut self) -> Outcome {
        let lines = journal::take();
        for line @ Line { speaker, message, fields } in &lines {
            self.say(&format!("{speaker:>7}: {message}{fields}"));
            self.reach(format!("log: {message}"));
            if message == "founding" {
                self.note_founding(line);
            }
            if message.starts_with("a majority was lost") {
                self.ledger.refoundings += 1;
                let Shape { nodes, has_folders, .. } = self.shape;
                self.reach(format!("re-founding: nodes={nodes} folders={has_folders}{fields}"));
            }
            if message == journal::PANIC {
                return Err(Violation::new(Rule::KeepsRunning, format!("{speaker} {fields}")));
            }
        }
        self.lines.extend(lines);
        Ok(())
    }

    /// Counts a situation.
    pub(crate) fn reach(&mut self, situation: impl Into<String>) {
        *self.situations.entry(situation.into()).or_default() += 1;
    }

    pub(crate) fn say(&mut self, text: &str) {
        let line = format!("{:8.3} {text}", self.now().as_secs_f64());
        self.digest.update(line.as_bytes());
        if self.is_verbose {
            eprintln!("{line}");
        }
    }

    pub(crate) fn report(mut self, outcome: Outcome) -> Report {
        self.seats.clear();
        let _ = std::fs::remove_dir_all(&self.folder);
        Report {
            violation: outcome.err().map(|violation| violation.at(self.now())),
            situations: self.situations,
            refoundings: self.ledger.refoundings,
            digest: self.digest.finalize(),
        }
    }
}
