//! Tests of `broky groups create`, `update`, `seek` and `delete`, and of members that follow them.

use crate::lines::{MANUAL, read_one};
use crate::node::ServedNode;
use crate::process::{Signal, run};

#[test]
fn created_group_collects_jobs_and_delete_names_them() {
    let node = ServedNode::start();
    let create = ["create", "g", "job.*", "--backlog-max", "1MiB", "--when-full", "reject"];
    assert!(node.groups(&create).with_code(0).text().contains("when_full=reject"));
    node.groups(&create).with_code(0);
    let refused = node.groups(&["create", "g", "other"]).with_code(1);
    assert!(refused.stderr.contains("g is not created") && refused.stderr.contains("patterns"), "{}", refused.stderr);
    node.push_lines("job.a", "x\n".repeat(37).as_bytes());
    node.until_group("backlog_messages", 37);
    let list = node.groups(&[]).with_code(0).text();
    assert!(list.contains("backlog") && list.contains("1.0 MiB") && !list.contains('?'), "{list}");
    let shown = node.groups(&["show", "g"]).with_code(0).text();
    assert!(shown.contains("of 1.0 MiB  messages=37"), "{shown}");
    let deleted = node.groups(&["delete", "g"]).with_code(0);
    assert!(deleted.stderr.contains("g is deleted") && deleted.stderr.contains("37"), "{}", deleted.stderr);
}

#[test]
fn running_member_follows_an_update() {
    let node = ServedNode::start();
    let dead = node.subscribe(&["dead", "--count", "1"]);
    let mut member = node.run(&[&["sub", "a", "--group", "g", "--ack-deadline", "1m"], &MANUAL[..]].concat());
    node.until_members(1);
    let update = ["update", "g", "--pattern", "b", "--dead-letter", "dead", "--ack-deadline", "2m", "--json"];
    let changed: serde_json::Value = serde_json::from_str(&node.groups(&update).with_code(0).text()).unwrap();
    assert_eq!(changed["options"]["ack_deadline_ms"], "120000");
    node.push_lines("a", b"old\n");
    node.push_lines("b", b"new\n");
    let (id, job) = read_one(&mut member);
    assert_eq!(job, "new");
    member.write(format!("dead-letter {id}\n").as_bytes());
    assert_eq!(dead.wait().with_code(0).stdout, b"new\n");
    // After a seek the member joins again, although the group no longer has the options that it has stated.
    node.groups(&["seek", "g", "--to", "earliest"]).with_code(0);
    assert_eq!(read_one(&mut member).1, "new");
}

#[test]
fn running_member_follows_seeks() {
    let node = ServedNode::start();
    let mut member = node.run(&["sub", "job", "--group", "g"]);
    node.until_members(1);
    node.push_lines("job", b"one\ntwo\n");
    assert_eq!(member.read(8), b"one\ntwo\n");
    for to in ["earliest", "10m"] {
        node.until_group("backlog_messages", 0);
        node.groups(&["seek", "g", "--to", to]).with_code(0);
        assert_eq!(member.read(8), b"one\ntwo\n", "{to}");
    }
    node.until_group("backlog_messages", 0);
    let ended = member.end_by(Signal::TERM).with_code(0);
    assert!(ended.stdout.is_empty() && !ended.stderr.contains("lost"), "{ended:?}");
    node.push_lines("job", b"skipped\n");
    node.groups(&["seek", "g", "--to", "live"]).with_code(0);
    node.push_lines("job", b"next\n");
    assert_eq!(node.run(&["sub", "--group", "g", "--count", "1"]).wait().with_code(0).text(), "next\n");
}

#[test]
fn member_accepts_the_options_and_patterns_that_it_does_not_state() {
    let node = ServedNode::start();
    node.push_lines("job", b"one\ntwo\nthree\n");
    let take = |flags: &[&str]| node.run(&[&["sub", "--group", "g", "--count", "1"], flags].concat()).wait();
    let first = ["job", "--from", "earliest", "--affinity", "--ack-deadline", "1m", "--backlog-max", "1MiB"];
    assert_eq!(take(&first).with_code(0).text(), "one\n");
    assert_eq!(take(&["job"]).with_code(0).text(), "two\n");
    let last = take(&[]).with_code(0);
    assert!(last.stdout == b"three\n" && last.stderr.contains("subscribed to 'job'"), "{last:?}");
    assert!(take(&["--when-full", "drop-oldest"]).with_code(1).stderr.contains("when_full"));
}

#[test]
fn new_group_without_a_pattern_reads_all_keys() {
    let node = ServedNode::start();
    let member = node.run(&["sub", "--group", "g", "--count", "1"]);
    member.until_said("subscribed to '*'");
    node.push_lines("any", b"one\n");
    assert_eq!(member.wait().with_code(0).text(), "one\n");
}

#[test]
fn bad_change_names_its_cause() {
    let node = ServedNode::start();
    for (args, code, words) in [
        (&["update", "g", "--ack-deadline", "1s"][..], 1, "g is not updated"),
        (&["seek", "g", "--to", "live"], 1, "g is not moved"),
        (&["create", "g", "a", "--backlog-max", "1000GiB"], 1, "backlog_max"),
        (&["create", "g", "a", "--dead-letter", "a"], 1, "pattern"),
        (&["create", "g"], 2, "PATTERN"),
        (&["update", "g"], 2, "name an option"),
        (&["seek", "g", "--to", "soon"], 2, "earliest, live"),
        (&["seek", "g", "--to", "2200-01-01"], 2, "future"),
    ] {
        let ended = node.groups(args).with_code(code);
        assert!(ended.stderr.contains(words), "{args:?}: {}", ended.stderr);
    }
    assert!(run(&["sub", "--when-full", "reject"]).with_code(2).stderr.contains("--group"));
}
