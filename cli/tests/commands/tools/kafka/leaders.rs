//! Tests of leader changes: clean and unclean elections, and deposed leaders that miss their election.

use super::mock::{Api, Kafka, Release};
use super::target::{Target, terminate, values};
use crate::process::{DEADLINE, Process};

/// Starts a source, and waits until it has copied five records from broker 0. The second batch begins at offset 2.
fn copy_five_records(kafka: &Kafka) -> (Target, Process) {
    let target = Target::start();
    kafka.log(|log| log.append(&["a", "b"]).append(&["c", "d", "e"]));
    let source = target.source(kafka);
    target.expect(&["a", "b", "c", "d", "e"]);
    (target, source)
}

/// Elects broker 1 while broker 0 still believes that it leads.
fn depose(kafka: &Kafka) {
    kafka.with(|cluster| cluster.freeze(0));
    kafka.log(|log| log.elect(1).append(&["f", "g"]));
}

#[test]
fn source_follows_a_new_leader() {
    for release in [Release::V0_11, Release::V2_3, Release::V4_0] {
        let kafka = Kafka::start_with(release, 2);
        let (target, source) = copy_five_records(&kafka);
        kafka.log(|log| log.append(&["f"]).elect(1).elect(0).elect(1).append(&["g"]));
        target.expect(&["f", "g"]);
        target.expect_only_new_records(&kafka);
        let stderr = terminate(source);
        assert!(!stderr.contains("truncated") && !stderr.contains("created again"), "{stderr}");
    }
}

#[test]
fn source_leaves_a_deposed_leader_that_gets_no_more_records() {
    let kafka = Kafka::start_with(Release::V3_9, 2);
    let (target, _source) = copy_five_records(&kafka);
    depose(&kafka);
    target.expect(&["f", "g"]);
    target.expect_only_new_records(&kafka);
}

#[test]
fn source_leaves_a_deposed_leader_that_does_not_answer() {
    let kafka = Kafka::start_with(Release::V3_9, 2);
    let (target, _source) = copy_five_records(&kafka);
    kafka.with(|cluster| cluster.brokers[0].delay = 2 * DEADLINE);
    depose(&kafka);
    target.expect(&["f", "g"]);
    target.expect_only_new_records(&kafka);
}

/// The source has read beyond the log of the deposed leader, and then gets its metadata: while it runs, and at a start.
fn deposed_leader_causes_no_second_copy(release: Release) {
    let (kafka, target) = (Kafka::start_with(release, 2), Target::start());
    kafka.append(&["e"]);
    depose(&kafka);
    kafka.with(|cluster| cluster.brokers[0].stop());
    let source = Process::start(&mut target.command(&[kafka.address(0), kafka.address(1)].join(","), "t"));
    target.expect(&["e", "f", "g"]);
    kafka.with(|cluster| {
        cluster.brokers[0].resume();
        cluster.brokers[1].stop();
    });
    kafka.until_asked(0, Api::Metadata, 2);
    kafka.with(|cluster| cluster.brokers[1].resume());
    target.expect_only_new_records(&kafka);
    terminate(source);
    let _source = target.source(&kafka);
    target.expect_only_new_records(&kafka);
}

#[test]
fn deposed_leader_with_a_shorter_log_causes_no_second_copy() {
    deposed_leader_causes_no_second_copy(Release::V3_9);
}

#[test]
fn deposed_leader_is_not_taken_for_a_new_topic_without_an_id() {
    deposed_leader_causes_no_second_copy(Release::V2_7);
}

/// The new log ends before the source's position, or has already grown past it.
#[test]
fn source_continues_where_the_logs_diverge_after_an_unclean_election() {
    for (release, count) in [(Release::V3_9, 1), (Release::V3_9, 6), (Release::V2_7, 6)] {
        let kafka = Kafka::start_with(release, 2);
        let (target, source) = copy_five_records(&kafka);
        kafka.log(|log| log.elect_unclean(1, 2).append(&values("new", count)));
        target.expect(&values("new", count));
        target.expect_only_new_records(&kafka);
        source.until_said("truncated");
    }
}

/// The source last read in epoch 1, which the new leader's log does not have.
#[test]
fn unclean_election_is_noticed_after_a_restart() {
    let kafka = Kafka::start_with(Release::V3_9, 2);
    let (target, source) = copy_five_records(&kafka);
    kafka.log(|log| log.elect(0));
    target.expect_only_new_records(&kafka);
    terminate(source);
    kafka.log(|log| log.elect_unclean(1, 2).append(&values("new", 9)));
    let source = target.source(&kafka);
    target.expect(&values("new", 9));
    target.expect_only_new_records(&kafka);
    source.until_said("truncated");
}
