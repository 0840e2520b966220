//! Tests of topics that are deleted and created again.

use super::mock::{Api, Kafka, Release};
use super::target::{Target, terminate, values};
use crate::process::{Process, Signal};

/// Releases with topic ids in their metadata. Only the later one also has them in fetches.
const WITH_IDS: [Release; 2] = [Release::V3_9, Release::V3_0];

/// Starts a source, and waits until it has copied three records.
fn copy_old_topic(kafka: &Kafka) -> (Target, Process) {
    let target = Target::start();
    kafka.append(&values("old", 3));
    let source = target.source(kafka);
    target.expect(&values("old", 3));
    (target, source)
}

/// Replaces the topic with one that has these records.
fn recreate(kafka: &Kafka, values: &[String]) {
    kafka.with(|cluster| _ = cluster.create("t", 1).partitions[0].append(values));
}

#[test]
fn topic_that_is_created_again_during_a_retry_is_copied_whole() {
    for release in WITH_IDS {
        let kafka = Kafka::start_with(release, 1);
        let (target, source) = copy_old_topic(&kafka);
        kafka.with(|cluster| cluster.delete("t"));
        kafka.until_asked(0, Api::Metadata, 2);
        recreate(&kafka, &values("new", 5));
        target.expect(&values("new", 5));
        target.expect_only_new_records(&kafka);
        source.until_said("created again");
    }
}

#[test]
fn topic_that_is_created_again_while_the_broker_is_unreachable_is_copied_whole() {
    for release in WITH_IDS {
        let kafka = Kafka::start_with(release, 1);
        let (target, source) = copy_old_topic(&kafka);
        kafka.with(|cluster| cluster.brokers[0].stop());
        recreate(&kafka, &values("new", 5));
        kafka.with(|cluster| cluster.brokers[0].resume());
        target.expect(&values("new", 5));
        target.expect_only_new_records(&kafka);
        source.until_said("created again");
    }
}

#[test]
fn topic_that_is_created_again_while_the_source_is_down_is_copied_whole() {
    for (release, signal) in WITH_IDS.into_iter().zip([Signal::TERM, Signal::KILL]) {
        let kafka = Kafka::start_with(release, 1);
        let (target, source) = copy_old_topic(&kafka);
        source.signal(signal);
        source.wait();
        recreate(&kafka, &values("new", 5));
        let source = target.source(&kafka);
        target.expect(&values("new", 5));
        source.until_said("created again");
        source.signal(signal);
        source.wait();
        let _source = target.source(&kafka);
        target.expect_only_new_records(&kafka);
    }
}

#[test]
fn new_topic_without_an_id_is_noticed_when_it_is_shorter() {
    let kafka = Kafka::start_with(Release::V2_7, 1);
    let (target, _source) = copy_old_topic(&kafka);
    recreate(&kafka, &values("new", 2));
    target.expect(&values("new", 2));
    target.expect_only_new_records(&kafka);
}

#[test]
fn new_topic_without_an_id_is_noticed_by_its_lower_leader_epoch() {
    let kafka = Kafka::start_with(Release::V2_7, 1);
    kafka.log(|log| log.elect(0).elect(0));
    let (target, source) = copy_old_topic(&kafka);
    recreate(&kafka, &values("second", 5));
    target.expect(&values("second", 5));
    kafka.log(|log| log.elect(0));
    target.expect_only_new_records(&kafka);
    terminate(source);
    recreate(&kafka, &values("third", 9));
    let _source = target.source(&kafka);
    target.expect(&values("third", 9));
    target.expect_only_new_records(&kafka);
}

/// Broker 0 still leads the old topic, and is the source's only `--kafka` address.
#[test]
fn stale_broker_with_the_old_topic_causes_no_second_copy() {
    let kafka = Kafka::start_with(Release::V3_9, 3);
    let (target, source) = copy_old_topic(&kafka);
    kafka.with(|cluster| {
        cluster.freeze(0);
        cluster.create("t", 1).partitions[0].elect(1).append(&values("new", 5));
    });
    target.expect(&values("new", 5));
    kafka.until_asked(0, Api::Metadata, 1);
    target.expect_only_new_records(&kafka);
    terminate(source);
    let _source = target.source(&kafka);
    target.expect_only_new_records(&kafka);
}

/// One of two brokers has the old topic, and the other has the new one.
#[test]
fn tie_about_a_new_topic_is_reported() {
    let kafka = Kafka::start_with(Release::V3_9, 2);
    let (_target, source) = copy_old_topic(&kafka);
    kafka.with(|cluster| {
        cluster.freeze(0);
        cluster.create("t", 1).partitions[0].elect(1).append(&values("new", 5));
    });
    source.until_said("disagree");
}
