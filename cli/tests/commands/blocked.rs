//! Tests of `sub` while a write to stdout blocks. Signals still end the command, and its position covers only the
//! written messages.

use std::fs;
use std::time::{Duration, Instant};

use crate::folder::folder;
use crate::lines::lines;
use crate::node::{ServedNode, free};
use crate::process::{Process, Signal, until};

/// A full pipe holds at least this many unread bytes. Its capacity is 64 KiB, but small writes leave a part of each
/// page unused.
const PIPE_BYTES_MIN: u64 = 32 << 10;
/// When the number of unread bytes does not change for this long, the writer is blocked.
const STILL: Duration = Duration::from_millis(300);
/// Number of lines that do not fit in the pipe and in the buffers of `sub`.
const MANY: u32 = 200_000;

fn wait_until_blocked(reader: &Process) {
    let mut last = (0, Instant::now());
    until("the pipe is full", || {
        let unread = reader.unread_bytes();
        if unread != last.0 {
            last = (unread, Instant::now());
        }
        (unread >= PIPE_BYTES_MIN && last.1.elapsed() > STILL).then_some(())
    });
}

/// Signals the process and waits for its end, without reading its output.
#[track_caller]
fn assert_ends(mut reader: Process, signal: Signal, code: i32) -> Vec<u8> {
    reader.signal(signal);
    until("the subscriber ends", || (!reader.is_running()).then_some(()));
    reader.wait().with_code(code).stdout
}

#[test]
fn signals_end_a_subscriber_whose_output_blocks() {
    let node = ServedNode::start();
    let readers = [node.subscribe(&[]), node.subscribe(&["--count", "150000"])];
    node.push_lines("k", &lines(0..MANY));
    readers.iter().for_each(wait_until_blocked);
    let [first, second] = readers;
    assert_ends(first, Signal::TERM, 0);
    assert_ends(second, Signal::INT, 130);
    node.stop();
}

#[test]
fn subscriber_that_has_enough_and_is_blocked_ends_on_a_signal() {
    let node = ServedNode::start();
    // The subscriber receives all messages, but the pipe has no room for all of them.
    let reader = node.subscribe(&["--count", "20000"]);
    node.push_lines("k", &lines(0..20_000));
    until("everything is delivered", || (node.status()["delivered_messages"] == 20_000).then_some(()));
    wait_until_blocked(&reader);
    assert_ends(reader, Signal::TERM, 0);
    node.stop();
}

#[test]
fn position_of_a_blocked_subscriber_is_that_of_what_it_wrote() {
    let node = ServedNode::start();
    let file = folder("blocked").join("position");
    let position = file.to_str().unwrap();
    let first = node.subscribe(&["--position", position]);
    node.push_lines("k", &lines(0..MANY));
    wait_until_blocked(&first);
    let written = assert_ends(first, Signal::TERM, 0);
    let whole = u32::try_from(written.iter().filter(|byte| **byte == b'\n').count()).unwrap();
    let mut second = node.run(&["sub", "--position", position]);
    let next: u32 = second.read_line().trim().parse().unwrap();
    assert!(next <= whole, "lines {whole} to {next} were skipped");
    let rest = lines(next + 1..MANY);
    assert!(second.read(rest.len()) == rest, "the rest differs");
    second.end_by(Signal::TERM).with_code(0);
    node.stop();
}

#[test]
fn position_is_there_once_the_subscription_stands() {
    let node = ServedNode::start();
    let file = folder("confirmed").join("position");
    let position = file.to_str().unwrap();
    let first = node.subscribe(&["--position", position]);
    until("the position is written", || file.exists().then_some(()));
    first.end_by(Signal::KILL);
    // The first run has written nothing, but has stored its start position. So the second run gets all messages since
    // then.
    node.push_lines("k", &lines(0..10));
    let second = node.run(&["sub", "--position", position, "--count", "10"]);
    assert_eq!(second.wait().with_code(0).stdout, lines(0..10));
    node.stop();
}

#[test]
fn killed_reader_goes_on_near_where_it_stopped() {
    let node = ServedNode::start();
    let file = folder("killed").join("position");
    let position = file.to_str().unwrap();
    let mut first = node.subscribe(&["--position", position]);
    until("the position is written", || file.exists().then_some(()));
    node.push_lines("k", &lines(0..10));
    assert_eq!(first.read(lines(0..10).len()), lines(0..10));
    // The position is stored even though no further message arrives.
    let copy = file.with_file_name("copy");
    until("the position covers the lines", || {
        fs::write(&copy, fs::read(&file).unwrap()).unwrap();
        let rest = node.run(&["sub", "--position", copy.to_str().unwrap(), "--until-end"]).wait().with_code(0);
        rest.stdout.is_empty().then_some(())
    });
    first.end_by(Signal::KILL);
    node.push_lines("k", &lines(10..20));
    let second = node.run(&["sub", "--position", position, "--count", "10"]);
    assert_eq!(second.wait().with_code(0).stdout, lines(10..20));
    node.stop();
}

#[test]
fn blocked_holder_stops_its_command_when_the_lock_is_lost() {
    let listen = ["--listen", &free()];
    let node = ServedNode::start_with(&listen);
    let lock = ["sub", "k", "--group", "l", "--exclusive", "--then", "echo started; cat"];
    let mut holder = node.run(&lock);
    holder.until_said("started\n");
    node.push_lines("k", ("x".repeat(1_000) + "\n").repeat(500).as_bytes());
    wait_until_blocked(&holder);
    holder.stop();
    drop(node);
    let node = ServedNode::start_with(&listen);
    let _next = node.run(&lock);
    node.until_members(1);
    holder.signal(Signal::CONT);
    until("the holder ends", || (!holder.is_running()).then_some(()));
    assert!(holder.wait().with_code(1).stderr.contains("in use"));
    node.stop();
}
