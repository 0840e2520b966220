//! A client that reads one topic of a Kafka cluster. The crate `kafka-protocol` encodes its requests.
//!
//! It acts as Kafka's own consumer does, without consumer groups:
//!
//! - [`Directory`] asks the brokers in turn for the topic's id and leaders.
//! - [`Routes`] keeps the newest leader of each partition, and gives each partition a [`Reader`].
//! - [`broker`] combines the questions of all partitions that one broker leads, and sends them over one connection.
//! - [`connection`] negotiates versions, and [`sasl`] logs in.
//!
//! librdkafka, through the crate `rdkafka` 0.40, would fit into the static binary, but cannot copy each record once:
//!
//! - When a topic is created again, librdkafka 2.16 keeps its offset, and skips the first records without an error. If
//!   the leader epoch has fallen, it stalls. The crate shows neither topic ids nor leader epochs, so a program cannot
//!   notice that.
//! - The crate panics on a header name that is not UTF-8.
//! - Its TLS needs OpenSSL. A build of the crate with both takes nine minutes of CPU time, and needs Perl and make.
//!
//! Sources: Kafka's protocol guide, KIP-219 (throttling), KIP-320 (leader epochs), KIP-368 (session lifetime) and
//! KIP-516 (topic ids).

mod access;
mod broker;
mod connection;
mod directory;
mod error;
mod requests;
mod routes;
mod sasl;
mod scram;

pub(super) use self::access::Access;
pub(super) use self::directory::{Directory, Layout};
pub(super) use self::error::KafkaError;
pub(super) use self::requests::{Data, End};
pub(super) use self::routes::{Doubt, Reader, Route, Routes};

/// The id that Kafka gives a topic at its creation. A topic that is created again under the same name has another id.
pub(super) type TopicId = uuid::Uuid;

/// The number of an election of a partition's leader. It only grows while the topic exists.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct LeaderEpoch(pub(super) i32);

impl LeaderEpoch {
    /// Reads a field of the protocol, where -1 means an unknown epoch.
    pub(super) fn from_wire(number: i32) -> Option<Self> {
        (number >= 0).then_some(Self(number))
    }

    fn to_wire(epoch: Option<Self>) -> i32 {
        epoch.map_or(-1, |epoch| epoch.0)
    }
}
