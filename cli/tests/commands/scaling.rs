//! Tests of `drain --except` and `forget --except`, and of the commands that default to the node at `--admin`.

use crate::admin::{until_nodes, until_ready};
use crate::balancer::service;
use crate::cluster::Cluster;
use crate::node::free;
use crate::process::{Ended, Process, Signal, command, run, until};

/// The names of the nodes that are draining, in alphabetical order.
fn draining(cluster: &Cluster) -> Vec<String> {
    let status = cluster.status(0);
    let nodes = status["cluster"]["nodes"].as_array().unwrap().iter().filter(|node| node["is_draining"] == true);
    let mut names: Vec<_> = nodes.map(|node| node["name"].as_str().unwrap().to_owned()).collect();
    names.sort();
    names
}

#[track_caller]
fn assert_ends(ended: Ended, code: i32, words: &str) {
    let ended = ended.with_code(code);
    assert!(ended.stderr.contains(words), "{words:?} is not in {}", ended.stderr);
}

#[test]
fn five_nodes_shrink_to_three_through_a_load_balancer() {
    let mut cluster = Cluster::start(&["a", "b", "c", "d", "e"]);
    // One address has no node, as during a restart.
    let admin = service(cluster.nodes.iter().map(|node| node.admin.clone()).chain([free()]).collect());
    let ask = |args: &[&str]| run(&[args, &["--admin", &admin]].concat());
    assert_ends(ask(&["drain", "--except", "a,b,c,d,e,f,g"]), 0, "no living node has to be drained");
    assert_ends(ask(&["drain", "--except", "a,b,c,dd", "--force"]), 68, "no node is called \"dd\"");
    assert_ends(ask(&["drain", "--except", "a,b"]), 1, "2 nodes would remain for 3 replicas");
    assert_ends(ask(&["drain", "--except", ""]), 2, "a name is empty");
    assert_eq!(draining(&cluster), [""; 0]);

    assert_ends(ask(&["drain", "--except", "a, b,c"]), 0, "e is empty");
    until("a knows it too", || (draining(&cluster) == ["d", "e"]).then_some(()));
    until_ready(cluster.admin(4));
    let early = run(&["forget", "--except", "a,b,c", "--timeout", "0.2", "--admin", cluster.admin(0)]);
    assert_ends(early, 75, "d is not forgotten: it still runs");
    let forget = Process::start(&mut command(&["forget", "--except", "a,b,c", "--admin", &admin]));
    cluster.stop(4);
    cluster.stop(3);
    forget.wait().with_code(0);
    until_nodes(cluster.admin(0), &[("a", "alive"), ("b", "alive"), ("c", "alive")]);
    until("every vbucket has three copies", || (cluster.status(0)["cluster"]["under_replicated"] == 0).then_some(()));
    ask(&["forget", "--except", "a,b,c,d"]).with_code(0);
}

#[test]
fn dead_node_that_is_not_listed_is_forgotten_only_without_copies() {
    let mut cluster = Cluster::start(&["a", "b", "c", "d"]);
    cluster.stop(3);
    until_nodes(cluster.admin(0), &[("a", "alive"), ("b", "alive"), ("c", "alive"), ("d", "fenced")]);
    let ask = |args: &[&str]| run(&[args, &["--admin", cluster.admin(0)]].concat());
    assert_ends(ask(&["forget", "--except", "a,b,c", "--timeout", "0.5"]), 75, "it is dead, but holds");
    ask(&["drain", "--except", "a,b,c,x"]).with_code(0);
    assert_eq!(draining(&cluster), [""; 0]);
    // The setting applies at once. Only the wait for the copies of the dead node times out.
    let set = |replicas| ask(&["set", "--replicas", replicas, "--timeout", "0.1"]).with_code(75);
    set("4");
    assert_ends(ask(&["drain", "--except", "a,b,c"]), 1, "3 nodes would remain for 4 replicas");
    set("3");
    ask(&["drain", "--except", "a,b,c"]).with_code(0);
    assert_ends(ask(&["forget", "--except", "a,b,c"]), 0, "d is forgotten");
}

#[test]
fn drain_waits_for_a_paused_node_with_the_last_copies() {
    let cluster = Cluster::start_with(&["a", "b", "c"], &["--replicas", "1"]);
    cluster.nodes[2].process.stop();
    until_nodes(cluster.admin(0), &[("a", "alive"), ("b", "alive"), ("c", "fenced")]);
    let drain = |timeout| run(&["drain", "--except", "a,b", "--timeout", timeout, "--admin", cluster.admin(0)]);
    assert_ends(drain("1"), 75, "c is not empty in time");
    cluster.nodes[2].process.signal(Signal::CONT);
    assert_ends(drain("30"), 0, "c is empty");
}

#[test]
fn commands_without_a_name_mean_the_node_that_they_reach() {
    let cluster = Cluster::start(&["a", "b", "c"]);
    let admin = cluster.admin(1);
    let answer =
        until("b may stop", || Some(run(&["status", "--can-stop", "--admin", admin])).filter(|it| it.code == Some(0)));
    assert_eq!(answer.stdout, b"b may stop\n");
    assert_ends(run(&["drain", "--admin", &admin.replace("127.0.0.1", "0.0.0.0")]), 2, "name the node");
    assert_ends(run(&["drain", "--admin", admin]), 0, "b is empty");
    run(&["forget", "--admin", admin]).with_code(2);
}
