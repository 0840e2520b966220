//! Limits the timeouts that an application sets.
//!
//! Applications pass `Duration::MAX` to disable a timeout. Adding that value to an `Instant` panics, in this crate and
//! in its connections. So the client limits each timeout before it computes a deadline.

use std::time::Duration;

/// The longest timeout: 30 years.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(30 * 365 * 24 * 60 * 60);
