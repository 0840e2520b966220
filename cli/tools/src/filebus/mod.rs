//! `filebus`: connects programs through a file, without a broker. It can share the file with the original filebus
//! program, which it replaces.
//!
//! A producer copies stdin in chunks to FILE, the file of `--filename`. Consumers copy the chunks to stdout. There are
//! two modes:
//!
//! - **Lossy**: a producer replaces FILE at any time. Each consumer copies each new FILE that it sees, without a lock.
//! - **Lossless**: a producer waits until FILE does not exist. One consumer copies FILE, and acknowledges it by
//!   removing it. An empty FILE marks the end of the stream of chunks.
//!
//! These files are the protocol:
//!
//! | file | content |
//! |---|---|
//! | FILE | one chunk |
//! | `FILE.__new__` | the next chunk, which the producer then renames to FILE |
//! | `FILE.lock` | nothing; producers and lossless consumers lock it with flock |
//! | `FILE.__stream__` | one byte while a lossless stream is active; the original ignores this file |
//!
//! In the original, the first producer that ends also ends the stream, and only one consumer reads the end marker. Here
//! the stream ends for all consumers, when the last producer ends. The processes coordinate this end through
//! `FILE.__stream__` ([`stream`]).
//!
//! **Invariant:** a process can be killed between any two system calls, and the others continue. The kernel releases
//! the locks of a killed process. So a process has nothing to clean up, and installs no signal handlers.

mod chunker;
mod consumer;
mod files;
mod input;
mod lock;
mod producer;
mod stream;
mod watch;

use std::fmt::Display;

use broky_flags::filebus::{FilebusArgs, Implementation, Side, USAGE_LINE};
use broky_shell::exit::{USAGE, fail_with_lines};
use broky_shell::say;

use self::chunker::Unit;
use self::files::Files;

pub(crate) fn run(args: &FilebusArgs) -> anyhow::Result<()> {
    let Some(filename) = &args.filename else {
        let help = "For more information, try '--help'.";
        let text = format!("--filename is missing\n\nUsage: {USAGE_LINE}\n\n{help}");
        return Err(fail_with_lines(USAGE, text.lines(), ""));
    };
    let files = Files::new(filename)?;
    match &args.side {
        Side::Producer(producer) => {
            let unit = match args.implementation {
                Implementation::Python => Unit::Byte,
                Implementation::Bash => Unit::Line,
            };
            let input = input::Input::new(unit, args.block_size, args.sleep_interval)?;
            producer::run(&files, args, input, producer.end_at_first)
        }
        Side::Consumer => consumer::run(&files, args),
    }
}

/// Reports an event on stderr, with `-v`.
fn report(args: &FilebusArgs, words: impl Display) {
    if args.verbose > 0 {
        say!("broky: {words}");
    }
}

/// Reports a chunk on stderr, with `-vv`.
fn report_chunk(args: &FilebusArgs, words: impl Display) {
    if args.verbose > 1 {
        say!("broky: {words}");
    }
}
