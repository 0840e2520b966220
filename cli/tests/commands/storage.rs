//! Tests of `broky serve --data-dir` on a full disk, and in the directory of a node that another process has replaced.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::cluster::{free, http, status, until_nodes};
use crate::node::{ServedNode, serve_on_free_ports};
use crate::process::{Process, Signal, command, run, until};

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

/// Starts a node of a cluster, with these additional flags.
fn serve(name: &str, peer: &str, admin: &str, join: &str, flags: &[&str]) -> Process {
    let mut args = vec!["serve", "--name", name, "--workers", "4", "--memory", "64MiB", "--vbuckets", "16"];
    args.extend(["--listen", "127.0.0.1:0", "--peer-listen", peer, "--admin-listen", admin, "--join", join]);
    args.extend(flags);
    Process::start(&mut command(&args))
}

#[test]
#[ignore = "needs root, to mount a small file system"]
fn first_start_without_room_ends_with_74_and_leaves_no_database() {
    let disk = Disk::mount();
    let data = disk.data();
    let flags = ["--name", "a", "--data-dir", &data];
    disk.fill();
    let ended = run(&serve_on_free_ports(&flags)).with_code(74);
    assert!(ended.stderr.contains(&data) && ended.stderr.contains("No space left"), "{}", ended.stderr);
    assert_eq!(files(&data), ["control.lock"]);
    disk.make_room();
    // Start the node twice. The second start reads the database that the first one wrote.
    for _ in 0..2 {
        ServedNode::start_with(&flags).stop();
    }
}

#[test]
#[ignore = "needs root, to mount a small file system"]
fn node_whose_disk_is_full_for_a_moment_ends_with_74_and_rejoins() {
    let disk = Disk::mount();
    let (peers, admins, data) = (free(3), free(3), disk.data());
    let start = |at: usize, flags: &[&str]| {
        let all = [&["--expect", "3"], flags].concat();
        serve(["a", "b", "c"][at], &peers[at], &admins[at], &peers.join(","), &all)
    };
    let others = [start(0, &[]), start(1, &[])];
    let on_disk = || start(2, &["--data-dir", &data]);
    let mut node = on_disk();
    let all = [("a", "alive"), ("b", "alive"), ("c", "alive")];
    admins.iter().for_each(|admin| until_nodes(admin, &all));
    disk.fill();
    until("the control log has outgrown the disk", || {
        // Each of these requests adds an entry to the control log, even when it changes nothing.
        http(&admins[0], "POST /nodes/c/drain?force=true HTTP/1.0\r\nhost: localhost\r\ncontent-length: 0\r\n\r\n");
        (!node.is_running()).then_some(())
    });
    let ended = node.wait().with_code(74);
    assert!(ended.stderr.contains("No space left"), "{}", ended.stderr);
    // A supervisor restarts the node at once. As long as the disk is full, the node must end before it registers, so
    // its incarnation must not change.
    let incarnation = || status(&admins[0])?["cluster"]["nodes"][2]["incarnation"].as_u64();
    let before = until("the others answer", incarnation);
    on_disk().wait().with_code(74);
    assert_eq!(until("the others answer", incarnation), before);
    disk.make_room();
    let node = on_disk();
    admins.iter().for_each(|admin| until_nodes(admin, &all));
    for process in others.into_iter().chain([node]) {
        process.signal(Signal::TERM);
        process.wait().with_code(0);
    }
}

#[test]
fn replaced_node_that_is_started_again_ends_with_77_and_its_replacement_lives() {
    let folder = Folder::new("replaced");
    let data = folder.path();
    let (peers, admins) = (free(4), free(4));
    let start = |name: &str, at: usize, flags: &[&str]| serve(name, &peers[at], &admins[at], &peers[0], flags);
    let a = start("a", 0, &["--expect", "1"]);
    let old = || start("b", 1, &["--data-dir", data]);
    let replaced = old();
    until("it is ready", || http(&admins[1], "GET /readyz HTTP/1.0\r\n\r\n").contains(" 200 ").then_some(()));
    let mut replacement = start("b", 2, &[]);
    replaced.wait().with_code(77);
    // Restart the replaced node twice, because Docker restarts a container whatever its exit code.
    for _ in 0..2 {
        let ended = old().wait().with_code(77);
        assert!(ended.stderr.contains(&format!("remove {data} or choose another --name")), "{}", ended.stderr);
    }
    assert!(replacement.is_running());
    let renamed = start("c", 3, &["--data-dir", data]);
    until_nodes(&admins[0], &[("a", "alive"), ("b", "alive"), ("c", "alive")]);
    drop((a, renamed));
}

#[test]
fn node_that_was_replaced_while_it_was_away_leaves_its_replacement_alone() {
    let folder = Folder::new("away");
    let (peers, admins) = (free(3), free(3));
    let start = |name: &str, at: usize, flags: &[&str]| serve(name, &peers[at], &admins[at], &peers[0], flags);
    let _a = start("a", 0, &["--expect", "1"]);
    let old = || start("b", 1, &["--data-dir", folder.path()]);
    let away = old();
    until_nodes(&admins[0], &[("a", "alive"), ("b", "alive")]);
    drop(away);
    // As long as no other process has the node's name, the node may return.
    let away = old();
    until("it is back", || http(&admins[1], "GET /readyz HTTP/1.0\r\n\r\n").contains(" 200 ").then_some(()));
    drop(away);
    let mut replacement = start("b", 2, &[]);
    until("it is replaced", || http(&admins[2], "GET /readyz HTTP/1.0\r\n\r\n").contains(" 200 ").then_some(()));
    old().wait().with_code(77);
    assert!(replacement.is_running());
}
