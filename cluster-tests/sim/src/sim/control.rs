//! The traffic between nodes and the control plane, and the start and end of node processes.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use broky_proto::id::{MapVersion, Member};
use broky_ring::map::MapDiff;
use broky_shard::TICK;

use super::blocks::{Passage, Scope};
use super::inbox::{Sender, ToWorker};
use super::metadata::{BEAT, WATCH};
use super::network::Place;
use super::node::{NodeTimer, Process};
use super::worker::Timer;
use super::world::{Event, Message, World};

/// The pause between two attempts of a process to register.
const REGISTER: Duration = Duration::from_millis(100);

impl World {
    /// Starts a node's process. The process joins the cluster when the control plane has registered it.
    pub(super) fn start_node(&mut self, at: usize) {
        let boot = self.metadata.next_boot();
        let node = &mut self.nodes[at];
        node.life += 1;
        (node.is_running, node.is_paused, node.boot) = (true, false, boot);
        node.saved.iter_mut().for_each(|saved| saved.boots.push(boot));
        self.say(|| format!("node {at} begins"));
        self.record_spawn(at);
        if self.network.powerless.remove(&Place::Node(at)) {
            self.catch_up(|from, to| [from, to].contains(&Place::Node(at)));
        }
        self.node_timer(at, Duration::ZERO, NodeTimer::Register);
    }

    /// Kills a process, like `kill -9`.
    pub(super) fn kill_node(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        if !std::mem::replace(&mut node.is_running, false) {
            return;
        }
        node.is_paused = false;
        node.deferred.clear();
        let member = node.process.take().map(|process| process.member);
        self.say(|| format!("node {at} is killed, {member:?}"));
        self.record_exit(at);
        self.hang_up(Place::Node(at));
        self.raft.end_process(at, self.options.has_folders());
        if let Some(member) = member {
            self.note_death(at, member);
        }
    }

    /// Takes the power from a node's machine. The machine is silent until the node starts again.
    pub(super) fn cut_power(&mut self, at: usize) {
        self.say(|| format!("node {at} loses its power"));
        self.checks.coverage.power_losses += 1;
        self.network.powerless.insert(Place::Node(at));
        self.kill_node(at);
    }

    pub(super) fn pause_node(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let was_paused = std::mem::replace(&mut node.is_paused, node.is_running);
        if node.is_paused && !was_paused {
            self.record_stop(at);
        }
        self.say(|| format!("node {at} is stopped"));
    }

    pub(super) fn resume_node(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        if !std::mem::replace(&mut node.is_paused, false) {
            return;
        }
        self.say(|| format!("node {at} goes on"));
        self.record_continue(at);
        self.handle_deferred(at);
    }

    /// Schedules the events and frames that have waited for a paused process or a stalled worker.
    pub(super) fn handle_deferred(&mut self, at: usize) {
        let now = self.now();
        std::mem::take(&mut self.nodes[at].deferred).into_iter().for_each(|event| self.schedule.at(now, event));
        self.catch_up(|_, to| to == Place::Node(at));
    }

    /// Creates the workers of a process that has just registered as `member`, and starts its timers.
    pub(super) fn begin(&mut self, at: usize, member: Member) {
        if self.nodes[at].process.is_some() {
            return;
        }
        self.say(|| format!("node {at} is {member}"));
        let seed = self.rngs.nodes.below(u64::MAX);
        let spare = u16::try_from(self.rngs.workers.below(self.options.spare_workers + 1)).unwrap();
        let mut settings = self.group_settings();
        // With small steps, faults hit a group in the middle of its bulk work.
        if seed.is_multiple_of(3) {
            settings.step_jobs = 2;
        }
        let bytes = self.options.shard_bytes(at);
        self.nodes[at].process =
            Some(Process::new(member, self.vbuckets, (self.shards(), spare), bytes, seed, settings));
        self.compare_sizes(at);
        self.load_shares(at);
        self.align_clock(at);
        self.note_birth(at, member);
        // A random first delay, so that the timers of different threads do not fire at the same moment.
        for (timer, period) in [(NodeTimer::Beat, BEAT), (NodeTimer::Gossip, TICK)] {
            let wait = self.rngs.nodes.within(Duration::ZERO, period);
            self.node_timer(at, wait, timer);
        }
        for worker in self.workers_of(at) {
            self.timer(worker, broky_replication::retry_window_step(), Timer::Retries);
            for (timer, period) in [(Timer::Tick, TICK), (Timer::Heartbeat, BEAT)] {
                let wait = self.rngs.nodes.within(Duration::ZERO, period);
                self.timer(worker, wait, timer);
            }
        }
        if self.options.sick_every_ms > 0 {
            self.sense_stalls(at);
        }
        self.await_gates(at);
        self.load_saved(at);
    }

    /// Schedules a timer of a node's control thread. `wait` is measured by the node's own clock.
    pub(super) fn node_timer(&mut self, at: usize, wait: Duration, timer: NodeTimer) {
        let node = &self.nodes[at];
        self.schedule.after(node.clock.takes(wait), Event::Node(at, node.life, timer));
    }

    pub(super) fn handle_node_timer(&mut self, at: usize, timer: NodeTimer) {
        let now = self.nodes[at].clock.shows(self.now());
        match (timer, &mut self.nodes[at].process) {
            (NodeTimer::Register, None) => {
                self.send_control(at, Message::Register(self.nodes[at].boot));
                self.node_timer(at, REGISTER, timer);
                self.watch_founding(at, Self::keep_ready);
            }
            (NodeTimer::Beat, Some(process)) => {
                // If the node's cluster map is old, the raft leader answers with the changes.
                let beat = Message::Beat(process.member, process.map.version());
                self.send_control(at, beat);
                self.node_timer(at, BEAT, timer);
                self.watch_founding(at, Self::keep_ready);
            }
            (NodeTimer::Gossip, Some(process)) => {
                if now >= process.compares_at {
                    process.compares_at = now.plus(process.rounds.next_wait());
                    self.gossip(at);
                }
                self.node_timer(at, TICK, timer);
            }
            (NodeTimer::Round, Some(_)) => self.send_rounds(at),
            (NodeTimer::Stalls, Some(_)) => self.sense_stalls(at),
            (NodeTimer::Register, Some(_))
            | (NodeTimer::Beat | NodeTimer::Gossip | NodeTimer::Round | NodeTimer::Stalls, None) => {}
        }
    }

    /// Sends a message from a node to the control plane. The network can lose or duplicate the message.
    pub(super) fn send_control(&mut self, at: usize, message: Message) {
        let life = self.nodes[at].life;
        for _ in 0..self.copies() {
            let wait = self.network.delay(Place::Node(at), Place::Control);
            self.schedule.after(wait, Event::Told(at, life, message.clone()));
        }
    }

    /// How many times a control plane message arrives: usually once. The network can lose or duplicate such a message.
    fn copies(&mut self) -> usize {
        if self.nemesis.is_calm {
            return 1;
        }
        let is_lost = self.rngs.control.chance(self.options.lost_per_mille);
        let is_twice = self.rngs.control.chance(self.options.twice_per_mille);
        usize::from(!is_lost) + usize::from(is_twice)
    }

    /// Compares the cluster map of a node with that of another node. The node with the older map gets the changes.
    /// Both nodes get the other's cluster clock.
    fn gossip(&mut self, at: usize) {
        let peers = (0..self.nodes.len()).filter(|peer| *peer != at).collect();
        let Some(process) = &mut self.nodes[at].process else { return };
        let Some(peer) = process.rounds.next_peer(&peers) else { return };
        let (there, back) = ((Place::Node(at), Place::Node(peer)), (Place::Node(peer), Place::Node(at)));
        let is_heard = self.network.passes(there.0, there.1) && self.network.passes(back.0, back.1);
        let is_blocked = self.network.passage(there, Scope::PeerPort) != Passage::All;
        if !is_heard || is_blocked || !self.nodes[peer].is_at_work() {
            return;
        }
        let version = |at: usize| self.nodes[at].process.as_ref().map(|process| process.map.version());
        let (Some(ours), Some(theirs)) = (version(at), version(peer)) else { return };
        let mut wait = self.network.delay(there.0, there.1) + self.network.delay(back.0, back.1);
        self.pass_reading(at, peer, wait);
        self.pass_reading(peer, at, wait);
        let (newer, older, since) = match ours.cmp(&theirs) {
            Ordering::Less => (peer, at, ours),
            Ordering::Equal => return,
            Ordering::Greater => {
                // The other node has the older map. It first has to request the changes, so the changes arrive later.
                wait += self.network.delay(there.0, there.1);
                (at, peer, theirs)
            }
        };
        let Some(process) = &self.nodes[newer].process else { return };
        let (diff, life) = (Arc::new(process.map.diff(since)), self.nodes[older].life);
        self.schedule.after(wait, Event::News(older, life, diff));
    }

    /// Tells the control plane that a process refused a connection. The control plane verifies the report before it
    /// fences the process.
    pub(super) fn report(&mut self, at: usize, member: Member, is_refused: bool) {
        if is_refused {
            self.send_control(at, Message::Unreachable(member));
        }
    }

    /// The control plane handles a message from a node.
    pub(super) fn hear(&mut self, at: usize, life: u64, message: Message) {
        let now = self.now();
        if !self.network.passes(Place::Node(at), Place::Control) || !self.can_decide() {
            return;
        }
        match message {
            Message::Register(boot) => {
                let name = self.nodes[at].name.clone();
                let saved = self.nodes[at].saved.iter().filter(|it| it.may_inherit());
                let predecessors = saved.flat_map(|it| &it.boots).copied().filter(|it| *it != boot).collect();
                if self.nodes[at].boot == boot
                    && let Some(member) =
                        self.metadata.register(&name, self.options.zone_of(at), (boot, predecessors), now)
                {
                    self.record_incarnation(at, member);
                    self.note_registration(at);
                    let wait = self.network.delay(Place::Control, Place::Node(at));
                    self.schedule.after(wait, Event::Registered(at, life, member));
                }
            }
            Message::Beat(member, version) => {
                self.metadata.hear(member, version, now);
                if self.nodes[at].member() == Some(member) && self.metadata.map().is_current(member) {
                    self.answer_beat(at);
                }
                // The answer shows the process that its node has left, so it registers again.
                if self.nodes[at].member() == Some(member) && self.metadata.map().has_left(member) {
                    self.send_control(at, Message::Register(self.nodes[at].boot));
                }
                if self.metadata.map().version() > version {
                    self.inform(at, version);
                }
            }
            Message::Propose(command) => {
                self.say(|| format!("decided: {command:?}"));
                self.apply_proposal(command);
            }
            Message::Unreachable(member) => {
                let is_gone = self.node_of(member).is_none_or(|there| {
                    let passes = self.network.passes(Place::Control, Place::Node(there));
                    passes && self.nodes[there].member() != Some(member)
                });
                if is_gone && self.metadata.fence(member) {
                    self.say(|| format!("{member} is gone, and fenced"));
                }
            }
        }
        self.note_decisions();
    }

    fn can_decide(&self) -> bool {
        !self.metadata.is_leaderless(self.now()) && self.has_quorum()
    }

    pub(super) fn watch(&mut self) {
        let now = self.now();
        self.watch_voters();
        let decisions = self.metadata.decisions;
        self.restore_settings();
        self.metadata.watch(now, !self.network.blocks.is_empty());
        self.remove_dead_node();
        if self.metadata.decisions > decisions {
            self.note_decisions();
        }
        self.schedule.after(WATCH, Event::Watch);
    }

    /// Checks the newest cluster map. If the map is new, schedules its broadcast to all nodes.
    pub(super) fn note_decisions(&mut self) {
        if !self.look_at_map() {
            return;
        }
        self.commit_state();
        if !std::mem::replace(&mut self.metadata.is_broadcast_due, true) {
            let wait = Duration::from_micros(self.rngs.control.below(5_000));
            self.schedule.after(wait, Event::Broadcast);
        }
    }

    /// Sends the newest cluster map to every node. In a real cluster, raft replicates the map.
    pub(super) fn broadcast(&mut self) {
        self.metadata.is_broadcast_due = false;
        if !self.can_decide() {
            return;
        }
        for at in 0..self.nodes.len() {
            if let Some(member) = self.nodes[at].member() {
                // Sometimes send the whole map instead of its changes, as raft does with a snapshot.
                let is_snapshot = self.rngs.control.chance(50);
                let since = if is_snapshot { MapVersion(0) } else { self.metadata.version_of(member) };
                self.inform(at, since);
            }
        }
    }

    fn inform(&mut self, at: usize, since: MapVersion) {
        let (from, to) = (Place::Control, Place::Node(at));
        if !self.network.passes(from, to) {
            return;
        }
        let (diff, life) = (Arc::new(self.metadata.map().diff(since)), self.nodes[at].life);
        for _ in 0..self.copies() {
            let wait = self.network.delay(from, to);
            self.schedule.after(wait, Event::News(at, life, diff.clone()));
            self.send_log(at, wait);
        }
    }

    /// Merges changes into a node's cluster map, and passes the new map to the node's workers.
    pub(super) fn learn(&mut self, at: usize, diff: &Arc<MapDiff>) {
        let Some(process) = &mut self.nodes[at].process else { return };
        // Ignore changes that bring nothing new, or that build on changes that this node has missed. In the second
        // case, the answer to its next heartbeat contains all missing changes.
        if !process.map.merge(MapDiff::clone(diff)).unwrap_or(false) {
            return;
        }
        let (map, member) = (Arc::new(process.map.clone()), process.member);
        self.say(|| format!("node {at} learns of {}", map.version()));
        let now = self.nodes[at].clock.shows(self.now());
        if let Some(process) = &mut self.nodes[at].process {
            process.rounds.handle_news();
            process.compares_at = now.plus(process.rounds.next_wait());
        }
        // A real process takes part only when its map has its own registration.
        if map.version().0 < member.incarnation.0 {
            return;
        }
        if !map.is_current(member) && !map.has_left(member) {
            return self.leave(at);
        }
        for worker in self.workers_of(at) {
            self.post(Sender::Control, worker, ToWorker::Map(map.clone()));
        }
    }
}
