//! Tests of readers when all nodes restart. A node that stores nothing on disk founds a new cluster.

use broky_cluster_tests::launch::NodeSpec;

use crate::cluster::founders;
use crate::folder::folder;
use crate::node::{ServedNode, free};
use crate::process::{Process, Signal, command, until};

#[test]
fn subscriber_without_a_position_continues_when_its_broker_is_started_anew() {
    let address = free();
    let mut node = ServedNode::start_with(&["--listen", &address]);
    let mut readers = [node.subscribe(&[]), node.subscribe(&["--from", "earliest"])];
    for round in ["killed\n", "stopped\n", "last\n"] {
        // The subscribers may still be reconnecting at this moment. They must receive this message nevertheless.
        node.push_lines("k", round.as_bytes());
        for reader in &mut readers {
            assert_eq!(reader.read_line(), round, "{}", reader.stderr());
        }
        if round == "killed\n" {
            drop(node);
        } else {
            node.stop();
        }
        node = ServedNode::start_with(&["--listen", &address]);
    }
    for reader in readers {
        let told = || reader.stderr().matches("started anew: messages may be lost").count();
        until("each restart is reported", || (told() == 3).then_some(()));
        reader.end_by(Signal::TERM).with_code(0);
    }
    node.stop();
}

#[test]
fn subscriber_with_a_position_ends_when_its_broker_is_started_anew() {
    let address = free();
    let file = folder("started-anew").join("position");
    let node = ServedNode::start_with(&["--listen", &address]);
    let reader = node.subscribe(&["--position", file.to_str().unwrap()]);
    node.stop();
    let node = ServedNode::start_with(&["--listen", &address]);
    reader.wait().with_code(1).saying(&format!("delete {}", file.display()));
    node.stop();
}

#[test]
fn restart_of_five_nodes_is_not_reported_for_each_vbucket() {
    let data = folder("whole-restart");
    let specs = founders(&["n0", "n1", "n2", "n3", "n4"], &["--vbuckets", "64"]);
    let start =
        |at: usize| ServedNode::spawn(&NodeSpec { data_dir: Some(data.join(format!("n{at}"))), ..specs[at].clone() });
    let server = specs[0].client.to_string();
    let client = |name, args: &[&str]| {
        Process::start(&mut command(&[&[name, "k", "--server", &server, "--timeout", "60"], args].concat()))
    };
    let nodes = [0, 1, 2, 3, 4].map(start);
    let readers = [client("sub", &[]), client("reply", &["--", "cat"])];
    let until_all_say = |words| until(words, || readers.iter().all(|it| it.stderr().contains(words)).then_some(()));
    until_all_say("subscribed to");
    nodes.iter().for_each(|node| node.process.stop());
    drop(nodes);
    let _nodes = [0, 1, 2, 3, 4].map(start);
    until_all_say("gap:");
    assert_eq!(client("request", &["after"]).wait().with_code(0).stdout.trim_ascii(), b"after");
    for said in readers.map(|reader| reader.stderr()) {
        let gaps: Vec<_> = said.lines().filter(|line| line.contains("gap:")).collect();
        // A slow restart can split the report. One line for each vbucket would show that nothing gathers the gaps.
        assert!((1..16).contains(&gaps.len()), "{said}");
        assert!(gaps.iter().all(|gap| *gap == "broky: gap: an unknown number of messages missed (lost)"), "{said}");
    }
}
