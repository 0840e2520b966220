//! Exchanges the rounds of groups between the nodes, with the real demands, leases and gates.
//!
//! The simulator leaves out the transport: a round reaches each running node at once, and so does its answer.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_group::{Answer, Demands, Leases, Round, Sent};
use broky_host::group::{SharedGate, holds_copy, limits_in_shares, share_rooms};
use broky_host::shard_view::MappedShard;
use broky_proto::id::Member;
use broky_records::ShardView as _;

use super::host::SimShard;
use crate::sim::node::NodeTimer;
use crate::sim::worker::WorkerId;
use crate::sim::world::{Event, World};

/// The interval between two rounds of a node.
const PERIOD: Duration = Duration::from_millis(50);

/// The state of a process's rounds.
#[derive(Default)]
pub(in crate::sim) struct Rounds {
    pub(super) demands: Demands,
    leases: Leases<SharedGate>,
    sent: BTreeMap<Member, Sent>,
    /// Whether a [`NodeTimer::Round`] is scheduled.
    is_due: bool,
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
        self.rounds(node).leases.handle_timeout(now);
        self.publish_gates(node);
        let members = self.nodes.iter().enumerate().filter(|(_, it)| it.is_at_work());
        let members: Vec<_> = members.filter_map(|(at, it)| Some((at, it.member()?))).collect();
        for (to, member) in &members {
            let (mut round, _) = self.rounds(node).demands.round(now, members.len());
            let me = self.worker(WorkerId { node, shard: 0 }).shard.config().me;
            self.rounds(node).sent.entry(*member).or_default().shorten(me.incarnation, &mut round);
            let answer = self.answer_round(*to, round);
            self.rounds(node).sent.entry(*member).or_default().handle_answer(&answer);
            let process = self.nodes[node].process.as_mut().unwrap();
            let holds_copy = |vbucket, node| holds_copy(&process.map, vbucket, node);
            process.rounds_of_groups.demands.handle_answer(member.node, &answer, holds_copy);
        }
        if !self.rounds(node).demands.is_empty() {
            self.request_round(node);
        }
    }

    fn answer_round(&mut self, node: usize, round: Round) -> Answer {
        let first = WorkerId { node, shard: 0 };
        let real = MappedShard(&self.worker(first).shard, &self.worker(first).map);
        let room = SimShard { real, is_small: self.options.has_desk() }.room();
        let now = self.clock(first);
        let mut answer = self.rounds(node).leases.handle_round(now, round, room);
        answer.shares = share_rooms(&self.worker(first).shard);
        let workers = &self.nodes[node].process.as_ref().unwrap().workers;
        answer.limits_in_shares = workers.iter().flat_map(|worker| limits_in_shares(&worker.shard)).collect();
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
        process.workers.iter_mut().for_each(|worker| worker.shard.set_gates(gates.clone()));
    }

    fn rounds(&mut self, node: usize) -> &mut Rounds {
        &mut self.nodes[node].process.as_mut().unwrap().rounds_of_groups
    }
}
