//! Tests of message fields: keys, headers and payloads with any bytes, and their output formats.

use std::ffi::OsStr;
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::process::Stdio;

use crate::node::ServedNode;
use crate::process::{Process, until};

#[test]
fn keys_come_from_lines_and_fields_are_written_as_asked() {
    let node = ServedNode::start();
    let reader = node.subscribe(&["--format", r"%k|%p|%h\n", "--count", "2"]);
    let push = node
        .run(&["push", "--keyed", "--header", "from=test", "--header", "n=1"])
        .finish(b"a\tone\nno key\nb\ttwo\tparts\n")
        .with_code(1);
    assert!(push.stderr.contains("message 2: the line has no key"), "{}", push.stderr);
    assert!(push.stderr.contains("2 committed, 1 rejected, 0 unknown"), "{}", push.stderr);
    assert_eq!(reader.wait().with_code(0).stdout, b"a|one|from=test,n=1\nb|two\tparts|from=test,n=1\n");
    node.stop();
}

#[test]
fn key_and_pattern_can_be_any_bytes() {
    let node = ServedNode::start();
    let key = OsStr::from_bytes(b"\xff\x01");
    let mut push = node.command(&["push"]);
    Process::start(push.arg(key)).finish(b"one\n").with_code(0);
    let mut sub = node.command(&["sub", "--from", "earliest", "--until-end"]);
    assert_eq!(Process::start(sub.arg(OsStr::from_bytes(b"\xff?"))).wait().with_code(0).stdout, b"one\n");
    node.stop();
}

#[test]
fn whole_input_is_one_message_or_fails_with_the_limit() {
    let node = ServedNode::start();
    let push = |bytes: usize, code: i32| {
        let push = node.run(&["push", "file", "--chunk", "whole"]);
        push.finish(&vec![b'x'; bytes]).with_code(code).stderr
    };
    push(300_000, 0);
    push(0, 0);
    let refused = push(2 << 20, 1);
    assert!(refused.contains("2097152 encoded bytes; the limit is 1048576"), "{refused}");
    let read = node.run(&["sub", "--from", "earliest", "--until-end", "--format", "%p;"]).wait().with_code(0).stdout;
    assert!(read == ["x".repeat(300_000), String::new(), String::new()].join(";").as_bytes(), "{}", read.len());
    node.stop();
}

#[test]
fn pipes_in_non_blocking_mode_are_waited_for() {
    let node = ServedNode::start();
    let lines: Vec<u8> = (0..20_000).flat_map(|n| format!("line {n}\n").into_bytes()).collect();
    // Test a stdin in non-blocking mode. Other programs on the same pipe can set it.
    let (stdin, mut writer) = std::io::pipe().unwrap();
    rustix::io::ioctl_fionbio(&stdin, true).unwrap();
    let push = Process::start_reading(&mut node.command(&["push", "k", "--quiet"]), Stdio::from(stdin));
    let (first, rest) = lines.split_at("line 0\n".len());
    writer.write_all(first).unwrap();
    until("the push has emptied the pipe", || (node.status()["pushed_messages"] == 1).then_some(()));
    writer.write_all(rest).unwrap();
    drop(writer);
    push.wait().with_code(0);
    let (mut reader, stdout) = std::io::pipe().unwrap();
    rustix::io::ioctl_fionbio(&stdout, true).unwrap();
    let mut sub = node.command(&["sub", "k", "--from", "earliest", "--until-end", "--quiet"]);
    let mut sub = sub.stdin(Stdio::null()).stdout(stdout).stderr(Stdio::null()).spawn().unwrap();
    // The `Command` above still holds the write end of the pipe, so the pipe does not end with `sub`. Read exactly the
    // expected number of bytes.
    let mut read = vec![0; lines.len()];
    std::io::Read::read_exact(&mut reader, &mut read).unwrap();
    assert!(read == lines, "the copy differs");
    assert_eq!(sub.wait().unwrap().code(), Some(0));
    node.stop();
}
