//! Runs the real decisions about a lost majority ([`broky_ring::majority`]) in each simulated process.
//!
//! The new group begins with the state in its founder's log, so the decisions that only dead nodes knew are lost.
//!
//! When no member of any group is left, real nodes found a cluster with another id. The simulator keeps the id, and
//! begins a new lineage in every vbucket instead. Both ways, all messages are lost, and readers get a notice.

use std::collections::BTreeMap;

use broky_proto::id::{MapVersion, Member};
use broky_proto::time::Timestamp;
use broky_ring::majority::{self, Answer, PATIENCE, Standing, Survivor, Verdict};
use broky_ring::map::ClusterMap;
use broky_ring::state::ClusterState;

use super::network::Place;
use super::node::NodeTimer;
use super::raft::{RaftId, Seat};
use super::world::World;

impl World {
    /// Lets the other members notice that their connections to a node have broken. Each then probes the voters.
    pub(super) fn break_raft_links(&mut self, at: usize) {
        let others: Vec<usize> = self.raft.seats.keys().copied().filter(|other| *other != at).collect();
        for other in others {
            if self.network.passes(Place::Node(at), Place::Node(other)) {
                let wait = self.network.delay(Place::Node(at), Place::Node(other)) * 3;
                self.node_timer(other, wait, NodeTimer::Probe);
            }
        }
    }

    /// Records the voters whose port refuses connections, or belongs to another process.
    pub(super) fn probe_voters(&mut self, at: usize) {
        let now = self.nodes[at].clock.shows(self.now());
        let Some(seat) = self.raft.seats.get(&at) else { return };
        let map = self.newest_map(seat).clone();
        let contact = last_contact(seat);
        let gone = |id: &RaftId| {
            let there = &self.nodes[id.node];
            let (node, known) = map.nodes().find(|(_, node)| node.name == there.name)?;
            let member = Member { node, incarnation: known.incarnation };
            let answers = !there.is_paused && self.network.connects(Place::Node(at), Place::Node(id.node));
            (id.node != at && answers && there.member() != Some(member)).then_some(member)
        };
        let dead: Vec<Member> = seat.log.voters.iter().filter_map(gone).collect();
        let losses = &mut self.raft.seats.get_mut(&at).unwrap().losses;
        dead.into_iter().for_each(|member| losses.note(now, member, contact, &map));
    }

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
        let answers: Vec<_> = met.iter().map(|other| self.answer(*other, seat.log.group)).collect();
        match majority::decide(&self.nodes[at].name, self.survivor(seat), &self.named_voters(seat), &answers) {
            // A process that leaves its group joins the newest one with its next heartbeat.
            Verdict::Stay | Verdict::Await(_) | Verdict::Leave => {}
            Verdict::Found { others, is_in_doubt } => {
                let founders: Vec<usize> = others.into_iter().map(|answer| met[answer]).chain([at]).collect();
                self.refound(at, &founders, is_in_doubt);
            }
        }
    }

    fn refound(&mut self, at: usize, founders: &[usize], is_in_doubt: bool) {
        let voters = &self.raft.log.voters;
        let stays =
            |id: &&RaftId| !founders.contains(&id.node) && self.raft.seat(id.node).is_some_and(|it| it.id == **id);
        if voters.iter().filter(stays).count() > voters.len() / 2 {
            return self.fail("one control plane", format!("{founders:?} found a group, and {voters:?} can decide"));
        }
        let state = self.raft.seats[&at].log.state.clone();
        let heard = self.newest_map(&self.raft.seats[&at]);
        let (is_in_doubt, heard) = (is_in_doubt || state.may_be_outdated(heard), heard.version());
        let coverage = &mut self.checks.coverage;
        coverage.refoundings += 1;
        coverage.doubts += u64::from(is_in_doubt);
        coverage.rollbacks += u64::from(state.map().version() < self.metadata.map().version());
        self.say(|| {
            format!("node {at} re-founds from {} with {founders:?}; doubt: {is_in_doubt}", state.map().version())
        });
        self.found(&state, founders, is_in_doubt, heard);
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
            self.found(&self.metadata.state().clone(), &founders, is_again, MapVersion(0));
        }
    }

    fn found(&mut self, state: &ClusterState, founders: &[usize], is_in_doubt: bool, heard: MapVersion) {
        let now = self.now();
        self.metadata.refound(state, is_in_doubt, heard, now);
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

    fn answer(&self, at: usize, group: u64) -> Answer<RaftId, u64> {
        let standing = match self.raft.seats.get(&at) {
            Some(seat) if seat.log.group == group => Standing::Member(self.survivor(seat)),
            Some(_) if self.has_raft_leader(at) => Standing::Elsewhere,
            Some(_) | None => Standing::Outside,
        };
        Answer { name: self.nodes[at].name.clone(), standing }
    }

    fn survivor(&self, seat: &Seat) -> Survivor<RaftId, u64> {
        let voters = self.named_voters(seat);
        let map = self.newest_map(seat);
        Survivor {
            id: seat.id,
            last: seat.log.last,
            has_leader: self.has_raft_leader(seat.id.node),
            knew_every_decision: seat.losses.knew_every_decision(&seat.id, &voters, last_contact(seat), map),
        }
    }

    fn has_raft_leader(&self, at: usize) -> bool {
        let is_member = self.raft.seat(at).is_some_and(|seat| self.takes_entries(seat.id));
        is_member && self.has_quorum() && !self.metadata.is_leaderless(self.now())
    }

    fn named_voters(&self, seat: &Seat) -> [BTreeMap<RaftId, String>; 1] {
        [seat.log.voters.iter().map(|id| (*id, self.nodes[id.node].name.clone())).collect()]
    }

    /// The newest map of a member. Gossip can be ahead of the log.
    fn newest_map<'a>(&'a self, seat: &'a Seat) -> &'a ClusterMap {
        let logged = seat.log.state.map();
        let heard = self.nodes[seat.id.node].process.as_ref().map(|process| &process.map);
        heard.filter(|map| map.version() > logged.version()).unwrap_or(logged)
    }
}

fn last_contact(seat: &Seat) -> Option<Timestamp> {
    seat.contacts.latest(MapVersion(seat.log.state.applied().0))
}
