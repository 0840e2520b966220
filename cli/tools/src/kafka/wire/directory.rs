//! Asks the brokers for the topic's id and for the leaders of its partitions.
//!
//! Each broker answers from its own copy of the metadata, which can be stale for any time. A broker that is cut off
//! from the controller even takes itself for the leader. So the directory asks a few brokers in turn. Before a decision
//! that could copy records twice, it asks all of them ([`Directory::poll`]).
//!
//! The addresses of `--kafka` serve at the start, and when none of the cluster's brokers answers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::MetadataResponse;
use kafka_protocol::messages::metadata_response::MetadataResponseBroker;
use kafka_protocol::protocol::StrBytes;

use super::access::Access;
use super::connection::Link;
use super::error::{Failure, KafkaError};
use super::requests::metadata;
use super::{LeaderEpoch, TopicId};

/// This many brokers are asked in turn. Each keeps a connection for that.
const IN_TURN: usize = 3;
/// After this silence, another broker is asked.
const PATIENCE: Duration = Duration::from_secs(5);
/// Brokers with an older version of `Metadata` can name wrong epochs while a partition moves (KAFKA-9212).
const EPOCHS_FROM: i16 = 9;

/// A topic, as one broker knows it.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Layout {
    /// `None` before Kafka 2.8.
    pub(crate) id: Option<TopicId>,
    /// The leader of each partition. Empty when there is no such topic.
    pub(crate) leaders: BTreeMap<i32, Leader>,
}

/// The leader of a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Leader {
    /// `None` while the partition has no leader.
    pub(super) address: Option<String>,
    /// `None` before Kafka 2.4.
    pub(crate) epoch: Option<LeaderEpoch>,
}

/// The answers of all brokers that answered.
pub(crate) struct Votes {
    pub(crate) layouts: Vec<Layout>,
    /// The number of brokers that were asked.
    brokers: usize,
}

/// The known brokers of a cluster.
pub(crate) struct Directory {
    topic: String,
    access: Arc<Access>,
    /// The addresses that the user gave.
    bootstrap: Vec<Link>,
    /// The brokers of the latest answer. The first one is asked next.
    brokers: VecDeque<Link>,
    /// The id of the cluster at the user's addresses. An address of a former broker may later belong to another one.
    cluster: Option<StrBytes>,
}

impl Votes {
    /// Whether more than half of the cluster's brokers gave such an answer.
    pub(crate) fn is_majority(&self, agrees: impl Fn(&Layout) -> bool) -> bool {
        2 * self.layouts.iter().filter(|layout| agrees(layout)).count() > self.brokers
    }
}

impl Directory {
    pub(crate) fn new(addresses: &[String], access: Arc<Access>, topic: String) -> Self {
        let bootstrap = addresses.iter().map(|it| Link::new(it.clone(), Arc::clone(&access), PATIENCE)).collect();
        Self { topic, access, bootstrap, brokers: VecDeque::new(), cluster: None }
    }

    /// Asks the next broker that answers.
    pub(crate) async fn look(&mut self) -> Result<Layout, KafkaError> {
        let (answer, version) = match self.ask_brokers().await {
            Some(answer) => answer,
            None => self.ask_bootstrap().await?,
        };
        // A broker that has just started knows neither brokers nor topics.
        if answer.brokers.is_empty() {
            return Err(KafkaError::Refused(ResponseError::BrokerNotAvailable));
        }
        let listed: Vec<String> = answer.brokers.iter().map(address_of).collect();
        self.brokers.retain(|link| listed.contains(&link.address));
        for address in listed {
            if self.brokers.iter().all(|link| link.address != address) {
                self.brokers.push_back(Link::new(address, Arc::clone(&self.access), PATIENCE));
            }
        }
        self.close_spare_connections();
        layout_of(&answer, version)
    }

    /// Asks all brokers that the latest answer listed. That leaves out the brokers that the controller has given up.
    pub(crate) async fn poll(&mut self) -> Votes {
        let answers = join_all(self.brokers.iter_mut().map(|link| ask_member(link, &self.topic, &self.cluster))).await;
        self.close_spare_connections();
        let layouts = answers.iter().flatten().filter_map(|(answer, version)| layout_of(answer, *version).ok());
        Votes { layouts: layouts.collect(), brokers: answers.len() }
    }

    async fn ask_brokers(&mut self) -> Option<(MetadataResponse, i16)> {
        for _ in 0..self.brokers.len() {
            let answer = ask_member(self.brokers.front_mut()?, &self.topic, &self.cluster).await.ok();
            let link = self.brokers.pop_front()?;
            if answer.is_some() {
                self.brokers.insert(self.brokers.len().min(IN_TURN - 1), link);
                return answer;
            }
            self.brokers.push_back(link);
        }
        None
    }

    async fn ask_bootstrap(&mut self) -> Result<(MetadataResponse, i16), KafkaError> {
        let mut failure: Option<KafkaError> = None;
        for link in &mut self.bootstrap {
            let outcome = ask(link, &self.topic).await;
            link.close();
            match outcome {
                Ok(answer) => {
                    self.cluster.clone_from(&answer.0.cluster_id);
                    return Ok(answer);
                }
                // A rejected login says more than another broker that is down.
                Err(_) if failure.as_ref().is_some_and(|known| known.exit_code().is_some()) => {}
                Err(error) => failure = Some(error),
            }
        }
        Err(failure.unwrap_or(KafkaError::Refused(ResponseError::BrokerNotAvailable)))
    }

    fn close_spare_connections(&mut self) {
        self.brokers.iter_mut().skip(IN_TURN).for_each(Link::close);
    }
}

async fn ask(link: &mut Link, topic: &str) -> Result<(MetadataResponse, i16), KafkaError> {
    let mut connection = link.take().await?;
    let outcome = metadata(&mut connection, topic).await;
    link.finish(connection, outcome)
}

async fn ask_member(
    link: &mut Link,
    topic: &str,
    cluster: &Option<StrBytes>,
) -> Result<(MetadataResponse, i16), KafkaError> {
    let answer = ask(link, topic).await?;
    if answer.0.cluster_id == *cluster { Ok(answer) } else { Err(link.error(Failure::OtherCluster)) }
}

fn layout_of(answer: &MetadataResponse, version: i16) -> Result<Layout, KafkaError> {
    let topic = answer.topics.first().ok_or(KafkaError::Incomplete)?;
    match KafkaError::check(topic.error_code) {
        Err(KafkaError::Refused(ResponseError::UnknownTopicOrPartition)) => return Ok(Layout::default()),
        checked => checked?,
    }
    let leaders = topic.partitions.iter().map(|partition| {
        let address = answer.brokers.iter().find(|broker| broker.node_id == partition.leader_id).map(address_of);
        let epoch = LeaderEpoch::from_wire(partition.leader_epoch).filter(|_| version >= EPOCHS_FROM);
        (partition.partition_index, Leader { address, epoch })
    });
    Ok(Layout { id: Some(topic.topic_id).filter(|id| !id.is_nil()), leaders: leaders.collect() })
}

fn address_of(broker: &MetadataResponseBroker) -> String {
    let (host, port) = (broker.host.as_str(), broker.port);
    if host.contains(':') && !host.starts_with('[') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
