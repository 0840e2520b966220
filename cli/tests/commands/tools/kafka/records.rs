//! Tests that every valid topic and record is copied.

use super::mock::{Batch, CREATE_TIME_MS, Kafka, Marker, Release};
use super::target::{Target, terminate, values};
use crate::node::ServedNode;

/// The node has a `--message-max` below this size.
const LARGE_BYTES: usize = 100_000;

fn target_with_small_messages() -> Target {
    Target::start_with(ServedNode::start_with(&["--message-max", "64KiB"]), "%p")
}

#[test]
fn header_name_that_is_not_utf8_is_escaped() {
    let (kafka, target) = (Kafka::start(), Target::start_with(ServedNode::start(), "%p %h"));
    let headers: Vec<(&[u8], &[u8])> = vec![(b"a\xff", b"1"), ("ä".as_bytes(), b"2")];
    kafka.log(|log| log.append_batch(&Batch { headers, ..Batch::of(&["a"]) }));
    let _source = target.source(&kafka);
    target.expect(&["a a%FF=1,kafka-key=k,kafka-offset=0,kafka-partition=0,ä=2"]);
}

/// The two names differ only in their last character.
#[test]
fn topics_with_the_longest_names_are_copied() {
    let (kafka, target) = (Kafka::start(), Target::start_with(ServedNode::start(), "%k %p"));
    let topics = ["a", "b"].map(|end| "t".repeat(248) + end);
    let start = |topic: &String, value: &str| {
        kafka.with(|cluster| _ = cluster.partition(topic, 0).append(&[value]));
        let source = target.source_with(&kafka, topic, &[]);
        target.expect(&[format!("{topic} {value}")]);
        source
    };
    kafka.with(|cluster| topics.iter().for_each(|topic| _ = cluster.create(topic, 1)));
    let [first, _second] = topics.each_ref().map(|topic| start(topic, "one"));
    terminate(first);
    start(&topics[0], "after a restart");
}

#[test]
fn dots_in_names_do_not_make_two_sources_share_a_lock() {
    let (kafka, target) = (Kafka::start(), Target::start());
    let _sources = [("a.b", "c"), ("a", "b.c")].map(|(name, topic)| {
        kafka.with(|cluster| _ = cluster.create(topic, 1).partitions[0].append(&[topic]));
        let source = target.source_with(&kafka, topic, &["--source", name]);
        target.expect(&[topic]);
        source
    });
    kafka.with(|cluster| _ = cluster.partition("c", 0).append(&["still copied"]));
    target.expect(&["still copied"]);
}

/// One large record exceeds `--message-max`, and the other also exceeds the limit of a request.
#[test]
fn skip_large_drops_only_the_large_records() {
    let (kafka, target) = (Kafka::start(), target_with_small_messages());
    kafka.append(&["a", "b", &"x".repeat(LARGE_BYTES), "c", &"y".repeat(4_300_000), "d"]);
    let _source = target.source_with(&kafka, "t", &["--skip-large"]);
    target.expect(&["a", "b", "c", "d"]);
    target.expect_only_new_records(&kafka);
}

/// Each message has the topic's name twice. So the records are small in Kafka, but too many for one request to broky.
#[test]
fn skip_large_keeps_small_records_that_are_large_together() {
    let (kafka, target, topic) = (Kafka::start(), Target::start(), "t".repeat(116));
    let values = values(&"v".repeat(82), 10_000);
    let names = b"abcdefghijklmnop".chunks(1);
    let batch = Batch { headers: names.map(|name| (name, &[][..])).collect(), ..Batch::of(&values) };
    kafka.with(|cluster| _ = cluster.create(&topic, 1).partitions[0].append_batch(&batch));
    let _source = target.source_with(&kafka, &topic, &["--skip-large"]);
    target.expect(&values);
}

#[test]
fn large_record_blocks_only_its_partition() {
    let (kafka, target) = (Kafka::start(), target_with_small_messages());
    let blocked = ["before", &"x".repeat(LARGE_BYTES), "after"];
    kafka.with(|cluster| _ = cluster.create("t", 2).partitions[1].append(&blocked));
    let source = target.source(&kafka);
    target.expect(&["before"]);
    for _ in 0..2 {
        kafka.with(|cluster| _ = cluster.partition("t", 1).append(&["after"]));
        target.expect_only_new_records(&kafka);
    }
    terminate(source);
    let _source = target.source_with(&kafka, "t", &["--skip-large"]);
    target.expect(&["after"; 3]);
}

#[test]
fn timestamp_is_the_producers_or_with_log_append_time_the_brokers() {
    let (kafka, target) = (Kafka::start(), Target::start());
    let _source = target.source(&kafka);
    let appended_ms = CREATE_TIME_MS + 5000;
    for old_format in [None, Some(1)] {
        for append_time_ms in [None, Some(appended_ms)] {
            let batch = Batch { old_format, append_time_ms, is_compressed: true, ..Batch::of(&["a", "b"]) };
            kafka.log(|log| log.append_batch(&batch));
        }
        target.expect(&["a", "b", "a", "b"]);
        let stdout = target.node.run(&["sub", "t", "--format", "json", "--last", "4", "--until-end"]).wait().stdout;
        let messages = serde_json::Deserializer::from_slice(&stdout).into_iter::<serde_json::Value>();
        let times_ns: Vec<_> = messages.map(|message| message.unwrap()["ts_producer"].take()).collect();
        assert_eq!(
            times_ns,
            [CREATE_TIME_MS, CREATE_TIME_MS + 1, appended_ms, appended_ms].map(|ms| format!("{ms}000000"))
        );
    }
}

/// The log starts inside a compressed message set, and has no leader epochs when the source restarts.
#[test]
fn old_message_formats_are_copied() {
    let (kafka, target) = (Kafka::start_with(Release::V2_7, 1), Target::start_with(ServedNode::start(), "%p %h"));
    let lines: Vec<_> = (0..10).map(|n| format!("v{n} kafka-key=k,kafka-offset={n},kafka-partition=0")).collect();
    let values = values("v", 10);
    for (pair, (magic, is_compressed)) in values.chunks(2).zip([(1, true), (0, false), (0, true), (1, false)]) {
        kafka.log(|log| log.append_batch(&Batch { old_format: Some(magic), is_compressed, ..Batch::of(pair) }));
    }
    kafka.log(|log| log.delete_before(1));
    let source = target.source(&kafka);
    target.expect(&lines[1..8]);
    terminate(source);
    kafka.log(|log| log.append_batch(&Batch { old_format: Some(1), is_compressed: true, ..Batch::of(&values[8..]) }));
    let _source = target.source(&kafka);
    target.expect(&lines[8..]);
}

#[test]
fn only_committed_transactions_are_copied() {
    let (kafka, target) = (Kafka::start(), Target::start());
    let of = |producer, value| Batch { transaction: Some(producer), ..Batch::of(&[value]) };
    kafka.log(|log| log.append_batch(&of(7, "aborted")).append(&["a"]).append_batch(&Batch::marker(7, Marker::Abort)));
    kafka.log(|log| log.append_batch(&of(7, "b")).append_batch(&Batch::marker(7, Marker::Commit)));
    kafka.log(|log| log.append_batch(&of(8, "open, then aborted")).append(&["c"]));
    let _source = target.source(&kafka);
    target.expect(&["a", "b"]);
    kafka.log(|log| log.append_batch(&Batch::marker(8, Marker::Abort)));
    target.expect(&["c"]);
    target.expect_only_new_records(&kafka);
}

#[test]
fn source_continues_with_the_oldest_record_after_retention() {
    let (kafka, target) = (Kafka::start(), Target::start());
    let _source = target.source(&kafka);
    target.expect_only_new_records(&kafka);
    kafka.log(|log| log.append(&["deleted"]).append(&["deleted", "oldest"]).delete_before(4));
    target.expect(&["oldest"]);
    target.expect_only_new_records(&kafka);
}
