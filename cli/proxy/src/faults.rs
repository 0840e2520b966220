//! The faults that a link can have, and the two ends of a link.

use std::fmt;
use std::num::NonZeroU32;
use std::time::Duration;

/// One end of a link: a node, or all clients together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Party {
    /// The node with this index.
    Node(usize),
    /// All processes that are not nodes.
    Clients,
}

impl fmt::Display for Party {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(at) => write!(f, "n{at}"),
            Self::Clients => f.write_str("clients"),
        }
    }
}

/// Faults of the connections between two parties, in one direction. By default, there are no faults. Bytes always keep
/// their order.
///
/// A chunk is the data from one read: at most 16 KiB, or less when the sender pauses.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub struct Faults {
    /// Delay of each chunk. A long delay also limits the throughput: a connection has at most 1 MiB in flight.
    pub delay: Duration,
    /// Random variation of the delay. Each delay is up to this much shorter or longer, with a uniform distribution.
    pub jitter: Duration,
    /// Probability that the proxy holds a chunk back for 200 ms to 1 s, like a retransmitted packet. Later chunks wait
    /// behind this chunk. Values above 1 count as 1; values below 0 and NaN count as 0.
    pub stall: f64,
    /// The rate that all connections of the link share. Each connection holds one chunk in the queue. `None` is unlimited.
    pub bytes_per_second: Option<NonZeroU32>,
    /// When `true`, no bytes, EOFs or resets pass, but connections stay open. The proxy holds the data, and delivers it
    /// when this flag is `false` again.
    pub is_cut: bool,
    /// When `true`, the proxy resets each connection that the sending party has opened or opens, as a firewall does.
    pub is_reset: bool,
}

impl Faults {
    /// Faults that block all data.
    #[must_use]
    pub fn cut() -> Self {
        Self { is_cut: true, ..Self::default() }
    }

    /// Faults that reset all connections.
    #[must_use]
    pub fn reset() -> Self {
        Self { is_reset: true, ..Self::default() }
    }

    /// Faults that delay all data by `delay`, plus or minus `jitter`.
    #[must_use]
    pub fn delayed(delay: Duration, jitter: Duration) -> Self {
        Self { delay, jitter, ..Self::default() }
    }
}
