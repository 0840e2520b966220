//! The time limit for a node's confirmation of a stream.
//!
//! A node can need several round trips to other nodes before it confirms. On a starved host, every attempt would miss a
//! fixed limit. So the limit doubles with each attempt that times out, and returns to its usual value after a quick one.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The limit grows up to this multiple of its usual value.
const FACTOR_MAX: u32 = 4;

/// The factor by which all streams of a client lengthen their limit.
#[derive(Debug)]
pub(crate) struct ConfirmLimit(AtomicU32);

impl Default for ConfirmLimit {
    fn default() -> Self {
        Self(AtomicU32::new(1))
    }
}

impl ConfirmLimit {
    pub(super) fn limit(&self, usual: Duration) -> Duration {
        usual.saturating_mul(self.0.load(Ordering::Relaxed))
    }

    pub(super) fn handle_timeout(&self) {
        self.0.store((self.0.load(Ordering::Relaxed) * 2).min(FACTOR_MAX), Ordering::Relaxed);
    }

    /// Records a confirmation that arrived after `took`.
    pub(super) fn handle_confirmation(&self, took: Duration, usual: Duration) {
        if took < usual {
            self.0.store(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_grows_with_timeouts_and_shrinks_only_after_a_quick_confirmation() {
        let (confirm, usual) = (ConfirmLimit::default(), Duration::from_secs(3));
        let grown = [(); 3].map(|()| {
            confirm.handle_timeout();
            confirm.limit(usual).as_secs()
        });
        assert_eq!(grown, [6, 12, 12]);
        confirm.handle_confirmation(usual * 2, usual);
        assert_eq!(confirm.limit(usual), usual * FACTOR_MAX);
        confirm.handle_confirmation(usual / 2, usual);
        assert_eq!(confirm.limit(usual), usual);
    }
}
