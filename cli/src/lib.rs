//! The `broky` command.

mod bench;
mod push;
mod reply;
mod request;
mod sub;

use broky_args::{Args, Command, manual};
use broky_command::{connect, exit, runtime, say, signals, stdin, stdio, stdout, units};
use broky_ops::{cert, explain, groups, identity, nodes, serve, status, subscribers, top};

#[cfg(not(feature = "tools"))]
const NO_TOOLS: &str =
    "this binary was built without the tools; build it with `cargo build --release --features tools`";

/// Runs the command that the arguments of this process name, and returns its exit code.
#[must_use]
pub fn main() -> std::process::ExitCode {
    say::take_panics();
    say::set_drop_counter(broky_node::count_dropped_log_lines);
    let code = exit::code_of(run(broky_args::read()));
    say::finish();
    code
}

fn run(args: Args) -> anyhow::Result<()> {
    identity::prepare(&args)?;
    // `broky reply` does not disable huge pages, because the programs that it starts would inherit that setting.
    if !matches!(args.command, Command::Reply(_)) {
        disable_huge_pages();
    }
    match args.command {
        Command::Demo(args) => broky_demo::run(&args),
        Command::Serve(serve) => serve::run(&serve, &args.tls),
        Command::Push(args) => push::run(&args),
        Command::Sub(args) => sub::run(&args),
        Command::Request(args) => request::run(&args),
        Command::Reply(args) => reply::run(&args),
        Command::Status(args) => status::run(&args),
        Command::Subscribers(args) => subscribers::run(&args),
        Command::Groups(args) => groups::run(&args),
        Command::Top(args) => top::run(&args),
        Command::Explain(args) => explain::run(&args),
        Command::Drain(args) => nodes::drain(&args),
        Command::Forget(args) => nodes::forget(&args),
        Command::Bench(args) => bench::run(&args),
        Command::Cert(args) => cert::run(&args),
        Command::Token => cert::print_token(),
        Command::Manual(args) => manual::run(&args),
        #[cfg(feature = "tools")]
        Command::Tool(tool) => broky_tools::run(&tool),
        #[cfg(not(feature = "tools"))]
        Command::Tool(_) => Err(exit::fail(exit::CONFIG, NO_TOOLS)),
    }
}

/// Turns off transparent huge pages for this process. With these pages of 2 MiB, an idle node takes twice the memory,
/// and a busy node needs more CPU time per delivery. For allocations before this call, mimalloc's Cargo feature
/// `no_thp` avoids huge pages.
fn disable_huge_pages() {
    // Ignore an error: a kernel that has no huge pages refuses this call, and then there is nothing to turn off.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}
