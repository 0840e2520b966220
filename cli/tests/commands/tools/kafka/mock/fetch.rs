//! Answers `Fetch`, without fetch sessions.

use std::time::Duration;

use super::Shared;
use super::apis::{Call, Code, led};
use super::cluster::Cluster;
use super::log::Partition;
use super::wire::{Reader, Writer};

struct Fetch {
    broker: usize,
    version: i64,
    wait: Duration,
    bytes_max: usize,
    is_read_committed: bool,
    topics: Vec<(TopicKey, Vec<Wanted>)>,
}

/// From version 13 on, a fetch names its topics by id.
enum TopicKey {
    Name(String),
    Id(u128),
}

/// A partition of a request.
struct Wanted {
    number: i64,
    current_epoch: i64,
    offset: i64,
    last_fetched_epoch: i64,
    bytes_max: usize,
}

/// A partition of a response.
struct Found<'a> {
    partition: &'a Partition,
    records: Vec<u8>,
    /// The last epoch that the client and the leader share, and its end, if the client has read beyond it (KIP-595).
    diverging: Option<(i64, i64)>,
}

/// Answers as soon as a partition has records or an error, and at the latest after the request's waiting time.
pub(super) fn fetch(shared: &Shared, call: &mut Call) {
    let fetch = Fetch::read(call);
    let cluster = shared.cluster.lock().unwrap();
    let throttle = cluster.throttle;
    let is_idle = |cluster: &mut Cluster| {
        let has_nothing = |found: &Found| found.records.is_empty() && found.diverging.is_none();
        throttle.is_none() && fetch.find_all(cluster).iter().flatten().all(|one| one.as_ref().is_ok_and(has_nothing))
    };
    let (cluster, _) = shared.changed.wait_timeout_while(cluster, fetch.wait, is_idle).unwrap();
    call.response.int(4, throttle.unwrap_or_default().as_millis());
    if fetch.version >= 7 {
        call.response.int(2, 0).int(4, 0);
    }
    let found = if throttle.is_some() { Vec::new() } else { fetch.find_all(&cluster) };
    call.response.structures(fetch.topics.iter().zip(found), |response, ((key, wanted), found)| {
        match key {
            TopicKey::Name(name) => response.string(name.as_str()),
            TopicKey::Id(id) => response.raw(&id.to_be_bytes()),
        };
        response.structures(wanted.iter().zip(found), |response, (wanted, found)| fetch.write(response, wanted, found));
    });
}

impl Fetch {
    fn read(Call { broker, version, request, .. }: &mut Call) -> Self {
        let (broker, version) = (*broker, *version);
        assert_eq!(request.int(4), -1, "the replica id of a consumer");
        let (wait, bytes_min) = (Duration::from_millis(request.int(4).try_into().unwrap()), request.int(4));
        let (bytes_max, is_read_committed) = (request.int(4).try_into().unwrap(), request.int(1) == 1);
        if version >= 7 {
            assert!(matches!((request.int(4), request.int(4)), (0, -1 | 0)), "the mock has no fetch sessions");
        }
        let read_partition = |request: &mut Reader| {
            let mut since = |first, bytes| if version >= first { request.int(bytes) } else { -1 };
            let (number, current_epoch, offset) = (since(0, 4), since(9, 4), since(0, 8));
            let (last_fetched_epoch, _log_start, bytes_max) = (since(12, 4), since(5, 8), since(0, 4));
            Wanted { number, current_epoch, offset, last_fetched_epoch, bytes_max: bytes_max.try_into().unwrap() }
        };
        let topics = request.structures(|request| {
            let key = if version >= 13 { TopicKey::Id(request.uuid()) } else { TopicKey::Name(request.string()) };
            (key, request.structures(read_partition))
        });
        if version >= 7 {
            request.structures(|_| panic!("only a fetch session can forget topics"));
        }
        if version >= 11 {
            let _rack = request.string();
        }
        let wait = if bytes_min > 0 { wait } else { Duration::ZERO };
        Self { broker, version, wait, bytes_max, is_read_committed, topics }
    }

    /// The outcome for each partition of each topic.
    fn find_all<'a>(&self, cluster: &'a Cluster) -> Vec<Vec<Result<Found<'a>, Code>>> {
        let mut used = 0;
        let mut find =
            |key, wanted| self.find(cluster, key, wanted, used).inspect(|found: &Found| used += found.records.len());
        self.topics.iter().map(|(key, wanted)| wanted.iter().map(|wanted| find(key, wanted)).collect()).collect()
    }

    /// Reads one partition, when the response already has `used` bytes of records.
    fn find<'a>(&self, cluster: &'a Cluster, key: &TopicKey, wanted: &Wanted, used: usize) -> Result<Found<'a>, Code> {
        let topics = cluster.view(self.broker);
        let topic = match key {
            TopicKey::Name(name) => topics.get(name),
            TopicKey::Id(id) => Some(topics.values().find(|topic| topic.id == *id).ok_or(Code::UnknownTopicId)?),
        };
        if self.version < 10 && topic.is_some_and(|topic| topic.is_zstd) {
            return Err(Code::UnsupportedCompressionType);
        }
        let partition = led(topic, wanted.number, self.broker, wanted.current_epoch)?;
        let mut found = Found { partition, records: Vec::new(), diverging: None };
        if wanted.last_fetched_epoch >= 0 && wanted.offset >= partition.start {
            let (epoch, end) = partition.end_of_epoch(wanted.last_fetched_epoch).ok_or(Code::OffsetOutOfRange)?;
            if epoch < wanted.last_fetched_epoch || end < wanted.offset {
                return Ok(Found { diverging: Some((epoch, end)), ..found });
            }
        }
        if !(partition.start..=partition.end).contains(&wanted.offset) {
            return Err(Code::OffsetOutOfRange);
        }
        // Only the first batch of a response may exceed the limits (KIP-74). A limit can cut a later batch short.
        let batches: Vec<_> = partition.read(wanted.offset, partition.visible_end(self.is_read_committed)).collect();
        let first_len = batches.first().map_or(0, |batch| batch.len());
        let limit = wanted.bytes_max.min(self.bytes_max.saturating_sub(used));
        if used == 0 || first_len <= limit {
            found.records = batches.concat();
            found.records.truncate(limit.max(first_len));
        }
        Ok(found)
    }

    fn write(&self, response: &mut Writer, wanted: &Wanted, found: Result<Found, Code>) {
        response.int(4, wanted.number).int(2, Code::of(&found));
        let partition = found.as_ref().ok().map(|found| found.partition);
        let (end, stable, start) = partition.map_or((-1, -1, -1), |log| (log.end, log.visible_end(true), log.start));
        response.int(8, end).int(8, stable);
        if self.version >= 5 {
            response.int(8, start);
        }
        if let Some(partition) = partition.filter(|_| self.is_read_committed) {
            response.structures(partition.aborted(wanted.offset), |response, (producer, first)| {
                response.int(8, producer).int(8, first);
            });
        } else {
            response.length(4, None);
        }
        if self.version >= 11 {
            response.int(4, -1);
        }
        let (records, diverging) = found.map(|found| (found.records, found.diverging)).unwrap_or_default();
        response.bytes(&records);
        response.tagged = diverging.map(|(epoch, end)| [&epoch.to_be_bytes()[4..], &end.to_be_bytes(), &[0]].concat());
    }
}
