//! The manual's steps for growing a cluster, for a machine that is gone, and for a split.

use std::path::Path;

use broky_cluster_tests::launch::NodeSpec;
use serde_json::Value;

use crate::admin::{metric, report, until_gone, until_nodes, until_ready};
use crate::cluster::{Cluster, founders};
use crate::folder::folder;
use crate::lines::sorted_lines;
use crate::node::{ServedNode, small_node};
use crate::process::{Signal, until};

fn until_state(node: &ServedNode, state: &str) -> Value {
    until(&format!("the state is {state}"), || {
        report(&node.admin, "/status").filter(|it| it["outlook"]["state"] == state)
    })
}

fn set(node: &ServedNode, key: &str) {
    let push = || node.run(&["push", key, "--retain"]).finish(b"x\n");
    until("the value is committed", || (push().code == Some(0)).then_some(()));
}

fn keys(node: &ServedNode) -> Vec<String> {
    let read = || node.run(&["sub", "*", "--from", "latest", "--until-end", "--format", r"%k\n"]).wait();
    let ended = until("the values can be read", || Some(read()).filter(|ended| ended.code == Some(0)));
    sorted_lines(&ended.text())
}

/// The keys in the partial backup that `broky backup FILE` has written.
fn keys_in_partial(file: &Path) -> Vec<String> {
    keys_in_backup(&file.with_extension("partial"))
}

fn keys_in_backup(file: &Path) -> Vec<String> {
    let target = ServedNode::start_from(&small_node("z"));
    target.run(&["restore", file.to_str().unwrap()]).wait().with_code(0);
    keys(&target)
}

fn offset_of(node: &ServedNode, key: &str) -> u64 {
    let read = || node.run(&["sub", key, "--from", "latest", "--until-end", "--format", "%o"]).wait();
    let stdout = until("the value can be read", || Some(read()).filter(|ended| ended.code == Some(0))).stdout;
    String::from_utf8(stdout).unwrap().trim().parse().unwrap()
}

#[test]
fn cluster_grows_from_one_node_to_three_and_five() {
    let mut specs: Vec<NodeSpec> = ["a", "b", "c", "d", "e"].map(small_node).into();
    let peers: Vec<_> = specs.iter().map(|spec| spec.peer).collect();
    let mut nodes = vec![ServedNode::spawn(&specs[0])];
    set(&nodes[0], "kept");
    for size in [3, 5] {
        specs.iter_mut().for_each(|spec| spec.join = peers[..size].to_vec());
        nodes.extend(specs[nodes.len()..size].iter().map(ServedNode::spawn));
        nodes.iter().for_each(|node| until_ready(&node.admin));
        if size == 3 {
            let expected = "a must not stop: it would not return to this cluster: it has neither --join nor --data-dir";
            until("only the flags are in the way", || {
                nodes[1].operate(&["status", "--can-stop", "a"]).stderr.contains(expected).then_some(())
            });
        }
        // Each earlier node restarts with the longer list.
        for at in 0..size - 2 {
            let name = specs[at].name.as_deref().unwrap();
            let may_stop = || nodes[size - 1].operate(&["status", "--can-stop", name]).code == Some(0);
            until("the node may stop", || (size == 3 || may_stop()).then_some(()));
            nodes.remove(at).stop();
            nodes.insert(at, ServedNode::spawn(&specs[at]));
            until_ready(&nodes[at].admin);
        }
    }
    let status = until_state(&nodes[0], "well");
    assert_eq!(status["cluster"]["nodes"].as_array().unwrap().len(), 5);
    assert_eq!(keys(&nodes[4]), ["kept"]);
}

#[test]
fn survivor_continues_on_other_machines_only_after_the_operators_word() {
    let mut cluster = Cluster::start(&["a", "b", "c"]);
    set(&cluster.nodes[0], "kept");
    assert!(cluster.nodes[0].operate(&["gone", "b"]).with_code(1).stderr.contains("has a majority"));
    cluster.nodes[1..].iter().for_each(|node| node.process.signal(Signal::STOP));
    cluster.nodes.truncate(1);
    let elsewhere = ["b", "c"].map(|name| cluster.join(name));
    let survivor = &cluster.nodes[0];
    until("the survivor has met both, and still waits for their addresses", || {
        let has_met = elsewhere.iter().all(|at| cluster.nodes[*at].stderr().contains("has no leader"));
        let action = until_state(survivor, "no-majority")["outlook"]["action"].take();
        (has_met && action.as_str()?.contains("`broky gone b`")).then_some(())
    });
    assert!(survivor.operate(&["gone", "z"]).with_code(1).stderr.contains("does not wait for this node"));
    survivor.operate(&["gone", "b", "c"]).with_code(0);
    cluster.until_ready();
    until_state(survivor, "recovered");
    assert_eq!(keys(&cluster.nodes[2]), ["kept"]);
}

#[test]
fn word_alone_lets_a_lone_survivor_take_pushes() {
    let mut cluster = Cluster::start(&["a", "b", "c"]);
    set(&cluster.nodes[0], "before");
    cluster.nodes[1..].iter().for_each(|node| node.process.signal(Signal::STOP));
    cluster.nodes.truncate(1);
    until_gone(cluster.admin(0), &["b", "c"]);
    set(&cluster.nodes[0], "alone");
    until_nodes(cluster.admin(0), &[("a", "alive")]);
    // A script may forget a node that has already left.
    cluster.nodes[0].operate(&["forget", "b"]).with_code(0);
    let [_, c] = ["b", "c"].map(|name| cluster.join(name));
    cluster.until_ready();
    assert_eq!(keys(&cluster.nodes[c]), ["alone", "before"]);
}

#[test]
fn paused_node_leaves_by_itself_and_serves_again_when_it_continues() {
    let cluster = Cluster::start_with(&["a", "b", "c", "d"], &["--dead-after", "1"]);
    let [a, .., d] = &cluster.nodes[..] else { unreachable!() };
    until("the level has risen", || (a.status()["cluster"]["level"] != 0).then_some(()));
    d.process.stop();
    until_nodes(&a.admin, &[("a", "alive"), ("b", "alive"), ("c", "alive")]);
    until_state(a, "well");
    a.operate(&["status", "--can-stop", "d"]).with_code(0);
    set(a, "meanwhile");
    d.process.signal(Signal::CONT);
    until_nodes(&a.admin, &[("a", "alive"), ("b", "alive"), ("c", "alive"), ("d", "alive")]);
    until_ready(&d.admin);
    set(d, "afterwards");
    assert_eq!(keys(d), ["afterwards", "meanwhile"]);
}

#[test]
fn both_sides_of_a_split_report_it_and_lose_nothing_when_the_advice_is_followed() {
    let mut specs = founders(&["a", "b", "c"], &[]);
    let backups = folder("split");
    specs[0].data_dir = Some(backups.join("a"));
    specs[0].flags.push("--save-on-stop".to_owned());
    let mut cluster = Cluster::start_from(&specs, ServedNode::spawn);
    set(&cluster.nodes[0], "before");
    // The operator takes two paused nodes for gone.
    cluster.nodes[1..].iter().for_each(|node| node.process.signal(Signal::STOP));
    until_gone(cluster.admin(0), &["b", "c"]);
    set(&cluster.nodes[0], "minority");
    let abandoned_offset = offset_of(&cluster.nodes[0], "minority");
    cluster.nodes[1..].iter().for_each(|node| node.process.signal(Signal::CONT));
    let statuses: Vec<Value> = cluster.nodes.iter().map(|node| until_state(node, "split")).collect();
    // Until then, the map of b sends clients to the other side.
    until_nodes(specs[1].admin, &[("a", "fenced"), ("b", "alive"), ("c", "alive")]);
    set(&cluster.nodes[1], "majority");
    assert_eq!(metric(cluster.admin(0), "broky_split"), 1.0);
    assert!(statuses[0]["outlook"]["action"].as_str().unwrap().contains("`broky resolve --keep GENERATION`"));
    until("no node may stop", || {
        cluster.nodes[1].operate(&["status", "--can-stop", "c"]).stderr.contains("the cluster is split").then_some(())
    });

    let [minority, majority] = ["minority", "majority"].map(|name| backups.join(name).to_str().unwrap().to_owned());
    cluster.nodes[0].run(&["backup", &minority]).wait().with_code(0);
    until("a backup", || (cluster.nodes[1].run(&["backup", &majority]).wait().code == Some(0)).then_some(()));
    let unknown = cluster.nodes[0].operate(&["resolve", "--keep", "00000000"]).with_code(1);
    assert!(unknown.stderr.contains("no side of the split has this generation"), "{}", unknown.stderr);
    let kept = statuses[1]["cluster"]["generation"].as_str().unwrap();
    cluster.nodes[0].operate(&["resolve", "--keep", kept]).with_code(0);
    cluster.nodes.remove(0).process.wait().with_code(1).saying("given up this side of a split");
    assert!(!backups.join("a/saved.bin").exists());

    cluster.nodes.push(ServedNode::spawn(&specs[0]));
    until_nodes(specs[0].admin, &[("a", "alive"), ("b", "alive"), ("c", "alive")]);
    cluster.nodes.iter().for_each(|node| drop(until_state(node, "recovered")));
    cluster.nodes[2].process.until_said("a kept file is from before a possible loss");
    assert_eq!(keys(&cluster.nodes[2]), ["before", "majority"]);
    cluster.nodes[2].run(&["restore", &minority]).wait().with_code(0);
    assert_eq!(keys(&cluster.nodes[2]), ["before", "majority", "minority"]);
    assert!(offset_of(&cluster.nodes[2], "minority") > abandoned_offset);
}

#[test]
fn backup_of_a_side_without_a_majority_has_the_values_of_that_side() {
    let mut cluster = Cluster::start(&["a", "b", "c"]);
    cluster.until_replicated();
    cluster.nodes[0].process.stop();
    until_nodes(cluster.admin(1), &[("a", "fenced"), ("b", "alive"), ("c", "alive")]);
    set(&cluster.nodes[1], "earlier");
    cluster.nodes[2].process.stop();
    cluster.kill(1);
    let [a, c] = &cluster.nodes[..] else { unreachable!() };
    a.process.signal(Signal::CONT);
    until_gone(&a.admin, &["b", "c"]);
    for name in ["b", "c"] {
        until("it is forgotten", || (a.operate(&["forget", name]).code == Some(0)).then_some(()));
    }
    set(a, "later");
    c.process.signal(Signal::CONT);
    until_state(c, "split");

    let file = folder("side").join("c");
    c.run(&["backup", file.to_str().unwrap()]).wait().with_code(1).saying("this side of a split has no majority");
    assert_eq!(keys_in_partial(&file), ["earlier"]);
}

#[test]
fn backup_of_a_majority_that_lacks_vbuckets_has_no_value_of_the_other_side() {
    let cluster =
        Cluster::start_from(&founders(&["a", "b", "c"], &["--replicas", "1", "--min-isr", "1"]), ServedNode::spawn);
    let [a, b, c] = &cluster.nodes[..] else { unreachable!() };
    (0..8).for_each(|number| set(b, &format!("earlier.{number}")));
    b.process.stop();
    c.process.stop();
    until_gone(&a.admin, &["b", "c"]);
    for name in ["b", "c"] {
        until("it is forgotten", || (a.operate(&["forget", name]).code == Some(0)).then_some(()));
    }
    let at_a = keys(a);
    set(a, "later");
    b.process.signal(Signal::CONT);
    c.process.signal(Signal::CONT);
    until_state(b, "split");
    until_nodes(cluster.admin(1), &[("a", "fenced"), ("b", "alive"), ("c", "alive")]);

    let file = folder("majority").join("b");
    b.run(&["backup", file.to_str().unwrap()]).wait().with_code(1);
    let expected: Vec<_> = (0..8).map(|number| format!("earlier.{number}")).filter(|key| !at_a.contains(key)).collect();
    assert!(!expected.is_empty());
    assert_eq!(keys_in_partial(&file), expected);
}

#[test]
fn backup_of_a_later_side_has_no_value_of_the_earlier_one() {
    let cluster = Cluster::start(&["a", "b", "c"]);
    cluster.until_replicated();
    let [a, b, c] = &cluster.nodes[..] else { unreachable!() };
    set(a, "shared");
    cluster.until_replicated();
    a.process.stop();
    until_nodes(&b.admin, &[("a", "fenced"), ("b", "alive"), ("c", "alive")]);
    b.process.stop();
    c.process.stop();
    a.process.signal(Signal::CONT);
    until_gone(&a.admin, &["b", "c"]);
    until_nodes(&a.admin, &[("a", "alive")]);
    b.process.signal(Signal::CONT);
    c.process.signal(Signal::CONT);
    until_state(a, "split");
    // Not earlier, because a paused follower finds its leader's last frames in its sockets.
    until_nodes(&b.admin, &[("a", "fenced"), ("b", "alive"), ("c", "alive")]);
    set(b, "majority");

    let file = folder("later").join("a");
    until("a backup", || (a.run(&["backup", file.to_str().unwrap()]).wait().code == Some(0)).then_some(()));
    assert_eq!(keys_in_backup(&file), ["shared"]);
}
