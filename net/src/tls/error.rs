//! The errors of certificate files.

use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// A user may pass a secret by mistake where a file path is expected. So errors hide a nonexistent path that consists
/// of at least this many base64 characters. The shortest private key and an access token both have this length.
const SECRET_BYTES_MIN: usize = 64;
/// Errors show this text instead of a path that may be a secret.
const HIDDEN: &str = "(hidden: give the name of a file, not its content)";

/// Why a certificate or private key cannot be used or made. Nothing changed, except that [`issue`](super::issue) may
/// have written some files before the error.
#[derive(Debug, Error)]
pub enum TlsError {
    /// A file cannot be read or written.
    #[error("{}: {error}", path.display())]
    File {
        /// The path of the file. If the user seems to have passed a private key instead of a path, a placeholder hides
        /// the key.
        path: PathBuf,
        /// The error of the system.
        error: io::Error,
    },
    /// The content of a file is wrong, or does not match another file.
    #[error("{}: {reason}", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// Why the content is invalid.
        reason: String,
    },
    /// The certificate or the key has a form that TLS cannot use.
    #[error("{}: {error}", path.display())]
    Unusable {
        /// The file.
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
        move |error| Self::File { path: if may_be_secret(&path) { HIDDEN.into() } else { path }, error }
    }

    /// Converts the error of rustls about a certificate and its key.
    pub(crate) fn pair(certificate: &Path, key: &Path) -> impl FnOnce(rustls::Error) -> Self {
        move |error| match error {
            rustls::Error::InconsistentKeys(_) => {
                Self::content(certificate, format!("this certificate does not match the key in {}", key.display()))
            }
            rustls::Error::InvalidCertificate(_) => Self::unusable(certificate)(error),
            _ => Self::unusable(key)(error),
        }
    }

    pub(crate) fn content(path: &Path, reason: impl Into<String>) -> Self {
        Self::Content { path: path.to_owned(), reason: reason.into() }
    }

    pub(crate) fn unusable(path: &Path) -> impl FnOnce(rustls::Error) -> Self + use<> {
        let path = path.to_owned();
        move |error| Self::Unusable { path, error }
    }
}

/// Whether a path looks like the content of a key file, as in `BROKY_TLS_KEY="$(cat ops.key)"`.
fn may_be_secret(path: &Path) -> bool {
    let text = path.to_string_lossy();
    let is_base64 = text.chars().all(|c| c.is_ascii_alphanumeric() || "+/= ".contains(c));
    (text.contains("-----") || text.contains('\n') || (is_base64 && text.len() >= SECRET_BYTES_MIN)) && !path.exists()
}
