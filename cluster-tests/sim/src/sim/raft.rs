//! A model of the raft group: its voters, and the log that each member has. It is off unless `Options::voters` is set.
//!
//! The control plane decides only while a majority of the voters runs and reaches it. Such a majority stores each
//! decision at once. The other members get the decision with the next cluster map, so they can lack the newest ones.
//!
//! A node with a folder keeps its seat in the group through a restart. Without a folder, the seat ends with the process.
//! [`super::refound`] replaces a group that has lost its majority for good.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use broky_proto::time::Timestamp;
use broky_ring::majority::voter_count;
use broky_ring::map::Liveness;
use broky_ring::state::ClusterState;

use super::network::Place;
use super::rng::Rng;
use super::world::{Event, World};

/// The time from the return of a majority until it has elected a raft leader.
const ELECTION: Duration = Duration::from_millis(200);

/// The id of a member in one raft group. It is never used again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct RaftId {
    serial: u64,
    pub(super) node: usize,
}

/// The raft log up to one entry.
#[derive(Default, Debug)]
pub(super) struct Log {
    /// The number of the raft group. Each founding raises it.
    pub(super) group: u64,
    /// The number of the entry.
    pub(super) last: u64,
    pub(super) state: ClusterState,
    pub(super) voters: BTreeSet<RaftId>,
}

/// The part of a node that is a member of a raft group.
pub(super) struct Seat {
    pub(super) id: RaftId,
    pub(super) log: Arc<Log>,
    /// Since when the process has had no raft leader, by its own clock.
    pub(super) leaderless_since: Option<Timestamp>,
}

/// The newest raft group, and the seats of all groups.
pub(super) struct Raft {
    pub(super) log: Arc<Log>,
    /// The seats, by the index of their node.
    pub(super) seats: BTreeMap<usize, Seat>,
    /// The id under which each node has last registered in the newest group.
    registered: BTreeMap<usize, RaftId>,
    serial: u64,
    rng: Rng,
}

/// The state of a member. The best voters come first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fitness {
    Fit,
    Dead,
    Leaving,
}

impl Seat {
    fn new(id: RaftId, log: Arc<Log>) -> Self {
        Self { id, log, leaderless_since: None }
    }
}

impl Raft {
    pub(super) fn new(seed: u64) -> Self {
        let rng = Rng::stream(seed, "raft");
        Self { log: Arc::default(), seats: BTreeMap::new(), registered: BTreeMap::new(), serial: 0, rng }
    }

    /// Begins a new group with the initial state `state`. All `founders` vote.
    pub(super) fn found(&mut self, state: ClusterState, founders: &[usize]) {
        let voters: BTreeSet<RaftId> = founders.iter().map(|node| self.next_id(*node)).collect();
        self.log = Arc::new(Log { group: self.log.group + 1, last: 0, state, voters });
        self.seats.extend(self.log.voters.iter().map(|id| (id.node, Seat::new(*id, self.log.clone()))));
        self.registered.clear();
    }

    /// Notes the end of a node's process. Only a folder keeps the id and the log.
    pub(super) fn end_process(&mut self, at: usize, has_folder: bool) {
        let kept = self.seats.remove(&at).filter(|_| has_folder);
        self.seats.extend(kept.map(|seat| (at, Seat::new(seat.id, seat.log))));
    }

    /// A node gets the log up to an entry.
    pub(super) fn store(&mut self, at: usize, log: &Arc<Log>) {
        if let Some(seat) = self.seats.get_mut(&at).filter(|it| it.log.group == log.group && it.log.last < log.last) {
            seat.log = log.clone();
        }
    }

    /// The seat of a node in the newest group.
    pub(super) fn seat(&self, at: usize) -> Option<&Seat> {
        self.seats.get(&at).filter(|seat| seat.log.group == self.log.group)
    }

    fn next_id(&mut self, node: usize) -> RaftId {
        self.serial += 1;
        RaftId { serial: self.serial, node }
    }
}

impl World {
    /// Whether a majority of the voters runs and reaches the control plane.
    pub(super) fn has_quorum(&self) -> bool {
        self.options.voters == 0 || self.has_majority(&self.raft.log.voters)
    }

    fn has_majority(&self, voters: &BTreeSet<RaftId>) -> bool {
        voters.iter().filter(|id| self.takes_entries(**id)).count() > voters.len() / 2
    }

    /// Whether a member runs and reaches the control plane.
    pub(super) fn takes_entries(&self, id: RaftId) -> bool {
        self.raft.seat(id.node).is_some_and(|seat| seat.id == id)
            && self.nodes[id.node].is_at_work()
            && self.network.connects(Place::Node(id.node), Place::Control)
    }

    /// Commits the registration of a node's latest process. That process serves only after it has stored the entry.
    pub(super) fn note_registration(&mut self, at: usize) {
        if self.options.voters > 0 && self.nodes[at].is_running {
            self.note_decisions();
            self.admit(at);
            self.raft.store(at, &self.raft.log.clone());
        }
    }

    /// Makes a registered process a member of the newest group.
    fn admit(&mut self, at: usize) {
        if self.raft.seat(at).is_none() {
            let seat = Seat::new(self.raft.next_id(at), self.raft.log.clone());
            self.raft.seats.insert(at, seat);
        }
        self.raft.registered.insert(at, self.raft.seats[&at].id);
    }

    /// Answers the heartbeat of a registered process.
    pub(super) fn answer_beat(&mut self, at: usize) {
        if self.options.voters == 0 || !self.network.passes(Place::Control, Place::Node(at)) {
            return;
        }
        self.admit(at);
        let wait = self.network.delay(Place::Control, Place::Node(at));
        self.send_log(at, wait);
    }

    /// Sends a member the entries that it lacks. They arrive after `wait`.
    pub(super) fn send_log(&mut self, at: usize, wait: Duration) {
        if self.raft.seat(at).is_some_and(|seat| seat.log.last < self.raft.log.last) {
            self.schedule.after(wait, Event::Entries(at, self.nodes[at].life, self.raft.log.clone()));
        }
    }

    /// Appends the newest state to the log.
    pub(super) fn commit_state(&mut self) {
        if self.options.voters > 0 {
            self.commit_with(self.raft.log.voters.clone());
        }
    }

    /// Appends an entry that makes `voters` the voters. Random majorities of the old and the new voters store it.
    fn commit_with(&mut self, voters: BTreeSet<RaftId>) {
        let old = self.raft.log.clone();
        let log = Arc::new(Log { group: old.group, last: old.last + 1, state: self.metadata.state().clone(), voters });
        for voters in BTreeSet::from([&old.voters, &log.voters]) {
            let mut ready: Vec<RaftId> = voters.iter().copied().filter(|id| self.takes_entries(*id)).collect();
            ready.sort_by_cached_key(|_| self.raft.rng.next());
            ready.iter().take(voters.len() / 2 + 1).for_each(|id| self.raft.store(id.node, &log));
        }
        self.raft.log = log;
    }

    /// Leaves the control plane without a leader while it has no majority. Otherwise adapts the voters to the nodes.
    pub(super) fn watch_voters(&mut self) {
        let now = self.now();
        if !self.has_quorum() {
            return self.metadata.delay_leader(now.plus(ELECTION));
        }
        if self.options.voters == 0 || self.metadata.is_leaderless(now) {
            return;
        }
        let voters = self.wanted_voters();
        if voters != self.raft.log.voters && self.has_majority(&voters) {
            self.say(|| format!("the voters are {voters:?}"));
            self.commit_with(voters);
        }
    }

    /// Lets a dead node leave, as the steward does.
    pub(super) fn remove_dead_node(&mut self) {
        let map = self.metadata.map();
        let votes = |node| self.raft.log.voters.iter().any(|id| self.nodes[id.node].name == map.name_of(node));
        let departure = self.metadata.state().next_departure(votes);
        if let Some(command) = departure.filter(|_| !self.metadata.is_leaderless(self.now())) {
            self.say(|| format!("decided: {command:?}"));
            self.metadata.apply(command);
        }
    }

    /// The voters that the raft leader would choose in a cluster without zones.
    fn wanted_voters(&self) -> BTreeSet<RaftId> {
        let current = &self.raft.log.voters;
        let learners = self.raft.registered.values().filter(|id| !current.contains(id) && self.takes_entries(**id));
        let rank = |id: &RaftId| Some((self.fitness(*id)?, !current.contains(id), *id));
        let fit_learners = learners.filter_map(rank).filter(|(fitness, ..)| *fitness == Fitness::Fit);
        let candidates: BTreeSet<_> = current.iter().filter_map(rank).chain(fit_learners).collect();
        let count = |wanted| candidates.iter().filter(|(fitness, ..)| *fitness == wanted).count();
        let goal = voter_count(count(Fitness::Fit), count(Fitness::Dead) > 0);
        candidates.iter().take(goal).map(|(.., id)| *id).collect()
    }

    /// `None` when the member was replaced or forgotten. A founder that has not registered yet is fit.
    fn fitness(&self, id: RaftId) -> Option<Fitness> {
        let Some(registered) = self.raft.registered.get(&id.node) else { return Some(Fitness::Fit) };
        let name = &self.nodes[id.node].name;
        let (_, node) = self.metadata.map().nodes().find(|(_, node)| node.name == *name && *registered == id)?;
        Some(match node.liveness {
            _ if node.is_draining => Fitness::Leaving,
            Liveness::Alive => Fitness::Fit,
            Liveness::Fenced | Liveness::Evicted | Liveness::Left => Fitness::Dead,
        })
    }
}
