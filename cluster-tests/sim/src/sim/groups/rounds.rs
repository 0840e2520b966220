//! Exchanges the rounds of groups between the nodes, with the real demands, leases and gates.
//!
//! The simulator leaves out the transport: a round reaches each running node at once, and so does its answer. The same holds
//! for the questions for floors.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_group::{Answer, Demands, GroupOffsets, Leases, Round, Sent, StoredGates, stored_gates};
use broky_host::group::{FloorsFrom, SharedGate, floors_from, holds_copy, limits_in_shares, share_rooms};
use broky_host::shard_view::MappedShard;
use broky_proto::id::Member;
use broky_proto::time::Timestamp;
use broky_records::ShardView as _;
use broky_shard::Urgency;

use super::host::SimShard;
use crate::sim::node::NodeTimer;
use crate::sim::worker::WorkerId;
use crate::sim::world::{Event, World};

/// The interval between two rounds of a node.
const PERIOD: Duration = Duration::from_millis(50);
/// The interval between two questions for floors, while no shard needs them sooner.
const FLOORS_PERIOD: Duration = Duration::from_secs(2);

/// The state of a process's rounds.
#[derive(Default)]
pub(in crate::sim) struct Rounds {
    pub(super) demands: Demands,
    leases: Leases<SharedGate>,
    sent: BTreeMap<Member, Sent>,
    /// Whether a [`NodeTimer::Round`] is scheduled.
    is_due: bool,
    /// When the node asks for floors next.
    floors_at: Timestamp,
    /// Whether the process still asks for the gates of stored groups.
    awaits_gates: bool,
}

impl World {
    pub(super) fn request_round(&mut self, node: usize) {
        if !std::mem::replace(&mut self.rounds(node).is_due, true) {
            self.schedule.after(PERIOD, Event::Node(node, self.nodes[node].life, NodeTimer::Round));
        }
    }

    /// Ends the expired leases of a node, and sends its demands to the running nodes.
    pub(in crate::sim) fn send_rounds(&mut self, node: usize) {
        let now = self.clock(WorkerId { node, shard: 0 });
        self.rounds(node).is_due = false;
        if self.rounds(node).leases.next_timeout().is_some_and(|next| next <= now) {
            let vbuckets = self.vbuckets;
            self.stored_gates().iter().for_each(|stored| {
                self.rounds(node).leases.review(now, stored, |name| broky_group::vbucket_of(name, vbuckets))
            });
        }
        self.publish_gates(node);
        if self.rounds(node).awaits_gates {
            self.ask_for_stored_gates(node);
        }
        if self.rounds(node).floors_at <= now {
            let pause = if self.ask_for_floors(node) == Urgency::Low { FLOORS_PERIOD } else { Duration::ZERO };
            self.rounds(node).floors_at = now.plus(pause);
        }
        let members = self.nodes.iter().enumerate().filter(|(_, it)| it.is_at_work());
        let members: Vec<_> = members.filter_map(|(at, it)| Some((at, it.member()?))).collect();
        for (to, member) in &members {
            let (mut round, _) = self.rounds(node).demands.round(now, members.len());
            let me = self.worker(WorkerId { node, shard: 0 }).core.shard.config().me;
            self.rounds(node).sent.entry(*member).or_default().shorten(me.incarnation, &mut round);
            let number = round.number();
            let answer = self.answer_round(*to, round);
            self.rounds(node).demands.note_answered(*member, number);
            self.rounds(node).sent.entry(*member).or_default().handle_answer(&answer);
            let process = self.nodes[node].process.as_mut().unwrap();
            let holds_copy = |vbucket, node| holds_copy(&process.map, vbucket, node);
            process.rounds_of_groups.demands.handle_answer(member.node, &answer, holds_copy);
        }
        if !self.rounds(node).demands.is_empty() || self.rounds(node).leases.next_timeout().is_some() {
            self.request_round(node);
        }
    }

    /// Tells the demands of a node which processes live, by that node's own map.
    pub(in crate::sim) fn note_living(&mut self, node: usize) {
        let process = self.nodes[node].process.as_mut().unwrap();
        let living: Vec<_> = process.map.nodes().filter_map(|(id, _)| process.map.alive(id)).collect();
        process.rounds_of_groups.demands.set_living(&living);
    }

    /// Keeps a new process from evicting until it has the gates of the stored groups.
    pub(in crate::sim) fn await_gates(&mut self, node: usize) {
        // The hoard has no groups, and its rule allows no process to exceed its memory meanwhile.
        if self.options.has_records() && self.options.hoard_every_ms == 0 {
            self.nodes[node]
                .process
                .as_mut()
                .unwrap()
                .workers
                .iter_mut()
                .for_each(|worker| worker.core.shard.await_gates());
            self.rounds(node).awaits_gates = true;
            self.request_round(node);
        }
    }

    fn stored_gates(&self) -> Vec<StoredGates> {
        let shards = (0..self.nodes.len()).flat_map(|asked| self.running_shards(asked));
        shards.map(|at| stored_gates(&MappedShard(&self.worker(at).core.shard, &self.worker(at).map))).collect()
    }

    fn ask_for_stored_gates(&mut self, node: usize) {
        let now = self.clock(WorkerId { node, shard: 0 });
        for stored in self.stored_gates() {
            self.rounds(node).leases.handle_stored(now, stored);
        }
        self.publish_gates(node);
        let vbuckets = self.vbuckets;
        let shards = self.running_shards(node);
        if shards.len() < usize::from(self.shards()) || !self.rounds(node).leases.has_heard_all(vbuckets) {
            return self.request_round(node);
        }
        self.rounds(node).awaits_gates = false;
        shards.into_iter().for_each(|at| self.act(at, |shard, out, _| shard.handle_all_gates(out)));
    }

    /// Makes the next round of a node ask for floors.
    pub(in crate::sim) fn hasten_floors(&mut self, node: usize) {
        self.rounds(node).floors_at = Timestamp::default();
    }

    /// Asks for the floors that the shards of a node need, and passes the answers to them.
    fn ask_for_floors(&mut self, node: usize) -> Urgency {
        let process = self.nodes[node].process.as_mut().unwrap();
        let pinned: Vec<_> = process.workers.iter_mut().map(|worker| worker.core.shard.ask_floors()).collect();
        let urgency = pinned.iter().map(|(_, urgency)| *urgency).max().unwrap_or_default();
        let map = process.map.clone();
        for (from, ends) in floors_from(&map, Some(process.member.node), pinned.into_iter().map(|(ends, _)| ends)) {
            let floors = match from {
                FloorsFrom::Node(asked) => match map.alive(asked).and_then(|member| self.node_of(member)) {
                    Some(asked) => self.answer_floors(asked, &ends, urgency),
                    None => continue,
                },
                FloorsFrom::Nobody => ends,
            };
            for at in self.running_shards(node) {
                self.act(at, |shard, out, _| shard.handle_floors(&floors, out));
            }
        }
        urgency
    }

    fn answer_floors(&mut self, node: usize, ends: &GroupOffsets, urgency: Urgency) -> GroupOffsets {
        let is_urgent = urgency == Urgency::Highest;
        let mut floors = GroupOffsets::new();
        for at in self.running_shards(node) {
            if is_urgent {
                self.excuse_batches(at, ends);
            }
            floors.extend(self.tell(at, |coordinator, host, out| coordinator.floors(host, ends, is_urgent, out)));
        }
        floors
    }

    fn excuse_batches(&mut self, at: WorkerId, asked: &GroupOffsets) {
        let worker = &mut self.nodes[at.node].process.as_mut().unwrap().workers[usize::from(at.shard)];
        for (number, view) in &mut worker.groups.views {
            if asked.contains_key(self.groups.all[*number].name.as_str()) {
                view.excuse_batch();
            }
        }
    }

    fn running_shards(&self, node: usize) -> Vec<WorkerId> {
        let is_at_work = self.nodes[node].is_at_work() && self.nodes[node].process.is_some();
        (0..self.shards())
            .map(|shard| WorkerId { node, shard })
            .filter(|at| is_at_work && !self.is_held_up(*at))
            .collect()
    }

    fn answer_round(&mut self, node: usize, round: Round) -> Answer {
        let first = WorkerId { node, shard: 0 };
        let real = MappedShard(&self.worker(first).core.shard, &self.worker(first).map);
        let room = SimShard { real, is_small: self.options.has_desk() }.room();
        let now = self.clock(first);
        let mut answer = self.rounds(node).leases.handle_round(now, round, room);
        answer.shares = share_rooms(&self.worker(first).core.shard);
        let workers = &self.nodes[node].process.as_ref().unwrap().workers;
        answer.limits_in_shares = workers.iter().flat_map(|worker| limits_in_shares(&worker.core.shard)).collect();
        self.publish_gates(node);
        if self.rounds(node).leases.next_timeout().is_some() {
            self.request_round(node);
        }
        answer
    }

    fn publish_gates(&mut self, node: usize) {
        let process = self.nodes[node].process.as_mut().unwrap();
        let Some(gates) = process.rounds_of_groups.leases.take_changed() else { return };
        let gates: Vec<_> = gates.map(|gate| gate.0.clone()).collect();
        process.workers.iter_mut().for_each(|worker| worker.core.shard.set_gates(gates.clone()));
    }

    fn rounds(&mut self, node: usize) -> &mut Rounds {
        &mut self.nodes[node].process.as_mut().unwrap().rounds_of_groups
    }
}
