//! Runs the real decisions about a lost majority ([`broky_ring::majority`]) in each simulated process.
//!
//! The new generation begins with its founder's state and the newest map of the survivors, so the decisions that only dead nodes
//! knew are lost. A founding is one step here, and a node's name is its address. `cluster-tests/control-sim` runs the real steps.
//!
//! When no member of any group is left, real nodes found a cluster with another id. The simulator keeps the id, and
//! begins a new generation instead. Both ways, all messages are lost, and readers get a notice.

use std::collections::BTreeSet;

use broky_proto::id::Member;
use broky_ring::majority::{self, Answer, PATIENCE, Place as NodePlace, Survivor, Verdict};
use broky_ring::map::ClusterMap;
use broky_ring::member::BootId;
use broky_ring::state::ClusterState;

use super::network::Place;
use super::raft::{RaftId, Seat};
use super::world::World;

impl World {
    /// The periodic step of a process. Without a raft leader, it asks the other processes, and may found a new group.
    pub(super) fn keep_ready(&mut self, at: usize) {
        let now = self.nodes[at].clock.shows(self.now());
        let has_leader = self.has_raft_leader(at);
        let Some(seat) = self.raft.seats.get_mut(&at) else { return self.found_anew(at) };
        seat.leaderless_since = seat.leaderless_since.or(Some(now)).filter(|_| !has_leader);
        if seat.leaderless_since.is_none_or(|since| now.since(since) < PATIENCE) {
            return;
        }
        let seat = &self.raft.seats[&at];
        let met = self.met_by(at);
        let is_in = |other: &usize, group| self.raft.seats.get(other).is_some_and(|it| it.log.group == group);
        // A process of an earlier group joins the newest one with its next heartbeat.
        if seat.log.group < self.raft.log.group && met.iter().any(|other| is_in(other, self.raft.log.group)) {
            return;
        }
        let answer = |other: &usize| Answer {
            place: self.place(*other),
            is_at_place: true,
            survivor: is_in(other, seat.log.group).then(|| self.survivor(&self.raft.seats[other])),
        };
        let answers: Vec<_> = met.iter().map(answer).collect();
        let is_known = |other: &usize| {
            let name = &self.nodes[*other].name;
            let is_listed = self.newest_map(seat).nodes().any(|(_, it)| it.name == *name);
            (is_listed || seat.log.voters.iter().any(|id| id.node == *other)) && !self.metadata.gone.contains(name)
        };
        let nodes: BTreeSet<NodePlace> =
            (0..self.nodes.len()).filter(|other| *other != at && is_known(other)).map(|it| self.place(it)).collect();
        if majority::decide(self.survivor(seat), std::slice::from_ref(&seat.log.voters), &nodes, &answers)
            == Verdict::Found
        {
            let founders: Vec<usize> =
                met.into_iter().filter(|other| self.raft.seats.contains_key(other)).chain([at]).collect();
            self.refound(at, &founders);
        }
    }

    fn refound(&mut self, at: usize, founders: &[usize]) {
        let voters = &self.raft.log.voters;
        let stays =
            |id: &&RaftId| !founders.contains(&id.node) && self.raft.seat(id.node).is_some_and(|it| it.id == **id);
        if voters.iter().filter(stays).count() > voters.len() / 2 {
            return self.fail("one control plane", format!("{founders:?} found a group, and {voters:?} can decide"));
        }
        let state = self.raft.seats[&at].log.state.clone();
        let maps = founders.iter().map(|founder| self.newest_map(&self.raft.seats[founder]));
        let heard = maps.max_by_key(|map| map.version()).unwrap().clone();
        let coverage = &mut self.checks.coverage;
        coverage.refoundings += 1;
        coverage.rollbacks += u64::from(heard.version() < self.metadata.map().version());
        self.say(|| format!("node {at} re-founds from {} with {founders:?}", heard.version()));
        let identity = |founder: &usize| Some((self.nodes[*founder].member()?, self.nodes[*founder].boot));
        let survivors: Vec<(Member, BootId)> = founders.iter().filter_map(identity).collect();
        self.metadata.refound(&state, &heard, &survivors, self.now());
        self.found(founders);
    }

    /// Founds a cluster when no group has a member, and the expected number of processes have met.
    fn found_anew(&mut self, at: usize) {
        if self.options.voters == 0 || !self.raft.seats.is_empty() {
            return;
        }
        let founders: Vec<usize> = self.met_by(at).into_iter().chain([at]).collect();
        if founders.len() as u64 >= self.options.nodes {
            let is_again = self.raft.log.group > 0;
            self.checks.coverage.new_clusters += u64::from(is_again);
            self.say(|| format!("{founders:?} found a cluster"));
            if is_again {
                let state: ClusterState = self.metadata.state().clone();
                self.metadata.refound(&state, state.map(), &[], self.now());
            }
            self.found(&founders);
        }
    }

    fn found(&mut self, founders: &[usize]) {
        self.metadata.lose_leader(self.now());
        self.raft.found(self.metadata.state().clone(), founders);
        self.note_decisions();
    }

    /// The other nodes whose processes answer a request of this node.
    fn met_by(&self, at: usize) -> Vec<usize> {
        let answers = |other: &usize| {
            *other != at
                && self.nodes[*other].is_at_work()
                && self.network.connects(Place::Node(at), Place::Node(*other))
        };
        (0..self.nodes.len()).filter(answers).collect()
    }

    fn place(&self, at: usize) -> NodePlace {
        NodePlace { name: self.nodes[at].name.clone(), address: self.nodes[at].name.clone() }
    }

    fn survivor(&self, seat: &Seat) -> Survivor<RaftId, u64> {
        Survivor { id: seat.id, last: seat.log.last, has_leader: self.has_raft_leader(seat.id.node) }
    }

    fn has_raft_leader(&self, at: usize) -> bool {
        let is_member = self.raft.seat(at).is_some_and(|seat| self.takes_entries(seat.id));
        is_member && self.has_quorum() && !self.metadata.is_leaderless(self.now())
    }

    /// The newest map of a member. Gossip can be ahead of the log.
    fn newest_map<'a>(&'a self, seat: &'a Seat) -> &'a ClusterMap {
        let logged = seat.log.state.map();
        let heard = self.nodes[seat.id.node].process.as_ref().map(|process| &process.map);
        heard.filter(|map| map.version() > logged.version()).unwrap_or(logged)
    }
}
