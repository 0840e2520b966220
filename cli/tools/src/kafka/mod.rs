//! `broky kafka`: copies the records of a Kafka topic into broky, each of them once.
//!
//! - [`source`] and [`lock`]: let one process copy, while others wait.
//! - [`partitions`]: watches the topic in Kafka, and starts a task for each partition.
//! - [`partition`]: follows the log of one partition.
//! - [`wire`] and [`records`]: the protocol of Kafka, and its formats of records.
//! - [`runs`] and [`pusher`]: convert records to messages, and push them.
//! - [`position`] and [`store`]: keep how far each partition is copied, and explain why no record is copied twice.

mod attempts;
mod lock;
mod partition;
mod partitions;
mod position;
mod pusher;
mod records;
mod runs;
mod source;
mod store;
mod wire;

use std::time::Duration;

use broky_flags::kafka::{AccessArgs, KafkaArgs};
use broky_shell::connect::Reach;
use broky_shell::exit::{USAGE, fail};
use broky_shell::signals::Signals;
use broky_shell::units::parse_host_port;

use self::wire::Access;

pub(crate) use self::source::Source;

/// The name of the message header that holds the Kafka partition of a copied record.
pub(crate) const PARTITION_HEADER: &str = "kafka-partition";
/// The name of the message header that holds the Kafka offset of a copied record.
pub(crate) const OFFSET_HEADER: &str = "kafka-offset";
/// How long the command tries to connect to a broky node at startup.
const REACH_WITHIN: Duration = Duration::from_secs(30);

/// A Kafka cluster, and how to connect to it.
pub(crate) struct Kafka {
    /// Some of its brokers, as `host:port`.
    pub(crate) addresses: Vec<String>,
    access: Access,
}

impl Kafka {
    /// Checks the flags, and reads the files that they name.
    ///
    /// # Errors
    /// When a flag or a file is unusable. The error has its exit code.
    pub(crate) fn new(addresses: &[String], access: &AccessArgs) -> anyhow::Result<Self> {
        // clap does not check the addresses, because its errors repeat the value, which could hold a password.
        if addresses.iter().any(|address| address.contains('@')) {
            return Err(fail(USAGE, "--kafka takes no user or password; use --kafka-user and --kafka-password-file"));
        }
        if addresses.iter().any(|address| address.contains("://")) {
            return Err(fail(USAGE, "--kafka takes host:port; for SSL use --kafka-tls-ca, and for SASL --kafka-sasl"));
        }
        let parse = |it: &String| parse_host_port(it).map_err(|error| fail(USAGE, format!("--kafka '{it}': {error}")));
        Ok(Self { addresses: addresses.iter().map(parse).collect::<Result<_, _>>()?, access: Access::load(access)? })
    }
}

pub(crate) async fn run(args: &KafkaArgs) -> anyhow::Result<()> {
    let kafka = Kafka::new(&args.kafka, &args.access)?;
    let mut signals = Signals::of_command()?;
    let reach = Reach { servers: &args.server, timeout: REACH_WITHIN, is_quiet: false };
    let client = tokio::select! {
        client = reach.connect() => client?,
        ending = signals.next() => return ending.outcome(),
    };
    let mut source = Source::new(client.clone(), kafka, &args.source, &args.topic, args.from);
    source.skips_large = args.skip_large;
    let ending = tokio::select! {
        Err(error) = source.copy() => return Err(error),
        ending = signals.next() => ending,
    };
    source.finish().await;
    client.close().await;
    ending.outcome()
}
