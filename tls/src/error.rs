//! The errors of certificate files.

use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// Why a certificate or key cannot be used or made. Nothing changed, except that [`issue`](crate::issue) may have
/// written some files before the error.
#[derive(Debug, Error)]
pub enum TlsError {
    /// A file cannot be read or written.
    #[error("{}: {error}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The error of the system.
        error: io::Error,
    },
    /// The content of a file is wrong.
    #[error("{}: {reason}", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// Why the content is invalid.
        reason: String,
    },
    /// The certificate and the key do not belong together, or the certificate has a form that TLS cannot use.
    #[error("{}: {error}", path.display())]
    Unusable {
        /// The file with the certificate.
        path: PathBuf,
        /// The reason.
        error: rustls::Error,
    },
    /// A name or address for a new certificate is not valid.
    #[error("{0}")]
    Subject(String),
}

impl TlsError {
    pub(crate) fn file(path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |error| Self::File { path, error }
    }

    pub(crate) fn content(path: &Path, reason: impl Into<String>) -> Self {
        Self::Content { path: path.to_owned(), reason: reason.into() }
    }

    pub(crate) fn unusable(path: &Path) -> impl FnOnce(rustls::Error) -> Self + use<> {
        let path = path.to_owned();
        move |error| Self::Unusable { path, error }
    }
}
