//! The list of commands, and the flags that all commands accept.

use std::path::PathBuf;

use clap::{Parser, Subcommand};

use crate::admin::{DrainArgs, ExplainArgs, ForgetArgs, GroupsArgs, ListArgs, StatusArgs, TopArgs};
use crate::bench::BenchArgs;
use crate::cert::CertArgs;
use crate::demo::DemoArgs;
use crate::manual::ManualArgs;
use crate::push::PushArgs;
use crate::reply::ReplyArgs;
use crate::request::RequestArgs;
use crate::serve::ServeArgs;
use crate::settings::path;
use crate::sub::SubArgs;
use crate::tools::Tool;

/// A clustered, in-memory push/subscribe broker. It delivers only replicated messages, and reports every loss.
#[derive(Debug, Parser)]
#[command(name = "broky", version, max_term_width = 110)]
pub struct Args {
    #[command(flatten)]
    pub tls: TlsArgs,
    #[command(subcommand)]
    pub command: Command,
}

/// The certificates of this process: those of a client, or with `serve` those of the node.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "TLS")]
pub struct TlsArgs {
    // A user may pass a secret by mistake, instead of the name of its file. Two settings keep clap from printing the
    // secret. `hide_env_values` hides the values of environment variables in `--help`. `allow_hyphen_values` prevents
    // an "unknown flag" error that would quote a PEM key, which begins with `-----`.
    /// Use TLS, and trust the CA in this PEM file.
    #[arg(long, env = "BROKY_TLS_CA", value_name = "FILE", global = true, hide_short_help = true, value_parser = path())]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    pub tls_ca: Option<PathBuf>,
    /// This process's certificate, in a PEM file.
    #[arg(long, env = "BROKY_TLS_CERT", value_name = "FILE", global = true, hide_short_help = true, value_parser = path())]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    pub tls_cert: Option<PathBuf>,
    /// The key of the certificate, in a PEM file.
    #[arg(long, env = "BROKY_TLS_KEY", value_name = "FILE", global = true, hide_short_help = true, value_parser = path())]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    pub tls_key: Option<PathBuf>,
    /// The file with this client's token. Default: the variable BROKY_TOKEN. A token as an argument would be visible in
    /// the list of processes.
    #[arg(long, env = "BROKY_TOKEN_FILE", value_name = "FILE", global = true, hide_short_help = true, value_parser = path())]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    pub token_file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a demo: push and read real lines on three nodes, kill one of them midway, and check every message.
    Demo(DemoArgs),
    /// Run a node.
    Serve(ServeArgs),
    /// Push stdin as messages.
    Push(PushArgs),
    /// Subscribe, and write messages to stdout.
    Sub(SubArgs),
    /// Send a request to another program, and print the reply.
    Request(RequestArgs),
    /// Run a command for each request, and reply with its output.
    Reply(ReplyArgs),
    /// Show a node and its cluster: live nodes, leaders, copies, lag and moves.
    Status(StatusArgs),
    /// List the subscribers of all nodes, and how far each is behind.
    Subscribers(ListArgs),
    /// List the consumer groups with their members and lag, or show or delete one.
    Groups(GroupsArgs),
    /// Show nodes, rates, moves and the slowest subscribers, once a second.
    Top(TopArgs),
    /// Show the vbucket of a key, its replicas, and the subscribers that match.
    Explain(ExplainArgs),
    /// Move all replicas from a node to other nodes, and wait until the node is empty. Nothing is lost.
    Drain(DrainArgs),
    /// Remove a node that is empty or dead. Messages that only a dead node held are lost.
    Forget(ForgetArgs),
    /// Measure a broker.
    Bench(BenchArgs),
    /// Make certificates for nodes and clients, to use TLS.
    Cert(CertArgs),
    /// Make a token for a client. Print the token, and the line to add to the `--access` file.
    Token,
    #[command(flatten)]
    Tool(Tool),
    /// Write manual pages and shell completions.
    #[command(hide = true)]
    Manual(ManualArgs),
}
