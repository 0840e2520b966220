//! Tests of where `sub` begins and ends: `--from` with positions and times, `--last`, and `--until-end`.

use std::time::Duration;

use crate::folder::folder;
use crate::node::ServedNode;
use crate::process::{Process, command};

#[test]
fn position_of_a_narrower_subscription_is_refused() {
    let node = ServedNode::start();
    let file = folder("wider").join("position");
    let position = ["--position", file.to_str().unwrap()];
    let first = node.subscribe(&[&["log.*", "--count", "1"], &position[..]].concat());
    node.push_lines("log.a", b"one\n");
    first.wait().with_code(0);
    node.push_lines("other", b"two\n");
    let sub = |args: &[&str]| node.run(&[&["sub"], args, &position[..]].concat()).wait();
    for wider in [&["*"][..], &["log.*", "other"]] {
        let ended = sub(wider).with_code(1);
        assert!(ended.stderr.contains("'log.*'") && ended.stderr.contains("over"), "{}", ended.stderr);
    }
    node.push_lines("log.a", b"three\n");
    assert_eq!(sub(&["log.a", "--count", "1"]).with_code(0).stdout, b"three\n");
    node.stop();
}

#[test]
fn start_that_is_none_is_refused_and_makes_no_file() {
    let folder = folder("starts");
    for word in ["newest", "now", "earlist", "app.position"] {
        let ended = Process::start(command(&["sub", "--from", word]).current_dir(&folder)).wait().with_code(2);
        assert!(ended.stderr.contains("earliest") && ended.stderr.contains("--position"), "{}", ended.stderr);
    }
    assert_eq!(std::fs::read_dir(&folder).unwrap().count(), 0);
}

#[test]
fn subscription_begins_at_a_time_and_ends_with_the_messages_that_were_there() {
    let node = ServedNode::start();
    node.push_lines("k", b"old\n");
    node.push_lines("k", b"new\n");
    node.push_lines("other", b"other\n");
    let sub = |args: &[&str]| node.run(&[&["sub", "--until-end"], args].concat()).wait().with_code(0).stdout;
    // The moment comes from the node's own clock.
    let moment = String::from_utf8(sub(&["k", "--last", "1", "--format", "%t"])).unwrap();
    assert_eq!(sub(&["k", "--from", &moment]), b"new\n", "{moment}");
    assert_eq!(sub(&["k", "--from", "10m"]), b"old\nnew\n");
    assert_eq!(sub(&["k", "--from", "earliest"]), b"old\nnew\n");
    assert_eq!(sub(&["--from", "earliest", "--count", "2"]).len(), 8);
    assert_eq!(sub(&["k", "--last", "1"]), b"new\n");
    assert_eq!(sub(&["k", "--last", "5"]), b"old\nnew\n");
    for nothing in [&["nothing", "--from", "earliest"][..], &["k"], &["nothing", "--last", "3"]] {
        assert_eq!(sub(nothing), b"", "{nothing:?}");
    }
    node.stop();
}

#[test]
fn position_counts_more_than_the_time_to_begin_at() {
    let node = ServedNode::start();
    let file = folder("since").join("position");
    let sub = || {
        let flags = ["sub", "k", "--from", "1s", "--until-end", "--position", file.to_str().unwrap()];
        node.run(&flags).wait().with_code(0).stdout
    };
    assert_eq!(sub(), b"");
    node.push_lines("k", b"between\n");
    // Wait until `--from 1s` alone would skip the message. The stored position must take precedence.
    std::thread::sleep(Duration::from_millis(1_100));
    assert_eq!(sub(), b"between\n");
    node.stop();
}

#[test]
fn last_messages_are_followed_by_new_ones() {
    let node = ServedNode::start();
    node.push_lines("k", b"1\n2\n3\n");
    let reader = node.run(&["sub", "k", "--last", "2", "--count", "3"]);
    reader.until_said("subscribed to");
    node.push_lines("k", b"4\n");
    assert_eq!(reader.wait().with_code(0).stdout, b"2\n3\n4\n");
    node.stop();
}

#[test]
fn pattern_of_another_broker_is_explained() {
    let node = ServedNode::start();
    for (pattern, word) in [("log.>", "NATS"), ("log/#", "MQTT"), ("", "empty pattern")] {
        let ended = node.run(&["sub", pattern, "--until-end"]).wait().with_code(0);
        assert!(ended.stderr.contains(word), "{pattern}: {}", ended.stderr);
    }
    node.stop();
}
