//! The start, pauses and exit of each node process, and the process's identity in its cluster (`Member`). The times
//! come from the records of the supervisor, which starts and stops all processes.
//!
//! The checker allows the loss of a message only if the processes that held it have provably died. So a process counts
//! as dead only if the supervisor recorded its exit. A paused, isolated, fenced or silent process lives and keeps its
//! messages. A `Member` that no record maps to a process does not count as dead either.

use std::collections::{BTreeMap, BTreeSet};

use broky_proto::id::Member;

use super::names::ClusterNo;
use crate::history::{Nanos, Pid};

/// Identifies a process: the node's name and the process id.
type Process = (String, Pid);

#[derive(Clone, Default, Debug)]
struct Life {
    spawned: Option<Nanos>,
    exited: Option<Nanos>,
    was_killed: bool,
    /// Start and end of each pause. The end is `None` while the process is paused.
    pauses: Vec<(Nanos, Option<Nanos>)>,
}

/// Every process of a run.
#[derive(Default, Debug)]
pub(crate) struct Lives {
    processes: BTreeMap<Process, Life>,
    members: BTreeMap<(ClusterNo, Member), Process>,
}

impl Lives {
    pub(crate) fn spawn(&mut self, node: String, pid: Pid, at: Nanos) {
        self.life(node, pid).spawned = Some(at);
    }

    pub(crate) fn exit(&mut self, node: String, pid: Pid, at: Nanos, was_killed: bool) {
        let life = self.life(node, pid);
        (life.exited, life.was_killed) = (Some(at), was_killed);
    }

    pub(crate) fn pause(&mut self, node: String, pid: Pid, at: Nanos) {
        self.life(node, pid).pauses.push((at, None));
    }

    pub(crate) fn resume(&mut self, node: String, pid: Pid, at: Nanos) {
        if let Some((_, until @ None)) = self.life(node, pid).pauses.last_mut() {
            *until = Some(at);
        }
    }

    pub(crate) fn register(&mut self, cluster: ClusterNo, member: Member, node: String, pid: Pid) {
        self.members.insert((cluster, member), (node, pid));
    }

    /// The node name of a cluster member. `None` when no record names the member's process.
    pub(crate) fn node_of(&self, cluster: ClusterNo, member: Member) -> Option<&str> {
        self.members.get(&(cluster, member)).map(|(node, _)| node.as_str())
    }

    /// Whether the history has records of the supervisor, which starts and stops the processes.
    pub(crate) fn is_supervised(&self) -> bool {
        !self.processes.is_empty()
    }

    /// When a member's process ended. `None` when the history has no record of that.
    pub(crate) fn death(&self, cluster: ClusterNo, member: Member) -> Option<Nanos> {
        self.members.get(&(cluster, member)).and_then(|process| self.processes.get(process))?.exited
    }

    /// Whether a member's process is known, and had not ended at the time `at`.
    pub(crate) fn lives_at(&self, cluster: ClusterNo, member: Member, at: Nanos) -> bool {
        let life = self.members.get(&(cluster, member)).and_then(|process| self.processes.get(process));
        life.is_some_and(|life| life.exited.is_none_or(|exited| exited > at))
    }

    /// The number of nodes with a living process at the time `at`.
    pub(crate) fn nodes_at(&self, at: Nanos) -> usize {
        let is_there = |life: &Life| {
            life.spawned.is_some_and(|spawned| spawned <= at) && life.exited.is_none_or(|exited| exited > at)
        };
        let there = self.processes.iter().filter(|(_, life)| is_there(life));
        there.map(|((node, _), _)| node).collect::<BTreeSet<_>>().len()
    }

    /// Whether this node has a process that is alive at the time `at` or later.
    pub(crate) fn has_process(&self, node: &str, at: Nanos) -> bool {
        let own = self.processes.iter().filter(|((name, _), _)| name == node);
        own.map(|(_, life)| life).any(|life| life.exited.is_none_or(|exited| exited > at))
    }

    /// When processes ended, in no particular order.
    pub(crate) fn exits(&self) -> impl Iterator<Item = Nanos> {
        self.processes.values().filter_map(|life| life.exited)
    }

    /// The time spans in which no majority of the nodes ran.
    ///
    /// A majority is more than half of the cluster's nodes. A paused or killed node does not run, but it still belongs
    /// to the cluster. A node whose process ended by itself does not belong to the cluster until it starts again.
    pub(crate) fn without_majority(&self) -> Vec<(Nanos, Nanos)> {
        let mut running: BTreeMap<&str, bool> = BTreeMap::new();
        let mut spans = Vec::new();
        let mut since = None;
        for (at, node, change) in self.changes() {
            match change {
                Change::Runs => drop(running.insert(node, true)),
                Change::Rests => drop(running.insert(node, false)),
                Change::Leaves => drop(running.remove(node)),
            }
            let up = running.values().filter(|runs| **runs).count();
            let has_majority = 2 * up > running.len();
            match (has_majority, since) {
                (true, Some(from)) => {
                    spans.push((from, at));
                    since = None;
                }
                (false, None) => since = Some(at),
                (true, None) | (false, Some(_)) => {}
            }
        }
        spans.extend(since.map(|from| (from, Nanos(u64::MAX))));
        spans
    }

    fn changes(&self) -> Vec<(Nanos, &str, Change)> {
        let mut changes = Vec::new();
        for ((node, _), life) in &self.processes {
            let mut add = |at: Option<Nanos>, change| changes.extend(at.map(|at| (at, node.as_str(), change)));
            add(life.spawned, Change::Runs);
            for (from, until) in &life.pauses {
                add(Some(*from), Change::Rests);
                add(*until, Change::Runs);
            }
            add(life.exited, if life.was_killed { Change::Rests } else { Change::Leaves });
        }
        changes.sort_unstable();
        changes
    }

    fn life(&mut self, node: String, pid: Pid) -> &mut Life {
        self.processes.entry((node, pid)).or_default()
    }
}

/// A change of a node's state. Changes with equal timestamps apply in the order of these variants. So a node that exits
/// and restarts at the same timestamp counts as running.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Change {
    /// The process ended by itself, so the node leaves the cluster.
    Leaves,
    /// The process was paused or killed. The node still belongs to the cluster.
    Rests,
    /// The process started, or continues after a pause.
    Runs,
}

#[cfg(test)]
mod tests {
    use broky_proto::id::{Incarnation, NodeId};

    use super::*;

    fn member(node: u32) -> Member {
        Member { node: NodeId(node), incarnation: Incarnation(u64::from(node)) }
    }

    fn three() -> Lives {
        let mut lives = Lives::default();
        for (pid, node) in (1..).zip(["a", "b", "c"]) {
            lives.spawn(node.to_owned(), Pid(pid), Nanos(0));
            lives.register(ClusterNo(0), member(pid), node.to_owned(), Pid(pid));
        }
        lives
    }

    #[test]
    fn paused_process_lives() {
        let mut lives = three();
        lives.pause("a".to_owned(), Pid(1), Nanos(5));
        assert_eq!(lives.death(ClusterNo(0), member(1)), None);
        lives.exit("a".to_owned(), Pid(1), Nanos(9), true);
        assert_eq!(lives.death(ClusterNo(0), member(1)), Some(Nanos(9)));
        assert!(lives.lives_at(ClusterNo(0), member(1), Nanos(8)));
    }

    #[test]
    fn member_with_an_unknown_process_is_not_dead() {
        let mut lives = three();
        lives.exit("a".to_owned(), Pid(1), Nanos(9), true);
        assert_eq!(lives.death(ClusterNo(0), member(7)), None);
        assert_eq!(lives.death(ClusterNo(1), member(1)), None);
    }

    #[test]
    fn majority_is_gone_while_two_of_three_rest() {
        let mut lives = three();
        lives.exit("a".to_owned(), Pid(1), Nanos(10), true);
        lives.pause("b".to_owned(), Pid(2), Nanos(20));
        lives.resume("b".to_owned(), Pid(2), Nanos(30));
        lives.spawn("a".to_owned(), Pid(4), Nanos(40));
        assert_eq!(lives.without_majority(), [(Nanos(20), Nanos(30))]);
        assert_eq!((lives.nodes_at(Nanos(15)), lives.nodes_at(Nanos(50))), (2, 3));
    }

    #[test]
    fn node_that_left_is_not_counted() {
        let mut lives = three();
        lives.exit("a".to_owned(), Pid(1), Nanos(10), false);
        lives.exit("b".to_owned(), Pid(2), Nanos(20), true);
        assert_eq!(lives.without_majority(), [(Nanos(20), Nanos(u64::MAX))]);
    }
}
