//! Tests of consumer groups: `sub --group`.

use std::path::Path;
use std::process::Command;

use crate::folder::folder;
use crate::lines::{MANUAL, lines, read_one};
use crate::node::ServedNode;
use crate::process::{Process, command, until};

const BROKY: &str = env!("CARGO_BIN_EXE_broky");

/// Starts a member, and waits until it has joined.
fn join(node: &ServedNode, args: &[&str]) -> Process {
    let member = node.run(&[&["sub", "k*", "--group", "g"], args].concat());
    // Check stderr, not the list of members: with `--count`, the member may already have its messages and be gone.
    member.until_said("subscribed to");
    member
}

fn sorted(outputs: &[Vec<u8>]) -> Vec<u32> {
    let text = String::from_utf8(outputs.concat()).unwrap();
    let mut numbers: Vec<u32> = text.lines().map(|line| line.parse().unwrap()).collect();
    numbers.sort_unstable();
    numbers
}

#[test]
fn examples_of_the_manual_work() {
    let page = include_str!("../../../docs/groups.md");
    let section = page.split("\n## ").find(|section| section.starts_with("Examples")).unwrap();
    let examples: Vec<_> = section.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap()).collect();
    let expected = ["1\n2\n3\n", "17\n", "1000 total", "account.1 -2\n", "the backup runs"];
    assert_eq!(examples.len(), expected.len());
    let (node, folder) = (ServedNode::start(), folder("group-examples"));
    let path = format!("{}:/usr/bin:/bin", Path::new(BROKY).parent().unwrap().display());
    for (example, expected) in examples.into_iter().zip(expected) {
        let mut shell = Command::new("sh");
        shell.args(["-ec", &format!("exec 2>&1\n{example}")]).current_dir(&folder);
        shell.env_clear().env("PATH", &path).env("BROKY_SERVER", &node.address);
        let output = Process::start(&mut shell).wait().with_code(0).text();
        assert!(expected.lines().all(|line| output.lines().any(|it| it.trim() == line)), "{example}{output}");
    }
    node.stop();
}

#[test]
fn two_members_share_the_lines_of_a_push() {
    let node = ServedNode::start();
    let members = [(), ()].map(|()| join(&node, &["--count", "500"]));
    node.push_lines("k", &lines(0..1_000));
    let outputs = members.map(|member| member.wait().with_code(0).stdout);
    assert_eq!(sorted(&outputs), (0..1_000).collect::<Vec<_>>());
    node.stop();
}

#[test]
fn member_acknowledges_a_message_without_output() {
    let node = ServedNode::start();
    // With a credit of 1, each message waits for the acknowledgement of the previous one.
    let member = join(&node, &["--format", "payload", "--credit", "1", "--count", "3"]);
    node.push_lines("k", b"\none\n\nlast\n");
    assert_eq!(member.wait().with_code(0).stdout, b"one");
    assert_eq!(join(&node, &["--count", "1"]).wait().with_code(0).stdout, b"last\n");
    node.stop();
}

#[test]
fn messages_of_a_killed_member_go_to_the_other_one() {
    let node = ServedNode::start();
    // This member holds messages that it cannot write: the pipe is full, and the test does not read it.
    let slow = join(&node, &[]);
    let line = "x".repeat(100_000);
    node.push_lines("k", format!("{line}\n").repeat(20).as_bytes());
    until("the pipe is full", || (slow.unread_bytes() > 60_000).then_some(()));
    let other = join(&node, &["--count", "20"]);
    drop(slow);
    let output = other.wait().with_code(0).stdout;
    assert_eq!(output.len(), 20 * (line.len() + 1));
    node.stop();
}

#[test]
fn member_that_ends_leaves_no_written_message_to_others() {
    let node = ServedNode::start();
    let first = join(&node, &["--count", "10"]);
    node.push_lines("k", &lines(0..30));
    let first = first.wait().with_code(0).stdout;
    let second = join(&node, &["--count", "20"]).wait().with_code(0).stdout;
    assert_eq!(sorted(&[first, second]), (0..30).collect::<Vec<_>>());
    node.stop();
}

#[test]
fn running_groups_are_listed_with_their_members() {
    let node = ServedNode::start();
    let mut member = join(&node, &["--name", "first"]);
    node.push_lines("k", b"one\ntwo\n");
    assert_eq!(member.read(8), b"one\ntwo\n");
    let list = |flags: &[&str]| {
        let ended = crate::process::run(&[&["groups", "--admin", &node.admin], flags].concat()).with_code(0);
        ended.text()
    };
    until("both messages are settled", || {
        let list: serde_json::Value = serde_json::from_str(&list(&["--json"])).unwrap();
        (list["groups"][0]["acked_messages"] == 2).then_some(())
    });
    let text = list(&[]);
    assert!(text.contains("k*") && text.contains("first(0)"), "{text}");
    drop(member);
    node.stop();
}

#[test]
fn differing_option_is_named() {
    let node = ServedNode::start();
    let member = join(&node, &["--name", "first"]);
    for (args, words) in [(&["--affinity"][..], "`mode`"), (&["--ack-deadline", "1s"], "`ack_deadline_ms`")] {
        let refused = node.run(&[&["sub", "k*", "--group", "g"], args].concat()).wait().with_code(1);
        assert!(refused.stderr.contains(words), "{args:?}: {}", refused.stderr);
    }
    drop(member);
    node.stop();
}

#[test]
fn exclusive_group_is_a_lock_for_a_command() {
    let node = ServedNode::start();
    let lock = |name: &str| {
        let args = ["sub", "-", "--group", "lock", "--exclusive", "--count", "0", "--name", name];
        node.run(&[&args[..], &["--then", "echo locked >&2; read line"]].concat())
    };
    let mut holder = lock("holder");
    holder.until_said("locked");
    lock("other").wait().with_code(1).saying("in use by `holder`");
    holder.write(b"done\n");
    holder.wait().with_code(0);
    let mut next = lock("next");
    next.write(b"done\n");
    next.wait().with_code(0);
    node.stop();
}

#[test]
fn program_decides_about_each_message() {
    let node = ServedNode::start();
    let dead = node.subscribe(&["dead", "--count", "1"]);
    let mut member = join(&node, &[&MANUAL[..], &["--dead-letter", "dead", "--count", "3", "--credit", "1"]].concat());
    node.push_lines("k", b"one\ntwo\n");
    let (id, payload) = read_one(&mut member);
    assert_eq!(payload, "one");
    member.write(format!("nack {id}\n").as_bytes());
    assert_eq!(read_one(&mut member), (id.clone(), "one".to_owned()));
    member.write(format!("extend {id}\nack {id}\n").as_bytes());
    let (id, payload) = read_one(&mut member);
    assert_eq!(payload, "two");
    assert!(member.is_running(), "a message is open");
    member.write(format!("dead-letter {id}\n").as_bytes());
    member.wait().with_code(0);
    assert_eq!(dead.wait().with_code(0).stdout, b"two\n");
    node.stop();
}

#[test]
fn messages_that_the_program_left_open_go_to_the_next_member() {
    let node = ServedNode::start();
    let mut member = join(&node, &MANUAL);
    node.push_lines("k", b"one\n");
    read_one(&mut member);
    member.finish(b"").with_code(0);
    assert_eq!(join(&node, &["--count", "1"]).wait().with_code(0).stdout, b"one\n");
    node.stop();
}

#[test]
fn message_that_misses_its_deadline_too_often_becomes_a_dead_letter() {
    let node = ServedNode::start();
    let dead = node.subscribe(&["dead", "--count", "1"]);
    let limits = ["--ack-deadline", "20ms", "--max-attempts", "3", "--dead-letter", "dead"];
    let mut member = join(&node, &[&MANUAL[..], &limits].concat());
    node.push_lines("k", b"one\n");
    let first = read_one(&mut member);
    assert_eq!(first.1, "one");
    assert_eq!(dead.wait().with_code(0).stdout, b"one\n");
    member.write(b"done 1:1\n");
    let ended = member.wait().with_code(1).saying("done 1:1");
    assert_eq!(ended.stdout, b"", "an open message is written only once");
    node.stop();
}

#[test]
fn benchmark_of_a_group_gets_each_message_once() {
    let node = ServedNode::start();
    let flags = ["--members", "3", "--messages", "5000", "--warmup", "0.1", "--json"];
    let ended = node.run(&[&["bench"], &flags[..]].concat()).wait().with_code(0);
    let report: serde_json::Value = serde_json::from_slice(&ended.stdout).unwrap();
    assert!(report["sent"].as_u64().unwrap() >= 5_000, "{report}");
    assert_eq!((&report["lost"], &report["duplicated"]), (&0.into(), &0.into()));
    let listed = node.groups(&[]).with_code(0).text();
    assert!(!listed.contains("bench-"), "{listed}");
    node.stop();
}

#[test]
fn benchmark_gives_no_message_to_a_reader_of_all_keys() {
    let node = ServedNode::start();
    let bench = |flags: &str| node.run(&flags.split(' ').collect::<Vec<_>>()).wait().with_code(0);
    for flags in ["--keys 1", "--keys 3", "--mode request"] {
        bench(&format!("bench --messages 10 --warmup 0 {flags}"));
    }
    let mut over_mqtt =
        command(&["bench", "--messages", "10", "--warmup", "0", "--keys", "3", "--mqtt", &node.address]);
    Process::start(&mut over_mqtt).wait().with_code(0);
    bench("bench --messages 10 --warmup 0 --key chosen");
    let keys = bench("sub * --from earliest --until-end --format %k,").text();
    assert!(keys.contains("chosen") && keys.replace("chosen,", "").trim().is_empty(), "{keys}");
    node.stop();
}

#[test]
fn flags_of_a_group_that_do_not_fit_together_are_refused() {
    let group = ["sub", "--group", "g"];
    for (flags, words) in [
        (&["--drain", "3s", "--exclusive"][..], "--drain"),
        (&["--ack", "manual"], "%v:%o"),
        (&["--ack-deadline", "soon"], "30s"),
    ] {
        let refused = crate::process::run(&[&group[..], flags].concat()).with_code(2);
        assert!(refused.stderr.contains(words), "{flags:?}: {}", refused.stderr);
    }
    crate::process::run(&["sub", "--ack-deadline", "1s"]).with_code(2).saying("--group");
}

#[test]
fn flags_that_need_a_position_are_refused_in_a_group() {
    for flags in [&["--position", "f"][..], &["--last", "3"], &["--until-end"], &["--no-skip"], &["--from", "10m"]] {
        let refused = crate::process::run(&[&["sub", "--group", "g"], flags].concat()).with_code(2);
        assert!(refused.stderr.contains("--group"), "{flags:?}: {}", refused.stderr);
    }
}
