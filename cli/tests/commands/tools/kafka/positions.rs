//! Tests of the stored positions: with several sources, and when broky loses them.

use std::time::{Duration, Instant};

use serde_json::Value;

use super::mock::Kafka;
use super::target::{Target, terminate, values};
use crate::node::{ServedNode, free};
use crate::process::{Process, Signal, until};

const KEY: &str = "!system/kafka/kafka/t/0";
/// A source that has been paused for this time doubts its lock.
const LEASE: Duration = Duration::from_secs(3);

/// Waits until the stored position is at this offset. Returns its producer id and its headers.
fn until_stored(target: &Target, next: u64) -> (String, Value) {
    until("the position is stored", || {
        let ended = target.node.run(&["sub", KEY, "--from", "latest", "--until-end", "--format", "json"]).wait();
        let mut message: Value = serde_json::from_slice(&ended.stdout).ok()?;
        let producer = message["payload"].as_str()?.strip_prefix(&format!("next={next} producer="))?.to_owned();
        Some((producer, message["headers"].take()))
    })
}

fn store(target: &Target, payload: &str, flags: &[String]) {
    let mut command = target.node.command(&["push", KEY, "--retain", "--partition", "t/0"]);
    Process::start(command.args(flags)).finish(format!("{payload}\n").as_bytes()).with_code(0);
}

/// Starts a node on a port that no other test gets while the node is dead.
fn restartable_target() -> Target {
    Target::start_with(ServedNode::start_with(&["--listen", &free()]), "%p")
}

/// Kills the node of a [`restartable_target`], and starts an empty one at its address.
fn lose_everything(target: Target, meanwhile: impl FnOnce()) -> Target {
    let address = target.node.address.clone();
    drop(target);
    meanwhile();
    Target::start_with(ServedNode::start_with(&["--listen", &address]), "%p")
}

#[test]
fn position_is_a_retained_value_that_the_source_repairs() {
    let (kafka, target) = (Kafka::start(), Target::start());
    let _source = target.source(&kafka);
    target.expect_only_new_records(&kafka);
    let (producer, headers) = until_stored(&target, 2);
    assert!(producer.len() == 16 && u64::from_str_radix(&producer, 16).is_ok(), "{producer}");
    store(&target, "", &[]);
    assert_eq!(until_stored(&target, 2), (producer, headers));
}

#[test]
fn second_source_takes_over() {
    let (kafka, target) = (Kafka::start(), Target::start());
    let first = target.source(&kafka);
    target.expect_only_new_records(&kafka);
    let second = target.source(&kafka);
    second.until_said("another source copies this topic");
    terminate(first);
    target.expect_only_new_records(&kafka);
}

#[test]
fn waiting_source_continues_at_a_position_that_broky_has_lost() {
    let (kafka, target) = (Kafka::start(), restartable_target());
    let first = target.source(&kafka);
    target.expect_only_new_records(&kafka);
    until_stored(&target, 2);
    let second = target.node.run(&["kafka", "--topic", "t", "--from", "newest", "--kafka", &kafka.address(0)]);
    second.until_said("another source copies this topic");
    let target = lose_everything(target, || {
        drop(first);
        kafka.append(&["meanwhile"]);
    });
    target.expect(&["meanwhile"]);
}

#[test]
fn source_that_lost_its_lock_during_a_pause_stores_no_position() {
    let (kafka, target) = (Kafka::start(), restartable_target());
    let paused = target.source(&kafka);
    target.expect_only_new_records(&kafka);
    until_stored(&target, 2);
    paused.stop();
    let since = Instant::now();
    let target = lose_everything(target, || kafka.with(|cluster| _ = cluster.create("t", 1)));
    let successor = target.source(&kafka);
    target.expect_only_new_records(&kafka);
    let stored = until_stored(&target, 2);
    terminate(successor);
    until("the lease ends", || (since.elapsed() > LEASE).then_some(()));
    paused.signal(Signal::TERM);
    paused.signal(Signal::CONT);
    paused.wait().with_code(0);
    assert_eq!(until_stored(&target, 2), stored);
}

/// The source was killed after it had pushed the offsets 2 to 4, and before it stored that progress.
#[test]
fn new_leader_can_replace_records_beyond_the_stored_position() {
    let (kafka, target) = (Kafka::start(), Target::start());
    kafka.log(|log| log.append(&["a", "b"]).append(&["c", "d", "e"]));
    let source = target.source(&kafka);
    target.expect(&["a", "b", "c", "d", "e"]);
    let (producer, headers) = until_stored(&target, 5);
    terminate(source);
    let flag = |(name, value): (&String, &Value)| format!("--header={name}={}", value.as_str().unwrap());
    let flags: Vec<_> = headers.as_object().unwrap().iter().map(flag).collect();
    store(&target, &format!("next=2 producer={producer}"), &flags);
    kafka.log(|log| log.elect_unclean(0, 2).append(&values("new", 5)));
    let _source = target.source(&kafka);
    target.expect(&values("new", 5));
}
