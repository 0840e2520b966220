//! The flags of `broky kafka`.

use crate::shell::units::parse_host_port;

#[derive(Debug, clap::Args)]
pub(crate) struct KafkaArgs {
    /// The topic in Kafka. Its name becomes the key of the copied messages in broky.
    #[arg(long, value_name = "T")]
    pub topic: String,
    /// Brokers of the Kafka cluster: host:port, separated by commas.
    #[arg(long, value_name = "ADDR,..", value_delimiter = ',', required = true, value_parser = parse_host_port)]
    pub kafka: Vec<String>,
    /// Nodes to connect to: host:port, separated by commas.
    #[arg(long, env = "BROKY_SERVER", value_name = "ADDR,..", value_delimiter = ',', default_value = "127.0.0.1:7400")]
    pub server: Vec<String>,
    /// Where to start if the topic was never copied before. Later runs resume at the saved offsets.
    #[arg(long, value_enum, default_value_t = Begin::Newest)]
    pub from: Begin,
    /// The name of the Kafka cluster. Use different names when two clusters have a topic with the same name.
    #[arg(long, value_name = "NAME", default_value = "kafka")]
    pub source: String,
    /// Skip records that are too large for broky. Without this flag, such a record blocks the copying of its partition.
    #[arg(long)]
    pub skip_large: bool,
}

/// Where to start reading a Kafka topic that was never copied before.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(crate) enum Begin {
    /// With the records that arrive from now on.
    Newest,
    /// With the oldest record that Kafka has.
    Earliest,
}
