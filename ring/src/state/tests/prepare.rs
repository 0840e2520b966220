//! Tests of the commands that precede a new lineage.

use super::*;

fn restart(name: &str) -> Command {
    register(name, BootId([9; 16]), "")
}

/// Applies a command as the raft leader does.
fn apply_prepared(cluster: &mut Cluster, command: Command) {
    for step in cluster.state.preparation(&command) {
        cluster.apply(step);
    }
    cluster.apply(command);
}

/// Three nodes. Node 3 is dead and out of sync, and node 2 is the only holder.
fn with_last_holder() -> Cluster {
    let mut cluster = Cluster::three(1);
    cluster.fence(3);
    cluster.register("a");
    cluster
}

fn plan(cluster: &mut Cluster) {
    for command in cluster.state.next_moves(MoveLimits::default()) {
        cluster.apply(command);
    }
}

#[test]
fn command_needs_no_preparation_without_a_loss_or_without_a_move() {
    let mut cluster = with_last_holder();
    assert_eq!(cluster.state.preparation(&restart("b")), []);
    cluster.apply(Command::Evict { member: cluster.member(3) });
    plan(&mut cluster);
    assert_eq!(cluster.state.preparation(&restart("a")), []);
}

#[test]
fn evicted_replica_stays_and_is_dead() {
    for last in [restart("b"), Command::Forget { node: NodeId(2) }] {
        let mut cluster = with_last_holder();
        cluster.apply(Command::Evict { member: cluster.member(3) });
        plan(&mut cluster);
        cluster.fence(2);
        assert!(!cluster.vb().target.contains(NodeId(3)));
        apply_prepared(&mut cluster, last);
        assert!(cluster.vb().lineage > Lineage(0));
        assert!(cluster.vb().replicas.contains(&NodeId(3)));
        assert_eq!(cluster.state.map().node(NodeId(3)).unwrap().liveness, Liveness::Fenced);
    }
}

#[test]
fn draining_replica_stays_and_may_lead() {
    let mut cluster = with_last_holder();
    cluster.unfence(3);
    cluster.apply(Command::Drain { node: NodeId(3), force: true });
    plan(&mut cluster);
    assert!(!cluster.vb().target.contains(NodeId(3)));
    apply_prepared(&mut cluster, restart("b"));
    assert!(cluster.vb().lineage > Lineage(0));
    assert!(cluster.vb().isr.contains(&cluster.member(3)));
}

#[test]
fn replica_stays_beside_the_learner_that_was_to_replace_it() {
    let mut cluster = with_last_holder();
    cluster.register("d");
    (0..2).for_each(|_| plan(&mut cluster));
    assert_eq!((&cluster.vb().learners, cluster.vb().target.contains(NodeId(3))), (&vec![NodeId(4)], false));
    apply_prepared(&mut cluster, restart("b"));
    assert_eq!(cluster.vb().replicas.iter().map(|node| node.0).collect::<BTreeSet<_>>(), BTreeSet::from([1, 2, 3, 4]));
}

#[test]
fn no_replica_is_dropped_while_a_lone_leader_waits_for_dead_targets() {
    let mut cluster = with_last_holder();
    cluster.register("d");
    (0..2).for_each(|_| plan(&mut cluster));
    apply_prepared(&mut cluster, restart("b"));
    [1, 2].into_iter().for_each(|node| cluster.fence(node));
    cluster.apply(Command::Evict { member: cluster.member(3) });
    (0..8).for_each(|_| plan(&mut cluster));
    assert_eq!(cluster.vb().isr, [cluster.member(4)]);
    assert_eq!((cluster.vb().replicas.len(), cluster.vb().target.0.len()), (4, 3));
}

#[test]
fn last_replica_stays_when_the_others_are_forgotten_and_it_is_evicted_again() {
    let mut cluster = with_last_holder();
    [1, 2].into_iter().for_each(|node| cluster.fence(node));
    for name in ["d", "e", "f"] {
        cluster.register(name);
    }
    for node in 1..=3 {
        cluster.apply(Command::Evict { member: cluster.member(node) });
    }
    plan(&mut cluster);
    [1, 2].into_iter().for_each(|node| apply_prepared(&mut cluster, Command::Forget { node: NodeId(node) }));
    cluster.apply(Command::Evict { member: cluster.member(3) });
    assert_eq!(cluster.vb().isr.len(), 3);
    // The leader finds that it must wait.
    cluster.alter(&[cluster.leader()]).unwrap();
    (0..8).for_each(|_| plan(&mut cluster));
    assert!(cluster.vb().replicas.contains(&NodeId(3)));
}

#[test]
fn drain_of_an_awaited_node_drops_no_copy() {
    let mut cluster = Cluster::of(&["a", "b"], 1, Copies { replicas: 2, min_isr: 1 });
    cluster.fence(2);
    cluster.register("a");
    cluster.apply(Command::Drain { node: NodeId(2), force: true });
    (0..8).for_each(|_| plan(&mut cluster));
    assert_eq!((cluster.vb().replicas.len(), cluster.vb().target.0.len()), (2, 1));
}

/// Node 1 has restarted and leads a new lineage alone. Node 2 lives, has the only copy, and is draining.
fn with_awaited_copy() -> Cluster {
    let mut cluster = Cluster::of(&["a", "b"], 1, Copies { replicas: 2, min_isr: 1 });
    cluster.fence(2);
    cluster.register("a");
    cluster.unfence(2);
    cluster.apply(Command::Drain { node: NodeId(2), force: true });
    (0..8).for_each(|_| plan(&mut cluster));
    cluster
}

#[test]
fn copy_of_a_living_node_is_dropped_only_after_the_leader_has_released_it() {
    let mut cluster = with_awaited_copy();
    assert_eq!((cluster.vb().replicas.len(), cluster.vb().target.0.len()), (2, 1));
    let map = cluster.state.map().clone();
    cluster.alter(&[cluster.leader()]).unwrap();
    assert_eq!(cluster.state.map(), &map, "a release changes no map");
    plan(&mut cluster);
    assert_eq!(cluster.vb().replicas, [NodeId(1)]);
}

#[test]
fn release_ends_with_its_lineage() {
    let mut cluster = with_awaited_copy();
    cluster.alter(&[cluster.leader()]).unwrap();
    cluster.fence(2);
    apply_prepared(&mut cluster, restart("a"));
    cluster.unfence(2);
    cluster.apply(Command::Drain { node: NodeId(2), force: true });
    (0..8).for_each(|_| plan(&mut cluster));
    assert_eq!((cluster.vb().replicas.len(), cluster.vb().target.0.len()), (2, 1));
}

#[test]
fn new_nodes_do_not_replace_the_last_replica_of_a_lineage_without_a_leader() {
    let mut cluster = Cluster::of(&["a", "b"], 1, Copies { replicas: 2, min_isr: 1 });
    [2, 1].into_iter().for_each(|node| cluster.fence(node));
    apply_prepared(&mut cluster, Command::Forget { node: NodeId(1) });
    assert!(cluster.vb().lineage > Lineage(0));
    for name in ["d", "e"] {
        cluster.register(name);
    }
    (0..8).for_each(|_| plan(&mut cluster));
    assert!(cluster.vb().replicas.contains(&NodeId(2)));
    cluster.apply(Command::Forget { node: NodeId(2) });
    cluster.converge();
    assert_eq!(cluster.vb().isr.len(), 2);
}
