//! Connections to Kafka brokers, and the API calls that `broky kafka` needs. The crate `kafka-protocol` encodes them.
//!
//! The API versions are fixed. Kafka 0.11 and all later releases support them.

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use kafka_protocol::messages::{
    ApiKey, BrokerId, FetchRequest, FetchResponse, ListOffsetsRequest, ListOffsetsResponse, MetadataRequest,
    MetadataResponse, RequestHeader, ResponseHeader, TopicName,
};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, StrBytes};
use thiserror::Error;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// A Kafka API, and the version to use.
type Api = (ApiKey, i16);

const METADATA: Api = (ApiKey::Metadata, 4);
const LIST_OFFSETS: Api = (ApiKey::ListOffsets, 2);
const FETCH: Api = (ApiKey::Fetch, 4);
/// The isolation level that hides the records of open transactions.
const READ_COMMITTED: i8 = 1;
/// The `replica_id` of a consumer. Only Kafka's followers send a broker id in this field.
const NO_REPLICA: BrokerId = BrokerId(-1);

/// How long a broker may take to accept a connection.
const CONNECT_WITHIN: Duration = Duration::from_secs(3);
/// How long a broker may take to answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// How long a broker waits for new records.
const FETCH_WAIT_MS: i32 = 500;
/// The maximum size of a fetch. Kafka always returns the first batch of records, even if that batch is larger.
const FETCH_BYTES: i32 = 1 << 20;
/// The maximum size of an answer. Kafka's own limit for a batch is usually 1 MiB.
const ANSWER_BYTES_MAX: usize = 256 << 20;

/// Why a call to Kafka failed. Retry with a new connection, unless the error code needs its own handling, as
/// `OffsetOutOfRange` does.
#[derive(Debug, Error)]
pub(crate) enum KafkaError {
    #[error("{address}: {error}")]
    Unreachable { address: String, error: io::Error },
    #[error("a broker does not answer within {ANSWER_WITHIN:?}")]
    Silent,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0:?}")]
    Refused(ResponseError),
    #[error("the answer of a broker is malformed: {0}")]
    Malformed(String),
    #[error("partition {0} has no leader")]
    NoLeader(i32),
}

impl KafkaError {
    pub(crate) fn malformed(error: impl std::fmt::Display) -> Self {
        Self::Malformed(error.to_string())
    }
}

fn check(code: i16) -> Result<(), KafkaError> {
    ResponseError::try_from_code(code).map_or(Ok(()), |error| Err(KafkaError::Refused(error)))
}

/// Selects the earliest or the latest offset of a partition in a `ListOffsets` request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum End {
    /// The offset of the oldest record.
    First = -2,
    /// The last stable offset: the end of the partition for a `read_committed` consumer.
    Last = -1,
}

/// A connection to one broker. After an error, drop it.
struct Connection {
    stream: TcpStream,
    calls: i32,
}

impl Connection {
    async fn open(address: &str) -> Result<Self, KafkaError> {
        let connected = tokio::time::timeout(CONNECT_WITHIN, TcpStream::connect(address)).await;
        let stream = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let stream = stream.map_err(|error| KafkaError::Unreachable { address: address.to_owned(), error })?;
        stream.set_nodelay(true)?;
        Ok(Self { stream, calls: 0 })
    }

    async fn call<A: Decodable + HeaderVersion>(
        &mut self,
        api: Api,
        request: &(impl Encodable + HeaderVersion),
    ) -> Result<A, KafkaError> {
        let call = self.exchange(api, request);
        let mut answer = tokio::time::timeout(ANSWER_WITHIN, call).await.unwrap_or(Err(KafkaError::Silent))?;
        let header = ResponseHeader::decode(&mut answer, A::header_version(api.1));
        if header.map_err(KafkaError::malformed)?.correlation_id != self.calls {
            return Err(KafkaError::malformed("it belongs to another request"));
        }
        A::decode(&mut answer, api.1).map_err(KafkaError::malformed)
    }

    async fn exchange<Q: Encodable + HeaderVersion>(&mut self, api: Api, request: &Q) -> Result<Bytes, KafkaError> {
        let (key, version) = api;
        self.calls = self.calls.wrapping_add(1);
        let header = RequestHeader::default()
            .with_request_api_key(key as i16)
            .with_request_api_version(version)
            .with_correlation_id(self.calls)
            .with_client_id(Some(StrBytes::from_static_str("broky")));
        let mut message = BytesMut::new();
        header.encode(&mut message, Q::header_version(version)).map_err(KafkaError::malformed)?;
        request.encode(&mut message, version).map_err(KafkaError::malformed)?;
        let len = i32::try_from(message.len()).map_err(KafkaError::malformed)?;
        self.stream.write_all(&[&len.to_be_bytes(), &message[..]].concat()).await?;
        let len = usize::try_from(self.stream.read_i32().await?).ok().filter(|len| *len <= ANSWER_BYTES_MAX);
        let len = len.ok_or_else(|| KafkaError::malformed("its length is impossible"))?;
        let mut answer = BytesMut::with_capacity(len);
        while answer.len() < len {
            if (&mut self.stream).take((len - answer.len()) as u64).read_buf(&mut answer).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        }
        Ok(answer.freeze())
    }
}

/// A topic of a Kafka cluster.
#[derive(Clone, Debug)]
pub(crate) struct Kafka {
    /// The bootstrap servers, as `host:port`.
    pub(crate) brokers: Vec<String>,
    pub(crate) topic: String,
}

impl Kafka {
    fn topic(&self) -> TopicName {
        TopicName(StrBytes::from_string(self.topic.clone()))
    }

    /// The partitions of the topic. Empty when there is no such topic.
    pub(crate) async fn partitions(&self) -> Result<Vec<i32>, KafkaError> {
        let (_, topic) = self.metadata().await?;
        match check(topic.error_code) {
            Err(KafkaError::Refused(ResponseError::UnknownTopicOrPartition)) => return Ok(Vec::new()),
            checked => checked?,
        }
        Ok(topic.partitions.iter().map(|partition| partition.partition_index).collect())
    }

    async fn metadata(&self) -> Result<(MetadataResponse, MetadataResponseTopic), KafkaError> {
        let topic = MetadataRequestTopic::default().with_name(Some(self.topic()));
        let request = MetadataRequest::default().with_topics(Some(vec![topic])).with_allow_auto_topic_creation(false);
        let mut failure = KafkaError::malformed("no broker is known");
        for address in &self.brokers {
            let answer = async { Connection::open(address).await?.call::<MetadataResponse>(METADATA, &request).await };
            match answer.await {
                Ok(mut answer) => {
                    let topic = answer.topics.pop().ok_or_else(|| KafkaError::malformed("it has no topic"))?;
                    return Ok((answer, topic));
                }
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Connects to the leader of a partition.
    async fn leader(&self, partition: i32) -> Result<Connection, KafkaError> {
        let (cluster, topic) = self.metadata().await?;
        check(topic.error_code)?;
        let leader = topic.partitions.iter().find(|found| found.partition_index == partition);
        let leader = leader.and_then(|found| cluster.brokers.iter().find(|broker| broker.node_id == found.leader_id));
        let leader = leader.ok_or(KafkaError::NoLeader(partition))?;
        let host = if leader.host.contains(':') { format!("[{}]", leader.host) } else { leader.host.to_string() };
        Connection::open(&format!("{host}:{}", leader.port)).await
    }
}

/// Reads one partition. After an error, the next call looks for the leader again.
pub(crate) struct Reader {
    kafka: Kafka,
    partition: i32,
    connection: Option<Connection>,
}

impl Reader {
    pub(crate) fn new(kafka: Kafka, partition: i32) -> Self {
        Self { kafka, partition, connection: None }
    }

    async fn call<A: Decodable + HeaderVersion>(
        &mut self,
        api: Api,
        request: &(impl Encodable + HeaderVersion),
    ) -> Result<A, KafkaError> {
        // Take the connection out of `self`, and put it back only after a complete answer. So a cancelled call closes
        // the connection. Otherwise the next call would read the rest of the old answer.
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.kafka.leader(self.partition).await?,
        };
        let answer = connection.call(api, request).await?;
        self.connection = Some(connection);
        Ok(answer)
    }

    /// Checks the error code of a partition. On an error, drops the connection, because the leader may have changed.
    fn check(&mut self, code: i16) -> Result<(), KafkaError> {
        check(code).inspect_err(|_| self.connection = None)
    }

    /// The offset at one end of the partition.
    pub(crate) async fn offset(&mut self, end: End) -> Result<u64, KafkaError> {
        let partition = ListOffsetsPartition::default().with_partition_index(self.partition).with_timestamp(end as i64);
        let topic = ListOffsetsTopic::default().with_name(self.kafka.topic()).with_partitions(vec![partition]);
        let request = ListOffsetsRequest::default().with_replica_id(NO_REPLICA).with_isolation_level(READ_COMMITTED);
        let mut answer: ListOffsetsResponse = self.call(LIST_OFFSETS, &request.with_topics(vec![topic])).await?;
        let partition = answer.topics.pop().and_then(|mut topic| topic.partitions.pop());
        let partition = partition.ok_or_else(|| KafkaError::malformed("it has no partition"))?;
        self.check(partition.error_code)?;
        u64::try_from(partition.offset).map_err(KafkaError::malformed)
    }

    /// Fetches records from this offset on. If there are none, the broker waits up to [`FETCH_WAIT_MS`] for new ones.
    pub(crate) async fn fetch(&mut self, next: u64) -> Result<PartitionData, KafkaError> {
        let partition = FetchPartition::default()
            .with_partition(self.partition)
            .with_fetch_offset(i64::try_from(next).unwrap_or(i64::MAX))
            .with_partition_max_bytes(FETCH_BYTES);
        let topic = FetchTopic::default().with_topic(self.kafka.topic()).with_partitions(vec![partition]);
        let request = FetchRequest::default()
            .with_replica_id(NO_REPLICA)
            .with_max_wait_ms(FETCH_WAIT_MS)
            .with_min_bytes(1)
            .with_max_bytes(FETCH_BYTES)
            .with_isolation_level(READ_COMMITTED)
            .with_topics(vec![topic]);
        let mut answer: FetchResponse = self.call(FETCH, &request).await?;
        let partition = answer.responses.pop().and_then(|mut topic| topic.partitions.pop());
        let partition = partition.ok_or_else(|| KafkaError::malformed("it has no partition"))?;
        self.check(partition.error_code)?;
        Ok(partition)
    }
}
