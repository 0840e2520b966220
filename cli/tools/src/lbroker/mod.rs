//! `broky lbroker`: lets clients of lbroker, a small message broker, use a broky cluster. Its server is called the
//! *gateway*.
//!
//! The protocol is plain TCP. Each side sends msgpack values one after the other: clients send commands, and receive
//! messages as `[topic, value]`. There are no replies and no errors.
//!
//! A published message passes these modules:
//!
//! 1. [`connection`] reads bytes, and [`command`] finds the commands in them.
//! 2. [`gateway`] pushes the message to the cluster. Every gateway, including this one, receives it from there.
//! 3. [`hub`] matches the message with the subscriptions ([`interests`], [`pattern`]), and puts it into the [`queue`]
//!    of each subscribed connection.

mod backlog;
mod client;
mod command;
mod connection;
mod fault;
mod gateway;
mod hub;
mod interests;
mod load;
mod metrics;
mod msgpack;
mod pattern;
mod queue;
mod retained;
mod server;

use broky_flags::lbroker::{LbrokerAction, LbrokerArgs};
use broky_shell::open_files;
pub use client::{Client, Message, Sender};
pub use command::{Command, Decoder, Fault};
use gateway::LogFormat;

pub(crate) async fn run(args: &LbrokerArgs) -> anyhow::Result<()> {
    open_files::raise_limit();
    let log = match (args.json, args.debug) {
        (true, _) => Some(LogFormat::Json),
        (false, 1..) => Some(LogFormat::Text),
        (false, 0) => None,
    };
    let action = async {
        match &args.action {
            LbrokerAction::Server(args) => server::run(args, log).await,
            LbrokerAction::TestClient(args) => load::test(args).await,
            LbrokerAction::LogMetrics { address } => load::log_metrics(address).await,
        }
    };
    tokio::task::LocalSet::new().run_until(action).await
}
