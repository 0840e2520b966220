//! Tests of `broky enqueue`, of the names in `broky jobs`, and of queues in `broky groups`.

use serde_json::{Value, json};

use crate::node::{ServedNode, free};
use crate::process::{Ended, Process, Signal, command, run, until};

fn ended(node: &ServedNode, line: &str) -> Ended {
    node.run(&line.split(' ').collect::<Vec<_>>()).finish(b"")
}

/// Runs a command that must succeed, and returns its stdout.
pub(crate) fn output(node: &ServedNode, line: &str) -> String {
    String::from_utf8(ended(node, line).with_code(0).stdout).unwrap()
}

pub(crate) fn json(node: &ServedNode, line: &str) -> Value {
    serde_json::from_str(&output(node, &format!("{line} --json"))).unwrap()
}

#[test]
fn lines_become_jobs_in_their_order() {
    let node = ServedNode::start();
    let lines: String = (0..5_000).map(|number| format!("{number}\r\n")).collect();
    let refused = node.run(&["enqueue", "q"]).finish(b"a\nb\n").with_code(1).stderr;
    assert!(refused.contains("--create") && refused.contains("have failed: 1"), "{refused}");
    let said = node.run(&["enqueue", "q", "--create"]).finish(lines.trim_end().as_bytes()).with_code(0).stderr;
    assert!(said.contains("5000 added, 0 rejected"), "{said}");
    assert_eq!(json(&node, "jobs q --counts")["waiting"], 5_000);
    assert_eq!(output(&node, "sub --group q --count 5000"), lines.replace('\r', ""));
}

#[test]
fn blank_lines_are_no_jobs_but_keep_their_numbers() {
    let node = ServedNode::start();
    let refused = node.run(&["enqueue", "q"]).finish(b"\n\na\n").with_code(1).stderr;
    assert!(refused.contains("have failed: 3\n"), "{refused}");
    let ended = node.run(&["enqueue", "q", "--create", "--json", "-q"]).finish(b"\na\n \t\r\n b\n").with_code(0);
    assert!(ended.stderr.contains("blank lines skipped: 2\n"), "{}", ended.stderr);
    let lines = serde_json::Deserializer::from_slice(&ended.stdout).into_iter::<Value>();
    let outcomes: Vec<_> = lines.map(|line| line.unwrap()["outcome"].take()).collect();
    assert_eq!(outcomes, ["blank", "added", "blank", "added"]);
    assert!(output(&node, "enqueue q --whole").starts_with("added"));
    assert_eq!(output(&node, "sub --group q --count 3"), "a\n b\n\n");
}

#[test]
fn input_of_one_blank_line_is_a_job() {
    let node = ServedNode::start();
    let enqueue = |flag| node.run(&["enqueue", "q", "--create", flag]);
    for input in [&b"\n"[..], b"\r\n", b"\xef\xbb\xbf\r\n", b"\xff\xfe\r\0\n\0", b" "] {
        assert_eq!(enqueue("--quiet").finish(input).with_code(0).stderr, "");
    }
    assert!(enqueue("--json").finish(b"\n").with_code(0).stdout.starts_with(br#"{"outcome":"added""#));
    enqueue("--quiet").finish(b"").with_code(0);
    assert!(enqueue("--quiet").finish(b"\n\n").with_code(0).stderr.contains("blank lines skipped: 2"));
    // This writer waits for each outcome before it writes again.
    let mut waiting = enqueue("--json");
    waiting.write(b"\n");
    assert_eq!(waiting.read_line(), "{\"outcome\":\"blank\"}\n");
    waiting.finish(b"last\n").with_code(0);
    assert_eq!(output(&node, "sub --group q --count 7"), "\n\n\n\n \n\nlast\n");
}

#[test]
fn benchmark_of_jobs_or_messages_finds_its_node_in_the_variable() {
    let node = ServedNode::start();
    let bench = |variable: &str, flags: &str| {
        let mut bench = command(&["bench", "--messages", "10", "--warmup", "0"]);
        Process::start(bench.args(flags.split(' ')).env("BROKY_SERVER", variable)).wait()
    };
    for flags in ["--mode request", "--members 1 --enqueue"] {
        bench(&format!(" {} ,", node.address), flags).with_code(0);
    }
    let unused = free();
    bench(&unused, &format!("--server {}", node.address)).with_code(0);
    let said = bench(&node.address, &format!("--nats {unused}")).with_code(1).stderr;
    assert!(said.contains(&unused), "{said}");
}

#[test]
fn endless_job_is_refused_at_the_size_limit() {
    let node = ServedNode::start();
    for args in [&["enqueue", "q"][..], &["enqueue", "q", "--whole"]] {
        let zeros = std::fs::File::open("/dev/zero").unwrap();
        let said = Process::start_reading(&mut node.command(args), zeros.into()).wait().with_code(1).stderr;
        assert!(said.contains("more than any node accepts"), "{said}");
    }
}

#[test]
fn named_job_is_ignored_replaced_found_and_cancelled() {
    let node = ServedNode::start();
    assert!(output(&node, "enqueue q one --create --name n --delay 1h").starts_with("added 32767:"));
    assert_eq!(json(&node, "enqueue q two --name n")["outcome"], "ignored");
    let replace = node.run(&["enqueue", "q", "--name", "n", "--replace", "--every", "1h"]).finish(b"a\nb").with_code(0);
    assert!(replace.stdout.starts_with(b"replaced"));
    let job = json(&node, "jobs q --name n");
    assert_eq!([&job["name"], &job["state"], &job["payload"]], ["n", "delayed", "a\nb"]);
    assert!(job["schedule"] == json!({"every_ms": 3_600_000}) && job["due_ms"].is_u64(), "{job}");
    for state in ["scheduled", "delayed"] {
        let table = output(&node, &format!("jobs q --state {state}"));
        assert!(table.contains(" scheduled ") && table.contains(" n ") && table.contains("every 1h"), "{table}");
    }
    assert_eq!(output(&node, "jobs q --name n --cancel"), "cancelled\n");
    assert_eq!(ended(&node, "jobs q --name n --cancel").with_code(1).stdout, b"missing\n");
    ended(&node, "jobs q --name n").with_code(1);
}

#[test]
fn name_stays_text_in_the_terminal() {
    let node = ServedNode::start();
    output(&node, "enqueue q x --create --name a\x1b[2J\nb");
    assert!(output(&node, "jobs q").contains(r"a\x1b[2J\nb"));
}

#[test]
fn full_queue_ends_the_input_and_names_the_failed_lines() {
    let node = ServedNode::start();
    node.groups(&["create", "q", "--queue", "--backlog-max", "64KiB"]).with_code(0);
    let line = "x".repeat(30_000) + "\n";
    let said = node.run(&["enqueue", "q"]).finish(line.repeat(3).as_bytes()).with_code(1).stderr;
    assert!(said.contains("2 added, 1 rejected") && said.contains("failed: 3") && said.contains("is full"), "{said}");
}

#[test]
fn interrupt_leaves_a_cut_line_out() {
    let node = ServedNode::start();
    let mut enqueue = node.run(&["enqueue", "q", "--create", "--json"]);
    enqueue.write(b"whole\ncut");
    assert!(enqueue.read_line().contains("added"));
    enqueue.signal(Signal::INT);
    assert!(enqueue.wait().with_code(130).stderr.contains("after line 1"));
    assert_eq!(json(&node, "jobs q --counts")["waiting"], 1);
}

#[test]
fn wrong_use_names_its_cause() {
    let node = ServedNode::start();
    node.groups(&["create", "q", "--queue"]).with_code(0);
    for (line, code, words) in [
        ("enqueue q x --name=", 2, "1 to 256 bytes"),
        (&format!("enqueue q x --name {}", "n".repeat(257)), 2, "1 to 256 bytes"),
        ("enqueue q x --every 1h", 2, "--name"),
        ("enqueue q x --name n --window 50d", 2, "49 days"),
        ("enqueue q x --name n --every 1ms", 1, "100 ms"),
        ("enqueue q x --name n --cron soon", 1, "no cron expression"),
        ("enqueue q x --name n --cron @daily --zone Mars", 1, "no time zone"),
        ("jobs q --cancel", 2, "--name"),
        ("jobs q --name n --delete", 2, "--delete"),
        ("jobs q --state dead --cancel", 2, "--cancel"),
    ] {
        let said = ended(&node, line).with_code(code).stderr;
        assert!(said.contains(words), "{line}: {said}");
    }
    run(&["enqueue", "q", "x", "--timeout", "0.2", "--server", &free()]).with_code(69);
}

#[test]
fn seek_and_delete_count_the_jobs_that_they_drop() {
    let node = ServedNode::start();
    node.groups(&["create", "q", "--queue", "--rate", "0"]).with_code(0);
    node.run(&["enqueue", "q"]).finish(b"1\n2\n3\n").with_code(0);
    output(&node, "enqueue q later --delay 1h");
    let listed = node.groups(&[]).with_code(0);
    let table = String::from_utf8(listed.stdout).unwrap();
    let rows: Vec<Vec<_>> = table.lines().map(|line| line.split_whitespace().skip(2).take(3).collect()).collect();
    assert_eq!(rows, [["waiting", "running", "scheduled"], ["3", "0", "1"]]);
    assert!(listed.stderr.contains("q is paused"), "{}", listed.stderr);
    let said = node.groups(&["seek", "q", "--to", "live"]).with_code(0).stderr;
    assert!(said.contains("dropped 3 waiting jobs"), "{said}");
    let said = node.groups(&["delete", "q"]).with_code(0).stderr;
    assert!(said.contains("0 waiting, 1 scheduled and 0 dead jobs"), "{said}");
}

#[test]
fn push_notes_a_delay_that_no_group_will_see() {
    let node = ServedNode::start();
    let _subscriber = node.subscribe(&["*"]);
    node.groups(&["create", "q", "read"]).with_code(0);
    let notes = |args: &[&str], input: &[u8]| {
        let said = node.run(&[&["push"], args].concat()).finish(input).with_code(0).stderr;
        said.lines().filter(|line| line.contains("no group") && line.contains("broky enqueue")).count()
    };
    // A node is certain only some time after its start.
    until("the push notes the key", || (notes(&["unread", "--delay", "1h"], b"1\n2\n") == 1).then_some(()));
    assert_eq!(notes(&["--keyed=,", "--priority", "1"], b"read,1\na,2\nb,3\n"), 1);
    assert_eq!(notes(&["read", "--delay", "1h"], b"1\n"), 0);
    assert_eq!(notes(&["unread"], b"1\n"), 0);
}
