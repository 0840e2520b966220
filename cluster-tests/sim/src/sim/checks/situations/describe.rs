//! Describes accidents and recoveries as situations. A description draws no random number, so it does not change a run.

use broky_proto::id::{Member, VBucketId};
use broky_ring::saved::Trust;

use super::super::one_leader::Change;
use super::{COPIES, Kind, NODES};
use crate::sim::network::Place;
use crate::sim::world::World;

impl World {
    /// Runs a step of the process at node `at`. When that step founds a raft group, notes the situation before the step.
    pub(in crate::sim) fn watch_founding(&mut self, at: usize, step: impl FnOnce(&mut Self, usize)) {
        let group = self.raft.log.group;
        let founder = self.describe_founder(at);
        let during = self.during_any();
        step(self, at);
        if group == 0 || self.raft.log.group == group {
            return;
        }
        let nodes = nth_or_last(NODES.1, self.nodes.len() - 1);
        let storage = if self.options.has_folders() { "folder" } else { "memory" };
        match founder {
            Some([survivors, log, vote, map]) => {
                self.note_situation(Kind::Refounding, &[nodes, survivors, log, vote, map, storage, during]);
            }
            None => self.note_situation(Kind::NewCluster, &[nodes, during]),
        }
    }

    /// Notes a new lineage. Call this after the rule `best copy is kept` has noted the surviving copies.
    pub(in crate::sim::checks) fn describe_loss(&mut self, vbucket: VBucketId, was_recovering: bool) {
        let reaches = self.checks.best_kept.reaches(vbucket);
        let cause = if self.metadata.is_in_doubt() { "re-founding" } else { "deaths" };
        let saved = some_if(reaches.iter().any(|(_, at)| self.nodes[*at].process.is_none()));
        let values = [cause, copies(reaches.len()), tails(&reaches), saved, during(was_recovering), self.load()];
        self.note_situation(Kind::Loss, &values);
    }

    /// Notes that `leader` has opened a lineage.
    pub(in crate::sim::checks) fn describe_recovery(&mut self, vbucket: VBucketId, leader: Member) {
        let reaches = self.checks.best_kept.reaches(vbucket);
        let own = self.node_of(leader);
        let best = match reaches.iter().map(|(reach, at)| (*reach, Some(*at) == own)).max() {
            Some((_, true)) => "leader",
            Some((_, false)) => "follower",
            None => "none",
        };
        self.note_situation(Kind::Recovery, &[copies(reaches.len()), tails(&reaches), best, self.load()]);
    }

    /// Notes a death, with the role of the process in the first vbucket.
    pub(in crate::sim::checks) fn describe_death(&mut self, at: usize, member: Member) {
        let vbucket = VBucketId(0);
        let Some(known) = self.metadata.map().vbucket(vbucket) else { return };
        let holders: Vec<Member> = known.isr.iter().chain(&known.eligible).copied().collect();
        let end = match self.nodes[at].saved.as_ref().and_then(|saved| saved.by) {
            Some(by) if by == member => "stopped",
            _ if self.network.powerless.contains(&Place::Node(at)) => "silent",
            _ => "killed",
        };
        let role = match known.leader {
            Some(leader) if leader == member => "leader",
            _ if holders.contains(&member) => "holder",
            _ => "none",
        };
        let majority = if self.has_quorum() { "kept" } else { "lost" };
        self.note_situation(Kind::Death, &[end, role, self.living(&holders), majority, self.during(vbucket)]);
    }

    pub(in crate::sim::checks) fn describe_election(&mut self, change: &Change) {
        self.note_situation(Kind::Election, &[self.living(&change.holders), self.during(change.vbucket), self.load()]);
    }

    /// Notes that a shard has read a saved file.
    pub(in crate::sim) fn describe_start(&mut self, trust: Trust, [complete, stale]: [usize; 2]) {
        let file = match trust {
            Trust::Recent => "recent",
            Trust::Used => "used",
            Trust::Foreign => "foreign",
        };
        self.note_situation(Kind::Start, &[file, some_if(complete > 0), some_if(stale > 0), self.during_any()]);
    }

    fn note_situation(&mut self, kind: Kind, values: &[&str]) {
        self.checks.coverage.situations.note(kind, values);
    }

    /// The number of survivors, and the log, vote and map of one of them. `None` when that node is in no raft group.
    fn describe_founder(&self, at: usize) -> Option<[&'static str; 4]> {
        let seat = self.raft.seats.get(&at)?;
        let others = self.raft.seats.keys().filter(|other| **other != at && self.nodes[**other].is_running);
        let log = match (seat.log.group == self.raft.log.group, seat.log.last == self.raft.log.last) {
            (true, true) => "newest",
            (true, false) => "behind",
            (false, _) => "earlier-group",
        };
        let vote = if seat.log.voters.contains(&seat.id) { "voter" } else { "learner" };
        let heard = self.nodes[at].process.as_ref().map(|process| process.map.version());
        let map = if heard > Some(seat.log.state.map().version()) { "gossiped" } else { "logged" };
        Some([nth_or_last(&["1", "2", "3+"], others.count()), log, vote, map])
    }

    fn living(&self, holders: &[Member]) -> &'static str {
        copies(self.nodes.iter().filter_map(|node| node.member()).filter(|member| holders.contains(member)).count())
    }

    fn during(&self, vbucket: VBucketId) -> &'static str {
        during(self.checks.best_kept.recovering.contains(&vbucket))
    }

    fn during_any(&self) -> &'static str {
        during(!self.checks.best_kept.recovering.is_empty())
    }

    fn load(&self) -> &'static str {
        let options = &self.options;
        let loads = [
            (options.mqtt_clients, "mqtt"),
            (options.shop_every_ms, "shop"),
            (options.groups, "groups"),
            (options.desk_every_ms, "desk"),
        ];
        loads.into_iter().find(|(option, _)| *option > 0).map_or("pushes", |(_, name)| name)
    }
}

fn nth_or_last(values: &[&'static str], at: usize) -> &'static str {
    values[at.min(values.len() - 1)]
}

fn copies(count: usize) -> &'static str {
    nth_or_last(COPIES.1, count)
}

fn tails(reaches: &[(u64, usize)]) -> &'static str {
    if reaches.windows(2).all(|pair| pair[0].0 == pair[1].0) { "equal" } else { "different" }
}

fn during(is_recovering: bool) -> &'static str {
    if is_recovering { "recovery" } else { "service" }
}

fn some_if(has_some: bool) -> &'static str {
    if has_some { "some" } else { "none" }
}
