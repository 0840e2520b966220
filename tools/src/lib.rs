//! Tools that broky replaces. Each has the flags, protocol, files and exit behaviour of its original, so that a user
//! changes the program's path and nothing else.
//!
//! The command runs as `broky filebus ..`, or as `filebus ..` through a link with this name ([`links`]). Each tool has
//! a folder here and a page in `docs/`. The tools use the client library, and know nothing of nodes. A tool that needs
//! a broker and gets no `--server` starts a node as a process of its own ([`node`]).

mod fanout;
mod filebus;
mod kafka;
pub mod lbroker;
mod links;
mod node;
mod pubsub;

use clap::Subcommand;
use tokio::runtime::Builder;

pub use links::command_of;

/// The commands of the tools.
#[derive(Debug, Subcommand)]
pub enum Tool {
    /// Publish the lines of stdin to a topic, as its only publisher.
    Pubmsg(pubsub::PubmsgArgs),
    /// Print the lines of topics.
    Submsg(pubsub::SubmsgArgs),
    /// Connect programs through a file, without a broker.
    Filebus(filebus::FilebusArgs),
    /// Serve clients of the lbroker protocol.
    Lbroker(lbroker::LbrokerArgs),
    /// Share the records of a topic among service instances, with the fanout protocol.
    Fanout(fanout::FanoutArgs),
    /// Copy the records of a Kafka topic into broky.
    Kafka(kafka::KafkaArgs),
    /// Create symbolic links, so that broky runs under the names of the tools that it replaces.
    Tools(links::ToolsArgs),
}

impl Tool {
    /// Runs the tool until it ends.
    ///
    /// # Errors
    /// When the tool fails. The error has the exit code of the command ([`broky_command::exit::Failure`]).
    pub fn run(&self) -> anyhow::Result<()> {
        match self {
            Self::Pubmsg(args) => block_on(&mut Builder::new_current_thread(), pubsub::publish(args)),
            // The main thread is busy copying lines, so the connection needs a second thread.
            Self::Submsg(args) => block_on(Builder::new_multi_thread().worker_threads(1), pubsub::subscribe(args)),
            Self::Filebus(args) => filebus::run(args),
            Self::Lbroker(args) => block_on(&mut Builder::new_current_thread(), lbroker::run(args)),
            Self::Fanout(args) => fanout::run(args),
            Self::Kafka(args) => block_on(&mut Builder::new_multi_thread(), kafka::run(args)),
            Self::Tools(args) => links::run(args),
        }
    }

    /// The addresses of the cluster that the tool connects to. `None` for a tool without this setting.
    pub fn servers(&mut self) -> Option<&mut Vec<String>> {
        match self {
            Self::Pubmsg(args) => Some(&mut args.server),
            Self::Submsg(args) => Some(&mut args.server),
            Self::Lbroker(args) => args.servers(),
            Self::Fanout(args) => Some(&mut args.server),
            Self::Kafka(args) => Some(&mut args.server),
            Self::Filebus(_) | Self::Tools(_) => None,
        }
    }
}

/// Runs a tool on a new runtime. Does not wait for blocking work at the end, such as a DNS lookup that hangs.
fn block_on(runtime: &mut Builder, tool: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let runtime = runtime.enable_all().build()?;
    let outcome = runtime.block_on(tool);
    runtime.shutdown_background();
    outcome
}
