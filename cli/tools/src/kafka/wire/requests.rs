//! The requests that read a topic. Each covers many partitions, and uses the highest version that both sides know.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic};
use kafka_protocol::messages::{
    ApiKey, BrokerId, FetchRequest, ListOffsetsRequest, MetadataRequest, MetadataResponse, OffsetForLeaderEpochRequest,
    TopicName,
};
use kafka_protocol::protocol::StrBytes;

use super::connection::Connection;
use super::error::{Failure, KafkaError};
use super::{LeaderEpoch, TopicId};

/// The isolation level that hides the records of open transactions.
const READ_COMMITTED: i8 = 1;
/// The `replica_id` of a consumer. Only Kafka's followers send a broker id in this field.
const NO_REPLICA: BrokerId = BrokerId(-1);
/// The maximum size of a fetch, for one partition and for all. The first batch of an answer is whole, whatever its size.
const FETCH_BYTES: (i32, i32) = (1 << 20, 16 << 20);
/// The first version of `Fetch` that names the topic by its id.
const FETCH_BY_ID_FROM: i16 = 13;

/// The topic to read.
#[derive(Clone, Debug)]
pub(super) struct Subject {
    pub(super) name: String,
    pub(super) id: Option<TopicId>,
}

/// A partition's part of a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part<T> {
    pub(super) partition: i32,
    /// A broker with another epoch rejects the part, because one of the two sides has stale metadata.
    pub(super) epoch: Option<LeaderEpoch>,
    pub(super) question: T,
}

/// The answers to a request, by partition.
pub(super) type Answers<T> = BTreeMap<i32, Result<T, KafkaError>>;

/// Selects the earliest or the latest offset of a partition in a `ListOffsets` request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum End {
    /// The offset of the oldest record.
    First = -2,
    /// The last stable offset: the end of the partition for a `read_committed` consumer.
    Last = -1,
}

/// The offset after an epoch, and that epoch.
pub(super) type Mark = (u64, Option<LeaderEpoch>);

/// The fetched data of a partition.
#[derive(Default, Debug)]
pub(crate) struct Data {
    /// Record batches. The last one can be cut short.
    pub(crate) batches: Bytes,
    /// The first offset and the producer id of each aborted transaction in `batches`.
    pub(crate) aborted: Vec<(i64, i64)>,
}

/// Returns the broker's metadata of the topic, and the version of the answer.
pub(super) async fn metadata(connection: &mut Connection, topic: &str) -> Result<(MetadataResponse, i16), Failure> {
    let version = connection.version(ApiKey::Metadata, 4..=12)?;
    let topic = MetadataRequestTopic::default().with_name(Some(name(topic)));
    let request = MetadataRequest::default().with_topics(Some(vec![topic])).with_allow_auto_topic_creation(false);
    let answer = connection.call(version, &request).await?;
    connection.throttle(answer.throttle_time_ms);
    Ok((answer, version))
}

/// Asks for the offset at one end of each partition.
pub(super) async fn ends(
    connection: &mut Connection,
    topic: &Subject,
    parts: &[Part<End>],
) -> Result<Answers<u64>, Failure> {
    let version = connection.version(ApiKey::ListOffsets, 2..=6)?;
    let partitions = parts.iter().map(|part| {
        ListOffsetsPartition::default()
            .with_partition_index(part.partition)
            .with_current_leader_epoch(LeaderEpoch::to_wire(part.epoch))
            .with_timestamp(part.question as i64)
    });
    let topic = ListOffsetsTopic::default().with_name(name(&topic.name)).with_partitions(partitions.collect());
    let request = ListOffsetsRequest::default().with_replica_id(NO_REPLICA).with_isolation_level(READ_COMMITTED);
    let answer = connection.call(version, &request.with_topics(vec![topic])).await?;
    connection.throttle(answer.throttle_time_ms);
    let answers = answer.topics.into_iter().flat_map(|topic| topic.partitions).map(|it| {
        let offset = KafkaError::check(it.error_code).and(u64::try_from(it.offset).or(Err(KafkaError::Incomplete)));
        (it.partition_index, offset)
    });
    Ok(answers.collect())
}

/// Asks where an earlier epoch ends in the leader's log. The mark has that epoch, or the latest one before it that the
/// leader knows. It is `None` when the broker cannot tell.
pub(super) async fn epoch_ends(
    connection: &mut Connection,
    topic: &Subject,
    parts: &[Part<LeaderEpoch>],
) -> Result<Answers<Option<Mark>>, Failure> {
    let Ok(version) = connection.version(ApiKey::OffsetForLeaderEpoch, 2..=4) else {
        return Ok(parts.iter().map(|part| (part.partition, Ok(None))).collect());
    };
    let partitions = parts.iter().map(|part| {
        OffsetForLeaderPartition::default()
            .with_partition(part.partition)
            .with_current_leader_epoch(LeaderEpoch::to_wire(part.epoch))
            .with_leader_epoch(part.question.0)
    });
    let topic = OffsetForLeaderTopic::default().with_topic(name(&topic.name)).with_partitions(partitions.collect());
    let request = OffsetForLeaderEpochRequest::default().with_replica_id(NO_REPLICA).with_topics(vec![topic]);
    let answer = connection.call(version, &request).await?;
    connection.throttle(answer.throttle_time_ms);
    let answers = answer.topics.into_iter().flat_map(|topic| topic.partitions).map(|it| {
        let mark = u64::try_from(it.end_offset).ok().map(|end| (end, LeaderEpoch::from_wire(it.leader_epoch)));
        (it.partition, KafkaError::check(it.error_code).map(|()| mark))
    });
    Ok(answers.collect())
}

/// Fetches records from each part's offset on. If there are none, the broker waits up to `wait` for new ones. The
/// answer of a throttled fetch lacks all partitions.
pub(super) async fn fetch(
    connection: &mut Connection,
    topic: &Subject,
    parts: &[Part<u64>],
    wait: Duration,
) -> Result<Answers<Data>, Failure> {
    let version = connection.version(ApiKey::Fetch, 4..=FETCH_BY_ID_FROM - i16::from(topic.id.is_none()))?;
    let partitions = parts.iter().map(|part| {
        FetchPartition::default()
            .with_partition(part.partition)
            .with_current_leader_epoch(LeaderEpoch::to_wire(part.epoch))
            .with_fetch_offset(i64::try_from(part.question).unwrap_or(i64::MAX))
            .with_partition_max_bytes(FETCH_BYTES.0)
    });
    let named = FetchTopic::default().with_topic(name(&topic.name)).with_topic_id(topic.id.unwrap_or_default());
    let request = FetchRequest::default()
        .with_replica_id(NO_REPLICA)
        .with_max_wait_ms(i32::try_from(wait.as_millis()).unwrap_or(i32::MAX))
        .with_min_bytes(1)
        .with_max_bytes(FETCH_BYTES.1)
        .with_isolation_level(READ_COMMITTED)
        .with_topics(vec![named.with_partitions(partitions.collect())]);
    let answer = connection.call(version, &request).await?;
    connection.throttle(answer.throttle_time_ms);
    Failure::check(answer.error_code)?;
    let partitions = answer.responses.into_iter().flat_map(|topic| topic.partitions);
    let answers: Answers<Data> = partitions.map(|it| (it.partition_index, data_of(it))).collect();
    let has_records = answers.values().flatten().any(|data| !data.batches.is_empty());
    if has_records && version < FETCH_BY_ID_FROM && is_replaced(connection, topic).await? {
        return Err(Failure::Refused(ResponseError::InconsistentTopicId));
    }
    Ok(answers)
}

/// Whether the topic's name now belongs to another topic. Kafka 2.8 and 3.0 have topic ids, but fetch by name.
async fn is_replaced(connection: &mut Connection, topic: &Subject) -> Result<bool, Failure> {
    let Some(id) = topic.id else { return Ok(false) };
    let (answer, _) = metadata(connection, &topic.name).await?;
    Ok(answer.topics.iter().any(|now| !now.topic_id.is_nil() && now.topic_id != id))
}

fn data_of(partition: PartitionData) -> Result<Data, KafkaError> {
    KafkaError::check(partition.error_code)?;
    let aborted = partition.aborted_transactions.into_iter().flatten();
    Ok(Data {
        // Without the copy, a blocked partition would keep the data of all partitions in memory.
        batches: Bytes::copy_from_slice(&partition.records.unwrap_or_default()),
        aborted: aborted.map(|it| (it.first_offset, it.producer_id.0)).collect(),
    })
}

fn name(topic: &str) -> TopicName {
    TopicName(StrBytes::from_string(topic.to_owned()))
}
