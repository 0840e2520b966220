//! Tests of `broky demo`: it reports a result, and leaves no process or file behind.

use std::fs;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::folder::folder;
use crate::node::{lone_node, serve};
use crate::process::{Ended, Process, Signal, command, command_after, until};

/// Waits until no other test runs a demo. A demo keeps two cores busy, so several at once miss their time limits.
pub(crate) fn take_turn() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}

fn demo(args: &[&str]) -> Process {
    // A demo that is killed cannot remove its nodes' logs, so put them into a folder of the test.
    Process::start(command(&[&["demo"], args].concat()).env("TMPDIR", folder("demo")))
}

fn stdout(ended: &Ended) -> String {
    String::from_utf8(ended.stdout.clone()).unwrap()
}

/// Returns a field of `/proc/PID/stat`, counted from the one after the process name. `None` when the process no longer
/// exists.
pub(crate) fn stat(pid: &str, field: usize) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.split(' ').nth(field).map(str::to_owned)
}

/// Returns the ids of a process's child processes.
pub(crate) fn children(parent: u32) -> Vec<String> {
    let pids = fs::read_dir("/proc").unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    pids.filter(|pid| stat(pid, 1) == Some(parent.to_string())).collect()
}

pub(crate) fn is_gone(pid: &str) -> bool {
    // A zombie counts as ended: only its parent has not waited for it yet.
    stat(pid, 0).is_none_or(|state| state == "Z")
}

#[test]
fn demo_kills_the_busiest_node_and_nothing_is_lost() {
    let _turn = take_turn();
    let ended = demo(&["--lines", "5000", "--workers", "4"]).wait().with_code(0);
    let text = stdout(&ended);
    assert!(text.contains("pushed 5000, acked 5000"), "{text}");
    assert!(text.contains("lost 0, duplicated 0, reordered 0"), "{text}");
    assert!(text.contains("verdict: nothing lost, nothing repeated, order kept"), "{text}");
    assert_eq!(text.contains("this build is unoptimized"), cfg!(debug_assertions), "{text}");
    assert!(ended.stderr.contains("4 worker(s) each"), "{}", ended.stderr);
    let told: Vec<_> = ["kill -9", "others lead in its place", "is started again", "has caught up"]
        .iter()
        .map(|words| ended.stderr.find(words))
        .collect();
    assert!(told.iter().all(Option::is_some) && told.is_sorted(), "{}", ended.stderr);
}

#[test]
fn demo_pushes_the_file_it_is_given() {
    let _turn = take_turn();
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
    let ended = demo(&[path, "--lines", "1000"]).wait().with_code(0);
    assert!(ended.stderr.contains("1000 lines from") && ended.stderr.contains("cli/Cargo.toml"), "{}", ended.stderr);
    assert!(stdout(&ended).contains("acked 1000,"), "{}", stdout(&ended));
}

#[test]
fn demo_leaves_no_logs_when_stdout_is_closed() {
    let _turn = take_turn();
    let logs = folder("demo-closed");
    Process::start_with_closed_socket(command(&["demo", "--lines", "1000"]).env("TMPDIR", &logs)).wait().with_code(141);
    assert_eq!(logs.read_dir().unwrap().count(), 0);
}

#[test]
fn demo_of_no_lines_or_of_no_file_is_refused() {
    demo(&["--lines", "0"]).wait().with_code(2);
    demo(&["/no/such/file"]).wait().with_code(66);
}

#[cfg(target_os = "linux")]
#[test]
fn demo_chooses_its_length_and_takes_its_nodes_along_however_it_ends() {
    let _turn = take_turn();
    let length = if cfg!(debug_assertions) { "pushing 200 k lines" } else { "pushing 2.00 M lines" };
    for (signal, code) in [(Signal::INT, Some(130)), (Signal::TERM, Some(130)), (Signal::KILL, None)] {
        let demo = demo(&[]);
        until(length, || demo.stderr().contains(length).then_some(()));
        let nodes = children(demo.id());
        assert_eq!(nodes.len(), 3, "{}", demo.stderr());
        demo.signal(signal);
        let ended = demo.wait();
        assert_eq!(ended.code, code, "{}", ended.stderr);
        until("its nodes are gone", || nodes.iter().all(|pid| is_gone(pid)).then_some(()));
    }
}

#[test]
fn node_stops_with_its_stdin_when_it_is_to() {
    let mut node = Process::start(&mut serve(&lone_node(&["--stop-with-stdin"])));
    until("the node starts", || node.stderr().contains("node started").then_some(()));
    node.close_stdin();
    let ended = node.wait().with_code(0);
    assert!(ended.stderr.contains("node stopping"), "{}", ended.stderr);
}

#[test]
fn demo_shows_what_a_node_said_that_did_not_start() {
    // This limit of open files is enough for the demo, but not for a node.
    let mut demo = command_after("ulimit -n 28", &["demo", "--lines", "1000", "--workers", "6"]);
    let ended = Process::start(demo.env("TMPDIR", folder("demo"))).wait().with_code(1);
    assert!(ended.stderr.contains(" said:\n") && ended.stderr.contains("Too many open files"), "{}", ended.stderr);
}
