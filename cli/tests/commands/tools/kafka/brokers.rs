//! Tests of how the source uses the brokers: versions, addresses, connections and quotas.

use std::time::Duration;

use super::mock::{Api, Batch, Kafka, Release};
use super::target::{Target, terminate, values};
use crate::process::until;

#[test]
fn each_release_of_kafka_is_copied() {
    let target = Target::start();
    for release in Release::ALL {
        let (kafka, name) = (Kafka::start_with(release, 1), format!("{release:?}"));
        kafka.append(&[&name]);
        let _source = target.source_with(&kafka, "t", &["--source", &name]);
        target.expect(&[&name]);
        target.expect_only_new_records(&kafka);
    }
}

#[test]
fn topic_with_zstd_is_copied() {
    for release in [Release::V2_3, Release::V3_9] {
        let (kafka, target) = (Kafka::start_with(release, 1), Target::start());
        kafka.with(|cluster| cluster.create("t", 1).is_zstd = true);
        kafka.log(|log| log.append_batch(&Batch { is_compressed: true, ..Batch::of(&["a", "b"]) }));
        let _source = target.source(&kafka);
        target.expect(&["a", "b"]);
    }
}

#[test]
fn source_continues_when_its_only_given_broker_is_gone() {
    let (kafka, target) = (Kafka::start_with(Release::V3_9, 3), Target::start());
    let _source = target.source(&kafka);
    target.expect_only_new_records(&kafka);
    kafka.with(|cluster| cluster.brokers[0].stop());
    kafka.log(|log| log.elect(2));
    target.expect_only_new_records(&kafka);
}

#[test]
fn many_partitions_share_the_connections_to_a_broker() {
    let (kafka, target) = (Kafka::start_with(Release::V3_9, 3), Target::start());
    kafka.with(|cluster| _ = cluster.create("t", 200));
    let _source = target.source(&kafka);
    for round in ["first", "second"] {
        let values = values(round, 200);
        for (number, value) in values.iter().enumerate() {
            kafka.with(|cluster| _ = cluster.partition("t", number).append(&[value]));
        }
        target.expect_unordered(&values);
    }
    // A broker notices the end of a connection a little after the source has closed it.
    let has_few = || kafka.with(|cluster| cluster.brokers.iter().all(|broker| broker.connections.len() <= 2));
    until("each broker has at most two connections", || has_few().then_some(()));
}

/// The throttling lasts longer than the 3 s after which the source reports errors.
#[test]
fn source_waits_for_the_throttle_time() {
    const THROTTLE: Duration = Duration::from_millis(1100);
    let (kafka, target) = (Kafka::start(), Target::start());
    kafka.with(|cluster| cluster.throttle = Some(THROTTLE));
    let source = target.source(&kafka);
    kafka.until_asked(0, Api::Fetch, 4);
    let fetches = kafka.with(|cluster| {
        cluster.throttle = None;
        cluster.brokers[0].arrivals(Api::Fetch)
    });
    let pauses: Vec<_> = fetches.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(pauses.iter().all(|pause| *pause >= THROTTLE), "{pauses:?}");
    target.expect_only_new_records(&kafka);
    let stderr = terminate(source);
    assert!(!stderr.contains("retrying"), "{stderr}");
}
