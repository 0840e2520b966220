//! The flags of `broky fanout`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use broky_shell::units::{parse_listen, parse_time};

use crate::kafka::AccessArgs;

/// The largest weight of a group's member.
const WEIGHT_MAX: u32 = 10_000;

#[derive(Debug, clap::Args)]
pub struct FanoutArgs {
    /// The name of the service. Daemons with the same id, topic and --server share the records.
    #[arg(long, value_name = "ID")]
    pub id: String,
    /// The topic to distribute: the key of the messages in broky. With --kafka, also the name of the Kafka topic to
    /// copy.
    #[arg(long, value_name = "T")]
    pub topic: String,
    /// The address that service instances connect to. 0.0.0.0:4987 admits instances of other machines; the protocol has
    /// neither passwords nor encryption.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:4987", value_parser = parse_listen)]
    pub listen: SocketAddr,
    /// Nodes to connect to: host:port, separated by commas. By default, fanout runs its own node, and stops that node
    /// on exit. It then shares nothing with other daemons.
    #[arg(long, env = "BROKY_SERVER", value_name = "ADDR,..", value_delimiter = ',')]
    pub server: Vec<String>,
    /// Copy the topic from this Kafka cluster: host:port of its brokers, separated by commas. Default: the brokers in
    /// Docker link variables such as KAFKA_PORT_9092_TCP_ADDR. Without brokers, the records are the broky messages
    /// whose key is --topic.
    #[arg(long, value_name = "ADDR,..", value_delimiter = ',')]
    pub kafka: Vec<String>,
    /// How long an instance may take to acknowledge a record. After this time, another instance gets the record.
    #[arg(long, value_name = "TIME", default_value = "50ms", value_parser = parse_time)]
    pub ack_timeout: Duration,
    /// The number of records that an instance can hold without acknowledging them.
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=16_384))]
    pub in_flight: u16,
    /// Each instance's share of the records, for canary releases: `canary-*=5,*=95`. The first pattern that matches the
    /// instance's id applies. Default: 1 for each.
    #[arg(long, value_name = "ID=N,..", value_delimiter = ',')]
    pub weight: Vec<Weight>,
    /// Write a CPU profile to this file. It needs the program perf.
    #[arg(long, value_name = "FILE")]
    pub cpuprofile: Option<PathBuf>,
    /// Log when instances connect or disconnect. With -vv, also log redelivered records. With -vvv, log every record.
    #[arg(short, action = clap::ArgAction::Count)]
    pub verbose: u8,
    #[command(flatten)]
    pub access: AccessArgs,
}

/// The weight of the instances whose ids match `pattern`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Weight {
    /// An exact instance id, or a prefix followed by `*`.
    pub pattern: String,
    pub weight: u32,
}

impl FromStr for Weight {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (pattern, weight) = text.rsplit_once('=').ok_or("use ID=WEIGHT, such as canary-*=5")?;
        let weight = weight.parse().ok().filter(|weight| (1..=WEIGHT_MAX).contains(weight));
        let weight = weight.ok_or_else(|| format!("a weight is a number from 1 to {WEIGHT_MAX}"))?;
        Ok(Self { pattern: pattern.to_owned(), weight })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_weights_are_rejected() {
        for wrong in ["", "5", "a=", "a=0", "a=10001", "a=-1"] {
            assert!(wrong.parse::<Weight>().is_err(), "{wrong}");
        }
    }
}
