//! Tests of the `broky` command as a shell runs it, with real processes, pipes, signals and exit codes.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test may fail")]
#![expect(clippy::print_stderr, reason = "the test runner shows it when a test fails")]
#![cfg_attr(not(target_os = "linux"), allow(dead_code, unused_imports, reason = "helpers of the tests for Linux"))]

mod admin;
mod admin_port;
mod back_pressure;
mod blocked;
mod certificates;
mod clocks;
mod closed_readers;
mod cluster;
mod coordinator;
mod copies;
mod crowds;
mod demo;
mod elsewhere;
mod ends;
mod events;
mod expiry;
mod fields;
mod first;
mod group_changes;
mod group_end;
mod groups;
mod jobs;
mod json;
mod leaving;
mod limits;
mod log;
mod losses;
mod membership;
mod messages;
// Only Linux has loopback addresses other than 127.0.0.1.
#[cfg(target_os = "linux")]
mod names;
mod node;
mod notices;
mod pipes;
mod position;
mod procedures;
mod process;
mod ready;
mod released;
mod requests;
mod restarted;
mod retained;
mod saved_files;
mod scaling;
mod secrets;
mod secure;
mod serve;
mod settings;
#[cfg(target_os = "linux")]
mod signals;
mod starts;
mod status;
mod storage;
mod subscribers;
mod then;
mod tokens;
mod tools;
mod unreachable;
mod views;
mod workers;
mod zones;
