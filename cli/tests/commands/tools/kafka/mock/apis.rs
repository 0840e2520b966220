//! Answers `ApiVersions`, `Metadata`, `ListOffsets` and `OffsetForLeaderEpoch`.

use super::cluster::{Cluster, Topic};
use super::log::Partition;
use super::releases::{Api, Release};
use super::wire::{Reader, Writer};

/// The error codes of Kafka.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Code {
    OffsetOutOfRange = 1,
    UnknownTopicOrPartition = 3,
    LeaderNotAvailable = 5,
    NotLeader = 6,
    UnsupportedSaslMechanism = 33,
    UnsupportedVersion = 35,
    SaslAuthenticationFailed = 58,
    FencedLeaderEpoch = 74,
    UnknownLeaderEpoch = 75,
    UnsupportedCompressionType = 76,
    UnknownTopicId = 100,
}

impl Code {
    /// The number on the wire. It is 0 for success.
    pub(super) fn of<T>(outcome: &Result<T, Self>) -> i64 {
        outcome.as_ref().map_or_else(|code| *code as i64, |_| 0)
    }
}

/// A request after its header, and the response so far.
pub(super) struct Call<'a> {
    pub(super) broker: usize,
    pub(super) version: i64,
    pub(super) request: Reader<'a>,
    pub(super) response: Writer,
}

/// The partition, if this broker leads it in the client's epoch. The epoch -1 matches each epoch.
pub(super) fn led(topic: Option<&Topic>, number: i64, broker: usize, epoch: i64) -> Result<&Partition, Code> {
    let partition = topic.and_then(|topic| topic.partitions.get(usize::try_from(number).unwrap()));
    let partition = partition.ok_or(Code::UnknownTopicOrPartition)?;
    if epoch != -1 && epoch != partition.epoch {
        return Err(if epoch < partition.epoch { Code::FencedLeaderEpoch } else { Code::UnknownLeaderEpoch });
    }
    if partition.leader == broker { Ok(partition) } else { Err(Code::NotLeader) }
}

pub(super) fn versions(release: Release, Call { version, request, response, .. }: &mut Call) {
    if *version >= 3 {
        for software in [request.string(), request.string()] {
            let is_valid = software.chars().all(|c| c.is_ascii_alphanumeric() || ".-".contains(c));
            assert!(is_valid && !software.is_empty(), "Kafka rejects the software name or version {software:?}");
        }
    }
    response.int(2, 0);
    write_ranges(release, &Api::ALL, response);
    if *version >= 1 {
        response.int(4, 0);
    }
}

/// Answers a version of `ApiVersions` that is too new, in version 0. Since Kafka 2.4, the answer has the right range.
pub(super) fn reject_version(release: Release, response: &mut Writer) {
    response.int(2, Code::UnsupportedVersion as i64);
    write_ranges(release, if release > Release::V2_3 { &[Api::Versions] } else { &[] }, response);
}

fn write_ranges(release: Release, apis: &[Api], response: &mut Writer) {
    response.structures(apis.iter().filter(|api| !release.versions(**api).is_empty()), |response, api| {
        let (min, max) = release.versions(*api).into_inner();
        response.int(2, *api as i64).int(2, min).int(2, max);
    });
}

pub(super) fn metadata(cluster: &Cluster, Call { broker, version, request, response }: &mut Call) {
    let (broker, version) = (*broker, *version);
    let names = request.structures(|request| {
        assert!(version < 10 || request.uuid() == 0, "the mock finds topics only by name");
        request.string()
    });
    assert_eq!(request.int(1), 0, "a reader must not create topics");
    // Whether to include the authorized operations of the cluster, and of the topics.
    for _ in [(8..=10).contains(&version), version >= 8].iter().filter(|is_present| **is_present) {
        request.int(1);
    }
    response.int(4, 0);
    response.structures((0..cluster.brokers.len()).filter(|id| cluster.lists(broker, *id)), |response, id| {
        response.int(4, id).string("127.0.0.1").int(4, cluster.brokers[id].address.port()).string(None);
    });
    response.string("mock").int(4, broker);
    response.structures(&names, |response, name| {
        let topic = cluster.view(broker).get(name).ok_or(Code::UnknownTopicOrPartition);
        response.int(2, Code::of(&topic)).string(name.as_str());
        if version >= 10 {
            response.raw(&topic.map_or(0, |topic| topic.id).to_be_bytes());
        }
        // Kafka lists the partitions in no particular order.
        let partitions = topic.map_or(&[][..], |topic| &topic.partitions).iter().enumerate().rev();
        response.int(1, 0).structures(partitions, |response, (number, partition)| {
            let leader = cluster.lists(broker, partition.leader).then_some(partition.leader);
            response.int(2, Code::of(&leader.ok_or(Code::LeaderNotAvailable))).int(4, number);
            response.int(4, leader.map_or(-1, |leader| i64::try_from(leader).unwrap()));
            if version >= 7 {
                response.int(4, partition.epoch);
            }
            // The replicas, the replicas in sync, and the offline replicas.
            response.length(4, Some(1)).int(4, partition.leader).length(4, Some(1)).int(4, partition.leader);
            if version >= 5 {
                response.length(4, Some(0));
            }
        });
        if version >= 8 {
            response.int(4, i32::MIN);
        }
    });
    if (8..=10).contains(&version) {
        response.int(4, i32::MIN);
    }
}

pub(super) fn list_offsets(cluster: &Cluster, Call { broker, version, request, response }: &mut Call) {
    assert_eq!(request.int(4), -1, "the replica id of a consumer");
    let is_read_committed = request.int(1) == 1;
    let read = |request: &mut Reader| (request.int(4), if *version >= 4 { request.int(4) } else { -1 }, request.int(8));
    let topics = request.structures(|request| (request.string(), request.structures(read)));
    response.int(4, 0).structures(topics, |response, (name, partitions)| {
        response.string(name.as_str()).structures(partitions, |response, (number, epoch, time)| {
            let found = led(cluster.view(*broker).get(&name), number, *broker, epoch).map(|partition| match time {
                -1 => (partition.visible_end(is_read_committed), partition.epoch),
                -2 => (partition.start, partition.epoch_at(partition.start)),
                _ => panic!("the mock cannot search for the time {time}"),
            });
            let (offset, epoch) = found.unwrap_or((-1, -1));
            response.int(4, number).int(2, Code::of(&found)).int(8, -1).int(8, offset);
            if *version >= 4 {
                response.int(4, epoch);
            }
        });
    });
}

pub(super) fn offset_for_leader_epoch(cluster: &Cluster, Call { broker, version, request, response }: &mut Call) {
    assert!(*version < 3 || request.int(4) == -1, "the replica id of a consumer");
    let read = |request: &mut Reader| (request.int(4), if *version >= 2 { request.int(4) } else { -1 }, request.int(4));
    let topics = request.structures(|request| (request.string(), request.structures(read)));
    if *version >= 2 {
        response.int(4, 0);
    }
    response.structures(topics, |response, (name, partitions)| {
        response.string(name.as_str()).structures(partitions, |response, (number, current, asked)| {
            let partition = led(cluster.view(*broker).get(&name), number, *broker, current);
            let (epoch, end) = partition.ok().and_then(|partition| partition.end_of_epoch(asked)).unwrap_or((-1, -1));
            response.int(2, Code::of(&partition)).int(4, number);
            if *version >= 1 {
                response.int(4, epoch);
            }
            response.int(8, end);
        });
    });
}
