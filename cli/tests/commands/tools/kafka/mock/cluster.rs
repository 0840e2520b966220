//! The state of the mock cluster: its topics and its brokers. Tests change this state while the source runs.

use std::collections::BTreeMap;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use super::log::Partition;
use super::releases::{Api, Release};
use super::sasl::Account;

#[derive(Default)]
pub(crate) struct Cluster {
    pub(super) release: Release,
    pub(super) topics: BTreeMap<String, Topic>,
    topics_created: u128,
    /// A broker's index is its id.
    pub(crate) brokers: Vec<Broker>,
    /// With an account, the brokers require SASL.
    pub(crate) account: Option<Account>,
    /// While this is set, each fetch gets no topics and this throttle time.
    pub(crate) throttle: Option<Duration>,
}

#[derive(Clone)]
pub(crate) struct Topic {
    pub(super) id: u128,
    pub(crate) partitions: Vec<Partition>,
    /// Whether the topic has `compression.type=zstd`.
    pub(crate) is_zstd: bool,
}

pub(crate) struct Broker {
    pub(super) address: SocketAddr,
    /// A stopped broker keeps its port, so that no other test gets it. It closes each new connection at once.
    pub(super) is_stopped: bool,
    /// The topics as the broker last saw them, if it has lost contact with the controller.
    frozen: Option<BTreeMap<String, Topic>>,
    /// How long each request waits before the broker handles it.
    pub(crate) delay: Duration,
    /// The open connections, by the client's address.
    pub(crate) connections: BTreeMap<SocketAddr, TcpStream>,
    /// Each request so far, and the time of its arrival.
    pub(super) requests: Vec<(Api, Instant)>,
}

impl Cluster {
    /// Creates a topic with a new id, and replaces a topic of the same name. Partition `n` starts at broker `n`, modulo
    /// the number of brokers.
    pub(crate) fn create(&mut self, name: &str, partitions: usize) -> &mut Topic {
        self.topics_created += 1;
        // Kafka's ids are random, so a newer topic must not always have a higher id.
        let id = self.topics_created.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
        let partitions = (0..partitions).map(|number| Partition::new(number % self.brokers.len())).collect();
        self.topics.entry(name.to_owned()).insert_entry(Topic { id, partitions, is_zstd: false }).into_mut()
    }

    pub(crate) fn delete(&mut self, name: &str) {
        self.topics.remove(name).unwrap();
    }

    pub(crate) fn partition(&mut self, topic: &str, number: usize) -> &mut Partition {
        &mut self.topics.get_mut(topic).unwrap().partitions[number]
    }

    /// Cuts a broker off from the controller. The broker still answers clients, but sees no later change.
    pub(crate) fn freeze(&mut self, broker: usize) {
        self.brokers[broker].frozen = Some(self.topics.clone());
    }

    /// The topics as this broker knows them.
    pub(super) fn view(&self, broker: usize) -> &BTreeMap<String, Topic> {
        self.brokers[broker].frozen.as_ref().unwrap_or(&self.topics)
    }

    /// Whether the metadata of `broker` lists `other`. A frozen broker misses that another broker has stopped.
    pub(super) fn lists(&self, broker: usize, other: usize) -> bool {
        self.brokers[broker].frozen.is_some() || !self.brokers[other].is_stopped
    }
}

impl Broker {
    pub(super) fn new(address: SocketAddr) -> Self {
        let (connections, requests) = Default::default();
        Self { address, is_stopped: false, frozen: None, delay: Duration::ZERO, connections, requests }
    }

    pub(crate) fn stop(&mut self) {
        self.is_stopped = true;
        self.disconnect();
    }

    pub(crate) fn resume(&mut self) {
        self.is_stopped = false;
    }

    /// Closes the open connections.
    pub(crate) fn disconnect(&mut self) {
        for connection in std::mem::take(&mut self.connections).values() {
            // An error means that the client has already closed the connection.
            let _ = connection.shutdown(Shutdown::Both);
        }
    }

    /// When the requests of this API arrived.
    pub(crate) fn arrivals(&self, api: Api) -> Vec<Instant> {
        self.requests.iter().filter(|(other, _)| *other == api).map(|(_, time)| *time).collect()
    }
}
