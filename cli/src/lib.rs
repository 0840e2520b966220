//! The `broky` command.

mod args;
mod backup;
mod bench;
mod chaos;
mod demo;
mod enqueue;
mod guard;
mod identity;
mod jobs;
mod local;
mod lock;
mod push;
mod reply;
mod request;
mod same_cluster;
mod serve;
mod sub;
mod verify;
mod work;

use broky_operate::{cert, manual};
use broky_shell::platform::platform;
use broky_shell::{exit, say};
pub use broky_tools::lbroker;

use crate::args::{Args, Command};

/// Runs the command that the arguments of this process name, and returns its exit code.
pub fn main() -> std::process::ExitCode {
    say::take_panics();
    say::set_drop_counter(broky_node::count_dropped_log_lines);
    let code = exit::code_of(run(crate::args::read()));
    say::finish();
    code
}

fn run(args: Args) -> anyhow::Result<()> {
    identity::prepare(&args)?;
    // With huge pages of 2 MiB, an idle node takes twice the memory, and a busy node needs more CPU time per delivery.
    // For allocations before this call, mimalloc's Cargo feature `no_thp` avoids them. `reply`, `work`, `lock` and
    // `chaos` keep them, because the programs that they start would inherit the setting.
    if !matches!(args.command, Command::Reply(_) | Command::Work(_) | Command::Lock(_) | Command::Chaos(_)) {
        platform().disable_huge_pages();
    }
    match args.command {
        Command::Demo(args) => crate::demo::run(&args),
        Command::Chaos(args) => chaos::run(&args),
        Command::Verify(args) => verify::run(&args),
        Command::Serve(serve) => serve::run(&serve, &args.tls),
        Command::Push(args) => push::run(&args),
        Command::Sub(args) => sub::run(&args),
        Command::Request(args) => request::run(&args),
        Command::Reply(args) => reply::run(&args),
        Command::Enqueue(args) => enqueue::run(&args),
        Command::Work(args) => work::run(&args),
        Command::Jobs(args) => jobs::run(&args),
        Command::Lock(args) => lock::run(&args),
        Command::StopOrphans(args) => guard::stop_orphans(&args),
        Command::Backup(args) => backup::run(&args),
        Command::Restore(args) => backup::restore::run(&args),
        Command::Operation(operation) => same_cluster::check(&operation).and_then(|()| broky_operate::run(&operation)),
        Command::Bench(args) => bench::run(&args),
        Command::Cert(args) => cert::run(&args),
        Command::Token(args) => cert::print_token(&args),
        Command::Manual(args) => manual::run(&args, <Args as clap::CommandFactory>::command),
        Command::Tool(tool) => broky_tools::run(&tool),
    }
}
