//! Tests of the `broky` command as a shell runs it, with real processes, pipes, signals and exit codes.
//!
//! These tests cover flags, output and exit codes. The broker's promises are in `cluster-tests/processes`.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test may fail")]
#![cfg_attr(not(target_os = "linux"), allow(dead_code, unused_imports, reason = "helpers of the tests for Linux"))]

mod back_pressure;
mod blocked;
#[cfg(target_os = "linux")]
mod chaos;
mod closed_readers;
mod data_directory;
mod demo;
mod ends;
mod enqueue;
mod fields;
mod first;
mod foreign_text;
mod group_changes;
mod groups;
mod json;
mod leaving;
mod lock;
mod losses;
mod notices;
mod open_files;
mod pipes;
mod position;
mod private_files;
mod requests;
mod saved_files;
mod scaling;
mod secure;
mod serve;
mod settings;
#[cfg(target_os = "linux")]
mod signals;
mod starts;
mod status;
mod subscribers;
mod then;
mod tools;
mod tunnel;
mod unreachable;
mod verify;
mod views;
mod work;

use broky_cluster_tests::launch::{cluster, node};
use broky_cluster_tests::program::{admin, balancer, folder, lines, process, tls};
