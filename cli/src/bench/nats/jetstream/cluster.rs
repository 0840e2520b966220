//! Sets up the benchmark's stream and consumers, through JetStream's API.
//!
//! The settings cause the least work for the servers:
//!
//! - Each subscriber has its own JetStream consumer, whose state is in the memory of one server only.
//! - A group shares one consumer, with a replica on each server. So the group's progress survives the death of a
//!   server, as with broky.
//! - JetStream's flow control is off, because the benchmark itself limits how far publishers may be ahead.
//!
//! JetStream places a consumer on a random server. So the benchmark creates consumers until one is on a server that
//! `--read-from` allows, and deletes the others.
//!
//! Each worker thread of the benchmark empties the stream when it opens the stream. All workers do so before any of
//! them publishes.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};

use super::super::super::units::nanos;
use super::super::connection::{connect, request};
use crate::bench::args::{ReadFrom, name_of};

/// Name of the JetStream stream. Every run uses the same name, so that repeated runs leave only one stream in a
/// cluster.
const STREAM: &str = "BROKY_BENCH";
/// Name of the NATS queue group that the members join. The server sends each message to one member.
pub(super) const QUEUE: &str = "members";
/// Maximum size of the stream: enough for several seconds of load. A full stream would slow JetStream down, because it
/// must remove an old message for each new one.
const STREAM_BYTES: u64 = 1 << 30;
/// When a consumer has had no subscriber for this long, JetStream removes the consumer.
const INACTIVE: Duration = Duration::from_secs(60);
/// How long the servers may take to form a cluster and elect a leader.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for an answer before the request is repeated. Servers without a leader do not answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// Maximum number of attempts to create a consumer on a server that `--read-from` allows. JetStream chooses the server
/// at random. With three servers, the average is at most three attempts.
const PLACEMENTS_MAX: usize = 64;

struct Server {
    name: String,
    address: String,
}

/// The JetStream cluster that holds the benchmark's stream.
pub(super) struct Cluster {
    servers: Vec<Server>,
    pub(super) version: String,
    /// Name of the server that leads the stream. Empty when there is only one server.
    leader: String,
    /// Names of the consumers that this worker thread uses.
    consumers: RefCell<Vec<String>>,
}

impl Cluster {
    /// Creates the stream if it does not exist, and empties it.
    ///
    /// # Errors
    /// When a server does not answer or has no JetStream, or when the servers do not agree on a leader.
    pub(super) async fn open(addresses: &[String]) -> Result<Self> {
        let (mut servers, mut version) = (Vec::new(), String::new());
        for address in addresses {
            let (_, greeting) = connect(address, b"").await?;
            ensure!(greeting.has_jetstream, "nats-server at {address} runs without JetStream");
            version = greeting.version;
            servers.push(Server { name: greeting.server_name, address: address.clone() });
        }
        let address = addresses.first().context("no address")?;
        let stream = ask(address, &format!("STREAM.CREATE.{STREAM}"), &stream_config(addresses.len())).await?;
        ask(address, &format!("STREAM.PURGE.{STREAM}"), &Value::Null).await?;
        Ok(Self { servers, version, leader: leader(&stream).to_owned(), consumers: RefCell::default() })
    }

    /// Address of the server that leads the stream.
    pub(super) fn leader(&self) -> Result<&str> {
        self.address(&self.leader)
    }

    /// The number of servers. Each has a copy of the stream.
    pub(super) fn replicas(&self) -> usize {
        self.servers.len()
    }

    /// Creates a consumer that delivers all messages stored from now on. Returns the address of the consumer's server,
    /// and the consumer's name.
    pub(super) async fn consume(&self, config: &Value, read_from: ReadFrom) -> Result<(&str, String)> {
        let question = json!({ "stream_name": STREAM, "config": config });
        for _ in 0..PLACEMENTS_MAX {
            let consumer = ask(self.leader()?, &format!("CONSUMER.CREATE.{STREAM}"), &question).await?;
            let place = leader(&consumer);
            let name = consumer.get("name").and_then(Value::as_str).context("a consumer without a name")?;
            if read_from.fits(place == self.leader) {
                self.consumers.borrow_mut().push(name.to_owned());
                return Ok((self.address(place)?, name.to_owned()));
            }
            ask(self.leader()?, &format!("CONSUMER.DELETE.{STREAM}.{name}"), &Value::Null).await?;
        }
        bail!("none of {PLACEMENTS_MAX} consumers came to be at the {}", name_of(read_from))
    }

    /// Deletes the consumers of this run. After a failure, JetStream removes them when they have been inactive.
    pub(super) async fn delete_consumers(&self) {
        let deleting = async {
            for name in self.consumers.take() {
                ask(self.leader()?, &format!("CONSUMER.DELETE.{STREAM}.{name}"), &Value::Null).await?;
            }
            anyhow::Ok(())
        };
        let _ = tokio::time::timeout(ANSWER_TIMEOUT, deleting).await;
    }

    fn address(&self, name: &str) -> Result<&str> {
        let mut found = self.servers.iter().filter(|server| server.name == name || self.servers.len() == 1);
        let server = found.next().with_context(|| format!("the address of server {name:?} was not given"))?;
        Ok(&server.address)
    }
}

/// Name of the server that leads a stream or a consumer, from an API response. Empty for a single server without a
/// cluster.
fn leader(answer: &Value) -> &str {
    answer.pointer("/cluster/leader").and_then(Value::as_str).unwrap_or_default()
}

fn stream_config(replicas: usize) -> Value {
    json!({
        "name": STREAM,
        "subjects": ["b", "b.*"],
        "storage": "memory",
        "num_replicas": replicas,
        "retention": "limits",
        "discard": "old",
        "max_bytes": STREAM_BYTES,
        "max_msgs": -1,
        "max_age": 0,
    })
}

/// The settings of a consumer that sends all messages to the subject `inbox`, and needs no acknowledgements.
pub(super) fn subscriber_config(inbox: &str) -> Value {
    json!({
        "deliver_subject": inbox,
        "deliver_policy": "new",
        "ack_policy": "none",
        "replay_policy": "instant",
        "num_replicas": 1,
        "mem_storage": true,
        "inactive_threshold": nanos(INACTIVE),
    })
}

/// The settings of a JetStream consumer that acts as a consumer group: its members acknowledge each message. With
/// `inbox`, the server pushes the messages to that subject. Without it, the members pull them.
pub(super) fn group_config(inbox: Option<&str>, replicas: usize, unacknowledged_max: u32) -> Value {
    let mut config = json!({
        "deliver_policy": "new",
        "ack_policy": "explicit",
        "max_ack_pending": unacknowledged_max,
        "replay_policy": "instant",
        "num_replicas": replicas,
        "mem_storage": true,
        "inactive_threshold": nanos(INACTIVE),
    });
    if let (Some(inbox), Some(config)) = (inbox, config.as_object_mut()) {
        config.insert("deliver_subject".to_owned(), inbox.into());
        config.insert("deliver_group".to_owned(), QUEUE.into());
    }
    config
}

/// The subject at which members request messages from a consumer.
pub(super) fn next_subject(consumer: &str) -> String {
    format!("$JS.API.CONSUMER.MSG.NEXT.{STREAM}.{consumer}")
}

/// Sends an API request, and repeats it until the servers can answer.
async fn ask(address: &str, what: &str, question: &Value) -> Result<Value> {
    let (subject, deadline) = (format!("$JS.API.{what}"), Instant::now() + READY_TIMEOUT);
    loop {
        let refusal = match tokio::time::timeout(ANSWER_TIMEOUT, request(address, &subject, question)).await {
            Ok(answer) => {
                let answer = answer?;
                match answer.get("error") {
                    None => return Ok(answer),
                    Some(error) => error.to_string(),
                }
            }
            Err(_) => "no answer".to_owned(),
        };
        ensure!(Instant::now() < deadline, "JetStream at {address}: {what}: {refusal}");
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(names: &[&str], leader: &str) -> Cluster {
        let server = |name: &&str| Server { name: (*name).to_owned(), address: format!("{name}:4222") };
        Cluster {
            servers: names.iter().map(server).collect(),
            version: String::new(),
            leader: leader.to_owned(),
            consumers: RefCell::default(),
        }
    }

    #[test]
    fn the_leader_is_found_by_its_name() {
        assert_eq!(cluster(&["n0", "n1"], "n1").leader().unwrap(), "n1:4222");
        assert!(cluster(&["n0", "n1"], "n2").leader().is_err());
    }

    #[test]
    fn a_server_that_is_alone_needs_no_name() {
        assert_eq!(leader(&json!({"config": {}})), "");
        assert_eq!(cluster(&["n0"], "").leader().unwrap(), "n0:4222");
    }

    #[test]
    fn a_leader_is_read_from_an_answer() {
        assert_eq!(leader(&json!({"cluster": {"name": "bench", "leader": "n2"}})), "n2");
    }
}
