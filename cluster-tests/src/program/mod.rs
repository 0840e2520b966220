//! Runs the `broky` program for tests, as a shell does: with real processes, pipes, signals and exit codes.
//!
//! The test targets `commands` (`cli/tests/commands`) and `processes` (`cluster-tests/processes`) share this code. Both
//! belong to the package `broky-cli`, because cargo builds a program only for the tests of its own package.

pub mod admin;
pub mod balancer;
pub mod folder;
pub mod lines;
pub mod process;
pub mod tls;
