//! Tests of `broky serve --data-dir` on a full disk, and in the directory of a node that another process has replaced.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;

use broky_cluster_tests::launch::NodeSpec;

use crate::admin::{http, metric, report, until_gone, until_nodes};
use crate::cluster::{Cluster, founders};
use crate::folder::{folder, names};
use crate::node::{ServedNode, refused_node, small_node};
use crate::process::{run, until};

/// A small file system in memory. Dropping this value unmounts it.
struct Disk(PathBuf);

impl Disk {
    /// A disk that is too small for the reserve of the control log.
    fn small() -> Self {
        Self::mount("size=8m")
    }

    fn large() -> Self {
        Self::mount("size=32m")
    }

    fn mount(options: &str) -> Self {
        let path = folder("disk");
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(&path);
        let mounted = mount.output().unwrap();
        assert!(mounted.status.success(), "mount: {}", String::from_utf8_lossy(&mounted.stderr));
        Self(path)
    }

    fn filler(&self) -> PathBuf {
        self.0.join("filler")
    }

    fn fill(&self) {
        let mut filler = File::options().create(true).append(true).open(self.filler()).unwrap();
        while filler.write(&[1; 4096]).is_ok() {}
    }

    fn make_room(&self) {
        fs::remove_file(self.filler()).unwrap();
    }

    fn data(&self) -> String {
        self.0.join("data").to_str().unwrap().to_owned()
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// Describes a node that joins the cluster of `first`.
fn joining(first: &NodeSpec, name: &str) -> NodeSpec {
    NodeSpec { join: vec![first.peer], ..small_node(name) }
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "needs root, to mount a small file system"]
fn first_start_without_room_ends_with_74_and_leaves_no_database() {
    let disk = Disk::small();
    let data = disk.data();
    let flags = ["--name", "a", "--data-dir", &data];
    disk.fill();
    let ended = refused_node(&flags).with_code(74);
    assert!(ended.stderr.contains(&data) && ended.stderr.contains("No space left"), "{}", ended.stderr);
    assert_eq!(names(&data), ["control.lock"]);
    disk.make_room();
    // Start the node twice. The second start reads the database that the first one wrote.
    for _ in 0..2 {
        ServedNode::start_with(&flags).stop();
    }
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "needs root, to mount a small file system"]
fn file_from_before_a_crash_gives_way_to_the_next_save() {
    let disk = Disk::large();
    let spec = NodeSpec { data_dir: Some(disk.data().into()), ..small_node("a") }.with(&["--save-on-stop"]);
    let node = ServedNode::start_from(&spec);
    node.run(&["push", "noise", "--chunk", "raw"]).finish(&vec![b'x'; 16 << 20]).with_code(0);
    until("the status foresees the cut", || (node.status()["outlook"]["saves"][0]["keeps"] == "core").then_some(()));
    node.stop();
    drop(ServedNode::start_from(&spec));
    let node = ServedNode::start_from(&spec);
    let lines: String = (0..12).map(|n| format!("value.{n}\t{}\n", "x".repeat(512 << 10))).collect();
    node.run(&["push", "--keyed", "--retain"]).finish(lines.as_bytes()).with_code(0);
    node.stop();
    assert_eq!(ServedNode::start_from(&spec).values("value.*", "%k").len(), 12);
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "needs root, to mount a small file system"]
fn cluster_on_full_disks_fails_over_and_keeps_its_jobs() {
    let disks = [(); 3].map(|()| Disk::large());
    let by_default = |spec| NodeSpec { workers: None, memory: None, vbuckets: None, ..spec };
    let specs: Vec<_> = founders_on(&disks).into_iter().map(by_default).collect();
    let mut cluster = start_with_jobs(&specs);
    for replicas in ["2", "3"] {
        // Other programs take all room that becomes free.
        disks.iter().for_each(Disk::fill);
        run(&["set", "--admin", cluster.admin(0), "--replicas", replicas]).with_code(0);
    }
    let status = |cluster: &Cluster| run(&["status", "--admin", cluster.admin(0)]).text();
    until("the status names all full disks", || (status(&cluster).matches(FULL).count() == 3).then_some(()));
    assert_eq!(metric(cluster.admin(0), "broky_disk_free_bytes "), 0.0);
    assert!(metric(cluster.admin(0), "broky_disk_reserved_bytes ") > 0.0);

    let killed = until("a node leads", || raft_leader(cluster.admin(0)));
    cluster.kill(killed);
    let mut states = NAMES.map(|name| (name, "alive"));
    states[killed].1 = "fenced";
    until_nodes(cluster.admin(0), &states);
    push_jobs(&cluster.nodes[0], 1);
    cluster.nodes[0].groups(&["create", "late", "other"]).with_code(0);
    disks.iter().for_each(Disk::fill);
    cluster.nodes.push(ServedNode::spawn(&specs[killed]));
    cluster.until_ready();

    disks.iter().for_each(Disk::make_room);
    until("the status names no full disk", || (!status(&cluster).contains(FULL)).then_some(()));
    let is_saved =
        |disk: &Disk| fs::read_to_string(disk.0.join("data/groups.json")).is_ok_and(|it| it.contains("\"late\""));
    until("the new group is saved", || disks.iter().all(is_saved).then_some(()));
    assert_eq!(cluster.nodes[0].stderr().matches(FULL).count(), 1);
    assert_jobs(&cluster.nodes[0], 2);
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "needs root, to mount a small file system"]
fn nodes_without_a_reserve_serve_on_full_disks_and_catch_up() {
    let disks = [(); 3].map(|()| Disk::small());
    let specs = founders_on(&disks);
    let mut cluster = start_with_jobs(&specs);
    let stall = |at: usize| {
        disks[at].fill();
        until("the control log has outgrown the disk", || {
            let is_stalled = [1, 2].into_iter().cycle().take(50).any(|min_isr| {
                let request = format!("POST /copies?min_isr={min_isr} HTTP/1.0\r\nhost: localhost\r\n\r\n");
                http(specs[at].admin, &request);
                metric(cluster.admin(at), "broky_disk_stalled ") == 1.0
            });
            is_stalled.then_some(())
        });
    };
    let first = until("a node leads", || raft_leader(cluster.admin(0)));
    stall(first);
    let second = until("it knows its successor", || raft_leader(cluster.admin(first)).filter(|at| *at != first));
    run(&["set", "--admin", cluster.admin(first), "--min-isr", "2"]).with_code(0);
    until_nodes(cluster.admin(second), &NAMES.map(|name| (name, "alive")));
    push_jobs(&cluster.nodes[first], 1);
    // Now the raft group has no majority that can write.
    stall(second);
    push_jobs(&cluster.nodes[second], 2);

    disks[first].make_room();
    disks[second].make_room();
    cluster.until_ready();
    until("all nodes have applied the same log", || {
        let applied = |at| cluster.status(at)["cluster"]["raft"]["last_applied"].as_u64();
        (applied(0) == applied(1) && applied(1) == applied(2)).then_some(())
    });
    assert_jobs(&cluster.nodes[first], 3);

    // A node that waits for room still stops in order. Without a reserve, it starts again only when it has room.
    stall(first);
    cluster.stop(first);
    ServedNode::spawn(&specs[first]).process.wait().with_code(74);
    disks[first].make_room();
    cluster.nodes.push(ServedNode::spawn(&specs[first]));
    cluster.until_ready();
}

const NAMES: [&str; 3] = ["a", "b", "c"];
/// How the log and `broky status` name a full disk.
const FULL: &str = "the disk of --data-dir is full";
/// The number of jobs in a batch.
const JOBS: usize = 100;

fn founders_on(disks: &[Disk; 3]) -> Vec<NodeSpec> {
    let on_disk = |(spec, disk): (NodeSpec, &Disk)| NodeSpec { data_dir: Some(disk.data().into()), ..spec };
    founders(&NAMES, &[]).into_iter().zip(disks).map(on_disk).collect()
}

/// Starts a cluster with a group, for which the jobs of batch 0 wait.
fn start_with_jobs(specs: &[NodeSpec]) -> Cluster {
    let cluster = Cluster::start_from(specs, ServedNode::spawn);
    cluster.nodes[0].groups(&["create", "g", "job"]).with_code(0);
    push_jobs(&cluster.nodes[0], 0);
    cluster
}

fn push_jobs(node: &ServedNode, batch: usize) {
    let lines: Vec<_> = (batch * JOBS..(batch + 1) * JOBS).map(|job| format!("{job}\n")).collect();
    node.push_lines("job", lines.concat().as_bytes());
}

/// Checks that a member of the group gets all jobs of these batches.
fn assert_jobs(node: &ServedNode, batches: usize) {
    let count = batches * JOBS;
    let ended = node.run(&["sub", "--group", "g", "--count", &count.to_string()]).wait().with_code(0);
    let text = ended.text();
    let jobs: BTreeSet<usize> = text.lines().map(|line| line.parse().unwrap()).collect();
    assert_eq!(jobs, (0..count).collect());
}

/// The index in [`NAMES`] of the raft leader that a node hears.
fn raft_leader(admin: &str) -> Option<usize> {
    let status = report(admin, "/status")?;
    NAMES.iter().position(|name| status["cluster"]["raft"]["leader"] == *name)
}

#[test]
fn replaced_node_that_is_started_again_ends_with_77_and_its_replacement_lives() {
    let folder = folder("replaced").join("data");
    let data = folder.to_str().unwrap();
    let first = founders(&["a"], &[]).remove(0);
    let a = ServedNode::spawn(&first);
    let old = joining(&first, "b").with(&["--data-dir", data]);
    let replaced = ServedNode::start_from(&old);
    let mut replacement = ServedNode::spawn(&joining(&first, "b"));
    replaced.process.wait().with_code(77);
    // Restart the replaced node twice, because Docker restarts a container whatever its exit code.
    for _ in 0..2 {
        ServedNode::spawn(&old).process.wait().with_code(77).saying(&format!("remove {data} or choose another --name"));
    }
    assert!(replacement.process.is_running());
    let renamed = ServedNode::spawn(&joining(&first, "c").with(&["--data-dir", data]));
    until_nodes(first.admin, &[("a", "alive"), ("b", "alive"), ("c", "alive")]);
    drop((a, renamed));
}

#[test]
fn node_that_was_replaced_while_it_was_away_leaves_its_replacement_alone() {
    let folder = folder("away").join("data");
    let first = founders(&["a"], &[]).remove(0);
    let _a = ServedNode::spawn(&first);
    let old = joining(&first, "b").with(&["--data-dir", folder.to_str().unwrap()]);
    let away = ServedNode::spawn(&old);
    until_nodes(first.admin, &[("a", "alive"), ("b", "alive")]);
    drop(away);
    // As long as no other process has the node's name, the node may return.
    let away = ServedNode::start_from(&old);
    drop(away);
    until_gone(first.admin, &["b"]);
    let mut replacement = ServedNode::start_from(&joining(&first, "b"));
    ServedNode::spawn(&old).process.wait().with_code(77);
    assert!(replacement.process.is_running());
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "needs root, to mount a small file system"]
fn disk_with_room_for_one_saved_file_lasts_through_planned_stops() {
    let disk = Disk::mount("size=64m");
    let spec = small_node("a").with(&["--data-dir", &disk.data(), "--save-on-stop", "--memory", "128MiB"]);
    for round in 0..3 {
        let node = ServedNode::start_from(&spec);
        let listed = node.run(&["sub", "round.*", "--from", "latest", "--until-end"]).wait().with_code(0);
        assert_eq!(listed.stdout, b"done\n".repeat(round));
        node.run(&["push", &format!("round.{round}"), "--retain"]).finish(b"done").with_code(0);
        node.run(&["push", "noise", "--chunk", "raw"]).finish(&vec![b'x'; 8 << 20]).with_code(0);
        // From the second round on, only the kept file has room to give.
        if round > 0 {
            disk.fill();
        }
        node.stop();
        assert_eq!(names(disk.data()).iter().filter(|name| name.starts_with("saved")).count(), 1);
    }
}
