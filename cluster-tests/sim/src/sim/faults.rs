//! The nemesis (the fault injector): the kinds, times and durations of the faults.

use std::time::Duration;

use broky_proto::id::{Member, NodeId};
use broky_ring::map::Liveness;
use broky_ring::member::Copies;

use super::blocks::{Block, NOTICE_MAX};
use super::network::Place;
use super::rng::Rng;
use super::streams::{Side, StreamId};
use super::worker::WorkerId;
use super::world::{Event, World};
use crate::history::FaultPhase;

/// A fault that the simulator injects. Each kind occurs repeatedly, and a fault with a duration ends by itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fault {
    Kill,
    Restart(usize),
    Pause,
    Resume(usize),
    /// One worker stops, while the other threads of its process run on.
    Stall,
    EndStall(WorkerId),
    Cut,
    /// A one-way network partition: no frames pass from the first `Place` to the second.
    CutWay(Place, Place),
    Isolate,
    Clog,
    ClogWay(Place, Place),
    Reset,
    Total,
    Leaderless,
    Churn,
    /// An operator changes `replicas` and `min_isr`.
    Set,
    /// The wall clock of a node is set.
    Step,
    /// One node or all of them stop cleanly, and save their copies.
    Stop,
    /// Several nodes end at the same moment, mostly by a loss of power.
    Power,
    /// Chooses a survivor, which may fall behind until [`Fault::Spare`].
    Majority,
    /// Most nodes but this one end at the same moment, and restart soon.
    Spare(usize),
    /// One node or several keep stalling for some seconds.
    Sick,
    /// One of those stalls.
    Freeze(usize),
    /// A firewall rule or a wrong MTU at one node.
    Block,
    /// The control plane notices this block, if it can.
    Notice(Block),
    Unblock(Block),
}

impl Fault {
    /// The name of this kind of fault in the recorded history.
    fn name(self) -> &'static str {
        match self {
            Self::Kill | Self::Restart(_) => "kill",
            Self::Pause | Self::Resume(_) => "pause",
            Self::Stall | Self::EndStall(_) => "stall",
            Self::Cut | Self::CutWay(..) => "cut",
            Self::Isolate => "isolate",
            Self::Clog | Self::ClogWay(..) => "clog",
            Self::Reset => "reset",
            Self::Total => "total",
            Self::Leaderless => "leaderless",
            Self::Churn => "churn",
            Self::Set => "set",
            Self::Step => "step",
            Self::Stop => "stop",
            Self::Power => "power",
            Self::Majority | Self::Spare(_) => "majority",
            Self::Sick | Self::Freeze(_) => "sick",
            Self::Block | Self::Notice(_) | Self::Unblock(_) => "block",
        }
    }

    pub(super) fn code(self) -> u64 {
        match self {
            Self::Kill => 1,
            Self::Restart(at) => 2 | (at as u64) << 8,
            Self::Pause => 3,
            Self::Resume(at) => 4 | (at as u64) << 8,
            Self::Cut => 5,
            Self::CutWay(from, to) => 6 | from.code() << 8 | to.code() << 24,
            Self::Isolate => 7,
            Self::Clog => 8,
            Self::ClogWay(from, to) => 9 | from.code() << 8 | to.code() << 24,
            Self::Reset => 10,
            Self::Total => 11,
            Self::Leaderless => 12,
            Self::Churn => 13,
            Self::Stall => 14,
            Self::EndStall(at) => 15 | at.code() << 8,
            Self::Set => 16,
            Self::Step => 17,
            Self::Stop => 18,
            Self::Power => 19,
            Self::Majority => 20,
            Self::Spare(at) => 21 | (at as u64) << 8,
            Self::Sick => 22,
            Self::Freeze(at) => 23 | (at as u64) << 8,
            Self::Block => 24,
            Self::Notice(block) => 25 | (block.node as u64) << 8,
            Self::Unblock(block) => 26 | (block.node as u64) << 8,
        }
    }
}

/// The largest number of nodes in a run.
const NODES_MAX: usize = 8;

/// The nemesis decides when and where faults occur. It has its own random numbers, so that a change to the load does
/// not change the faults of a seed.
pub(super) struct Nemesis {
    rng: Rng,
    /// Whether the faults are over. Then producers create no new messages.
    pub(super) is_calm: bool,
    /// Whether the lasting blocks are in force. Their rules assume that no other fault delays a push.
    pub(super) has_only_blocks: bool,
    /// Whether the faults are over, and the control plane has yet to undo the operator's changes.
    has_settings_to_restore: bool,
}

impl Nemesis {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            rng: Rng::stream(seed, "faults"),
            is_calm: false,
            has_only_blocks: false,
            has_settings_to_restore: false,
        }
    }
}

impl World {
    /// Schedules the first fault of each kind.
    pub(super) fn begin_faults(&mut self) {
        for fault in [
            Fault::Kill,
            Fault::Pause,
            Fault::Stall,
            Fault::Cut,
            Fault::Isolate,
            Fault::Clog,
            Fault::Reset,
            Fault::Total,
            Fault::Leaderless,
            Fault::Churn,
            Fault::Set,
            Fault::Step,
            Fault::Stop,
            Fault::Power,
            Fault::Majority,
            Fault::Sick,
            Fault::Block,
        ] {
            self.strike_later(fault);
        }
    }

    fn strike_later(&mut self, fault: Fault) {
        let options = &self.options;
        let every = match fault {
            Fault::Kill => options.kill_every_ms,
            Fault::Pause => options.pause_every_ms,
            Fault::Stall => options.stall_every_ms,
            Fault::Cut => options.cut_every_ms,
            Fault::Isolate => options.isolate_every_ms,
            Fault::Clog => options.clog_every_ms,
            Fault::Reset => options.reset_every_ms,
            Fault::Total => options.total_every_ms,
            Fault::Leaderless => options.leaderless_every_ms,
            Fault::Churn => options.churn_every_ms,
            Fault::Set => options.set_every_ms,
            Fault::Step => options.step_every_ms,
            Fault::Stop => options.stop_every_ms,
            Fault::Power => options.power_every_ms,
            Fault::Majority => options.majority_every_ms,
            Fault::Sick => options.sick_every_ms,
            Fault::Block => options.block_every_ms,
            Fault::Spare(_) | Fault::Freeze(_) | Fault::Notice(_) | Fault::Unblock(_) => 0,
            Fault::Restart(_) | Fault::Resume(_) | Fault::EndStall(_) | Fault::CutWay(..) | Fault::ClogWay(..) => 0,
        };
        if every > 0 {
            let wait = self.nemesis.rng.around(Duration::from_millis(every));
            self.schedule.after(wait, Event::Fault(fault));
        }
    }

    /// Starts a fault, and schedules the next fault of the same kind.
    pub(super) fn strike(&mut self, fault: Fault) {
        if self.nemesis.is_calm {
            return;
        }
        self.strike_later(fault);
        self.checks.coverage.faults += 1;
        self.mqtt.fleet.note_fault();
        let running: Vec<usize> = (0..self.nodes.len()).filter(|at| self.nodes[*at].is_running).collect();
        let Some(node) = self.nemesis.rng.pick(&running) else { return };
        self.record_strike(fault, node);
        match fault {
            Fault::Kill => {
                self.kill_node(node);
                let wait = self.lasting(Duration::from_secs(4));
                self.schedule.after(wait, Event::Mend(Fault::Restart(node)));
            }
            Fault::Total => {
                for at in running {
                    self.kill_node(at);
                    let wait = self.lasting(Duration::from_secs(1));
                    self.schedule.after(wait, Event::Mend(Fault::Restart(at)));
                }
            }
            Fault::Pause => {
                self.pause_node(node);
                let wait = self.lasting(Duration::from_secs(2));
                self.schedule.after(wait, Event::Mend(Fault::Resume(node)));
            }
            Fault::Stall => {
                let worker = self.any_worker(node);
                self.stall(worker);
                let wait = self.lasting(Duration::from_secs(3));
                self.schedule.after(wait, Event::Mend(Fault::EndStall(worker)));
            }
            Fault::Cut => {
                let (from, to) = self.some_way();
                self.cut_way(from, to);
            }
            Fault::Isolate => self.isolate(node),
            Fault::Clog => {
                let (from, to) = self.some_way();
                let longer = self.nemesis.rng.within(Duration::from_millis(50), Duration::from_secs(5));
                self.network.clog(from, to, longer);
                let wait = self.lasting(Duration::from_secs(3));
                self.schedule.after(wait, Event::Mend(Fault::ClogWay(from, to)));
            }
            Fault::Reset => self.reset_some(),
            Fault::Leaderless => {
                let wait = self.lasting(Duration::from_secs(2));
                let until = self.now().plus(wait);
                self.metadata.lose_leader(until);
            }
            Fault::Churn | Fault::Set if !self.has_quorum() => {}
            Fault::Churn => self.churn(),
            Fault::Set => self.set_copies(),
            Fault::Step => self.step_clock(node),
            Fault::Stop if self.nemesis.rng.chance(700) => self.stop_and_save(node),
            Fault::Stop => running.into_iter().for_each(|at| self.stop_and_save(at)),
            Fault::Power => self.black_out(node, &running),
            Fault::Majority => self.choose_survivor(node),
            Fault::Spare(survivor) => self.end_others(survivor, &running),
            Fault::Sick => {
                let rng = Rng::stream(self.nemesis.rng.next(), "sickness");
                self.spread_sickness(rng, node, &running);
            }
            Fault::Freeze(at) => self.pause_node(at),
            Fault::Block => self.block_for_a_while(node),
            Fault::Notice(block) => self.notice_block(block),
            Fault::Unblock(_) => {}
            Fault::Restart(_) | Fault::Resume(_) | Fault::EndStall(_) | Fault::CutWay(..) | Fault::ClogWay(..) => {}
        }
    }

    fn block_for_a_while(&mut self, node: usize) {
        let block = Block::draw(&mut self.nemesis.rng, node);
        self.begin_block(block);
        let wait = self.nemesis.rng.within(Duration::ZERO, NOTICE_MAX);
        self.schedule.after(wait, Event::Fault(Fault::Notice(block)));
        let wait = self.lasting(Duration::from_secs(5));
        self.schedule.after(wait, Event::Mend(Fault::Unblock(block)));
    }

    /// Ends the process of `node`, and about half of the other `running` ones.
    fn black_out(&mut self, node: usize, running: &[usize]) {
        let silent_per_mille = self.nemesis.rng.pick(&[0, 500, 1_000, 1_000]).unwrap();
        for at in running.iter().copied() {
            if at != node && self.nemesis.rng.chance(500) {
                continue;
            }
            self.end_for(at, silent_per_mille, Duration::from_secs(3));
        }
    }

    /// Schedules the end of the other nodes. Until then, the survivor may be cut off from some of them and from the
    /// control plane.
    fn choose_survivor(&mut self, survivor: usize) {
        let wait = self.lasting(Duration::from_secs(1));
        let cut_per_mille = self.nemesis.rng.pick(&[0, 0, 500, 1_000]).unwrap();
        let others = (0..self.nodes.len()).filter(|at| *at != survivor).map(Place::Node);
        for other in others.chain([Place::Control]) {
            if self.nemesis.rng.chance(cut_per_mille) {
                self.network.cut(other, Place::Node(survivor));
                self.watch_starving(other, Place::Node(survivor));
                self.schedule.after(wait, Event::Mend(Fault::CutWay(other, Place::Node(survivor))));
            }
        }
        self.schedule.after(wait, Event::Fault(Fault::Spare(survivor)));
    }

    /// Ends most `running` nodes, unless the survivor has lost its own process meanwhile.
    fn end_others(&mut self, survivor: usize, running: &[usize]) {
        if self.nodes[survivor].process.is_none() {
            return;
        }
        let silent_per_mille = self.nemesis.rng.pick(&[0, 1_000, 1_000]).unwrap();
        for at in running.iter().copied().filter(|at| *at != survivor) {
            if self.nemesis.rng.chance(850) {
                self.end_for(at, silent_per_mille, Duration::from_millis(300));
            }
        }
    }

    /// Ends the process of a node by a kill or a loss of power, and restarts it after about the time `mean`.
    fn end_for(&mut self, at: usize, silent_per_mille: u64, mean: Duration) {
        if self.nemesis.rng.chance(silent_per_mille) {
            self.cut_power(at);
        } else {
            self.kill_node(at);
        }
        let wait = self.lasting(mean);
        self.schedule.after(wait, Event::Mend(Fault::Restart(at)));
    }

    fn record_strike(&mut self, fault: Fault, node: usize) {
        // A block has its own records.
        if matches!(fault, Fault::Block | Fault::Notice(_)) {
            return;
        }
        let name = self.nodes[node].name.clone();
        let target = || match fault {
            Fault::Kill | Fault::Pause | Fault::Stall | Fault::Isolate => name,
            _ => "any".to_owned(),
        };
        self.record_fault(fault.name(), target, FaultPhase::Start);
    }

    /// Draws a random duration for a fault: around `mean`, or in 40 % of the calls around a tenth of `mean`.
    fn lasting(&mut self, mean: Duration) -> Duration {
        let mean = if self.nemesis.rng.chance(400) { mean / 10 } else { mean };
        self.nemesis.rng.around(mean)
    }

    fn some_way(&mut self) -> (Place, Place) {
        let nodes = (0..self.nodes.len()).map(Place::Node);
        let places: Vec<Place> = nodes.chain([Place::Control]).collect();
        let from = self.nemesis.rng.pick(&places).unwrap();
        let others: Vec<Place> = places.into_iter().filter(|place| *place != from).collect();
        (from, self.nemesis.rng.pick(&others).unwrap())
    }

    fn cut_way(&mut self, from: Place, to: Place) {
        self.say(|| format!("nothing passes from {from:?} to {to:?}"));
        self.network.cut(from, to);
        self.watch_starving(from, to);
        let wait = self.lasting(Duration::from_secs(5));
        self.schedule.after(wait, Event::Mend(Fault::CutWay(from, to)));
    }

    /// Cuts a node off from the other nodes, from the control plane, or from both, in one or both directions. Sometimes
    /// the random choice selects neither, and nothing happens.
    fn isolate(&mut self, node: usize) {
        let rng = &mut self.nemesis.rng;
        let (with_control, with_nodes, only_one_way) = (rng.chance(500), rng.chance(700), rng.chance(250));
        let with_zone = self.options.zones > 1 && rng.chance(500);
        let is_lost = |at: &usize| *at == node || with_zone && self.options.zone_of(*at) == self.options.zone_of(node);
        let (lost, others): (Vec<usize>, Vec<usize>) = (0..self.nodes.len()).partition(is_lost);
        let others = others.into_iter().filter(|_| with_nodes).map(Place::Node);
        let places: Vec<Place> = others.chain(with_control.then_some(Place::Control)).collect();
        for (node, place) in lost.into_iter().flat_map(|node| places.iter().map(move |place| (node, *place))) {
            self.cut_way(Place::Node(node), place);
            if !only_one_way {
                self.cut_way(place, Place::Node(node));
            }
        }
    }

    fn reset_some(&mut self) {
        let all: Vec<StreamId> = self.streams.ids();
        if let Some(id) = self.nemesis.rng.pick(&all) {
            self.close(id, Side::Dialler, true);
            self.close(id, Side::Listener, true);
        }
    }

    /// Changes the set of nodes, as an operator would. Adds a node, takes the next step to remove a node, or ends all
    /// drains.
    fn churn(&mut self) {
        let nodes: Vec<NodeId> = self.metadata.map().nodes().map(|(id, _)| id).collect();
        let id = self.nemesis.rng.pick(&nodes).unwrap_or_default();
        match self.nemesis.rng.below(4) {
            0 if self.nodes.len() < NODES_MAX => self.add_node(),
            1 => self.metadata.undrain(),
            // Skip a node that the control plane considers dead, but whose process still runs. `tidy` would remove the
            // node for good (`Forget`), and lose its messages. No operator would do that to a running node.
            _ if self.is_evicted_alive(id) => {}
            _ => self.metadata.tidy(id),
        }
        self.note_decisions();
    }

    fn set_copies(&mut self) {
        let [replicas, min_isr] = [(); 2].map(|()| self.nemesis.rng.pick(&[1, 2, 3]).unwrap());
        let copies = Copies { replicas, min_isr: min_isr.min(replicas) };
        self.say(|| format!("the operator asks for {copies:?}"));
        self.metadata.set(copies);
        self.note_decisions();
    }

    /// Sets a wall clock right, or wrong by up to a year in either direction. It stays so after the faults have ended.
    fn step_clock(&mut self, node: usize) {
        let seconds = self.nemesis.rng.pick(&[0, 1, 30, 3_600, 30 * 86_400, 365 * 86_400]).unwrap();
        let seconds: i64 = if self.nemesis.rng.chance(500) { seconds } else { -seconds };
        self.say(|| format!("the wall clock of node {node} is {seconds} s ahead"));
        self.nodes[node].wall_error_ns = seconds * 1_000_000_000;
    }

    fn is_evicted_alive(&self, id: NodeId) -> bool {
        let Some(node) = self.metadata.map().node(id) else { return false };
        let member = Member { node: id, incarnation: node.incarnation };
        node.liveness == Liveness::Evicted && self.nodes.iter().any(|node| node.member() == Some(member))
    }

    /// Ends a process that is no longer a member of the cluster. Then schedules a restart of the node, as an operator
    /// would.
    pub(super) fn leave(&mut self, at: usize) {
        self.kill_node(at);
        let wait = self.lasting(Duration::from_secs(1));
        self.schedule.after(wait, Event::Mend(Fault::Restart(at)));
    }

    /// Ends a fault.
    pub(super) fn mend(&mut self, fault: Fault) {
        if matches!(fault, Fault::CutWay(..) | Fault::ClogWay(..)) {
            self.record_fault(fault.name(), || format!("{fault:?}"), FaultPhase::Stop);
        }
        match fault {
            Fault::Restart(at) if !self.nodes[at].is_running => self.start_node(at),
            Fault::Resume(at) => self.resume_node(at),
            Fault::EndStall(at) => self.end_stall(at),
            Fault::CutWay(from, to) => {
                self.network.mend(from, to);
                self.catch_up(|a, b| (a, b) == (from, to));
            }
            Fault::ClogWay(from, to) => self.network.unclog(from, to),
            Fault::Unblock(block) => self.end_block(block),
            _ => {}
        }
    }

    /// Ends all faults. Afterwards, the simulator injects no faults, and producers create no messages.
    pub(super) fn heal(&mut self) {
        self.say(|| "all faults end".to_owned());
        self.nemesis.is_calm = true;
        self.record_heal();
        self.network.heal();
        let now = self.now();
        self.metadata.lose_leader(now);
        self.nemesis.has_settings_to_restore = true;
        self.restore_settings();
        for at in 0..self.nodes.len() {
            self.resume_node(at);
            self.workers_of(at).for_each(|worker| self.end_stall(worker));
            if !self.nodes[at].is_running {
                self.start_node(at);
            }
        }
        self.catch_up(|_, _| true);
        self.note_decisions();
    }

    /// After the faults, ends all drains and restores the number of copies, as soon as the control plane has a majority.
    pub(super) fn restore_settings(&mut self) {
        if self.has_quorum() && std::mem::take(&mut self.nemesis.has_settings_to_restore) {
            self.metadata.undrain();
            // The history checker expects the number of copies with which the run began.
            self.metadata.restore(self.options.copies());
        }
    }
}
