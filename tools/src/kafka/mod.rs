//! `broky kafka`: copies the records of a Kafka topic into broky, each of them once.
//!
//! - [`source`]: finds the partitions of the topic, and starts copying each partition.
//! - [`partition`]: fetches the records of one partition, and pushes them.
//! - [`protocol`] and [`batches`]: the protocol of Kafka.
//! - [`runs`]: converts records to messages, and divides them into requests.
//! - [`position`]: stores how far each partition is copied, and explains why no record is copied twice.

mod attempts;
mod batches;
mod partition;
mod position;
mod protocol;
mod runs;
mod source;

use std::time::Duration;

use broky_command::connect::Reach;
use broky_command::signals::Signals;
use broky_command::units::parse_host_port;

pub(crate) use self::source::Source;

/// The name of the message header that holds the Kafka partition of a copied record.
pub(crate) const PARTITION_HEADER: &str = "kafka-partition";
/// The name of the message header that holds the Kafka offset of a copied record.
pub(crate) const OFFSET_HEADER: &str = "kafka-offset";
/// How long the command tries to connect to a broky node at startup.
const REACH_WITHIN: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub struct KafkaArgs {
    /// The topic in Kafka. Its name becomes the key of the copied messages in broky.
    #[arg(long, value_name = "T")]
    pub(crate) topic: String,
    /// Brokers of the Kafka cluster: host:port, separated by commas.
    #[arg(long, value_name = "ADDR,..", value_delimiter = ',', required = true, value_parser = parse_host_port)]
    pub(crate) kafka: Vec<String>,
    /// Nodes to connect to: host:port, separated by commas.
    #[arg(long, env = "BROKY_SERVER", value_name = "ADDR,..", value_delimiter = ',', default_value = "127.0.0.1:7400")]
    pub(crate) server: Vec<String>,
    /// Where to start if the topic was never copied before. Later runs resume at the saved offsets.
    #[arg(long, value_enum, default_value_t = Begin::Newest)]
    pub(crate) from: Begin,
    /// The name of the Kafka cluster. Use different names when two clusters have a topic with the same name.
    #[arg(long, value_name = "NAME", default_value = "kafka")]
    pub(crate) source: String,
    /// Skip records that are too large for broky. Without this flag, such a record blocks the copying of its partition.
    #[arg(long)]
    pub(crate) skip_large: bool,
}

/// Where to start reading a Kafka topic that was never copied before.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(crate) enum Begin {
    /// With the records that arrive from now on.
    Newest,
    /// With the oldest record that Kafka has.
    Earliest,
}

pub(crate) async fn run(args: &KafkaArgs) -> anyhow::Result<()> {
    let mut signals = Signals::of_command()?;
    let reach = Reach { servers: &args.server, timeout: REACH_WITHIN, is_quiet: false };
    let client = tokio::select! {
        client = reach.connect() => client?,
        ending = signals.next() => return ending.outcome(),
    };
    let mut source = Source::new(client.clone(), args.kafka.clone(), &args.source, &args.topic, args.from);
    source.skips_large = args.skip_large;
    let ending = tokio::select! {
        Err(error) = source.copy() => return Err(error),
        ending = signals.next() => ending,
    };
    source.finish().await;
    client.close().await;
    ending.outcome()
}
