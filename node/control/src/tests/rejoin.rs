//! Tests that a process ends when the cluster has removed it, and cannot rejoin with its old data directory.

use super::*;
use crate::raft::store::Scratch;

/// Removes a node from the cluster. The node must hold no replicas, so that the drain has nothing to move.
fn forget(by: &Instance, node: NodeId) {
    for command in [Command::Drain { node, force: true }, Command::Forget { node }] {
        until("it is decided", || matches!(by.propose(command.clone()), Ok(Outcome::Node(Ok(_)))).then_some(()));
    }
}

#[test]
fn forgotten_node_does_not_come_back_with_its_directory() {
    let scratch = Scratch::new();
    let (specs, mut instances, _) = three();
    let spec = Spec::joining("late", &specs[0]).with_data(&scratch.0);
    instances.push(spec.start());
    until_formed(&instances);
    let late = instances.remove(3);
    forget(&instances[0], late.me().node);
    until("the forgotten node ends", || late.ended());
    drop(late);
    let refused = spec.try_start().err().unwrap();
    assert!(matches!(refused, ControlError::Ended(End::Retired { .. })), "{refused}");
}

#[test]
fn node_that_is_forgotten_before_raft_reaches_it_ends() {
    let (specs, instances, _) = three();
    let late = Spec::joining("late", &specs[0]).start();
    forget(&instances[0], late.me().node);
    assert_eq!(until("it ends", || late.ended()), End::Forgotten { name: "late".to_owned() });
}
