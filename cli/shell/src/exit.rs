//! Exit codes of the commands, as in sysexits.h.

use std::io;
use std::process::ExitCode;

use super::printable::printable;
use super::say::lines;
use super::stdio::ReaderGone;
use crate::say;

/// A message or request was rejected, a message was lost, or the command failed for a reason without its own code.
pub const FAILED: u8 = 1;
/// The command was used wrongly.
pub const USAGE: u8 = 2;
/// A file has the wrong content.
pub const BAD_DATA: u8 = 65;
/// A file that the user named cannot be read.
pub const NO_INPUT: u8 = 66;
/// The cluster has no node with the name that the user gave.
pub const NO_NODE: u8 = 68;
/// No server answers.
pub const UNAVAILABLE: u8 = 69;
/// Reading or writing failed.
pub const IO_ERROR: u8 = 74;
/// The command reached its timeout, and its work may still complete. Also: a request has no responder, or a lock is in use.
pub const NOT_IN_TIME: u8 = 75;
/// The cluster does not accept this node: another process has its name, or `broky forget` removed it, or the cluster
/// rejected it. Also: Kafka rejects the login.
pub const NOT_PERMITTED: u8 = 77;
/// The settings cannot work on this machine. For example, a port is in use, the memory is too small, or a certificate
/// is invalid.
pub const CONFIG: u8 = 78;
/// SIGINT ended the command. Shells use the same code.
pub const INTERRUPTED: u8 = 130;
/// The process that reads stdout has ended. Shells use the same code after SIGPIPE.
pub const PIPE_CLOSED: u8 = 141;

/// An error, and the exit code of the command after this error.
#[derive(Debug, thiserror::Error)]
#[error("{error:#}")]
pub struct Failure {
    /// The exit code of the command.
    pub code: u8,
    /// The error to show.
    pub error: anyhow::Error,
}

/// The text of an error with several lines. Each line is printable, so all line breaks are broky's own.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Lines(String);

/// Gives an error its exit code.
pub trait OrExit<T> {
    /// Makes the command end with this exit code after an error.
    ///
    /// # Errors
    /// The same error, as a [`Failure`].
    fn or_exit(self, code: u8) -> anyhow::Result<T>;
}

impl<T, E: Into<anyhow::Error>> OrExit<T> for Result<T, E> {
    fn or_exit(self, code: u8) -> anyhow::Result<T> {
        self.map_err(|error| Failure { code, error: error.into() }.into())
    }
}

/// Creates an error with this exit code and text. The user sees the text as one line.
pub fn fail(code: u8, words: impl std::fmt::Display) -> anyhow::Error {
    Failure { code, error: anyhow::anyhow!("{words}") }.into()
}

/// Creates an error whose text has several lines. `indent` precedes each line but the first.
pub fn fail_with_lines(code: u8, lines: impl IntoIterator<Item = impl AsRef<[u8]>>, indent: &str) -> anyhow::Error {
    let lines: Vec<String> = lines.into_iter().map(printable).collect();
    Failure { code, error: Lines(lines.join(&format!("\n{indent}"))).into() }.into()
}

/// Reports an error on stderr, and returns the exit code.
pub fn code_of(outcome: anyhow::Result<()>) -> ExitCode {
    let Err(error) = outcome else { return ExitCode::SUCCESS };
    if is_broken_pipe(&error) {
        return ExitCode::from(PIPE_CLOSED);
    }
    let code = error.downcast_ref::<Failure>().map_or(FAILED, |failure| failure.code);
    if error.downcast_ref::<Failure>().is_some_and(|failure| failure.error.is::<Lines>()) {
        lines(format!("broky: {error:#}").lines());
    } else if !matches!(code, INTERRUPTED | PIPE_CLOSED) {
        say!("broky: {error:#}");
    }
    ExitCode::from(code)
}

/// Whether the error comes from a closed stdout, and not from a broken connection to a server.
pub fn is_broken_pipe(error: &anyhow::Error) -> bool {
    let inner = match error.downcast_ref::<Failure>() {
        Some(failure) if failure.code == IO_ERROR => &failure.error,
        Some(_) => return false,
        None => error,
    };
    let mut causes = inner.chain().filter_map(|cause| cause.downcast_ref::<io::Error>());
    causes.any(|cause| cause.get_ref().is_some_and(|inner| inner.is::<ReaderGone>()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broken_connection_does_not_count_as_a_closed_stdout() {
        let wrap = |error: io::Error| anyhow::Error::new(error).context("cannot write");
        assert!(is_broken_pipe(&wrap(ReaderGone.into())));
        assert!(!is_broken_pipe(&wrap(io::ErrorKind::BrokenPipe.into())));
    }
}
