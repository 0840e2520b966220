//! Tests of proposals and node failures in quiet mode. In this mode, a stable cluster replaces its heartbeats with
//! one-byte *pulses*.

use super::quorum::lineages;
use super::*;
use crate::raft::group::RaftGroup;

fn group(instance: &Instance) -> Arc<RaftGroup> {
    instance.control().0.groups.joined().unwrap()
}

/// Waits until all instances have been in quiet mode for `time`, without a break.
fn until_quiet_for(instances: &[Instance], time: Duration) {
    let mut since = now();
    until("all nodes are quiet", || {
        if !instances.iter().all(|instance| instance.control().0.groups.quiet.is_on()) {
            since = now();
        }
        (now() - since > time).then_some(())
    });
}

/// A cluster of three that has been in quiet mode for `timing::SILENCE`. Without pulses, its nodes would count as dead
/// by now. The first instance is the raft leader.
fn quiet_three() -> Vec<Instance> {
    let (_, mut instances, _) = three();
    until_quiet_for(&instances, timing::SILENCE);
    let first = leader(&instances);
    instances.rotate_left(first);
    instances
}

#[test]
fn decision_after_a_long_quiet_time_causes_no_election_and_no_death() {
    let instances = quiet_three();
    // Stay in quiet mode, without raft heartbeats, for the leader's lease plus the election timeout. Outside quiet
    // mode, the followers would start an election by then.
    until_quiet_for(&instances, timing::RAFT_ELECTION_MAX * 2);
    assert!(instances.iter().all(Instance::has_living_leader));
    let state = || (group(&instances[1]).metrics().vote, instances[1].map().version());
    let before = state();
    instances[1].propose(Command::Undrain { node: instances[1].me().node }).unwrap();
    until_quiet_for(&instances, timing::PULSE);
    assert_eq!(state(), before);
}

#[test]
fn killed_node_is_fenced_and_quiet_mode_ends() {
    for victim in [0, 1] {
        let mut instances = quiet_three();
        let node = instances.remove(victim).me().node;
        let has_noticed =
            |it: &Instance| it.liveness(node) == Some(Liveness::Fenced) && !it.control().0.groups.quiet.is_on();
        until("the killed node is fenced", || instances.iter().all(has_noticed).then_some(()));
    }
}

#[test]
fn paused_node_is_fenced_and_refounds_the_cluster_when_the_others_restart() {
    for paused in [0, 1] {
        let mut instances = quiet_three();
        let paused = instances.remove(paused);
        let (node, before) = (paused.me().node, lineages(&paused));
        paused.pause(Duration::from_secs(5));
        until("the paused node is fenced", || (instances[0].liveness(node) == Some(Liveness::Fenced)).then_some(()));
        let specs: Vec<Spec> = instances.drain(..).map(|instance| instance.spec.clone()).collect();
        let mut instances = start_all(&specs);
        instances.push(paused);
        until_formed(&instances);
        assert!(lineages(&instances[2]).iter().min() > before.iter().max(), "readers learn of a possible loss");
    }
}
