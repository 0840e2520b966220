//! Errors that stop a test run before it has a result. A failed check is not such an error: the result reports it.

use std::io;
use std::time::Duration;

use broky_client::{ConnectError, SubscribeError};
use thiserror::Error;

/// The reason why a test run could not be completed. The harness stops the cluster. To retry, start a new run.
#[derive(Debug, Error)]
pub enum HarnessError {
    /// A process could not be started or reached, or a file could not be written.
    #[error("{what}: {error}")]
    Io {
        /// The failed operation.
        what: String,
        /// The cause.
        error: io::Error,
    },
    /// The cluster did not reach an expected state in time.
    #[error("not within {limit:?}: {what}; last seen: {seen}")]
    Late {
        /// The expected state.
        what: String,
        /// The time limit.
        limit: Duration,
        /// The last observed state.
        seen: String,
    },
    /// A node's process ended by itself. The log file of the process has the reason.
    #[error("node {node} ended with {status}; its log is {log}")]
    Ended {
        /// Name of the node.
        node: String,
        /// The exit status.
        status: String,
        /// Path of the log file.
        log: String,
    },
    /// A node sent an invalid answer, or refused a request.
    #[error("{asked}: {words}")]
    Answer {
        /// The request.
        asked: String,
        /// The problem with the answer.
        words: String,
    },
    /// The client could not connect.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// A subscription could not be opened.
    #[error(transparent)]
    Subscribe(#[from] SubscribeError),
}

impl HarnessError {
    /// Makes an error from an I/O error. `what` is the failed operation.
    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |error| Self::Io { what, error }
    }

    /// Makes an error about an invalid answer or a refused request. `asked` is the request, and `words` is the problem.
    pub(crate) fn answer(asked: impl Into<String>, words: impl std::fmt::Display) -> Self {
        Self::Answer { asked: asked.into(), words: words.to_string() }
    }
}
