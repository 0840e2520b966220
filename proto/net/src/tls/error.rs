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
            rustls::Error::InvalidCertificate(_) => match cure_of(&error) {
                Some(cure) => Self::content(certificate, cure),
                None => Self::unusable(certificate)(error),
            },
            _ => Self::content(
                key,
                "this type of key is not supported, such as P-521 or RSA below 2048 bits; use P-256, P-384, Ed25519, \
                 or RSA with 2048 to 4096 bits",
            ),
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

/// The cause and the cure for a certificate whose form TLS cannot use. `None` for other errors.
pub(crate) fn cure_of(error: &rustls::Error) -> Option<&'static str> {
    const CURES: [(&str, &str); 3] = [
        (
            "UnsupportedCertVersion",
            "the certificate has X.509 version 1; issue it again with an extension such as subjectAltName \
             (`openssl x509 -req -extfile FILE`)",
        ),
        (
            "UnsupportedSignatureAlgorithm",
            "the certificate has an unsupported signature, such as SHA-1 or one of a P-521 key; sign with SHA-256 or \
             SHA-384, and with a P-256, P-384, Ed25519 or RSA key",
        ),
        ("CaUsedAsEndEntity", "the certificate is that of a CA; issue one with `basicConstraints=CA:FALSE`"),
    ];
    // rustls passes most of these errors on as opaque values, so only their names tell them apart.
    let rustls::Error::InvalidCertificate(error) = error else { return None };
    let name = format!("{error:?}");
    CURES.iter().find(|(known, _)| name.contains(known)).map(|(_, cure)| *cure)
}

/// Whether a path looks like the content of a key file, as in `BROKY_TLS_KEY="$(cat ops.key)"`.
fn may_be_secret(path: &Path) -> bool {
    let text = path.to_string_lossy();
    let is_base64 = text.chars().all(|c| c.is_ascii_alphanumeric() || "+/= ".contains(c));
    (text.contains("-----") || text.contains('\n') || (is_base64 && text.len() >= SECRET_BYTES_MIN)) && !path.exists()
}
