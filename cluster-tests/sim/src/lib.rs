//! Runs and judges clusters without a socket or a process. The programs `sim` and `check` are in `bin/`.
//!
//! - [`sim`] simulates whole clusters in virtual time, one run per seed.
//! - [`history`] is the record of a run, of the simulator or of the chaos harness.
//! - [`check`] judges a history by a list of invariants.
//! - [`mqtt`] has the model clients for MQTT, and their rules.

#![deny(missing_docs)]
#![expect(clippy::print_stderr, reason = "test tools write to their terminal")]
#![expect(clippy::unwrap_used, reason = "for tests: a failure here fails the test")]

pub mod check;
pub mod history;
pub mod mqtt;
pub mod padding;
pub mod percentile;
pub mod sim;
