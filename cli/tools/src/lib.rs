//! Tools that broky replaces. Each has the flags, protocol, files and exit behaviour of its original, so that a user
//! changes the program's path and nothing else.
//!
//! The command runs as `broky filebus ..`, or as `filebus ..` through a link with this name ([`links`]). Each tool has
//! a folder here and a page in `docs/tools/`. The tools use the client library, and know nothing of nodes. A tool that needs
//! a broker and gets no `--server` starts a node as a process of its own ([`node`]).

#![deny(missing_docs)]

mod args;
mod fanout;
mod filebus;
mod group_name;
mod kafka;
pub mod lbroker;
mod links;
mod node;
mod pubsub;

use broky_shell::runtime::{block_on, block_on_with};
use tokio::runtime::Builder;

pub use self::args::{Tool, command_of};

/// Runs the tool until it ends.
///
/// # Errors
/// When the tool fails. The error has the exit code of the command ([`broky_shell::exit::Failure`]).
pub fn run(tool: &Tool) -> anyhow::Result<()> {
    match tool {
        Tool::Pubmsg(args) => block_on(pubsub::publish(args)),
        // The main thread is busy copying lines to stdout, so the connection to the cluster runs on a second thread.
        Tool::Submsg(args) => block_on_with(Builder::new_multi_thread().worker_threads(1), pubsub::subscribe(args)),
        Tool::Filebus(args) => filebus::run(args),
        Tool::Lbroker(args) => block_on(lbroker::run(args)),
        Tool::Fanout(args) => fanout::run(args),
        Tool::Kafka(args) => block_on_with(&mut Builder::new_multi_thread(), kafka::run(args)),
        Tool::Tools(args) => links::run(args),
    }
}
