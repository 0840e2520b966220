//! Tests with files that released versions wrote. Later versions must open their data directories, and accept their
//! positions, event ids, tokens and certificates.
//!
//! `cluster-tests/fixtures/released/README.md` says how the files were made.

mod bodies;
mod generations;
mod queues;
mod retries;
mod state;

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use broky_cluster_tests::http::EventStream;
use flate2::read::GzDecoder;
use serde_json::Value;

use crate::cluster::{Cluster, founders};
use crate::folder::folder;
use crate::node::{ServedNode, lone_node, serve};
use crate::process::{Process, command, until};

/// The fields in the report of a group that describe its definition.
const DEFINITION: [&str; 4] = ["name", "options", "patterns", "key_partitions"];

/// The unpacked files of a release. Each test needs its own copy, because a node writes to its data directory.
struct Files(PathBuf);

impl Files {
    fn unpack(release: &str, test: &str) -> Self {
        let archive = format!("{}/../cluster-tests/fixtures/released/{release}.tar.gz", env!("CARGO_MANIFEST_DIR"));
        let folder = folder(&format!("released-{release}-{test}"));
        tar::Archive::new(GzDecoder::new(File::open(archive).unwrap())).unpack(&folder).unwrap();
        Self(folder)
    }

    fn path(&self, name: &str) -> String {
        self.0.join(name).to_str().unwrap().to_owned()
    }

    /// Reads an answer of a released node.
    fn answer(&self, name: &str) -> Value {
        serde_json::from_slice(&fs::read(self.path(&format!("{name}.json"))).unwrap()).unwrap()
    }

    /// Starts the lone node from its data directory. The number of vbuckets must come from there too.
    fn start_lone(&self) -> ServedNode {
        let node = ServedNode::start_with(&["--name", "lone", "--data-dir", &self.path("lone"), "--memory", "32MiB"]);
        assert_same_cluster(&node.status(), &self.answer("lone"));
        node
    }

    /// Starts the cluster of three from its data directories.
    fn start_three(&self) -> Cluster {
        let names = ["a", "b", "c"];
        let mut specs = founders(&names, &[]);
        for (spec, name) in specs.iter_mut().zip(names) {
            spec.data_dir = Some(self.path(name).into());
            spec.vbuckets = None;
        }
        let cluster = Cluster::start_from(&specs, ServedNode::spawn);
        for (node, name) in cluster.nodes.iter().zip(names) {
            assert_same_cluster(&node.status(), &self.answer(name));
        }
        cluster
    }

    /// Starts the nodes whose data directories `write-state` has left in this folder.
    fn start_saved(&self, folder: &str, names: &[&str]) -> Cluster {
        let mut specs = founders(names, &[]);
        for (spec, name) in specs.iter_mut().zip(names) {
            spec.data_dir = Some(self.path(&format!("{folder}/{name}")).into());
        }
        Cluster::start_from(&specs, ServedNode::spawn)
    }
}

#[track_caller]
fn assert_same_cluster(status: &Value, written: &Value) {
    let ids = |status: &Value| -> Vec<_> {
        let nodes = status["cluster"]["nodes"].as_array().unwrap();
        nodes.iter().map(|node| (node["name"].clone(), node["id"].clone())).collect()
    };
    assert_eq!(status["cluster_id"], written["cluster_id"]);
    assert_eq!(status["cluster"]["vbuckets"], written["cluster"]["vbuckets"]);
    assert_eq!(ids(status), ids(written));
}

/// Checks that the cluster has exactly the groups in the report `written`. Later versions may add options.
fn assert_same_groups(node: &ServedNode, written: &Value) {
    let written = written["groups"].as_array().unwrap();
    let groups = || {
        let listed: Value = serde_json::from_slice(&node.groups(&["--json"]).stdout).ok()?;
        let groups = listed["groups"].as_array()?;
        (groups.len() == written.len() && groups.iter().all(|group| group["is_running"] == true))
            .then(|| groups.clone())
    };
    for mut group in until("every group is back", groups) {
        let old = written.iter().find(|old| old["name"] == group["name"]).unwrap();
        group["options"].as_object_mut().unwrap().retain(|option, _| old["options"].get(option).is_some());
        assert_eq!(DEFINITION.map(|field| &group[field]), DEFINITION.map(|field| &old[field]));
    }
    // A report only counts the key_partitions of a group. So check that `orders` reads both of its own.
    for partition in ["eu", "us"] {
        node.run(&["push", "order.1", "--partition", partition]).finish(b"new\n").with_code(0);
    }
    let has_both = |group: &Value| group["name"] == "orders" && group["backlog_messages"] == 2;
    until("the group has both messages", || groups()?.iter().any(has_both).then_some(()));
}

fn position_is_accepted(release: &str) {
    let files = Files::unpack(release, "position");
    let node = files.start_lone();
    // The messages were in the memory of the old process only, so the reader gets a gap and then new messages.
    let mut reader = node.subscribe(&["--position", &files.path("lone.position"), "--count", "1"]);
    until("the gap is reported", || reader.stderr().contains("lost)").then_some(()));
    node.push_lines("k", b"new\n");
    assert_eq!(reader.read_line(), "new\n");
    reader.wait().with_code(1).saying("the output is incomplete");
    node.stop();
}

#[test]
fn lone_node_of_0_1_0_opens_and_accepts_its_position() {
    position_is_accepted("0.1.0");
}

#[test]
fn lone_node_of_0_2_0_opens_and_accepts_its_position() {
    position_is_accepted("0.2.0");
}

#[test]
fn lone_node_of_0_3_0_opens_and_accepts_its_position() {
    position_is_accepted("0.3.0");
}

#[test]
fn lone_node_of_0_4_0_opens_and_accepts_its_position() {
    position_is_accepted("0.4.0");
}

#[test]
fn lone_node_of_0_5_0_opens_and_accepts_its_position() {
    position_is_accepted("0.5.0");
}

#[test]
fn lone_node_of_0_6_0_opens_and_accepts_its_position() {
    position_is_accepted("0.6.0");
}

#[test]
fn lone_node_of_0_7_0_opens_and_accepts_its_position() {
    position_is_accepted("0.7.0");
}

#[test]
fn lone_node_of_0_3_0_has_its_groups() {
    let files = Files::unpack("0.3.0", "groups");
    let node = files.start_lone();
    assert_same_groups(&node, &files.answer("lone.groups"));
    node.stop();
}

#[tokio::test]
async fn event_id_of_0_3_0_continues_with_a_gap() {
    event_id_continues_with_a_gap("0.3.0").await;
}

#[tokio::test]
async fn event_id_of_0_7_0_continues_with_a_gap() {
    event_id_continues_with_a_gap("0.7.0").await;
}

async fn event_id_continues_with_a_gap(release: &str) {
    let files = Files::unpack(release, "event-id");
    let node = files.start_lone();
    let header = format!("last-event-id: {}\r\n", fs::read_to_string(files.path("lone.event-id")).unwrap().trim());
    let mut events =
        EventStream::open(node.address.parse().unwrap(), "/v1/subscribe?pattern=k", &header).await.unwrap();
    let gap = events.next_news().await;
    assert!(gap["type"] == "gap" && gap["reason"] == "LOST", "{gap}");
    assert_eq!(events.next_news().await["type"], "ready");
    node.push_lines("k", b"new\n");
    assert_eq!(events.next_news().await["payload"], "new");
}

#[test]
fn token_of_0_2_0_has_the_permissions_in_its_access_file() {
    token_has_its_permissions("0.2.0");
}

#[test]
fn token_of_0_3_0_has_the_permissions_in_its_access_file() {
    token_has_its_permissions("0.3.0");
}

#[test]
fn token_of_0_7_0_has_the_permissions_in_its_access_file() {
    token_has_its_permissions("0.7.0");
}

fn token_has_its_permissions(release: &str) {
    let files = Files::unpack(release, "token");
    let node = ServedNode::start_with(&["--access", &files.path("access.toml")]);
    let token = ["--token-file", &files.path("token")];
    let push = |key, flags: &[&str]| node.run(&[&["push", key], flags].concat()).finish(b"new\n");
    push("order.1", &token).with_code(0);
    for refused in [push("other", &token), push("order.1", &[])] {
        assert!(refused.code != Some(0) && refused.stderr.contains("may not push"), "{}", refused.stderr);
    }
    node.stop();
}

#[test]
#[ignore = "needs Debian's package faketime"]
fn certificates_of_0_2_0_join_nodes_and_name_a_user() {
    certificates_join_nodes_and_name_a_user("0.2.0");
}

#[test]
#[ignore = "needs Debian's package faketime"]
fn certificates_of_0_7_0_join_nodes_and_name_a_user() {
    certificates_join_nodes_and_name_a_user("0.7.0");
}

/// The certificates are valid during the year 2100, so all processes run in that year.
fn certificates_join_nodes_and_name_a_user(release: &str) {
    let files = Files::unpack(release, "certificates");
    let in_2100 = |mut command: Command| {
        command.env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1").env("FAKETIME", "@2100-06-01 00:00:00");
        command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        command
    };
    let secured = ["--tls", &files.path("tls"), "--access", &files.path("access.toml")];
    let start = |flags: &[&str]| ServedNode::start_as(&mut in_2100(serve(&lone_node(&[&secured, flags].concat()))));
    let first = start(&["--name", "n1"]);
    let second = start(&["--name", "n2", "--join", &first.peers]);

    let mut push = in_2100(second.command(&["push", "secret", "--tls-ca", &files.path("tls/ca.pem")]));
    push.args(["--tls-cert", &files.path("tls/ops.pem"), "--tls-key", &files.path("tls/ops.key")]);
    Process::start(&mut push).finish(b"new\n").with_code(0);

    // Today's program signs with the release's CA.
    Process::start(&mut in_2100(command(&["cert", "--dir", &files.path("tls"), "n3"]))).wait().with_code(0);
    let third = start(&["--name", "n3", "--join", &first.peers]);
    assert_eq!(third.status()["cluster"]["nodes"].as_array().unwrap().len(), 3);
}

#[test]
fn cluster_of_0_1_0_forms_again() {
    Files::unpack("0.1.0", "three").start_three().nodes.into_iter().for_each(ServedNode::stop);
}

#[test]
fn cluster_of_0_2_0_forms_again() {
    Files::unpack("0.2.0", "three").start_three().nodes.into_iter().for_each(ServedNode::stop);
}

#[test]
fn cluster_of_0_3_0_forms_again_with_its_groups() {
    cluster_forms_again_with_its_groups("0.3.0");
}

#[test]
fn cluster_of_0_4_0_forms_again_with_its_groups() {
    cluster_forms_again_with_its_groups("0.4.0");
}

#[test]
fn cluster_of_0_5_0_forms_again_with_its_groups() {
    cluster_forms_again_with_its_groups("0.5.0");
}

#[test]
fn cluster_of_0_6_0_forms_again_with_its_groups() {
    cluster_forms_again_with_its_groups("0.6.0");
}

#[test]
fn cluster_of_0_7_0_forms_again_with_its_groups() {
    cluster_forms_again_with_its_groups("0.7.0");
}

fn cluster_forms_again_with_its_groups(release: &str) {
    let files = Files::unpack(release, "three");
    let cluster = files.start_three();
    assert_same_groups(&cluster.nodes[0], &files.answer("a.groups"));
    cluster.nodes.into_iter().for_each(ServedNode::stop);
}
