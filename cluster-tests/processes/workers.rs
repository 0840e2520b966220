//! Tests of groups as work queues: only a job that fails uses up attempts, whatever happens to its worker.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::lines::{MANUAL, lines, read_one};
use crate::node::ServedNode;
use crate::process::{Process, Signal, until};

/// The header that makes a pushed message a request.
const REQUEST: [&str; 2] = ["--header", "broky-reply-to=!system/inbox/test"];

/// Starts a node with a group that allows three attempts, and pushes the numbers below `jobs`.
fn start(jobs: u32, group_flags: &[&str], push_flags: &[&str]) -> ServedNode {
    let node = ServedNode::start();
    let create = ["create", "g", "job", "--max-attempts", "3", "--dead-letter", "dead"];
    node.groups(&[&create, group_flags].concat()).with_code(0);
    node.run(&[&["push", "job"], push_flags].concat()).finish(&lines(0..jobs)).with_code(0);
    node
}

fn worker(node: &ServedNode) -> Process {
    node.run(&[&["sub", "--group", "g"], &MANUAL[..]].concat())
}

/// Waits until the group has settled all jobs. Returns the dead letters.
fn dead_letters(node: &ServedNode) -> String {
    node.until_group("backlog_messages", 0);
    let ended = node.run(&["sub", "dead", "--from", "earliest", "--until-end"]).wait().with_code(0);
    ended.text()
}

#[test]
fn redeploys_cost_no_attempt_and_lose_no_acknowledgement() {
    let node = start(100, &[], &[]);
    let mut done = BTreeSet::new();
    for round in 0..10 {
        let mut worker = worker(&node);
        let jobs: Vec<_> = (0..10).map(|_| read_one(&mut worker)).collect();
        // The signal arrives before the command can read the acknowledgements.
        worker.stop();
        for (id, job) in jobs {
            assert!(done.insert(job.clone()), "job {job} runs twice");
            worker.write(format!("ack {id}\n").as_bytes());
        }
        let (signal, code) = if round % 2 == 0 { (Signal::TERM, 0) } else { (Signal::INT, 130) };
        worker.signal(signal);
        worker.signal(Signal::CONT);
        worker.wait().with_code(code);
    }
    assert_eq!(dead_letters(&node), "");
}

#[test]
fn redeploys_that_end_the_program_too_do_not_blame_its_only_job() {
    let node = start(1, &[], &[]);
    for _ in 0..10 {
        let mut worker = worker(&node);
        read_one(&mut worker);
        worker.stop();
        worker.close_stdin();
        worker.close_stdout();
        worker.signal(Signal::TERM);
        worker.signal(Signal::CONT);
        worker.wait();
    }
    assert_eq!(node.run(&["sub", "--group", "g", "--count", "1"]).wait().with_code(0).stdout, b"0\n");
    assert_eq!(dead_letters(&node), "");
}

#[test]
fn job_that_crashes_its_worker_is_the_only_dead_letter() {
    let node = start(1_000, &[], &[]);
    let (mut done, mut crashes) = (BTreeSet::new(), 0);
    let mut program = worker(&node);
    // The last job appears only when the crashing one is dead, so the loop never waits for a job in vain.
    let dead = node.subscribe(&["dead", "--count", "1"]);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            assert_eq!(dead.wait().with_code(0).stdout, b"500\n");
            node.push_lines("job", b"last\n");
        });
        while done.len() < 1_000 {
            let (id, job) = read_one(&mut program);
            if job == "500" {
                crashes += 1;
                program.close_stdout();
                program.finish(b"");
                program = worker(&node);
                continue;
            }
            assert!(done.insert(job.clone()), "job {job} runs twice");
            program.write(format!("ack {id}\n").as_bytes());
        }
        assert_eq!(dead_letters(&node), "500\n");
    });
    assert!((3..=5).contains(&crashes), "{crashes}");
}

#[test]
fn jobs_that_wait_in_a_busy_worker_run_once() {
    // All jobs together take longer than the deadline.
    let node = start(50, &["--ack-deadline", "4s"], &[]);
    let mut worker = worker(&node);
    for expected in 0..50 {
        let (id, job) = read_one(&mut worker);
        assert_eq!(job, expected.to_string());
        // This is the job's work.
        std::thread::sleep(Duration::from_millis(100));
        worker.write(format!("ack {id}\n").as_bytes());
    }
    assert_eq!(dead_letters(&node), "");
    assert_eq!(worker.end_by(Signal::TERM).with_code(0).stdout, b"");
}

#[test]
fn decision_after_the_deadline_counts() {
    let node = start(1, &["--ack-deadline", "50ms"], &[]);
    node.groups(&["update", "g", "--max-attempts", "0"]).with_code(0);
    let mut worker = worker(&node);
    let (id, _) = read_one(&mut worker);
    until("a redelivery", || (node.until_group("name", "g")["redelivered_messages"] != 0).then_some(()));
    worker.write(format!("dead-letter {id}\n").as_bytes());
    assert_eq!(dead_letters(&node), "0\n");
    assert_eq!(worker.end_by(Signal::TERM).with_code(0).stdout, b"");
}

#[test]
fn automatic_acks_blame_no_job_for_a_signal_or_a_closed_pipe() {
    let node = start(0, &[], &[]);
    let job = format!("{}\n", "x".repeat(200_000));
    node.push_lines("job", job.repeat(10).as_bytes());
    for round in 0..6 {
        // The pipe takes no whole job.
        let mut member = node.run(&["sub", "--group", "g"]);
        until("the pipe is full", || (member.unread_bytes() > 60_000).then_some(()));
        if round < 4 {
            member.signal(Signal::TERM);
            until("the member ends", || (!member.is_running()).then_some(()));
        } else {
            member.close_stdout();
            member.wait().with_code(141);
        }
    }
    let rest = node.run(&["sub", "--group", "g", "--count", "10"]).wait().with_code(0);
    assert_eq!((rest.stdout.len(), dead_letters(&node)), (10 * job.len(), String::new()));
}

/// Starts a member that runs this command for each request.
fn responder_for(node: &ServedNode, program: &[&str]) -> Process {
    let args = [&["reply", "--group", "g", "--server", &node.address, "--"], program].concat();
    Process::start(&mut crate::process::command(&args))
}

#[test]
fn request_that_kills_its_responder_is_the_only_dead_letter() {
    let node = start(20, &[], &REQUEST);
    let script = "read n; if [ $n = 7 ]; then kill -9 $PPID; fi";
    let respond = || responder_for(&node, &["/bin/sh", "-c", script]);
    for _ in 0..3 {
        assert_eq!(respond().wait().code, None);
    }
    let _responder = respond();
    assert_eq!(dead_letters(&node), "7\n");
}

#[test]
fn responder_that_is_ended_at_once_blames_no_request() {
    let node = start(1, &[], &REQUEST);
    for _ in 0..4 {
        // The command runs until the responder has ended.
        let script = "echo begun >&2; while kill -0 $PPID; do /bin/sleep 0.05; done";
        let responder = responder_for(&node, &["/bin/sh", "-c", script]);
        responder.until_said("begun");
        responder.signal(Signal::TERM);
        responder.until_said("waiting for 1");
        responder.end_by(Signal::TERM).with_code(0);
    }
    // The command needs longer than the deadline, so the responder must extend it.
    node.groups(&["update", "g", "--ack-deadline", "3s", "--max-attempts", "1"]).with_code(0);
    let _responder = responder_for(&node, &["/bin/sleep", "4"]);
    assert_eq!(dead_letters(&node), "");
}
