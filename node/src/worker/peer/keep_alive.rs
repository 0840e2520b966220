//! When a silent link between nodes counts as dead.
//!
//! A node that sends much gets no answer to its ping for a long time, because the ping waits behind the data. So its
//! limit is either long, or the receiver reports the arriving bytes ([`broky_shard::Arrivals`]).

use std::time::Duration;

use broky_net::http2::KeepAlive;

use super::Method;

/// For a dialling node that has no other way to detect a silent peer.
const DIALLED: KeepAlive = KeepAlive { interval: Duration::from_secs(1), timeout: Duration::from_secs(2) };
/// For an accepting node. The end of the link discards forwarded pushes that are still in transit. After so long a
/// silence, their sender has most likely given up on them already.
pub(super) const SERVED: KeepAlive = KeepAlive { interval: Duration::from_secs(2), timeout: Duration::from_secs(3) };
/// Serves only to close abandoned connections, and lets an idle node sleep.
pub(super) const RARE: KeepAlive = KeepAlive { interval: Duration::from_secs(30), timeout: Duration::from_secs(30) };
/// Serves the same purpose. The pings also keep a detour open, which ends after 30 s without a byte in one direction.
const SENDING: KeepAlive = KeepAlive { interval: Duration::from_secs(10), timeout: Duration::from_secs(50) };

impl Method {
    /// The limits of the node that has opened the link.
    pub(super) fn dialled_keep_alive(self) -> KeepAlive {
        match self {
            // The shard detects a dead follower itself.
            Self::Replicate => RARE,
            Self::Forward | Self::Relay | Self::History | Self::Consume | Self::Mqtt => DIALLED,
        }
    }

    /// The limits of the node that has accepted the link.
    pub(super) fn served_keep_alive(self) -> KeepAlive {
        match self {
            Self::Replicate => RARE,
            Self::Relay | Self::History => SENDING,
            // The window of `Consume` is small, so its updates show progress.
            Self::Forward | Self::Consume | Self::Mqtt => SERVED,
        }
    }
}
