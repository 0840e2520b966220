//! Tests of the end of a consumer group: `broky groups delete` and `--idle`.

use crate::admin::json;
use crate::cluster::Cluster;
use crate::node::ServedNode;
use crate::process::{Process, command, run, until};

/// Starts a member, and waits until it has joined.
fn join(server: &str, group: &str, flags: &[&str]) -> Process {
    let args = [&["sub", "k*", "--group", group, "--server", server], flags].concat();
    let member = Process::start(&mut command(&args));
    member.until_said("subscribed to");
    member
}

/// Ends the only member of a group, and waits until the group has none.
fn leave(member: Process, group: &str, admin: &str) {
    drop(member);
    until("the member has left", || {
        let groups = json(&["groups"], admin)["groups"].as_array()?.clone();
        let group = groups.iter().find(|listed| listed["name"] == group);
        group.is_none_or(|group| group["members"] == serde_json::json!([])).then_some(())
    });
}

#[test]
fn group_without_members_is_deleted_with_its_options() {
    let node = ServedNode::start();
    let member = join(&node.address, "g", &["--affinity", "--name", "first"]);
    let shown = run(&["groups", "show", "g", "--admin", &node.admin]).with_code(0);
    let shown = shown.text();
    assert!(shown.contains("mode=key_affinity") && shown.contains("first"), "{shown}");
    run(&["groups", "delete", "g", "--admin", &node.admin]).with_code(1).saying("has members: first");
    leave(member, "g", &node.admin);
    run(&["groups", "delete", "g", "--admin", &node.admin]).with_code(0);
    assert_eq!(json(&["groups"], &node.admin)["groups"], serde_json::json!([]));
    for (action, reason) in [("delete", "no group has this name"), ("show", "no group is called \"g\"")] {
        run(&["groups", action, "g", "--admin", &node.admin]).with_code(1).saying(reason);
    }
    // The new group has other options.
    drop(join(&node.address, "g", &["--exclusive"]));
    node.stop();
}

#[test]
fn group_that_was_just_used_stays_deleted() {
    let node = ServedNode::start();
    for number in 0..20 {
        let group = format!("g{number}");
        let member = join(&node.address, &group, &["--count", "1"]);
        node.push_lines("k", b"line\n");
        member.wait().with_code(0);
        until("the group is deleted", || {
            let deleted = run(&["groups", "delete", &group, "--admin", &node.admin]);
            (deleted.code == Some(0)).then_some(())
        });
    }
    assert_eq!(json(&["groups"], &node.admin)["groups"], serde_json::json!([]));
    node.stop();
}

#[test]
fn temporary_group_ends_after_its_time_without_members() {
    let node = ServedNode::start();
    let create = |group| run(&["groups", "create", group, "k*", "--idle", "2s", "--admin", &node.admin]).with_code(0);
    create("used");
    let member = join(&node.address, "used", &[]);
    create("unused");
    until("the unused group has ended", || {
        let groups = json(&["groups"], &node.admin)["groups"].as_array()?.clone();
        (groups.len() == 1 && groups[0]["name"] == "used").then_some(())
    });
    drop(member);
    node.stop();
}

#[test]
fn any_node_deletes_the_groups_of_all() {
    let cluster = Cluster::start(&["a", "b", "c"]);
    let server = cluster.nodes[0].address.clone();
    let groups = ["g0", "g1", "g2", "g3", "g4", "g5"];
    let members = groups.map(|group| join(&server, group, &[]));
    let coordinators: std::collections::BTreeSet<_> = json(&["groups"], cluster.admin(0))["groups"]
        .as_array()
        .unwrap()
        .iter()
        .map(|group| group["node"].as_str().unwrap().to_owned())
        .collect();
    assert!(coordinators.len() > 1, "{coordinators:?}");
    drop(members);
    for group in groups {
        until("the group is deleted", || {
            let deleted = run(&["groups", "delete", group, "--admin", cluster.admin(0)]);
            assert!(deleted.code == Some(0) || deleted.stderr.contains("has members"), "{}", deleted.stderr);
            (deleted.code == Some(0)).then_some(())
        });
    }
    assert_eq!(json(&["groups"], cluster.admin(1))["groups"], serde_json::json!([]));
}
