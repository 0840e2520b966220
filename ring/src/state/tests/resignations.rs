//! Tests of the pause before a lead returns to a process that has resigned.

use std::time::Duration;

use broky_proto::time::Timestamp;

use super::*;
use crate::resignations::Resignations;

fn at(seconds: u64) -> Timestamp {
    Timestamp::default().plus(Duration::from_secs(seconds))
}

/// The preferred leader gets the lead, and resigns. Returns the length of its pause in seconds.
fn resign(cluster: &mut Cluster, resignations: &mut Resignations, second: u64) -> usize {
    cluster.converge();
    resignations.handle_map(at(second), cluster.state.map());
    cluster.apply(Command::Resign { leader: cluster.leader(), vbuckets: vec![(VB, cluster.vb().epoch)] });
    resignations.handle_map(at(second), cluster.state.map());
    (second..second + 1_000).filter(|now| resignations.paused(at(*now), cluster.state.map()).eq([VB])).count()
}

#[test]
fn pause_doubles_with_each_resignation_and_is_short_again_after_a_calm_time() {
    let mut cluster = Cluster::three(1);
    let mut resignations = Resignations::default();
    let pauses = [0, 10, 30, 70, 140, 270, 1_000].map(|second| resign(&mut cluster, &mut resignations, second));
    assert_eq!(pauses, [8, 16, 32, 64, 128, 128, 8]);
}

#[test]
fn death_ends_a_pause_and_begins_none() {
    let mut cluster = Cluster::three(1);
    let mut resignations = Resignations::default();
    let preferred = cluster.leader().node.0;
    resign(&mut cluster, &mut resignations, 0);
    cluster.converge();
    resignations.handle_map(at(1), cluster.state.map());
    assert_eq!(resignations.paused(at(1), cluster.state.map()).count(), 1);
    cluster.fence(preferred);
    resignations.handle_map(at(1), cluster.state.map());
    assert_eq!(resignations.paused(at(1), cluster.state.map()).count(), 0);
}

#[test]
fn pause_keeps_no_leader_that_is_draining_or_set_aside() {
    let commands: [fn(Member) -> Command; 2] =
        [|it| Command::Drain { node: it.node, force: true }, |member| Command::SetAside { member }];
    for command in commands {
        let mut cluster = Cluster::three(1);
        let mut resignations = Resignations::default();
        let preferred = cluster.leader();
        assert_eq!(resign(&mut cluster, &mut resignations, 0), 8);
        // With only two members in the ISR, neither command moves the lead by itself.
        let successor = cluster.leader();
        let third = cluster.vb().isr.iter().find(|it| ![preferred, successor].contains(it)).unwrap();
        cluster.fence(third.node.0);
        cluster.apply(command(successor));
        assert_eq!(cluster.leader(), successor);
        resignations.handle_map(at(1), cluster.state.map());
        assert_eq!(resignations.paused(at(1), cluster.state.map()).count(), 0);
    }
}
