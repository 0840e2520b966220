//! Tests of the procedures in docs/deployment.md, on clusters of different sizes. Each one stops or removes the raft
//! leader, which is the hardest case.

use crate::cluster::Cluster;
use crate::node::ServedNode;
use crate::process::{Ended, run, until};

const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

/// Returns the index of the raft leader in the cluster, and its name.
fn raft_leader(cluster: &Cluster) -> (usize, String) {
    until("a raft leader", || {
        let status = cluster.status(0);
        let leader = status["cluster"]["raft"]["leader"].as_str()?.to_owned();
        let place = (0..cluster.nodes.len()).find(|at| cluster.status(*at)["name"] == leader.as_str())?;
        Some((place, leader))
    })
}

fn can_stop(admin: &str, name: &str) -> Ended {
    run(&["status", "--can-stop", name, "--admin", admin])
}

/// Waits until every node is ready and every copy is in sync.
fn until_whole(cluster: &Cluster) {
    for (at, ServedNode { admin, .. }) in cluster.nodes.iter().enumerate() {
        until("the node is ready", || (run(&["status", "--ready", "--admin", admin]).code == Some(0)).then_some(()));
        until("no copy is behind", || (cluster.status(at)["cluster"]["under_replicated"] == 0).then_some(()));
    }
}

#[test]
fn drained_raft_leader_of_two_can_be_stopped_and_forgotten() {
    remove_raft_leader(2);
}

#[test]
fn drained_raft_leader_of_three_can_be_stopped_and_forgotten() {
    remove_raft_leader(3);
}

#[test]
fn drained_raft_leader_of_five_can_be_stopped_and_forgotten() {
    remove_raft_leader(5);
}

fn remove_raft_leader(count: usize) {
    let mut cluster = Cluster::start(&NAMES[..count]);
    until_whole(&cluster);
    let (place, leader) = raft_leader(&cluster);
    let other = cluster.admin((place + 1) % count).to_owned();
    run(&["drain", &leader, "--force", "--admin", &other]).with_code(0);
    can_stop(&other, &leader).with_code(0);
    cluster.stop(place);
    until("it is forgotten", || (run(&["forget", &leader, "--admin", &other]).code == Some(0)).then_some(()));
    until_whole(&cluster);
    // The cluster must still have a majority that can make decisions. So check that a node can join.
    let late = cluster.join("late");
    until("the newcomer is ready", || {
        (run(&["status", "--ready", "--admin", cluster.admin(late)]).code == Some(0)).then_some(())
    });
}

#[test]
fn raft_leader_of_three_can_be_restarted_and_no_other_node_meanwhile() {
    let mut cluster = Cluster::start(&NAMES[..3]);
    until_whole(&cluster);
    let (place, leader) = raft_leader(&cluster);
    let other = cluster.admin((place + 1) % 3).to_owned();
    let second = cluster.status((place + 1) % 3)["name"].as_str().unwrap().to_owned();
    let answer = can_stop(&other, &leader).with_code(0);
    assert_eq!(answer.text(), format!("{leader} may stop\n"));
    cluster.stop(place);
    // Ask at once, before the cluster has declared the stopped leader dead.
    let refused = until("there is a raft leader again", || {
        Some(can_stop(&other, &second)).filter(|ended| ended.code != Some(69))
    });
    let refused = refused.with_code(1);
    assert!(refused.stderr.contains("no majority") && refused.stderr.contains("dead: "), "{}", refused.stderr);
    cluster.join(&leader);
    until("the next node may stop", || (can_stop(&other, &second).code == Some(0)).then_some(()));
    until_whole(&cluster);
}

#[test]
fn lone_node_can_be_replaced_under_a_new_name() {
    let mut cluster = Cluster::start(&["a"]);
    can_stop(cluster.admin(0), "a").with_code(1).saying("16 vbuckets have their only copy there");
    can_stop(cluster.admin(0), "z").with_code(68);
    let new = cluster.join("b");
    let admin = cluster.admin(new).to_owned();
    until("the newcomer is ready", || (run(&["status", "--ready", "--admin", &admin]).code == Some(0)).then_some(()));
    run(&["drain", "a", "--force", "--admin", &admin]).with_code(0);
    can_stop(&admin, "a").with_code(0);
    cluster.stop(0);
    until("it is forgotten", || (run(&["forget", "a", "--admin", &admin]).code == Some(0)).then_some(()));
    until_whole(&cluster);
}
