//! Signals and their meaning for nodes and commands.
//!
//! | signal | node | `push`, `sub`, `reply`, `drain`, `demo` |
//! |---|---|---|
//! | INT | stop | end with exit code 130 |
//! | TERM | stop | end |
//! | HUP | log a line | end, unless `nohup` started the command |
//! | QUIT | stop | the system's default |
//! | USR1, USR2 | log a line | the system's default |
//! | XFSZ | only the write fails | only the write fails |
//!
//! Without a handler, each of these signals kills the process at once. A node would lose its messages, `push` would
//! print no summary, and `sub` would lose its read position.
//!
//! Other signals need no handler. Rust ignores SIGPIPE. SIGALRM and SIGXCPU come only from limits that the user has
//! set.

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use rustix::process::Signal as Number;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::exit::{INTERRUPTED, fail};
use super::platform::platform;

/// The meaning of a signal for a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ending {
    /// The user interrupts the command with Ctrl-C: SIGINT.
    Interrupt,
    /// Another program ends the command (SIGTERM), or the command's terminal was closed (SIGHUP).
    Terminate,
}

impl Ending {
    /// The outcome of a command that this signal has ended.
    ///
    /// # Errors
    /// After SIGINT, with the exit code [`INTERRUPTED`].
    pub fn outcome(self) -> anyhow::Result<()> {
        match self {
            Self::Interrupt => Err(fail(INTERRUPTED, "interrupted")),
            Self::Terminate => Ok(()),
        }
    }
}

/// The meaning of a signal for a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeSignal {
    /// Stop the node: SIGINT, SIGTERM, SIGQUIT.
    Stop,
    /// SIGHUP, which by convention asks a service to read its files again. A node only logs a line.
    Reload,
    /// The node logs this signal, and otherwise ignores it. Contains the signal's name.
    Unused(&'static str),
}

/// The signals that a process handles, each with its meaning. While this value exists, these signals do not kill the
/// process.
pub struct Signals<T>(Vec<(T, Signal)>);

impl Signals<Ending> {
    /// Handles the signals that end a command.
    ///
    /// # Errors
    /// When the system refuses a handler.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn of_command() -> io::Result<Self> {
        // Handle SIGHUP only if it is not ignored. `nohup` sets it to ignored, so that the command outlives its
        // terminal. A handler would undo that.
        let hang_up = (!platform().is_ignored(Number::HUP)).then_some((Ending::Terminate, Number::HUP));
        let others = [(Ending::Interrupt, Number::INT), (Ending::Terminate, Number::TERM)];
        Self::new(others.into_iter().chain(hang_up))
    }
}

impl Signals<NodeSignal> {
    /// Handles the signals of a node.
    ///
    /// # Errors
    /// When the system refuses a handler.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn of_node() -> io::Result<Self> {
        // Handle SIGQUIT only if it is not ignored. A shell sets it to ignored for a script's background jobs, so that
        // Ctrl-\ does not end them. A handler would undo that.
        let quit = (!platform().is_ignored(Number::QUIT)).then_some((NodeSignal::Stop, Number::QUIT));
        let others = [
            (NodeSignal::Stop, Number::INT),
            (NodeSignal::Stop, Number::TERM),
            (NodeSignal::Reload, Number::HUP),
            (NodeSignal::Unused("SIGUSR1"), Number::USR1),
            (NodeSignal::Unused("SIGUSR2"), Number::USR2),
        ];
        Self::new(others.into_iter().chain(quit))
    }
}

impl<T: Copy> Signals<T> {
    fn new(meanings: impl Iterator<Item = (T, Number)>) -> io::Result<Self> {
        let handle = |number: Number| signal(SignalKind::from_raw(number.as_raw()));
        // A write beyond the file size limit (`ulimit -f`) raises SIGXFSZ, which kills the process by default. Even a
        // log line can cause that. Install a handler, so that only the write fails. Tokio keeps the handler after the
        // `drop`.
        drop(handle(Number::XFSZ)?);
        meanings.map(|(meaning, number)| Ok((meaning, handle(number)?))).collect::<io::Result<_>>().map(Self)
    }

    /// Waits for the next signal. Cancelling the call loses no signal.
    pub async fn next(&mut self) -> T {
        poll_fn(|context| {
            let received = self.0.iter_mut().find_map(|(meaning, signal)| {
                let is_received = signal.poll_recv(context).is_ready();
                is_received.then_some(*meaning)
            });
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}
