//! Tests of `broky serve --data-dir` on a full disk, and in the directory of a node that another process has replaced.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use broky_cluster_tests::launch::NodeSpec;

use crate::admin::{http, report, until_nodes, until_ready};
use crate::cluster::{Cluster, founders};
use crate::node::{ServedNode, refused_node, small_node};
use crate::process::until;

/// A small file system in memory. Dropping this value unmounts it.
struct Disk(PathBuf);

impl Disk {
    fn mount() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("broky-disk-{}-{number}", std::process::id()));
        fs::create_dir_all(&path).unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", "size=8m", "tmpfs"]).arg(&path);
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
        let _ = fs::remove_dir(&self.0);
    }
}

fn files(directory: &str) -> Vec<String> {
    let name = |entry: std::io::Result<fs::DirEntry>| entry.unwrap().file_name().into_string().unwrap();
    fs::read_dir(directory).unwrap().map(name).collect()
}

/// A folder that is removed when this value is dropped.
struct Folder(PathBuf);

impl Folder {
    fn new(name: &str) -> Self {
        Self(std::env::temp_dir().join(format!("broky-{name}-{}", std::process::id())))
    }

    fn path(&self) -> &str {
        self.0.to_str().unwrap()
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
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
    let disk = Disk::mount();
    let data = disk.data();
    let flags = ["--name", "a", "--data-dir", &data];
    disk.fill();
    let ended = refused_node(&flags).with_code(74);
    assert!(ended.stderr.contains(&data) && ended.stderr.contains("No space left"), "{}", ended.stderr);
    assert_eq!(files(&data), ["control.lock"]);
    disk.make_room();
    // Start the node twice. The second start reads the database that the first one wrote.
    for _ in 0..2 {
        ServedNode::start_with(&flags).stop();
    }
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "needs root, to mount a small file system"]
fn node_whose_disk_is_full_for_a_moment_ends_with_74_and_rejoins() {
    let disk = Disk::mount();
    let mut specs = founders(&["a", "b", "c"], &[]);
    specs[2].data_dir = Some(disk.data().into());
    let mut cluster = Cluster::start_from(&specs, ServedNode::spawn);
    let mut node = cluster.nodes.remove(2).process;
    let admin = cluster.admin(0);
    disk.fill();
    until("the control log has outgrown the disk", || {
        // Each of these requests adds an entry to the control log, even when it changes nothing.
        for _ in 0..50 {
            http(admin, "POST /nodes/c/drain?force=true HTTP/1.0\r\nhost: localhost\r\ncontent-length: 0\r\n\r\n");
        }
        (!node.is_running()).then_some(())
    });
    let ended = node.wait().with_code(74);
    assert!(ended.stderr.contains("No space left"), "{}", ended.stderr);
    // A supervisor restarts the node at once. As long as the disk is full, the node must end before it registers, so
    // its incarnation must not change.
    let incarnation = || report(admin, "/status")?["cluster"]["nodes"][2]["incarnation"].as_u64();
    let before = until("the others answer", incarnation);
    ServedNode::spawn(&specs[2]).process.wait().with_code(74);
    assert_eq!(until("the others answer", incarnation), before);
    disk.make_room();
    cluster.nodes.push(ServedNode::spawn(&specs[2]));
    specs.iter().for_each(|spec| until_nodes(spec.admin, &[("a", "alive"), ("b", "alive"), ("c", "alive")]));
    cluster.nodes.into_iter().for_each(ServedNode::stop);
}

#[test]
fn replaced_node_that_is_started_again_ends_with_77_and_its_replacement_lives() {
    let folder = Folder::new("replaced");
    let data = folder.path();
    let first = founders(&["a"], &[]).remove(0);
    let a = ServedNode::spawn(&first);
    let old = joining(&first, "b").with(&["--data-dir", data]);
    let replaced = ServedNode::spawn(&old);
    until_ready(old.admin);
    let mut replacement = ServedNode::spawn(&joining(&first, "b"));
    replaced.process.wait().with_code(77);
    // Restart the replaced node twice, because Docker restarts a container whatever its exit code.
    for _ in 0..2 {
        let ended = ServedNode::spawn(&old).process.wait().with_code(77);
        assert!(ended.stderr.contains(&format!("remove {data} or choose another --name")), "{}", ended.stderr);
    }
    assert!(replacement.process.is_running());
    let renamed = ServedNode::spawn(&joining(&first, "c").with(&["--data-dir", data]));
    until_nodes(first.admin, &[("a", "alive"), ("b", "alive"), ("c", "alive")]);
    drop((a, renamed));
}

#[test]
fn node_that_was_replaced_while_it_was_away_leaves_its_replacement_alone() {
    let folder = Folder::new("away");
    let first = founders(&["a"], &[]).remove(0);
    let _a = ServedNode::spawn(&first);
    let old = joining(&first, "b").with(&["--data-dir", folder.path()]);
    let away = ServedNode::spawn(&old);
    until_nodes(first.admin, &[("a", "alive"), ("b", "alive")]);
    drop(away);
    // As long as no other process has the node's name, the node may return.
    let away = ServedNode::spawn(&old);
    until_ready(old.admin);
    drop(away);
    let mut replacement = ServedNode::spawn(&joining(&first, "b"));
    until_ready(&replacement.admin);
    ServedNode::spawn(&old).process.wait().with_code(77);
    assert!(replacement.process.is_running());
}
