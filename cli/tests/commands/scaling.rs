//! Tests of `drain --except` and `forget --except`, and of the commands that default to the node at `--admin`.

use crate::admin::{until_nodes, until_ready};
use crate::balancer::service;
use crate::cluster::Cluster;
use crate::node::free;
use crate::process::{Process, Signal, command, run, until};

/// The names of the nodes that are draining, in alphabetical order.
fn draining(cluster: &Cluster) -> Vec<String> {
    let status = cluster.status(0);
    let nodes = status["cluster"]["nodes"].as_array().unwrap().iter().filter(|node| node["is_draining"] == true);
    let mut names: Vec<_> = nodes.map(|node| node["name"].as_str().unwrap().to_owned()).collect();
    names.sort();
    names
}

#[test]
fn five_nodes_shrink_to_three_through_a_load_balancer() {
    let mut cluster = Cluster::start(&["a", "b", "c", "d", "e"]);
    // One address has no node, as during a restart.
    let admin = service(cluster.nodes.iter().map(|node| node.admin.clone()).chain([free()]).collect());
    let ask = |args: &[&str]| run(&[args, &["--admin", &admin]].concat());
    ask(&["drain", "--except", "a,b,c,d,e,f,g"]).with_code(0).saying("no living node has to be drained");
    ask(&["drain", "--except", "a,b,c,dd", "--force"]).with_code(68).saying("no node is called \"dd\"");
    ask(&["drain", "--except", "a,b"]).with_code(1).saying("2 nodes would remain for 3 replicas");
    ask(&["drain", "--except", ""]).with_code(2).saying("a name is empty");
    assert_eq!(draining(&cluster), [""; 0]);

    ask(&["drain", "--except", "a, b,c"]).with_code(0).saying("e is empty");
    until("a knows it too", || (draining(&cluster) == ["d", "e"]).then_some(()));
    until_ready(cluster.admin(4));
    let early = run(&["forget", "--except", "a,b,c", "--timeout", "0.2", "--admin", cluster.admin(0)]);
    early.with_code(75).saying("d is not forgotten: it still runs");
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
    ask(&["forget", "--except", "a,b,c", "--timeout", "0.5"]).with_code(75).saying("it is dead, but holds");
    ask(&["drain", "--except", "a,b,c,x"]).with_code(0);
    assert_eq!(draining(&cluster), [""; 0]);
    // The setting applies at once. Only the wait for the copies of the dead node times out.
    let set = |replicas| ask(&["set", "--replicas", replicas, "--timeout", "0.1"]).with_code(75);
    set("4");
    ask(&["drain", "--except", "a,b,c"]).with_code(1).saying("3 nodes would remain for 4 replicas");
    set("3");
    ask(&["drain", "--except", "a,b,c"]).with_code(0);
    ask(&["forget", "--except", "a,b,c"]).with_code(0).saying("d is forgotten");
}

#[test]
fn drain_waits_for_a_paused_node_with_the_last_copies() {
    let cluster = Cluster::start_with(&["a", "b", "c"], &["--replicas", "1"]);
    cluster.nodes[2].process.stop();
    until_nodes(cluster.admin(0), &[("a", "alive"), ("b", "alive"), ("c", "fenced")]);
    let drain = |timeout| run(&["drain", "--except", "a,b", "--timeout", timeout, "--admin", cluster.admin(0)]);
    drain("1").with_code(75).saying("c is not empty in time");
    cluster.nodes[2].process.signal(Signal::CONT);
    drain("30").with_code(0).saying("c is empty");
}

#[test]
fn commands_without_a_name_mean_the_node_that_they_reach() {
    let cluster = Cluster::start(&["a", "b", "c"]);
    let admin = cluster.admin(1);
    let answer =
        until("b may stop", || Some(run(&["status", "--can-stop", "--admin", admin])).filter(|it| it.code == Some(0)));
    assert_eq!(answer.stdout, b"b may stop\n");
    run(&["drain", "--admin", &admin.replace("127.0.0.1", "0.0.0.0")]).with_code(2).saying("name the node");
    run(&["drain", "--admin", admin]).with_code(0).saying("b is empty");
    run(&["forget", "--admin", admin]).with_code(2);
}
