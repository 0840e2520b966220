//! `lbroker`: a gateway for the msgpack protocol of a small broker with this name.
//!
//! The protocol is plain TCP. Each side sends msgpack values one after the other: clients send commands, and get arrays
//! of a topic and a value. There are no replies and no errors.
//!
//! A command passes these modules: [`connection`] reads bytes, and [`command`] finds the commands in them. [`gateway`]
//! sends a published message to the cluster, and receives the messages of all gateways. [`hub`] matches them with the
//! subscriptions ([`interests`], [`pattern`]) and puts them into the [`queue`] of each subscribed connection.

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

use broky_args::lbroker::{LbrokerAction, LbrokerArgs};

pub use client::{Client, Message, Sender};
pub use command::{Command, Decoder, Fault};
use gateway::LogFormat;

pub(crate) async fn run(args: &LbrokerArgs) -> anyhow::Result<()> {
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
