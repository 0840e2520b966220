//! Tests of `broky work`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use rustix::process::{Pid, kill_process_group};

use crate::enqueue::{json, output};
use crate::folder::folder;
use crate::node::ServedNode;
use crate::process::{Process, Signal, quoted, until};

fn worker(node: &ServedNode, flags: &[&str], script: &str) -> Command {
    let mut command = node.command(&[&["work", "q"], flags].concat());
    command.args(["--", "/bin/sh", "-c", script]);
    command
}

fn start(command: &mut Command) -> Process {
    let worker = Process::start(command);
    worker.until_said("working on q");
    worker
}

#[test]
fn command_gets_the_job_and_its_variables() {
    let node = ServedNode::start();
    let script = r#"echo "$(cat) $BROKY_JOB_NAME $BROKY_ATTEMPT $BROKY_HEADER_A ${BROKY_DUE_MS:+due} $BROKY_JOB_ID""#;
    let mut worker = start(&mut worker(&node, &[], script));
    let id = json(&node, "enqueue q one --name n --header a=b --every 1h --delay 1ms")["id"].take();
    assert_eq!(worker.read_line(), format!("one n 1 b due {}\n", id.as_str().unwrap()));
    node.push_lines("q", b"pushed\n");
    assert!(worker.read_line().starts_with("pushed  1   "));
    worker.end_by(Signal::TERM).with_code(0);
    let counts = json(&node, "jobs q --counts");
    assert_eq!([&counts["waiting"], &counts["running"], &counts["scheduled"]], [0, 0, 1]);
}

#[test]
fn headers_that_no_environment_can_hold_do_not_fail_the_job() {
    let node = ServedNode::start_with(&["--message-max", "3MiB"]);
    let script = r#"echo "$(cat) $BROKY_KEY $BROKY_HEADER_A ${#BROKY_HEADER_0} ${BROKY_OMITTED:-none}""#;
    let mut worker = start(&mut worker(&node, &[], script));
    let longest = (128 << 10) - "BROKY_HEADER_0=\0".len();
    for (count, value, shown) in [
        (1, "x".repeat(longest), format!("{longest} none")),
        (1, "x".repeat(longest + 1), "0 1".to_owned()),
        (1, "x".repeat(1_000_000), "0 1".to_owned()),
        (1, "\0".to_owned(), "0 1".to_owned()),
        (30, "x".repeat(100_000), "100000 25".to_owned()),
    ] {
        let mut job = serde_json::json!({"key": "q", "payload": "job", "headers": {"a": "small"}});
        (0..count).for_each(|n| job["headers"]["0".repeat(n + 1)] = value.clone().into());
        node.run(&["push", "--json"]).finish(job.to_string().as_bytes()).with_code(0);
        assert_eq!(worker.read_line(), format!("job q small {shown}\n"));
    }
    worker.until_said("the command lacks BROKY_HEADER_0");
}

#[test]
fn failed_command_is_retried_and_its_stderr_becomes_the_error() {
    let node = ServedNode::start();
    let flags = ["--max-attempts", "2", "--backoff", "10ms"];
    let worker = start(&mut worker(&node, &flags, "seq 1000 >&2; echo broken $BROKY_ATTEMPT >&2; exit 3"));
    output(&node, "enqueue q one --name n");
    let job = until("the job is dead", || Some(json(&node, "jobs q --name n")).filter(|job| job["state"] == "dead"));
    let error = job["error"].as_str().unwrap();
    assert!(error.starts_with("exit status: 3") && error.ends_with("1000\nbroken 2"), "{error}");
    worker.until_said("\nbroken 1\n");
    worker.until_said("a job has failed");
}

#[test]
fn ctrl_c_lets_the_running_commands_finish() {
    let node = ServedNode::start();
    let gate = folder("work").join("gate");
    let script = format!("echo begun; until [ -e {} ]; do sleep 0.05; done", quoted(&gate));
    let mut worker = start(worker(&node, &["--concurrency", "2"], &script).process_group(0));
    node.run(&["enqueue", "q"]).finish(b"1\n2\n3\n").with_code(0);
    assert_eq!(worker.read(12), b"begun\nbegun\n");
    // A terminal signals the whole group of processes.
    kill_process_group(Pid::from_raw(worker.id().try_into().unwrap()).unwrap(), Signal::INT).unwrap();
    worker.until_said("waiting for 2 running commands");
    fs::write(gate, "").unwrap();
    assert!(worker.wait().with_code(130).stdout.is_empty());
    let left = json(&node, "jobs q");
    assert_eq!([&left["payload"], &left["state"]], ["3", "waiting"]);
    assert!(left["error"].is_null(), "{left}");
}

#[test]
fn second_signal_kills_the_commands_and_uses_no_attempt() {
    let node = ServedNode::start();
    let mut worker = start(&mut worker(&node, &["--max-attempts", "1"], "echo begun; sleep 600; echo late"));
    output(&node, "enqueue q one");
    assert_eq!(worker.read_line(), "begun\n");
    worker.signal(Signal::TERM);
    worker.until_said("waiting for 1");
    worker.signal(Signal::TERM);
    // The output ends only when `sleep` has ended too.
    assert!(worker.wait().with_code(0).stdout.is_empty());
    until("the job waits again", || (json(&node, "jobs q")["state"] == "waiting").then_some(()));
}

#[test]
fn command_beyond_its_time_limit_gets_sigterm_and_then_sigkill() {
    let node = ServedNode::start();
    let script = "trap 'echo told' TERM; sleep 600 & wait; sleep 600";
    let mut worker = start(&mut worker(&node, &["--time-limit", "2s", "--max-attempts", "1"], script));
    output(&node, "enqueue q one");
    assert_eq!(worker.read_line(), "told\n");
    let job = until("the job is dead", || Some(json(&node, "jobs q")).filter(|job| job["state"] == "dead"));
    assert_eq!(job["error"], "the run has exceeded its time limit of 2s");
    assert!(job["failed_by"].as_str().unwrap().contains(&format!("[{}]", worker.id())), "{job}");
    assert!(job["failed_at_ms"].is_u64() && output(&node, "jobs q").contains(" ago "), "{job}");
    worker.signal(Signal::TERM);
    // The output ends only when `sleep` has ended too.
    worker.wait().with_code(0);
}

#[test]
fn command_that_cannot_start_ends_the_worker_and_uses_no_attempt() {
    let node = ServedNode::start();
    node.groups(&["create", "q", "--queue", "--max-attempts", "1"]).with_code(0);
    output(&node, "enqueue q one");
    let work = |program: &str| Process::start(node.command(&["work", "q"]).args(["--", program])).wait();
    assert!(work("no-such-program").with_code(2).stderr.contains("no-such-program"));
    let script = folder("work").join("script");
    fs::write(&script, "#!/no/such/shell\n").unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    assert!(work(script.to_str().unwrap()).with_code(1).stderr.contains("cannot be started"));
    until("the job waits again", || (json(&node, "jobs q")["state"] == "waiting").then_some(()));
}

#[test]
fn paused_queue_runs_its_jobs_after_an_update() {
    let node = ServedNode::start();
    node.groups(&["create", "q", "--queue", "--rate", "0", "--idle", "1h"]).with_code(0);
    let mut worker = start(&mut worker(&node, &[], "cat; echo"));
    output(&node, "enqueue q one");
    node.until_members(1);
    assert_eq!(json(&node, "jobs q --counts")["waiting"], 1);
    node.groups(&["update", "q", "--rate", "none"]).with_code(0);
    assert_eq!(worker.read_line(), "one\n");
}
