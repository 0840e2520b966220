//! The flags of `broky kafka`.

use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub struct KafkaArgs {
    /// The topic in Kafka. Its name becomes the key of the copied messages in broky.
    #[arg(long, value_name = "T")]
    pub topic: String,
    /// Brokers of the Kafka cluster: host:port, separated by commas.
    #[arg(long, value_name = "ADDR,..", value_delimiter = ',', required = true)]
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
    #[command(flatten)]
    pub access: AccessArgs,
}

// The flags for a Kafka cluster with TLS or a login. `broky fanout` has them too.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "TLS and login at Kafka")]
pub struct AccessArgs {
    /// Use TLS, and trust the CA in this PEM file. `system` means the CAs of the operating system.
    #[arg(long, value_name = "FILE")]
    pub kafka_tls_ca: Option<PathBuf>,
    /// The client's certificate, in a PEM file, if the brokers demand one.
    #[arg(long, value_name = "FILE", requires_all = ["kafka_tls_ca", "kafka_tls_key"])]
    pub kafka_tls_cert: Option<PathBuf>,
    /// The private key of that certificate, in a PEM file.
    #[arg(long, value_name = "FILE", requires = "kafka_tls_cert")]
    pub kafka_tls_key: Option<PathBuf>,
    /// Log in with this SASL mechanism. Without TLS, `plain` sends the password unencrypted.
    #[arg(long, value_enum, value_name = "MECHANISM", ignore_case = true, requires = "kafka_user")]
    pub kafka_sasl: Option<Mechanism>,
    /// The user for the login.
    #[arg(long, value_name = "NAME", requires = "kafka_sasl")]
    pub kafka_user: Option<String>,
    /// A file with the user's password. Default: the password in the variable BROKY_KAFKA_PASSWORD.
    #[arg(long, value_name = "FILE", requires = "kafka_sasl")]
    pub kafka_password_file: Option<PathBuf>,
}

impl AccessArgs {
    pub fn is_given(&self) -> bool {
        self.kafka_tls_ca.is_some() || self.kafka_sasl.is_some()
    }
}

/// A mechanism of SASL.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Mechanism {
    Plain,
    #[value(name = "scram-sha-256")]
    ScramSha256,
    #[value(name = "scram-sha-512")]
    ScramSha512,
}

/// Where to start reading a Kafka topic that was never copied before.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Begin {
    /// With the records that arrive from now on, or with the oldest open transaction.
    Newest,
    /// With the oldest record that Kafka has.
    Earliest,
}
