//! Tests of a node's data directory with default settings: where it is, what a stop keeps, and when the node does not start.

use std::path::Path;
use std::process::Command;

use broky_cluster_tests::launch::NodeSpec;

use crate::folder::folder;
use crate::node::{ServedNode, refused_node, small_node};
use crate::process::{Process, Signal, command};

const CURES: [&str; 2] = ["another folder with --data-dir", "--data-dir none"];

/// The command of a node with no setting about its files. It has no variables, and so no home.
fn plain(spec: &NodeSpec) -> Command {
    let mut serve = command(&["serve", "--name", "a", "--workers", "1", "--memory", "32MiB", "--vbuckets", "16"]);
    for (flag, address) in [("--listen", spec.client), ("--peer-listen", spec.peer), ("--admin-listen", spec.admin)] {
        serve.args([flag, &address.to_string()]);
    }
    serve
}

fn set_price(node: &ServedNode) {
    node.run(&["push", "price", "--retain"]).finish(b"17\n").with_code(0);
}

#[test]
fn ctrl_c_saves_into_the_folder_that_the_first_log_line_names() {
    let spec = small_node("a");
    let home = folder("home");
    let start = || ServedNode::start_as(plain(&spec).env("HOME", &home).env("XDG_STATE_HOME", "relative"));
    let node = start();
    set_price(&node);
    node.run(&["enqueue", "mail", "remind", "--create", "--name", "remind-17"]).wait().with_code(0);
    let log = node.process.end_by(Signal::INT).with_code(0).stderr;
    let directory = home.join(format!(".local/state/broky/a-{}", spec.client.port()));
    assert!(log.lines().next().unwrap().contains(directory.to_str().unwrap()), "{log}");
    assert!(directory.join("saved.bin").exists());
    let node = start();
    assert_eq!(node.values("price", "%p"), ["17"]);
    assert!(node.run(&["jobs", "mail"]).wait().with_code(0).text().contains("remind-17"));
}

#[test]
fn named_folder_saves_unless_that_is_turned_off() {
    for (setting, is_saved) in [("", true), ("false", false)] {
        let directory = folder("named");
        let mut serve = plain(&small_node("a"));
        ServedNode::start_as(serve.arg("--data-dir").arg(&directory).env("BROKY_SAVE_ON_STOP", setting)).stop();
        assert_eq!(directory.join("saved.bin").exists(), is_saved, "{setting:?}");
    }
}

#[test]
fn throw_away_node_writes_no_file() {
    let home = folder("untouched");
    let mut serve = plain(&small_node("a"));
    ServedNode::start_as(serve.args(["--data-dir", "none"]).env("HOME", &home).current_dir(&home)).stop();
    assert_eq!(std::fs::read_dir(&home).unwrap().count(), 0);
    refused_node(&["--save-on-stop"]).with_code(78).saying("--data-dir is none");
}

#[test]
fn node_without_a_usable_home_names_both_cures() {
    let missing = folder("homeless").join("missing");
    let file = folder("homeless").join("file");
    std::fs::write(&file, "").unwrap();
    let homes = [
        ("HOME", Path::new(""), "nor HOME"),
        ("HOME", &missing, "does not exist"),
        ("XDG_STATE_HOME", &file, "cannot use"),
    ];
    for (variable, path, cause) in homes {
        let said = Process::start(plain(&small_node("a")).env(variable, path)).wait().with_code(78).stderr;
        assert!(said.contains(cause) && CURES.iter().all(|cure| said.contains(cure)), "{said}");
    }
    assert!(!missing.exists());
}

#[test]
fn folder_of_another_cluster_than_join_is_refused_and_keeps_its_data() {
    let spec = small_node("a");
    let states = folder("states");
    let serve = |flags: &[&str]| {
        let mut serve = plain(&spec);
        serve.args(flags).env("XDG_STATE_HOME", &states);
        serve
    };
    let node = ServedNode::start_as(&mut serve(&[]));
    set_price(&node);
    node.stop();
    let other = ServedNode::start_from(&small_node("b"));
    let said = Process::start(&mut serve(&["--join", &other.peers])).wait().with_code(78).stderr;
    assert!(said.contains("belongs to another cluster") && CURES.iter().all(|cure| said.contains(cure)), "{said}");
    assert_eq!(other.status()["outlook"]["state"], "well");
    assert_eq!(ServedNode::start_as(&mut serve(&[])).values("price", "%p"), ["17"]);
}
