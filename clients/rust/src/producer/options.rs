//! Options of a producer.

use std::time::Duration;

use broky_proto::limits::{BATCH_BYTES_MAX, MESSAGE_BYTES_HARD_MAX, MESSAGE_BYTES_MAX};
use broky_proto::v1::Acks;

use crate::timeout::TIMEOUT_MAX;

/// Options of a producer. The defaults suit most applications.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProducerOptions {
    /// Selects when a node confirms a push. With the default, [`Acks::Committed`], the node waits until every in-sync
    /// replica holds the message. With `Leader`, a failover can lose a confirmed message. With `None`, the node does
    /// not report failures after it has accepted the message.
    pub acks: Acks,
    /// Size at which a batch is closed, in bytes. Default 128 KiB, from 1 KiB to 4 MiB less 1 KiB. An idle stream sends
    /// smaller batches at once. A higher value raises the throughput of large messages, but adds latency under load.
    pub batch_bytes_max: usize,
    /// Limit for the bytes of unsettled messages, for all nodes together. When a message does not fit, `push` waits.
    /// Default 4 MiB, at least 1. A higher value takes more memory, and more data is resent after a broken stream.
    pub in_flight_bytes_max: usize,
    /// When this many requests to a node are unanswered, a batch for that node waits until it is full or an answer
    /// arrives. Default 1, at least 1. A higher value makes batches under load smaller, which costs client and node
    /// more CPU per message. Single messages without a ticket do not count. A distant node gets about one request for
    /// each millisecond of its round trip, up to 128.
    pub unanswered_requests_max: usize,
    /// How long the producer retries a message before it reports the push as failed. Default 30 s, at least 1 ms. With
    /// a higher value, pushes survive longer outages, but errors are reported later. Progress restarts this
    /// time: an outcome for an earlier message to the same node, or bytes that arrive there.
    pub delivery_timeout: Duration,
    /// When requests are unanswered and the node shows no life for this long, the producer moves the stream to another
    /// node. Default 3 s, at least 1 ms. A value below the failover time causes needless resends.
    pub silence_timeout: Duration,
    /// Maximum size of an encoded message, in bytes. The push of a larger message fails at once. Use the same value as
    /// the nodes' `--message-max`. Default 1 MiB, at most 4,095 KiB.
    pub message_bytes_max: usize,
    /// Whether receipts contain the message's position. Default false, because positions make answers longer.
    pub want_positions: bool,
}

impl Default for ProducerOptions {
    fn default() -> Self {
        Self {
            acks: Acks::Committed,
            batch_bytes_max: 128 << 10,
            in_flight_bytes_max: 4 << 20,
            unanswered_requests_max: 1,
            delivery_timeout: Duration::from_secs(30),
            silence_timeout: Duration::from_secs(3),
            message_bytes_max: MESSAGE_BYTES_MAX,
            want_positions: false,
        }
    }
}

const TIMEOUT_MIN: Duration = Duration::from_millis(1);
const BATCH_BYTES_MIN: usize = 1 << 10;
/// The protocol's limit for a request, less 1 KiB for the request's options.
const BATCH_BYTES_HARD_MAX: usize = BATCH_BYTES_MAX - 1024;

impl ProducerOptions {
    /// The options with every value within its range.
    pub(crate) fn clamped(self) -> Self {
        Self {
            batch_bytes_max: self.batch_bytes_max.clamp(BATCH_BYTES_MIN, BATCH_BYTES_HARD_MAX),
            in_flight_bytes_max: self.in_flight_bytes_max.max(1),
            unanswered_requests_max: self.unanswered_requests_max.max(1),
            delivery_timeout: self.delivery_timeout.clamp(TIMEOUT_MIN, TIMEOUT_MAX),
            silence_timeout: self.silence_timeout.clamp(TIMEOUT_MIN, TIMEOUT_MAX),
            message_bytes_max: self.message_bytes_max.min(MESSAGE_BYTES_HARD_MAX),
            ..self
        }
    }
}
