//! Tests of nodes that leave by themselves, and of those whose machines are gone.

use std::time::Duration;

use super::*;
use crate::generation::{Ancestry, GenerationId};
use crate::level::Level;
use crate::state::departure::DEPARTED_MAX;

impl Cluster {
    fn with_generation(names: &[&str]) -> Self {
        let mut cluster = Self::of(names, 8, Copies::DEFAULT);
        cluster.state.set_ancestry(&Ancestry::of(GenerationId([1; 16])));
        cluster.apply(Command::Raise { level: Level::CURRENT });
        cluster
    }

    /// Evicts a node, and rebuilds its copies. Returns its process.
    fn give_up(&mut self, node: u32) -> Member {
        let member = self.member(node);
        self.fence(node);
        self.apply(Command::Evict { member });
        self.converge();
        member
    }

    /// Whether the node leaves, both by the proposal and by the command.
    fn leaves(&mut self, member: Member) -> bool {
        let is_proposed = self.state.next_departure(|node| node != member.node) == Some(Command::Leave { member });
        self.apply(Command::Leave { member });
        assert_eq!(self.state.map().has_left(member), is_proposed);
        is_proposed
    }

    fn refound(&mut self, gone: &[&str]) {
        let gone: Vec<String> = gone.iter().map(|name| (*name).to_owned()).collect();
        self.state = self.state.refounded(&Bequest {
            map: self.state.map(),
            survivors: &[],
            consents: &[],
            gone: &gone,
            level: Level::CURRENT,
            id: GenerationId(u128::from(self.index).to_le_bytes()),
            unix_time: Duration::ZERO,
        });
        self.state.check_invariants().unwrap();
        self.index = self.state.applied().0;
    }

    fn names(&self) -> Vec<&str> {
        self.state.map().nodes().map(|(_, node)| node.name.as_str()).collect()
    }

    fn all_vbuckets_have(&self, in_sync: usize, min_isr: u8) -> bool {
        self.state.map().vbuckets().all(|(_, vb)| (vb.isr.len(), vb.min_isr) == (in_sync, min_isr))
    }
}

#[test]
fn replaced_machine_leaves_once_it_is_evicted_and_has_no_vote() {
    let mut cluster = Cluster::with_generation(&["a", "b", "c"]);
    let member = cluster.member(1);
    cluster.fence(1);
    cluster.register("d");
    cluster.converge();
    assert_eq!(cluster.state.map().copies_at(member.node), 0);
    assert!(!cluster.leaves(member));
    cluster.apply(Command::Evict { member });
    assert_eq!(cluster.state.next_departure(|_| true), None);
    assert!(cluster.leaves(member));
    assert_eq!(cluster.names(), ["b", "c", "d"]);
}

#[test]
fn dead_node_stays_while_it_has_copies() {
    let mut cluster = Cluster::with_generation(&["a", "b", "c"]);
    let member = cluster.give_up(3);
    assert!(!cluster.leaves(member));
}

#[test]
fn dead_node_stays_while_a_vbucket_lacks_a_copy() {
    let mut cluster = Cluster::with_generation(&["a", "b", "c", "d"]);
    let member = cluster.give_up(4);
    cluster.fence(3);
    assert!(!cluster.leaves(member));
    cluster.unfence(3);
    cluster.converge();
    assert!(cluster.leaves(member));
}

#[test]
fn departure_does_not_lower_the_number_of_copies() {
    let mut cluster = Cluster::with_generation(&["a", "b", "c", "d"]);
    let member = cluster.give_up(4);
    cluster.apply(Command::Drain { node: NodeId(3), force: false });
    assert!(!cluster.leaves(member));
}

#[test]
fn process_that_has_left_returns_only_by_a_registration_and_keeps_its_incarnation() {
    let mut cluster = Cluster::with_generation(&["a", "b", "c", "d"]);
    let member = cluster.give_up(4);
    let mut heard = cluster.state.map().clone();
    assert!(cluster.leaves(member));
    heard.merge(cluster.state.map().diff(heard.version())).unwrap();
    assert!(heard.has_left(member));
    assert_eq!(cluster.apply(Command::Unfence { member }), Outcome::Node(Err(NodeRefusal::Unregistered)));
    let boot = cluster.state.boots[&member.node][0];
    assert_eq!(cluster.apply(register("d", boot, "")), Outcome::Register(Ok(Registration { member })));
    cluster.converge();
    assert!(cluster.state.map().is_settled(member));
}

#[test]
fn node_that_has_left_can_be_drained_and_forgotten() {
    let mut cluster = Cluster::with_generation(&["a", "b", "c"]);
    cluster.refound(&["b", "c"]);
    for node in [NodeId(2), NodeId(3)] {
        assert_eq!(cluster.apply(Command::Drain { node, force: false }), Outcome::Node(Ok(Effect::Unchanged)));
        assert_eq!(cluster.apply(Command::Forget { node: NodeId(1) }), Outcome::Node(Err(NodeRefusal::LastNode)));
        assert_eq!(cluster.apply(Command::Forget { node }), Outcome::Node(Ok(Effect::Changed)));
    }
    assert_eq!(cluster.state.map().departed().count(), 0);
}

#[test]
fn map_remembers_only_the_latest_departures() {
    let mut cluster = Cluster::with_generation(&["a", "b", "c"]);
    for number in 0..=DEPARTED_MAX {
        let node = cluster.register(&number.to_string()).node;
        let member = cluster.give_up(node.0);
        assert!(cluster.leaves(member));
    }
    let map = cluster.state.map();
    assert_eq!((map.departed().count(), map.known_as("0")), (DEPARTED_MAX, None));
}

#[test]
fn lone_survivor_takes_pushes_and_regains_its_copies_with_the_replacements() {
    for names in [&["a", "b", "c"][..], &["a", "b", "c", "d", "e"]] {
        let mut cluster = Cluster::with_generation(names);
        cluster.refound(&names[1..]);
        cluster.converge();
        assert!(cluster.all_vbuckets_have(1, 1));
        cluster.register("b");
        cluster.register("z");
        cluster.converge();
        assert!(cluster.all_vbuckets_have(3, 2));
    }
}

#[test]
fn gone_node_costs_no_survivor_its_place() {
    let mut cluster = Cluster::with_generation(&["a", "b", "c", "d", "e"]);
    let [gone, other_gone, survivor] = cluster.vb().replicas[..] else { unreachable!() };
    // The survivor is out of sync, and its copy is about to move away.
    cluster.fence(survivor.0);
    cluster.apply(Command::Reassign { targets: vec![(VB, Placement(vec![gone, other_gone]))] });
    let names = [gone, other_gone].map(|node| cluster.state.map().name_of(node).to_owned());
    cluster.refound(&names.each_ref().map(String::as_str));
    assert_eq!(cluster.vb().replicas, [survivor]);
}

#[test]
fn later_generation_releases_only_a_process_whose_own_generation_has_replaced_its_copies() {
    let mut cluster = Cluster::with_generation(&["a", "b", "c", "d"]);
    let cut_off = cluster.state.map().clone();
    let member = cluster.give_up(4);
    assert!(cluster.leaves(member));
    let mut returned = Cluster { state: cluster.state.clone(), index: cluster.index };
    returned.register("d");
    cluster.refound(&["c"]);
    cluster.refound(&[]);
    let map = cluster.state.map();
    assert!(map.has_released("d", &cut_off));
    assert!(!map.has_released("d", returned.state.map()));
    assert!(!map.has_released("c", &cut_off));
}
