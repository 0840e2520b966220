//! Reads the command line: the list of commands, and the flags that all commands accept. The flags of one command are
//! in `cli/flags`, or beside the command.

use std::ffi::OsString;
use std::path::PathBuf;

use broky_flags::backup::{BackupArgs, RestoreArgs};
use broky_flags::bench::BenchArgs;
use broky_flags::chaos::ChaosArgs;
use broky_flags::demo::DemoArgs;
use broky_flags::enqueue::EnqueueArgs;
use broky_flags::push::PushArgs;
use broky_flags::reply::ReplyArgs;
use broky_flags::request::RequestArgs;
use broky_flags::serve::ServeArgs;
use broky_flags::sub::SubArgs;
use broky_flags::verify::VerifyArgs;
use broky_flags::work::WorkArgs;
use broky_operate::Operation;
use broky_operate::cert::{CertArgs, TokenArgs};
use broky_operate::manual::ManualArgs;
use broky_shell::settings::{path, tidy};
use broky_tools::{Tool, command_of};
use clap::error::ContextKind;
use clap::parser::ValueSource;
use clap::{Arg, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use crate::guard::StopOrphansArgs;
use crate::jobs::JobsArgs;
use crate::lock::LockArgs;

/// A clustered, in-memory push/subscribe broker. It copies each message before a subscriber sees it.
#[derive(Debug, Parser)]
#[command(name = "broky", version, max_term_width = 110)]
pub(crate) struct Args {
    #[command(flatten)]
    pub tls: TlsArgs,
    #[command(subcommand)]
    pub command: Command,
}

/// The certificates of this process: those of a client, or with `serve` those of the node.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "TLS")]
pub(crate) struct TlsArgs {
    // A user may pass a secret by mistake, instead of the name of its file. Two settings keep clap from printing the
    // secret. `hide_env_values` hides the values of environment variables in `--help`. `allow_hyphen_values` prevents
    // an "unknown flag" error that would quote a PEM key, which begins with `-----`.
    /// Use TLS, and trust the CA in this PEM file. For a client, `system` means the CAs of the operating system.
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
    /// The file with this client's token. The client reads it again when it changes. Default: the variable BROKY_TOKEN.
    /// A token as an argument would be visible in the list of processes.
    #[arg(long, env = "BROKY_TOKEN_FILE", value_name = "FILE", global = true, hide_short_help = true, value_parser = path())]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    pub token_file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a demo: push and read real lines on three nodes, kill one of them midway, and check every message.
    Demo(DemoArgs),
    /// Run your command against a local cluster, and meanwhile kill, pause, cut off and restart nodes.
    ///
    /// The timeline and the verdict go to stderr. The exit code is that of the command.
    Chaos(ChaosArgs),
    /// Check that a running cluster loses, repeats and reorders nothing, while you cause faults.
    ///
    /// Exit code 0: passed. 1: failed. 75: the check is incomplete.
    Verify(VerifyArgs),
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
    /// Give jobs to one group, with an optional name, window or schedule.
    Enqueue(EnqueueArgs),
    /// Run a command for each job of a queue.
    Work(WorkArgs),
    /// List, count or find the jobs of a group without taking them, or retry, delete or cancel them.
    Jobs(JobsArgs),
    /// Run a command while holding a lock.
    Lock(LockArgs),
    /// Write the retained values, and the groups with their jobs, to a file.
    Backup(BackupArgs),
    /// Add the values, groups and jobs of a backup that a cluster lacks.
    Restore(RestoreArgs),
    #[command(flatten)]
    Operation(Operation),
    /// Measure a broker.
    Bench(BenchArgs),
    /// Make certificates for nodes and clients, to use TLS.
    Cert(CertArgs),
    /// Make a token for a client. Print the token, and the line to add to the `--access` file.
    ///
    /// With --subject, sign a token that expires, as a backend does for an end user.
    Token(TokenArgs),
    #[command(flatten)]
    Tool(Tool),
    /// Write manual pages and shell completions.
    #[command(hide = true)]
    Manual(ManualArgs),
    /// Stop the command of a killed `broky lock` or `broky chaos`.
    #[command(hide = true)]
    StopOrphans(StopOrphansArgs),
}

/// Reads the command line and the environment. When they are wrong, or the user asks for help, prints a text and ends
/// the process.
///
/// An empty variable counts as unset. Compose files create such variables with `${X:-}`.
pub(crate) fn read() -> Args {
    let mut command = map_args(Args::command(), without_empty_variable);
    let mut words: Vec<_> = std::env::args_os().collect();
    if let Some(tool) = words.first().and_then(command_of) {
        words.splice(..1, ["broky".into(), tool.into()]);
    }
    let matches = command.try_get_matches_from_mut(&words).unwrap_or_else(|error| correct_usage(error, &words).exit());
    let mut args = Args::from_arg_matches(&matches).unwrap_or_else(|error| error.format(&mut command).exit());
    if let Some(addresses) = addresses(&mut args.command) {
        tidy(addresses);
    }
    if matches!(&args.command, Command::Serve(serve) if serve.tls.is_some()) {
        drop_tls_variables(&mut args.tls, &matches);
    }
    args
}

/// Drops the TLS file names that come from environment variables. A node with `--tls` ignores these variables. The user
/// may have set them for client commands in the same shell, so they may name a client's certificate.
fn drop_tls_variables(tls: &mut TlsArgs, matches: &clap::ArgMatches) {
    for (id, file) in [("tls_ca", &mut tls.tls_ca), ("tls_cert", &mut tls.tls_cert), ("tls_key", &mut tls.tls_key)] {
        if matches.value_source(id) == Some(ValueSource::EnvVariable) {
            *file = None;
        }
    }
}

/// Corrects the usage line of an error. When an environment variable sets a flag, clap shows the flag there as if it
/// were mandatory. Parsing the arguments again without the variables yields the correct line.
fn correct_usage(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let plain = map_args(Args::command(), |arg| arg.env(None::<&str>)).try_get_matches_from(words).err();
    let plain = plain.filter(|plain| plain.kind() == error.kind());
    if let Some(usage) = plain.as_ref().and_then(|plain| plain.get(ContextKind::Usage)) {
        error.insert(ContextKind::Usage, usage.clone());
    }
    error
}

/// Changes each argument of a command, and of its subcommands at every level.
fn map_args(command: clap::Command, change: fn(Arg) -> Arg) -> clap::Command {
    command.mut_args(change).mut_subcommands(|command| map_args(command, change))
}

fn without_empty_variable(arg: Arg) -> Arg {
    let value = arg.get_env().and_then(std::env::var_os);
    let is_empty = value.is_some_and(|value| value.to_str().is_some_and(|value| value.trim().is_empty()));
    if is_empty { arg.env(None::<&str>) } else { arg }
}

/// The command's list of node addresses (`--join` or `--server`). `None` for a command without such a list.
fn addresses(command: &mut Command) -> Option<&mut Vec<String>> {
    match command {
        Command::Serve(args) => Some(&mut args.join),
        Command::Push(args) => Some(&mut args.server),
        Command::Sub(args) => Some(&mut args.server),
        Command::Request(args) => Some(&mut args.server),
        Command::Reply(args) => Some(&mut args.server),
        Command::Jobs(JobsArgs { nodes, .. })
        | Command::Enqueue(EnqueueArgs { nodes, .. })
        | Command::Work(WorkArgs { nodes, .. })
        | Command::Verify(VerifyArgs { nodes, .. })
        | Command::Lock(LockArgs { nodes, .. })
        | Command::Backup(BackupArgs { nodes, .. })
        | Command::Restore(RestoreArgs { nodes, .. }) => Some(&mut nodes.server),
        Command::Bench(args) => Some(&mut args.server),
        Command::Tool(tool) => tool.servers(),
        Command::Demo(_)
        | Command::Chaos(_)
        | Command::Operation(_)
        | Command::Cert(_)
        | Command::Token(_)
        | Command::StopOrphans(_)
        | Command::Manual(_) => None,
    }
}
