//! Nodes that keep stalling, as throttled containers do, and the real decisions about them ([`broky_ring::health`]).
//!
//! A process gets the answers of its peers in one step. `cluster-tests/control-sim` runs the real calls.

use std::time::Duration;

use broky_proto::time::Timestamp;
use broky_ring::command::Command;
use broky_ring::health::{Health, REVIEW_PAUSE};
use broky_ring::map::ClusterMap;

use super::faults::Fault;
use super::network::Place;
use super::node::NodeTimer;
use super::rng::Rng;
use super::world::{Event, Message, World};

/// A process's measurement of its stalls, by its own clock.
#[derive(Default)]
pub(super) struct Stalls {
    health: Health,
    due: Option<Timestamp>,
    decided_at: Timestamp,
}

/// For how long a sick node stalls, and for how long it then runs.
pub(super) type Rhythm = (Duration, Duration);

/// A CPU limit, a swapping host, and stalls that are long enough for a fence.
const RHYTHMS_MS: [(u64, u64); 4] = [(80, 20), (500, 100), (300, 300), (1_500, 700)];

impl World {
    /// Lets `node` stall for some seconds, and sometimes other running nodes too.
    pub(super) fn spread_sickness(&mut self, mut rng: Rng, node: usize, running: &[usize]) {
        let (stall_ms, run_ms) = rng.pick(&RHYTHMS_MS).unwrap();
        let length = rng.within(Duration::from_secs(3), Duration::from_secs(10));
        let others_per_mille = rng.pick(&[0, 0, 0, 400, 1_000]).unwrap();
        for at in running.iter().copied().filter(|at| *at == node || rng.chance(others_per_mille)) {
            self.sicken(at, (Duration::from_millis(stall_ms), Duration::from_millis(run_ms)), length);
        }
    }

    pub(super) fn sicken(&mut self, at: usize, (stall, run): Rhythm, length: Duration) {
        let begins = (0..).map(|number| (stall + run) * number);
        for begin in begins.take_while(|begin| *begin < length) {
            self.schedule.after(begin, Event::Fault(Fault::Freeze(at)));
            self.schedule.after(begin + stall, Event::Mend(Fault::Resume(at)));
        }
    }

    /// The timer with which a process measures its stalls.
    pub(super) fn sense_stalls(&mut self, at: usize) {
        let now = self.nodes[at].clock.shows(self.now());
        let process = self.nodes[at].process.as_mut().unwrap();
        let stalls = &mut process.stalls;
        stalls.health.handle_timeout(now, stalls.due.unwrap_or(now));
        let period = stalls.health.period(now);
        stalls.due = Some(now.plus(period));
        if now.since(stalls.decided_at) >= REVIEW_PAUSE {
            stalls.decided_at = now;
            let needs_answers = stalls.health.needs_answers(now);
            let answers = if needs_answers { self.stalls_of_peers(at) } else { Vec::new() };
            let process = self.nodes[at].process.as_mut().unwrap();
            if let Some(command) = process.stalls.health.decide(now, &process.map, process.member, &answers) {
                self.send_control(at, Message::Propose(command));
            }
        }
        self.node_timer(at, period, NodeTimer::Stalls);
    }

    fn stalls_of_peers(&mut self, at: usize) -> Vec<Duration> {
        let now = self.now();
        let mut answers = Vec::new();
        for (other, node) in self.nodes.iter_mut().enumerate().filter(|(other, _)| *other != at) {
            if node.is_at_work()
                && self.network.connects(Place::Node(at), Place::Node(other))
                && let Some(process) = &mut node.process
            {
                answers.push(process.stalls.health.handle_question(node.clock.shows(now)));
            }
        }
        answers
    }

    /// Applies a node's proposal. The rule `copies are spared` checks the effect of setting a process aside.
    pub(super) fn apply_proposal(&mut self, command: Command) {
        let before = matches!(command, Command::SetAside { .. }).then(|| self.metadata.map().clone());
        self.metadata.apply(command);
        let Some(before) = before.filter(|before| before.aside() != self.metadata.map().aside()) else { return };
        self.checks.coverage.set_aside += 1;
        if let Some(words) = harm(&before, self.metadata.map()) {
            self.fail("copies are spared", words);
        }
    }
}

fn harm(before: &ClusterMap, after: &ClusterMap) -> Option<String> {
    if let Some(other) = before.aside().filter(|other| before.is_alive(*other)) {
        return Some(format!("{other} is aside already"));
    }
    before.vbuckets().zip(after.vbuckets()).find_map(|((id, before), (_, after))| {
        let is_harmed = after.isr != before.isr && (after.is_frozen() || after.isr.len() < 2);
        is_harmed.then(|| format!("vbucket {id} keeps only {:?} of {:?}", after.isr, before.isr))
    })
}
