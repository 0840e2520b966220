//! Tests of `--save-on-stop` after accidents: a save that is cut short, and files that are stale, old or used.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use broky_cluster_tests::launch::NodeSpec;
use serde_json::Value;

use crate::cluster::{Cluster, founders};
use crate::folder::folder;
use crate::node::{ServedNode, serve_after, small_node};
use crate::process::{Signal, until};

const COUNT: usize = 40;

fn saving(spec: NodeSpec) -> NodeSpec {
    NodeSpec { data_dir: Some(folder("saved")), workers: Some(2), ..spec }.with(&["--save-on-stop"])
}

fn three() -> Vec<NodeSpec> {
    founders(&["a", "b", "c"], &[]).into_iter().map(saving).collect()
}

fn file_of(spec: &NodeSpec) -> PathBuf {
    spec.data_dir.as_ref().unwrap().join("saved.bin")
}

fn kept_files(spec: &NodeSpec) -> Vec<PathBuf> {
    let paths = fs::read_dir(spec.data_dir.as_ref().unwrap()).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|it| it == "kept")).collect()
}

/// Pushes [`COUNT`] values, and as many delayed jobs.
fn fill(node: &ServedNode) {
    node.groups(&["create", "mail", "mail.*"]).with_code(0);
    let value = |n| format!(r#"{{"key":"price.{n}","payload":"17","retain":true}}"#);
    let job = |n| format!(r#"{{"key":"mail.{n}","payload":"hello","delay_ms":3600000}}"#);
    let lines: Vec<_> = (0..COUNT).flat_map(|n| [value(n), job(n)]).collect();
    node.run(&["push", "--json"]).finish(lines.join("\n").as_bytes()).with_code(0);
}

/// Pushes messages that are no values or jobs.
fn add_noise(node: &ServedNode, bytes: usize) {
    node.run(&["push", "noise", "--chunk", "raw"]).finish(&vec![b'x'; bytes]).with_code(0);
}

fn until_filled(node: &ServedNode) {
    until("the values are there", || (node.values("price.*", "%k").len() == COUNT).then_some(()));
    node.until_group("backlog_messages", COUNT);
}

/// Waits for a line with this text in the log, and returns the file of its command.
fn file_to_restore(node: &ServedNode, text: &str) -> String {
    let line = until(text, || node.stderr().lines().find(|line| line.contains(text)).map(str::to_owned));
    line.split_once("broky restore ").unwrap().1.to_owned()
}

/// Moves the time of a file's stop 30 days back.
fn make_old(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let len = u32::from_le_bytes(bytes[16..20].try_into().unwrap());
    let head = 28..28 + len as usize;
    let mut header: Value = serde_json::from_slice(&bytes[head.clone()]).unwrap();
    for clock in ["unix_ns", "cluster_ns"] {
        header[clock] = (header[clock].as_i64().unwrap() - 30 * 86_400 * 1_000_000_000).into();
    }
    let header = serde_json::to_vec(&header).unwrap();
    let checksum = crc32fast::hash(&[&16_u64.to_le_bytes()[..], &u64::from(len).to_le_bytes(), &header].concat());
    bytes[24..28].copy_from_slice(&checksum.to_le_bytes());
    bytes[head].copy_from_slice(&header);
    fs::write(path, bytes).unwrap();
}

/// Ends a node that has got SIGTERM, and cuts its file. `keep` gets the sizes of the core and of the file.
fn cut_after_stop(node: ServedNode, spec: &NodeSpec, keep: impl Fn(u64, u64) -> u64) {
    let log = node.process.wait().with_code(0).stderr;
    let (_, size) = log.split_once("groups and sessions bytes=").unwrap();
    let core_bytes = size.split_whitespace().next().unwrap().parse().unwrap();
    let file = fs::File::options().write(true).open(file_of(spec)).unwrap();
    file.set_len(keep(core_bytes, file.metadata().unwrap().len())).unwrap();
}

/// Three nodes with [`COUNT`] messages that are no values or jobs.
fn three_with_orders(specs: &[NodeSpec]) -> Cluster {
    let cluster = Cluster::start_from(specs, ServedNode::spawn);
    cluster.until_replicated();
    let lines: String = (0..COUNT).map(|n| format!("order.{n}\tx\n")).collect();
    cluster.nodes[0].run(&["push", "--keyed"]).finish(lines.as_bytes()).with_code(0);
    cluster
}

fn orders_at(node: &ServedNode) -> usize {
    node.run(&["sub", "order.*", "--from", "earliest", "--until-end"]).wait().text().lines().count()
}

fn with_memory(memory: &str, spec: &NodeSpec) -> NodeSpec {
    NodeSpec { memory: Some(memory.to_owned()), workers: Some(1), ..spec.clone() }
}

/// Pushes 24 MiB of values.
fn add_values(node: &ServedNode, flags: &[&str]) {
    let lines: String = (0..48).map(|n| format!("large.{n}\t{}\n", "x".repeat(512 << 10))).collect();
    node.run(&[&["push", "--keyed", "--retain"], flags].concat()).finish(lines.as_bytes()).with_code(0);
}

/// The first node saves. The others continue without it, and are killed.
fn leave_only_a_stale_file(specs: &[NodeSpec]) {
    let mut cluster = Cluster::start_from(specs, ServedNode::spawn);
    cluster.until_replicated();
    fill(&cluster.nodes[0]);
    until_filled(&cluster.nodes[0]);
    cluster.stop(0);
    // These keys reach all vbuckets, and commit only when the first node has left the ISRs.
    let lines: String = (0..200).map(|n| format!("later.{n}\tx\n")).collect();
    cluster.nodes[0].run(&["push", "--keyed"]).finish(lines.as_bytes()).with_code(0);
    cluster.nodes.iter().for_each(|node| node.process.stop());
}

#[test]
fn stale_file_from_last_month_returns_its_data_when_the_other_nodes_were_killed() {
    let specs = three();
    leave_only_a_stale_file(&specs);
    make_old(&file_of(&specs[0]));
    let cluster = Cluster::start_from(&specs, ServedNode::spawn);
    until_filled(&cluster.nodes[1]);
    assert_eq!(kept_files(&specs[0]).len(), 1);
}

#[test]
fn files_of_a_later_generation_load_and_restore() {
    let specs = three();
    let mut cluster = Cluster::start_from(&specs, ServedNode::spawn);
    cluster.until_replicated();
    let first = cluster.status(0)["cluster"]["generation"].take();
    cluster.nodes.truncate(1);
    for spec in &specs[1..] {
        fs::remove_dir_all(spec.data_dir.as_ref().unwrap()).unwrap();
        cluster.nodes.push(ServedNode::spawn(spec));
    }
    cluster.until_ready();
    cluster.until_replicated();
    assert_ne!(cluster.status(1)["cluster"]["generation"], first);
    fill(&cluster.nodes[0]);
    until_filled(&cluster.nodes[0]);
    cluster.nodes.iter().for_each(|node| node.process.signal(Signal::TERM));
    cluster.nodes.into_iter().for_each(|node| drop(node.process.wait().with_code(0)));

    let other = ServedNode::start_from(&small_node("other"));
    other.run(&["restore", file_of(&specs[0]).to_str().unwrap()]).wait().with_code(0);
    until_filled(&other);
    until_filled(&Cluster::start_from(&specs, ServedNode::spawn).nodes[1]);
}

#[test]
fn complete_file_from_last_month_loads() {
    let spec = saving(small_node("a"));
    let node = ServedNode::start_from(&spec);
    fill(&node);
    node.stop();
    make_old(&file_of(&spec));
    until_filled(&ServedNode::start_from(&spec));
}

#[test]
fn used_file_that_is_copied_back_is_kept_and_not_used() {
    let spec = saving(small_node("a"));
    let node = ServedNode::start_from(&spec);
    fill(&node);
    node.stop();
    drop(ServedNode::start_from(&spec));
    fs::copy(&kept_files(&spec)[0], file_of(&spec)).unwrap();
    let node = ServedNode::start_from(&spec);
    file_to_restore(&node, "the node has served since");
    assert_eq!(node.values("price.*", "%k").len(), 0);
    assert_eq!(kept_files(&spec).len(), 2);
}

#[test]
fn loaded_file_outlives_a_crash_and_the_logged_command_restores_it() {
    let spec = saving(small_node("a"));
    let node = ServedNode::start_from(&spec);
    fill(&node);
    node.stop();
    drop(ServedNode::start_from(&spec));
    // This process saves an empty node, which must not supersede the file.
    ServedNode::start_from(&spec).stop();
    let node = ServedNode::start_from(&spec);
    let kept = file_to_restore(&node, "before a possible loss");
    let offer = format!("old: broky restore {kept}\n");
    until("the status offers the file", || node.operate(&["status"]).text().contains(&offer).then_some(()));
    assert_eq!(node.values("price.*", "%k").len(), 0);
    node.run(&["restore", &kept]).wait().with_code(0);
    until_filled(&node);
}

#[test]
fn planned_stops_leave_one_file_and_no_warning() {
    let spec = saving(small_node("a"));
    let mut node = ServedNode::start_from(&spec);
    fill(&node);
    for _ in 0..2 {
        node.stop();
        assert_eq!(kept_files(&spec), [] as [PathBuf; 0]);
        node = ServedNode::start_from(&spec);
        until_filled(&node);
        assert!(!node.stderr().contains("broky restore"), "{}", node.stderr());
    }
}

#[test]
fn kill_during_the_save_keeps_values_and_jobs() {
    let spec = saving(small_node("a"));
    let mut node = ServedNode::start_from(&spec);
    fill(&node);
    until_filled(&node);
    add_noise(&node, 32 << 20);
    node.process.signal(Signal::TERM);
    while !file_of(&spec).exists() && node.process.is_running() {
        std::thread::yield_now();
    }
    drop(node);
    until_filled(&ServedNode::start_from(&spec));
}

#[test]
fn disk_without_room_for_the_messages_keeps_values_and_the_newest_jobs() {
    let spec = saving(small_node("a"));
    // The limit is 16 MiB, in blocks of 512 bytes.
    let node = ServedNode::start_as(&mut serve_after("ulimit -f 32768", &spec));
    add_noise(&node, 24 << 20);
    fill(&node);
    node.stop();
    let node = ServedNode::start_from(&spec);
    until_filled(&node);
    assert!(node.stderr().contains("cut short"), "{}", node.stderr());
}

#[test]
fn rolling_restart_with_cut_files_keeps_all_messages() {
    let specs = three();
    let mut cluster = three_with_orders(&specs);
    for spec in &specs {
        let node = cluster.nodes.remove(0);
        node.process.signal(Signal::TERM);
        cut_after_stop(node, spec, |core, _| core);
        cluster.nodes.push(ServedNode::spawn(spec));
        cluster.until_ready();
        cluster.until_replicated();
    }
    assert_eq!(orders_at(&cluster.nodes[0]), COUNT);
    assert_eq!(cluster.status(0)["outlook"]["state"], "well");
}

#[test]
fn longest_of_three_old_cut_files_wins() {
    let specs = three();
    let cluster = three_with_orders(&specs);
    cluster.nodes.iter().for_each(|node| node.process.signal(Signal::TERM));
    for (at, (node, spec)) in cluster.nodes.into_iter().zip(&specs).enumerate() {
        cut_after_stop(node, spec, |core, whole| if at == 1 { whole - 1 } else { core });
        make_old(&file_of(spec));
    }
    let cluster = Cluster::start_from(&specs, ServedNode::spawn);
    cluster.until_replicated();
    // A node that has stopped later can have a newer event of the cluster, and then wins in that one vbucket.
    assert!(orders_at(&cluster.nodes[0]) > COUNT / 2);
}

#[test]
fn status_and_can_stop_warn_of_a_node_that_cannot_save() {
    let specs = three();
    let cluster = Cluster::start_from(&specs, ServedNode::spawn);
    let until_said = |args: &[&str], text: &str| {
        until(text, || Some(cluster.nodes[0].operate(args)).filter(|it| it.code == Some(0) && it.text().contains(text)))
    };
    until_said(&["status"], "next stop      a, b and c would save everything\n");
    // Root may write to any directory that exists.
    let directory = specs[1].data_dir.as_ref().unwrap();
    fs::rename(directory, folder("moved").join("data")).unwrap();
    until_said(&["status"], "repair or enlarge the disk of b");
    until_said(&["status", "--can-stop", "b"], "b may stop. Warning: b would save nothing");
}

#[test]
fn lower_memory_costs_only_evictable_values() {
    let spec = saving(small_node("a"));
    let node = ServedNode::start_from(&with_memory("128MiB", &spec));
    fill(&node);
    add_values(&node, &["--evictable"]);
    node.stop();
    until_filled(&ServedNode::start_from(&with_memory("32MiB", &spec)));
}

#[test]
fn last_copy_that_does_not_fit_ends_the_node_and_loads_with_the_named_memory() {
    let spec = saving(small_node("a"));
    let node = ServedNode::start_from(&with_memory("128MiB", &spec));
    add_values(&node, &[]);
    node.stop();
    ServedNode::spawn(&with_memory("16MiB", &spec)).process.wait().with_code(74).saying("a --memory of 37MiB");
    assert_eq!(ServedNode::start_from(&with_memory("37MiB", &spec)).values("large.*", "%k").len(), 48);
}

#[test]
fn lower_memory_does_not_end_a_node_whose_values_others_have() {
    let specs: Vec<_> = three().iter().map(|spec| with_memory("128MiB", spec)).collect();
    let mut cluster = Cluster::start_from(&specs, ServedNode::spawn);
    cluster.until_replicated();
    add_values(&cluster.nodes[0], &[]);
    cluster.stop(2);
    ServedNode::start_from(&with_memory("32MiB", &specs[2])).process.until_said("has loaded its saved copies");
}

#[test]
fn stalled_reader_does_not_delay_the_save() {
    /// Without `--save-on-stop`, the node waits this long for the reader.
    const STOP_TIMEOUT: Duration = Duration::from_secs(3);
    let is_quick = |_| {
        let spec = saving(small_node("a"));
        let node = ServedNode::start_from(&spec);
        let reader = node.subscribe(&["noise"]);
        reader.stop();
        add_noise(&node, 8 << 20);
        let stopped = Instant::now();
        node.process.signal(Signal::TERM);
        until("the core is saved", || file_of(&spec).exists().then_some(()));
        stopped.elapsed() < STOP_TIMEOUT
    };
    // A busy machine can make one attempt slow.
    assert!((0..5).any(is_quick));
}

#[test]
fn jobs_that_a_group_has_just_read_are_in_the_core() {
    let spec = saving(small_node("a"));
    let node = ServedNode::start_from(&spec);
    fill(&node);
    node.until_group("backlog_messages", COUNT);
    node.process.signal(Signal::TERM);
    cut_after_stop(node, &spec, |core, _| core);
    until_filled(&ServedNode::start_from(&spec));
}

#[test]
fn file_of_a_save_that_ended_within_its_core_is_kept() {
    let spec = saving(small_node("a"));
    let folder = spec.data_dir.as_ref().unwrap();
    fs::write(folder.join("saved.part"), b"broky sa").unwrap();
    let node = ServedNode::start_from(&spec);
    node.process.until_said("before it had saved");
    node.stop();
    let names = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert_eq!(names.filter(|name| name.ends_with(".cut")).count(), 1);
}

#[test]
fn node_waits_for_its_disk_unless_the_others_run_with_all_data() {
    let specs = three();
    let mut cluster = Cluster::start_from(&specs, ServedNode::spawn);
    cluster.until_replicated();
    fill(&cluster.nodes[0]);
    until_filled(&cluster.nodes[0]);
    let obstacles: Vec<_> = specs.iter().map(|spec| file_of(spec).with_extension("part")).collect();
    obstacles.iter().for_each(|obstacle| fs::create_dir(obstacle).unwrap());
    let first = cluster.nodes.remove(0);
    first.process.signal(Signal::TERM);
    first.process.wait().with_code(74);
    cluster.nodes.iter().for_each(|node| node.process.signal(Signal::TERM));
    cluster.nodes.iter().for_each(|node| drop(node.process.until_said("the node cannot save, and waits")));
    obstacles.iter().for_each(|obstacle| fs::remove_dir(obstacle).unwrap());
    cluster.nodes.drain(..).for_each(|node| drop(node.process.wait().with_code(0)));
    until_filled(&Cluster::start_from(&specs, ServedNode::spawn).nodes[1]);
}
