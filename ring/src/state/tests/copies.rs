//! Tests of the number of copies: joins while a node is dead, and new values of `replicas` and `min_isr`.

use super::*;

const NAMES: [&str; 7] = ["a", "b", "c", "d", "e", "f", "g"];

impl Cluster {
    /// The size of each vbucket's ISR.
    fn in_sync(&self) -> Vec<usize> {
        self.state.map().vbuckets().map(|(_, vb)| vb.isr.len()).collect()
    }

    /// Like [`Cluster::converge`]. Fails when a step takes an in-sync copy from a vbucket that has at most `wanted`.
    fn converge_keeping(&mut self, wanted: usize) {
        for _ in 0..2000 {
            let (moves, before) = (self.state.next_moves(MoveLimits::default()), self.in_sync());
            let is_idle = moves.is_empty();
            moves.into_iter().for_each(|command| assert_accepted(&self.apply(command)));
            for (after, before) in self.in_sync().into_iter().zip(before) {
                assert!(after >= before.min(wanted), "{after} of {before} copies remain in sync");
            }
            if !self.catch_up() && is_idle {
                return;
            }
        }
        panic!("does not converge");
    }
}

#[test]
fn new_node_restores_the_copies_of_a_dead_one() {
    for count in [3, 4, 7] {
        let mut cluster = Cluster::of(&NAMES[..count], 64, Copies::DEFAULT);
        cluster.fence(3);
        cluster.register("new");
        cluster.converge_keeping(3);
        assert_eq!(cluster.in_sync(), [3; 64], "{count} nodes");
        assert_eq!(cluster.state.map().copies_at(NodeId(3)), 0);
        cluster.unfence(3);
        cluster.converge_keeping(3);
        assert!(cluster.state.map().is_settled(cluster.member(3)), "a node that returns gets its share");
    }
}

#[test]
fn new_node_restores_the_copies_of_a_dead_one_in_another_zone() {
    let mut cluster = Cluster::three(64);
    for (boot, (name, zone)) in (200..).zip([("a", "x"), ("b", "y"), ("c", "z")]) {
        cluster.apply(register(name, BootId([boot; 16]), zone));
        cluster.converge();
    }
    cluster.fence(3);
    cluster.apply(register("d", BootId([250; 16]), "x"));
    cluster.converge_keeping(3);
    assert_eq!(cluster.in_sync(), [3; 64]);
}

#[test]
fn death_during_a_join_costs_no_living_copy() {
    let mut cluster = Cluster::three(64);
    cluster.register("d");
    for command in cluster.state.next_moves(MoveLimits::default()) {
        cluster.apply(command);
    }
    cluster.fence(3);
    cluster.converge_keeping(3);
    cluster.unfence(3);
    cluster.converge_keeping(3);
    assert!(cluster.state.map().vbuckets().all(|(_, vb)| vb.replicas == vb.target.0));
}

#[test]
fn fewer_replicas_keep_the_living_copies_while_a_node_is_dead() {
    let mut cluster = Cluster::three(64);
    cluster.fence(3);
    cluster.apply(Command::Configure { copies: Copies { replicas: 2, min_isr: 1 } });
    cluster.converge_keeping(2);
    assert_eq!(cluster.in_sync(), [2; 64]);
}

#[test]
fn replicas_rise_and_fall_without_a_frozen_vbucket() {
    let mut cluster = Cluster::of(&NAMES[..5], 64, Copies::of(1));
    for copies in [Copies::of(3), Copies { replicas: 5, min_isr: 4 }, Copies::of(2), Copies::of(1)] {
        assert_eq!(cluster.state.map().frozen_by(copies), 0);
        let mut commands = vec![Command::Configure { copies }];
        while cluster.catch_up() || !commands.is_empty() {
            for command in commands {
                cluster.apply(command);
                assert!(cluster.state.map().vbuckets().all(|(_, vb)| !vb.is_frozen() && vb.lineage == Lineage(0)));
            }
            commands = cluster.state.next_moves(MoveLimits::default());
        }
        assert_eq!(cluster.in_sync(), [usize::from(copies.replicas); 64]);
        assert!(cluster.state.map().vbuckets().all(|(_, vb)| vb.min_isr == copies.min_isr));
    }
}

#[test]
fn copies_that_no_node_holds_are_missing() {
    let mut cluster = Cluster::of(&NAMES[..4], 16, Copies::DEFAULT);
    let missing = |cluster: &Cluster| cluster.state.map().missing_copies().sum::<usize>();
    cluster.fence(4);
    assert_eq!(missing(&cluster), 12);
    cluster.apply(Command::Forget { node: NodeId(4) });
    assert_eq!(missing(&cluster), 12);
    cluster.converge();
    assert_eq!(missing(&cluster), 0);
    assert_eq!(missing(&Cluster::of(&["a"], 16, Copies::DEFAULT)), 0, "a node holds only one copy");
}
