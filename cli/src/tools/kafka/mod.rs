//! `broky kafka`: copies the records of a Kafka topic into broky, each of them once.
//!
//! - [`source`]: finds the partitions of the topic, and starts copying each partition.
//! - [`partition`]: fetches the records of one partition, and pushes them.
//! - [`protocol`] and [`batches`]: the protocol of Kafka.
//! - [`runs`]: converts records to messages, and divides them into requests.
//! - [`position`]: stores how far each partition is copied, and explains why no record is copied twice.

pub(crate) mod args;
mod attempts;
mod batches;
mod partition;
mod position;
mod protocol;
mod runs;
mod source;

use std::time::Duration;

use self::args::KafkaArgs;
use crate::shell::connect::Reach;
use crate::shell::signals::Signals;

pub(crate) use self::source::Source;

/// The name of the message header that holds the Kafka partition of a copied record.
pub(crate) const PARTITION_HEADER: &str = "kafka-partition";
/// The name of the message header that holds the Kafka offset of a copied record.
pub(crate) const OFFSET_HEADER: &str = "kafka-offset";
/// How long the command tries to connect to a broky node at startup.
const REACH_WITHIN: Duration = Duration::from_secs(30);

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
