//! Tests of the members of a cluster: start, status, drain, forget, a replaced node, and data directories.

use broky_cluster_tests::launch::{NodeSpec, free_address};

use crate::admin::{get, http, is_ok, until_nodes, until_ready};
use crate::cluster::founders;
use crate::folder::folder;
use crate::node::{ServedNode, refused_node, small_node};
use crate::process::{run, until};

#[test]
fn two_nodes_form_a_cluster_and_one_is_replaced_drained_and_forgotten() {
    let specs = founders(&["a", "b"], &[]);
    let a = ServedNode::spawn(&specs[0]);
    until("it waits, and says so", || get(&a.admin, "/readyz").contains("1 of 2 nodes have met").then_some(()));
    run(&["status", "--ready", "--admin", &a.admin]).with_code(1).saying("not ready: 1 of 2 nodes have met");
    let b = ServedNode::spawn(&specs[1]);
    for admin in [&a.admin, &b.admin] {
        until_nodes(admin, &[("a", "alive"), ("b", "alive")]);
        until_ready(admin);
    }
    let text = run(&["status", "--admin", &b.admin]).with_code(0).text();
    assert!(text.contains("raft           led by") && text.contains("* b"), "{text}");
    // Start a second process with the same name. The first one must end and report the reason.
    let usurper = ServedNode::spawn(&NodeSpec { join: vec![specs[0].peer], ..small_node("b") });
    b.process.wait().with_code(77).saying("another process has registered as node \"b\"");
    until_nodes(&usurper.admin, &[("a", "alive"), ("b", "alive")]);
    // On a busy host, a slow start can get the new process fenced for a moment. `forget` would then succeed.
    until_ready(&usurper.admin);
    until_nodes(&a.admin, &[("a", "alive"), ("b", "alive")]);
    // The first process may have been the raft leader. Then the cluster needs a moment to elect another one.
    until("the living node is not forgotten", || {
        let ended = run(&["forget", "b", "--admin", &a.admin]);
        (ended.code == Some(1) && ended.stderr.contains("drain it first")).then_some(())
    });
    let foreign = http(&a.admin, "POST /nodes/b/drain HTTP/1.0\r\nhost: evil.example\r\ncontent-length: 0\r\n\r\n");
    assert!(foreign.contains(" 403 "), "{foreign}");
    let form = "POST /nodes/b/drain HTTP/1.0\r\nhost: localhost\r\norigin: http://evil.example\r\n\r\n";
    let form = http(&a.admin, form);
    assert!(form.contains(" 403 "), "{form}");
    let read = http(&a.admin, "GET /nodes/b/drain HTTP/1.0\r\nhost: localhost\r\n\r\n");
    assert!(read.contains(" 405 "), "{read}");
    for (request, status) in [("POST /groups//delete", " 404 "), ("GET /nodes/%ff/can-stop", " 400 ")] {
        let answer = http(&a.admin, &format!("{request} HTTP/1.0\r\nhost: localhost\r\n\r\n"));
        assert!(answer.contains(status), "{request}: {answer}");
    }
    until("it is drained", || (run(&["drain", "b", "--force", "--admin", &a.admin]).code == Some(0)).then_some(()));
    a.stop();
    usurper.stop();
}

#[test]
fn node_that_waits_for_others_can_be_stopped() {
    let node = ServedNode::spawn(&NodeSpec { join: vec![free_address().unwrap()], expect: Some(2), ..small_node("a") });
    until("it answers", || is_ok(&node.admin, "/healthz").then_some(()));
    node.stop();
}

#[test]
fn data_directory_keeps_the_cluster_and_is_nobody_elses() {
    let directory = folder("kept").join("data");
    let path = directory.to_str().unwrap().to_owned();
    let node = ServedNode::start_with(&["--name", "a", "--data-dir", &path]);
    let cluster = node.status()["cluster_id"].clone();
    let taken = refused_node(&["--name", "a", "--data-dir", &path]).with_code(78);
    assert!(taken.stderr.contains("--data-dir") && taken.stderr.contains("in use"), "{}", taken.stderr);
    node.stop();
    let node = ServedNode::start_with(&["--name", "a", "--data-dir", &path]);
    assert_eq!(node.status()["cluster_id"], cluster);
    node.stop();
}
