//! Tests of `push` when messages are not committed. It reports the cause and exact counts, and writes the missing lines
//! to a file.

use std::fs;

use crate::cluster::Cluster;
use crate::folder::folder;
use crate::node::ServedNode;
use crate::process::{Process, Signal, command};

#[test]
fn push_without_enough_replicas_names_the_cause_and_keeps_every_line() {
    let mut cluster = Cluster::start(&["a", "b", "c"]);
    let server = cluster.nodes[0].address.clone();
    cluster.until_replicated();
    for dead in [cluster.nodes.remove(2).process, cluster.nodes.remove(1).process] {
        dead.end_by(Signal::KILL);
    }
    let file = folder("failed").join("lines");
    let flags = ["--keyed=:", "--server", &server, "--timeout", "4", "--failed", file.to_str().unwrap()];
    let mut push = Process::start(&mut command(&[&["push"], &flags[..]].concat()));
    // Lines without a key are rejected at once, while the client still retries the lines before them.
    let line = |n| if n % 1_000 == 7 { format!("no key {n}\n") } else { format!("k:line {n}\n") };
    let lines: Vec<u8> = (0..12_345).flat_map(|n| line(n).into_bytes()).collect();
    push.write(&lines);
    push.until_said("no commit for a second: ");
    let ended = push.finish(b"");
    assert_eq!(ended.code, Some(69), "{}", ended.stderr);
    assert!(!ended.stderr.contains("OUT_OF_SEQUENCE"), "{}", ended.stderr);
    assert!(ended.stderr.contains("0 committed, "), "{}", ended.stderr);
    assert!(ended.stderr.contains("has the 12345 messages"), "{}", ended.stderr);
    assert!(fs::read(&file).unwrap() == lines, "the file differs from the input");
}

/// Pushes a file of 3 MB slowly, and interrupts the push. Returns the input without the committed lines, and the
/// content of the file `failed`.
fn interrupt_push(name: &str, failed: &str) -> (String, String) {
    let (node, folder) = (ServedNode::start(), folder(name));
    let (input, failed) = (folder.join("input"), folder.join(failed));
    let lines: Vec<_> = (0..3_000).map(|number| format!("{number:01000}\n")).collect();
    fs::write(&input, lines.concat()).unwrap();
    let flags = ["push", "k", "--rate", "10", "--failed", failed.to_str().unwrap()];
    let push = Process::start_reading(&mut node.command(&flags), fs::File::open(&input).unwrap().into());
    node.run(&["sub", "k", "--from", "earliest", "--count", "1"]).wait().with_code(0);
    push.end_by(Signal::INT).with_code(130);
    let committed = node.run(&["sub", "k", "--from", "earliest", "--until-end"]).wait().with_code(0).stdout;
    node.stop();
    (lines.concat().split_off(committed.len()), fs::read_to_string(failed).unwrap())
}

#[test]
fn interrupted_push_keeps_the_unread_lines_of_the_file_that_it_replaces() {
    let (uncommitted, failed) = interrupt_push("failed-same", "input");
    assert!(failed == uncommitted, "{} of {} bytes are left", failed.len(), uncommitted.len());
}

#[test]
fn interrupted_push_saves_only_whole_lines() {
    let (uncommitted, failed) = interrupt_push("failed-whole", "failed");
    assert!(!failed.is_empty() && uncommitted.starts_with(&failed), "the {} saved bytes differ", failed.len());
}

#[test]
fn interrupted_pipeline_saves_no_cut_line_and_keeps_the_previous_file() {
    let (node, file) = (ServedNode::start(), folder("failed-pipe").join("lines"));
    let input = format!("{}cut li", "line\n".repeat(1_000));
    fs::write(&file, &input).unwrap();
    let mut push = Process::start(&mut node.command(&["push", "k", "--rate", "1", "--failed", file.to_str().unwrap()]));
    push.write(input.as_bytes());
    push.close_stdin();
    node.run(&["sub", "k", "--from", "earliest", "--count", "1"]).wait().with_code(0);
    let previous = file.with_extension(format!("{}.old", push.id()));
    push.end_by(Signal::INT).with_code(130);
    assert!(fs::read_to_string(&file).unwrap().ends_with("line\nline\n"));
    assert_eq!(fs::read_to_string(previous).unwrap(), input);
    node.stop();
}

#[test]
fn only_failed_lines_are_kept_and_the_input_can_be_the_same_file() {
    let node = ServedNode::start_with(&["--message-max", "1KiB"]);
    let file = folder("failed-again").join("lines");
    let long = "x".repeat(1020);
    fs::write(&file, format!("one\n{long}\n{}\ntwo\n", "y".repeat(2_000_000))).unwrap();
    let push = |code| {
        let flags = ["push", "k", "--failed", file.to_str().unwrap()];
        let stdin = fs::File::open(&file).unwrap().into();
        Process::start_reading(&mut node.command(&flags), stdin).wait().with_code(code)
    };
    let ended = push(1).saying("2 committed, 2 rejected, 0 unknown");
    assert!(ended.stderr.contains("has the 1 messages") && ended.stderr.contains("too long: 1"), "{}", ended.stderr);
    assert_eq!(fs::read_to_string(&file).unwrap(), format!("{long}\n"));
    let previous = ended.stderr.lines().find_map(|line| Some(line.split_once(" is kept as ")?.1)).unwrap();
    assert!(fs::read_to_string(previous).unwrap().contains(&"y".repeat(2_000_000)), "the longest line is lost");
    push(1);
    assert_eq!(fs::read_to_string(&file).unwrap(), format!("{long}\n"));
    node.stop();
}
