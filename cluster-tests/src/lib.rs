//! Tests of whole nodes over real sockets. The tests are in `tests/`, and their shared code is here:
//!
//! - [`launch`] starts all nodes: inside the process of a test, as processes, and as containers.
//! - [`program`] runs the `broky` program, for the tests in `processes/` and those of the command line.
//! - [`turns`] limits the number of tests that run nodes at the same time.
//! - [`metrics`] and [`http`] read the node's metrics, and call its HTTP API.
//! - [`grpc`] and [`wire`] imitate faulty clients, with low-level HTTP/2 and hand-made protobuf bytes. Tests with
//!   correct clients use `broky_client`.
//! - [`member`] is a member of a consumer group that sends only the requests that the test wants.
//! - [`mqtt_client`] is such a client for MQTT.
//! - [`relay`] is a TCP forwarder. It gives clients a fixed address while a test replaces the node behind it.
//! - [`ledger`] records the messages that a subscriber receives, and checks that they arrive once and in order.
//! - [`outcomes`] asserts that many calls have succeeded, and names the first error.
//! - [`wait`] waits for conditions. Tests never wait for a fixed time.
//!
//! The `chaos` binary injects faults into clusters of real processes, and measures how long pushes are interrupted
//! ([`chaos`]):
//!
//! - [`launch::supervisor`] starts, kills and pauses processes or containers.
//! - [`proxy`] forwards all connections to the nodes, and can break the links between nodes.
//! - [`observer`] reads the cluster map and other state from the nodes.
//! - [`journal`] writes the history of the run.
//! - [`linux`] has the system calls that tie `chaos` to Linux.

#![deny(missing_docs)]
#![expect(clippy::print_stderr, reason = "test tools write to their terminal")]
#![expect(clippy::unwrap_used, reason = "for tests: a failure here fails the test")]

pub mod chaos;
pub mod error;
pub mod grpc;
pub mod http;
pub mod journal;
pub mod launch;
pub mod ledger;
pub mod linux;
pub mod member;
pub mod metrics;
pub mod mqtt_client;
pub mod observer;
pub mod outcomes;
pub mod program;
#[cfg(test)]
#[cfg(target_os = "linux")]
mod proxy_tests;
pub mod relay;
pub mod secure;
pub mod turns;
pub mod wait;
pub mod wire;

pub use broky_proxy as proxy;
pub use broky_sim::{check, history, sim};
use broky_sim::{mqtt, padding, percentile};

/// Generates two tests for each given function. One test runs a node with one worker thread, and the other runs a node
/// with three. The second test covers the passing of messages between workers.
#[macro_export]
macro_rules! with_one_and_three_workers {
    ($($claim:ident),* $(,)?) => {
        mod one_worker {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $claim() {
                super::$claim(1).await;
            })*
        }
        mod three_workers {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $claim() {
                super::$claim(3).await;
            })*
        }
    };
}
