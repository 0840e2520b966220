//! The flags of `broky bench`, as clap reads them. `Plan` in `cli` turns them into checked values.

use std::time::Duration;

use broky_proto::system;
use broky_shell::units::parse_bytes;
use clap::{Args, ValueEnum};

use crate::verify::parse_prefix;

/// Measure a broker: throughput, or the latency of single messages and of requests.
#[derive(Args, Clone, Debug)]
pub struct BenchArgs {
    /// The kind of measurement.
    #[arg(long, value_enum, default_value_t = Mode::Throughput)]
    pub mode: Mode,

    /// Nodes to connect to: one, or those of a cluster. Default: the variable BROKY_SERVER, or 127.0.0.1:7400.
    // With clap's `env`, the variable would conflict with the flags for other brokers.
    #[arg(long, value_name = "ADDR,..", value_delimiter = ',')]
    pub server: Vec<String>,

    /// Measure this nats-server instead, with the same work.
    #[arg(long, value_name = "ADDR", conflicts_with = "server")]
    pub nats: Option<String>,

    /// Measure JetStream on these nats-servers, instead of broky. The stream is in memory, with a replica on each
    /// server.
    #[arg(long, value_name = "ADDR,..", conflicts_with_all = ["server", "nats"], value_delimiter = ',')]
    pub jetstream: Option<Vec<String>>,

    /// Measure pub/sub on this Valkey server instead.
    #[arg(long, value_name = "ADDR", conflicts_with_all = ["server", "nats", "jetstream", "read_from"])]
    pub valkey: Option<String>,

    /// With --valkey: measure a stream instead of pub/sub.
    #[arg(long, requires = "valkey")]
    pub stream: bool,

    /// Measure MQTT 3.1.1 at these addresses instead, of broky or any other broker. The clients use them in turn.
    #[arg(long, value_name = "ADDR,..", value_delimiter = ',')]
    #[arg(conflicts_with_all = ["server", "nats", "jetstream", "valkey", "copier", "serve_copier", "read_from"])]
    pub mqtt: Option<Vec<String>>,

    /// With --mqtt: the QoS of publishers and subscribers. A publisher has up to 256 unacknowledged messages.
    #[arg(long, value_name = "N", requires = "mqtt", default_value_t = 1, value_parser = clap::value_parser!(u8).range(0..=2))]
    pub qos: u8,

    /// With --mqtt: give the subscribers persistent sessions. The run deletes them at its end.
    #[arg(long, requires = "mqtt")]
    pub persistent: bool,

    /// Measure the copier at this address instead: see --serve-copier.
    #[arg(long, value_name = "ADDR", conflicts_with_all = ["server", "nats", "jetstream", "valkey", "read_from"])]
    pub copier: Option<String>,

    /// Do not measure, but run a copier at this address. It only copies bytes between connections, which is the least
    /// work that a broker can do.
    #[arg(long, value_name = "ADDR", conflicts_with_all = ["server", "nats", "jetstream", "valkey", "copier"])]
    pub serve_copier: Option<String>,

    /// Which node of a cluster subscribers read from: any, or the leader or a follower of their key.
    #[arg(long, value_enum, default_value_t = ReadFrom::Any, conflicts_with = "nats")]
    pub read_from: ReadFrom,

    /// Publishers, each with its own connection.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    pub publishers: u16,

    /// Subscribers. Each of them gets every message.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub subscribers: u32,

    /// Measure a consumer group with this many members, each with its own connection. Each message goes to one member, which
    /// acknowledges it.
    #[arg(long, value_name = "N", conflicts_with_all = ["subscribers", "nats"], value_parser = clap::value_parser!(u16).range(1..=1_000))]
    pub members: Option<u16>,

    /// With --members: messages that each member can hold without an acknowledgement.
    #[arg(long, value_name = "N", requires = "members", default_value_t = 1_024, value_parser = clap::value_parser!(u16).range(1..=16_384))]
    pub credit: u16,

    /// With --members: enqueue jobs, each with a name of its own, instead of pushing messages.
    #[arg(long, requires = "members", conflicts_with_all = ["jetstream", "valkey", "mqtt", "copier"])]
    pub enqueue: bool,

    /// With --members: measure a queue with this many jobs, which are all due after --seconds. Prints the times to add
    /// and to deliver them, and the times of single calls.
    #[arg(long, value_name = "N", requires = "members", value_parser = clap::value_parser!(u64).range(1..))]
    #[arg(conflicts_with_all = ["jetstream", "valkey", "mqtt", "copier", "mode", "messages", "publishers"])]
    pub scheduled: Option<u64>,

    /// With --members: the kind of JetStream's consumer.
    #[arg(long, value_enum, requires_all = ["members", "jetstream"], default_value_t = Consumer::Pull)]
    pub consumer: Consumer,

    /// Subscribers that share one connection.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub subscribers_per_connection: u32,

    /// Payload size in bytes. Below 16, a payload has no room for a sequence number and a send time. The benchmark then
    /// only counts messages, and cannot check their order or measure latency.
    #[arg(long, value_name = "BYTES", default_value = "128", value_parser = parse_bytes)]
    pub size: usize,

    /// For broky and MQTT: the key of the messages, or the start of several keys. The user must be allowed to push and subscribe
    /// to `KEY*`. With the default, subscribers and groups with the pattern `*` do not get the messages.
    #[arg(long, env = "BROKY_BENCH_KEY", default_value = system::BENCH, value_parser = parse_prefix)]
    pub key: String,

    /// Number of key_partitions (for NATS: subjects), used in turn.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub keys: u16,

    /// Let each publisher use only one of the keys. With as many keys as publishers, each has its own.
    #[arg(long)]
    pub key_per_publisher: bool,

    /// Let the broker confirm each publish at once. Without it, NATS core confirms none, and broky several at a time.
    #[arg(long)]
    pub confirm: bool,

    /// Measure for this long.
    #[arg(long, value_name = "S", default_value = "5", value_parser = parse_seconds)]
    pub seconds: Duration,

    /// Measure until every subscriber has this many messages, instead of for --seconds.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub messages: Option<u64>,

    /// Run this long before measuring.
    #[arg(long, value_name = "S", default_value = "1", value_parser = parse_seconds)]
    pub warmup: Duration,

    /// With --mode open-loop: messages per second of all publishers together, on average.
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    pub rate: u64,

    /// With --mode open-loop: selects the random send times. Runs with the same seed have the same times.
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub seed: u64,

    /// With --mode open-loop: how a publisher waits until the next message is due.
    #[arg(long, value_enum, default_value_t = Pacing::Spin)]
    pub pacing: Pacing,

    /// Bytes that a publisher gathers before it writes. Unset: the best value for the broker.
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub batch: Option<usize>,

    /// Payload bytes that the publishers may be ahead of the slowest subscriber. Unset: depends on the number of
    /// subscribers.
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub window: Option<usize>,

    /// With --jetstream: publish this many messages, wait until JetStream has acknowledged them all, and repeat. Unset:
    /// publish continuously.
    #[arg(long, value_name = "N", requires = "jetstream", value_parser = clap::value_parser!(u64).range(1..))]
    pub burst: Option<u64>,

    /// Threads of the load generator. Unset: one, which is best on a machine with two cores.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    pub threads: Option<u16>,

    /// Fail when no message arrives for this long.
    #[arg(long, value_name = "S", default_value = "10", value_parser = parse_seconds)]
    pub stall: Duration,

    /// Print the lines `measuring` and `measured` around the measured time, for a script that observes the broker.
    #[arg(long)]
    pub marks: bool,

    /// Print one JSON object.
    #[arg(long)]
    pub json: bool,
}

/// The kinds of measurement.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// Delivered messages per second, when publishers send as fast as the slowest subscriber reads.
    Throughput,
    /// Latency with one message in flight per publisher: each sends again when all subscribers have its last message.
    OneInFlight,
    /// Latency at --rate with random (Poisson) intervals, measured from the time at which each message was due to be sent.
    OpenLoop,
    /// Round trips of requests, with one in flight per publisher. One responder sends each payload back.
    Request,
}

/// How the members of a JetStream consumer get messages.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Consumer {
    /// The members request batches of messages.
    Pull,
    /// The server sends messages until too many are unacknowledged.
    Push,
}

/// How a publisher waits until the next message is due.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Pacing {
    /// Check the clock all the time: exact, and uses a whole core.
    Spin,
    /// Sleep: leaves the core free, but the publisher's wake-up counts as latency. On systems other than Linux, the
    /// publisher spins for the last 2 ms of each wait.
    Sleep,
}

/// The node of a cluster that subscribers read from.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadFrom {
    /// Let the client or the broker pick the node, as most programs do.
    Any,
    /// The leader that the publishers write to. With several keys: the leader for the first key.
    Leader,
    /// Any node except the leader.
    Follower,
}

impl ReadFrom {
    /// Whether subscribers may read from a node. `is_leader` says whether the node leads the vbucket of the benchmark's
    /// first key.
    pub fn fits(self, is_leader: bool) -> bool {
        match self {
            Self::Any => true,
            Self::Leader => is_leader,
            Self::Follower => !is_leader,
        }
    }
}

/// The name of a value on the command line, such as `open-loop`.
pub fn name_of(value: impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

/// Parses seconds such as `5` or `0.5`, at most a day.
fn parse_seconds(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text.trim_end_matches('s').parse().map_err(|error| format!("{text:?}: {error}"))?;
    if !(0.0..=86_400.0).contains(&seconds) {
        return Err("must lie between 0 and 86400 seconds".to_owned());
    }
    Ok(Duration::from_secs_f64(seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_may_be_fractions_but_not_negative() {
        assert_eq!(parse_seconds("0.5"), Ok(Duration::from_millis(500)));
        assert!(parse_seconds("-1").is_err());
    }
}
