//! Tests of the broker's promises on real `broky serve` processes, which the tests kill, pause and restart.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test may fail")]
#![cfg_attr(not(target_os = "linux"), allow(dead_code, unused_imports, reason = "helpers of the tests for Linux"))]

mod access;
mod accidents;
mod admin_port;
mod audit;
mod backups;
mod certificates;
mod clocks;
mod coordinator;
mod copies;
mod crowds;
mod elsewhere;
mod enqueued_backups;
mod events;
mod expiry;
mod generations;
mod group_end;
mod jobs;
mod limits;
mod log;
mod membership;
mod messages;
// Only Linux has loopback addresses other than 127.0.0.1.
#[cfg(target_os = "linux")]
mod names;
mod procedures;
mod queues;
mod reads;
mod ready;
mod released;
mod restarted;
mod retained;
mod same_id;
mod saved;
mod secrets;
mod shares;
mod storage;
mod tokens;
mod workers;
mod zones;

use broky_cluster_tests::launch::{cluster, node};
use broky_cluster_tests::program::{admin, balancer, folder, lines, process, tls};
