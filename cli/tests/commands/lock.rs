//! Tests of `broky lock`.

use crate::node::ServedNode;
use crate::process::{Platform, Process, Signal, command, on_each_platform, until};

on_each_platform!(all_processes_of_a_killed_holder_end);

fn all_processes_of_a_killed_holder_end(platform: Platform) {
    let node = ServedNode::start();
    // An orphan, a child without the variables of the command, and a child that ignores SIGTERM.
    let script = r#"(sh -c 'echo $$; exec sleep 600' &)
        env -i PATH="$PATH" sh -c 'echo $$; exec sleep 600' &
        sh -c 'trap "" TERM; echo $$; exec sleep 600'; true"#;
    let mut command = command(&["lock", "l", "--server", &node.address, "--", "sh", "-c", script]);
    let mut holder = Process::start(command.envs(platform.to_vec()));
    let children = [(); 3].map(|()| holder.read_line());
    assert!(children.iter().all(|child| is_running(child)));
    holder.signal(Signal::KILL);
    until("the children end", || (!children.iter().any(|child| is_running(child))).then_some(()));
    node.stop();
}

#[test]
fn command_stops_when_its_lock_is_removed() {
    let node = ServedNode::start();
    let mut holder = Process::start(command(&["lock", "l", "--server", &node.address, "--lease", "1d"]).args([
        "--",
        "sh",
        "-c",
        "echo; exec sleep 600",
    ]));
    holder.read_line();
    node.run(&["push", "l", "--retain"]).finish(b"another holder\n").with_code(0);
    holder.wait().with_code(69).saying("the lock was lost");
    node.stop();
}

/// A zombie does not run. It remains where init reaps no orphans, as in some containers.
fn is_running(process: &str) -> bool {
    // A small Linux system has no `ps`.
    if cfg!(target_os = "linux") {
        let status = std::fs::read_to_string(format!("/proc/{}/status", process.trim()));
        return status.is_ok_and(|status| !status.contains("State:\tZ"));
    }
    let state = std::process::Command::new("ps").args(["-o", "state=", "-p", process.trim()]).output().unwrap().stdout;
    state.trim_ascii().first().is_some_and(|state| *state != b'Z')
}
