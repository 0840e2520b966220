//! Errors when a history is read or written.

use std::io;
use std::path::PathBuf;

use thiserror::Error;

/// The history cannot be read or written. Discard the records read so far, because an incomplete history proves
/// nothing.
#[derive(Debug, Error)]
pub enum HistoryError {
    /// The file cannot be opened, read or written. Check the path and try again.
    #[error("{}: {error}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        error: io::Error,
    },
    /// A line is not a valid record. The program that wrote the line has a bug, or uses another version of the format.
    /// Only the last line of a file may be incomplete, because a process can be killed while it writes.
    #[error("{}:{line}: {words}", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The line number. The first line is 1.
        line: u64,
        /// The fault in the line.
        words: String,
    },
    /// A line is longer than any valid record. The program stops reading, so that the line does not take too much
    /// memory.
    #[error("{}:{line}: longer than {bytes_max} bytes", path.display())]
    TooLong {
        /// The file.
        path: PathBuf,
        /// The line number. The first line is 1.
        line: u64,
        /// The maximum length of a line, in bytes.
        bytes_max: usize,
    },
}
