//! The HTTP/2 pings that find dead links between nodes.
//!
//! Links for forwarded pushes and relayed deliveries ping often, because they have no other way to detect a silent
//! peer.
//!
//! Replication links ping rarely, so that an idle node can sleep. Their pings serve only to close abandoned
//! connections, because the leader detects a dead follower by missing acknowledgements.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};
use hyper_util::rt::TokioTimer;

use super::Method;

/// Interval of the pings that the dialling node sends.
pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(1);
/// When a ping has no answer for this long, the link ends.
pub(super) const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The ping interval on connections that this node has accepted from other nodes. The next constant is the timeout of
/// these pings.
///
/// When a ping times out, this node closes the connection. That discards any forwarded pushes that are still in
/// transit. After so long a silence, their sender has most likely given up on them already.
pub(super) const SERVED_KEEP_ALIVE: Duration = Duration::from_secs(2);
pub(super) const SERVED_KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// On a replication link, the interval and the timeout of HTTP/2 pings are longer by this time.
const REPLICATION_DELAY: Duration = Duration::from_secs(30);

/// The timer for the pings of one connection. On a replication link, it adds [`REPLICATION_DELAY`] to each deadline.
///
/// hyper's own ping settings cannot do this, because they are fixed when the connection opens. The accepting node
/// learns only later, from the first request, whether the link is for replication.
#[derive(Clone, Default)]
pub(super) struct PingTimer {
    is_replication: Arc<AtomicBool>,
}

impl PingTimer {
    /// If `method` shows that this is a replication link, lengthens the ping interval and timeout by
    /// [`REPLICATION_DELAY`].
    pub(super) fn adapt(&self, method: Method) {
        self.is_replication.store(method == Method::Replicate, Ordering::Relaxed);
    }
}

impl Timer for PingTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        let delay = if self.is_replication.load(Ordering::Relaxed) { REPLICATION_DELAY } else { Duration::ZERO };
        TokioTimer::new().sleep_until(deadline + delay)
    }

    fn now(&self) -> Instant {
        TokioTimer::new().now()
    }
}
