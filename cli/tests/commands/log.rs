//! Tests of nodes and commands whose stderr accepts no bytes, because its disk is full or nothing reads its pipe.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::getuid;

use crate::cluster::{free, until_nodes};
use crate::node::ServedNode;
use crate::process::{Process, Signal, command, command_after, run, until};

/// Time limit for an answer. Even a slow machine meets it, unless the node blocks on a write to its log.
const SOON: Duration = Duration::from_secs(10);
const DROPPED: &str = "broky_log_lines_dropped_total ";

/// A full file system of 64 KiB. `None` when this process may not mount one: the test then uses `/dev/full`.
struct FullDisk(Option<PathBuf>);

impl FullDisk {
    fn new() -> Self {
        let folder = std::env::temp_dir().join(format!("broky-full-{}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        let mount = ["-t", "tmpfs", "-o", "size=64k", "broky-full"];
        let is_mounted = getuid().is_root()
            && Command::new("mount").args(mount).arg(&folder).status().is_ok_and(|done| done.success());
        if !is_mounted {
            fs::remove_dir(&folder).unwrap();
            return Self(None);
        }
        // Create the log file first, then fill the disk.
        fs::write(folder.join("log"), "").unwrap();
        let mut filler = fs::File::create(folder.join("filler")).unwrap();
        while filler.write(&[0; 512]).is_ok_and(|written| written > 0) {}
        Self(Some(folder))
    }

    fn log(&self) -> String {
        self.0.as_ref().map_or("/dev/full".to_owned(), |folder| folder.join("log").display().to_string())
    }
}

impl Drop for FullDisk {
    fn drop(&mut self) {
        if let Some(folder) = &self.0 {
            // Unmount lazily, because a process of a failed test may still write to the file system.
            let _ = Command::new("umount").arg("--lazy").arg(folder).status();
            let _ = fs::remove_dir(folder);
        }
    }
}

/// Sends a GET request to the admin port. Fails the test when the answer takes longer than [`SOON`].
fn get(admin: &str, path: &str) -> Option<String> {
    let started = Instant::now();
    let address: SocketAddr = admin.parse().unwrap();
    let mut stream = TcpStream::connect_timeout(&address, SOON).ok()?;
    stream.set_read_timeout(Some(SOON)).unwrap();
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).ok()?;
    let mut answer = String::new();
    let read = stream.read_to_string(&mut answer);
    assert!(started.elapsed() < SOON, "{path} took {:?}: {read:?}", started.elapsed());
    read.is_ok().then_some(answer)
}

fn dropped_lines(admin: &str) -> Option<u64> {
    let metrics = get(admin, "/metrics")?;
    metrics.lines().find_map(|line| line.strip_prefix(DROPPED))?.parse().ok()
}

/// The arguments of a node with these addresses. The tests must choose the addresses, because they cannot read them
/// from the log.
fn serve_at<'a>(client: &'a str, admin: &'a str, flags: &[&'a str]) -> Vec<&'a str> {
    let addresses = ["serve", "--vbuckets", "16", "--listen", client, "--admin-listen", admin];
    [&addresses, flags].concat()
}

fn push(server: &str, key: &str, lines: &str) {
    let mut push = Process::start(&mut command(&["push", key, "--quiet", "--server", server]));
    push.write(lines.as_bytes());
    push.close_stdin();
    push.wait().with_code(0);
}

#[test]
fn node_whose_log_disk_is_full_serves_and_counts_the_lines() {
    let [client, admin] = &free(2)[..] else { unreachable!() };
    let args = serve_at(client, admin, &["--peer-listen", "127.0.0.1:0"]);
    let mut serve = Process::start(&mut command_after("exec 2>/dev/full", &args));
    until("the node is ready", || {
        assert!(serve.is_running(), "the node has ended");
        get(admin, "/readyz")?.contains(" 200 ").then_some(())
    });
    until("lines are counted", || dropped_lines(admin).filter(|lines| *lines > 0));
    push(client, "k", "one\n");
    serve.signal(Signal::TERM);
    serve.wait().with_code(0);
}

#[test]
fn nodes_with_one_full_log_disk_survive_a_death_and_lose_nothing() {
    let disk = FullDisk::new();
    let (clients, peers, admins) = (free(3), free(3), free(3));
    let join = peers.join(",");
    let start = |at: usize| {
        let name = ["a", "b", "c"][at];
        let flags = ["--name", name, "--peer-listen", &peers[at], "--join", &join, "--expect", "3"];
        let args = serve_at(&clients[at], &admins[at], &flags);
        Process::start(&mut command_after(&format!("exec 2>>{}", disk.log()), &args))
    };
    let mut nodes: Vec<_> = (0..3).map(start).collect();
    admins.iter().for_each(|admin| until_nodes(admin, &[("a", "alive"), ("b", "alive"), ("c", "alive")]));
    let lines = |numbers: std::ops::Range<u32>| numbers.map(|number| format!("{number}\n")).collect::<String>();
    push(&clients[0], "k", &lines(0..500));
    let dead = nodes.remove(2);
    dead.signal(Signal::KILL);
    for admin in &admins[..2] {
        until_nodes(admin, &[("a", "alive"), ("b", "alive"), ("c", "fenced")]);
        until("its lines are counted", || dropped_lines(admin).filter(|lines| *lines > 0));
    }
    push(&clients[1], "k", &lines(500..1000));
    for client in &clients[..2] {
        let read = run(&["sub", "--from", "earliest", "--count", "1000", "--server", client]).with_code(0);
        assert!(read.stdout == lines(0..1000).as_bytes(), "messages are missing at {client}");
    }
    for node in nodes {
        node.signal(Signal::TERM);
        node.wait().with_code(0);
    }
}

#[test]
fn node_whose_log_nobody_reads_answers_serves_and_stops() {
    let [client, admin] = &free(2)[..] else { unreachable!() };
    let args = serve_at(client, admin, &["--peer-listen", "127.0.0.1:0"]);
    let serve = Process::start_unread(command(&args).env("BROKY_LOG", "trace"));
    until("the node is ready", || get(admin, "/readyz")?.contains(" 200 ").then_some(()));
    // Each push causes log lines. Once the pipe and the node's queue of lines are full, the node drops lines.
    until("the log is stuck", || {
        push(client, "k", &"line\n".repeat(1000));
        dropped_lines(admin).filter(|lines| *lines > 0)
    });
    assert!(get(admin, "/healthz").is_some_and(|answer| answer.contains(" 200 ")));
    let started = Instant::now();
    push(client, "k", "last\n");
    assert!(started.elapsed() < SOON, "a push took {:?}", started.elapsed());
    let started = Instant::now();
    serve.signal(Signal::TERM);
    serve.wait().with_code(0);
    assert!(started.elapsed() < SOON, "the end took {:?}", started.elapsed());
}

#[test]
fn log_file_at_its_size_limit_does_not_end_a_node() {
    let [client, admin] = &free(2)[..] else { unreachable!() };
    let log = std::env::temp_dir().join(format!("broky-limited-{}.log", std::process::id()));
    let args = serve_at(client, admin, &["--peer-listen", "127.0.0.1:0"]);
    // `ulimit -f` counts blocks of 512 bytes, so the log file can have only one block.
    let setup = format!("ulimit -f 1 && exec 2>{}", log.display());
    let serve = Process::start(command_after(&setup, &args).env("BROKY_LOG", "debug"));
    until("lines are dropped", || dropped_lines(admin).filter(|lines| *lines > 0));
    serve.signal(Signal::TERM);
    serve.wait().with_code(0);
    assert!((1..=1024).contains(&fs::metadata(&log).unwrap().len()));
    fs::remove_file(log).unwrap();
}

#[test]
fn push_and_sub_whose_stderr_is_full_do_their_work() {
    let node = ServedNode::start_with(&["--message-max", "1KiB"]);
    let server = ["--server", &node.address];
    let push = [&["push", "k", "--timeout", "5"], &server[..]].concat();
    let mut push = Process::start(&mut command_after("exec 2>/dev/full", &push));
    // The second line is too large. Reporting that on stderr fails, but the other lines must still be pushed.
    push.write(format!("one\n{}\ntwo\n", "x".repeat(2048)).as_bytes());
    push.close_stdin();
    push.wait().with_code(1);
    let sub = [&["sub", "--from", "earliest", "--count", "2"], &server[..]].concat();
    let sub = Process::start(&mut command_after("exec 2>/dev/full", &sub)).wait().with_code(0);
    assert_eq!(sub.stdout, b"one\ntwo\n");
    node.stop();
}

#[test]
fn last_lines_of_a_node_arrive_in_order() {
    let node = ServedNode::start().into_process();
    node.signal(Signal::TERM);
    let said = node.wait().with_code(0).stderr;
    let position = |words| said.find(words).unwrap_or_else(|| panic!("{words:?} is not in: {said}"));
    assert!(position("node started") < position("node stopping"), "{said}");
}
