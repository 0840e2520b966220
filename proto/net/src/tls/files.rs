//! Reads certificates and keys from PEM files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use super::error::TlsError;
use super::pem::pem_blocks;
use super::provider;
use crate::platform::{FileVersion, file_version};

/// In place of the path of a CA file, this word means the CAs that the operating system trusts.
const SYSTEM: &str = "system";
/// Where operating systems keep their CAs: Debian and NixOS, Red Hat, SUSE, and Alpine, macOS and the BSDs.
const SYSTEM_FILES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// A certificate, its intermediate certificates, and its private key.
#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) certified: Arc<CertifiedKey>,
}

impl Identity {
    pub(crate) fn read(certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        let certified = CertifiedKey::from_der(read_certificates(certificate)?, read_key(key)?, &provider());
        Ok(Self { certified: Arc::new(certified.map_err(TlsError::pair(certificate, key))?) })
    }

    #[cfg(feature = "node")]
    #[expect(clippy::indexing_slicing, reason = "`read_certificates` returns at least one certificate")]
    pub(crate) fn certificate(&self) -> &CertificateDer<'static> {
        &self.certified.cert[0]
    }
}

fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let text = read_pem(path)?.concat();
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        let reason = "this key is encrypted with a password; decrypt it with `openssl pkey -in OLD -out NEW`";
        return Err(TlsError::content(path, reason));
    }
    // The error of the parser can contain a part of the key, so it is not shown.
    let reason = "this file contains no private key in PEM form; `openssl pkey` and `openssl pkcs12` convert others";
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| TlsError::content(path, reason))
}

/// The version of each file. `None` for a missing file, and for a pipe.
pub(crate) type Versions = Vec<Option<FileVersion>>;

/// Reads the metadata that shows whether a file has changed. Links are followed, because Kubernetes updates a Secret by
/// changing a link.
pub(crate) fn versions(files: &[PathBuf]) -> Versions {
    let version = |file| std::fs::metadata(file).ok().filter(std::fs::Metadata::is_file).map(|it| file_version(&it));
    files.iter().map(version).collect()
}

/// Reads a text file, such as one with an access token. Accepts the byte order marks and the UTF-16 that Windows tools write.
/// Invalid bytes become U+FFFD, which a reader of secrets must reject.
///
/// # Errors
/// When the file cannot be read.
pub fn read_text(path: &Path) -> io::Result<String> {
    let bytes = std::fs::read(path)?;
    let (text, _, _) = encoding_rs::UTF_8.decode(&bytes);
    // Remove all byte order marks, not only a leading one: a file made by concatenating others can have several.
    Ok(text.replace('\u{feff}', ""))
}

/// Reads the blocks of a PEM file.
pub(super) fn read_pem(path: &Path) -> Result<Vec<String>, TlsError> {
    let file = std::fs::read(path).map_err(TlsError::file(path))?;
    pem_blocks(&file).map_err(|error| TlsError::content(path, error.to_string()))
}

/// The file with the CAs that a client trusts: `path`, or the file of the operating system for the word `system`.
pub(crate) fn find_roots(path: &Path) -> Result<PathBuf, TlsError> {
    if path != Path::new(SYSTEM) || path.is_file() {
        return Ok(path.to_owned());
    }
    let stated = std::env::var_os("SSL_CERT_FILE").filter(|file| !file.is_empty()).map(PathBuf::from);
    stated.or_else(|| SYSTEM_FILES.iter().map(PathBuf::from).find(|file| file.is_file())).ok_or_else(|| {
        TlsError::content(path, "this system has no file of CAs: install ca-certificates, or set SSL_CERT_FILE")
    })
}

/// Whether a file has the CAs of the operating system. TLS cannot use some of them, and users cannot remove those.
fn is_of_system(path: &Path) -> bool {
    SYSTEM_FILES.iter().any(|file| path == *file) || std::env::var_os("SSL_CERT_FILE").is_some_and(|file| path == file)
}

/// Reads the certificates of the CAs to trust.
pub(crate) fn read_roots(path: &Path) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    let errors: Vec<_> = read_certificates(path)?.into_iter().filter_map(|it| roots.add(it).err()).collect();
    match errors.into_iter().next() {
        Some(error) if roots.is_empty() || !is_of_system(path) => Err(TlsError::unusable(path)(error)),
        _ => Ok(roots),
    }
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let mut certificates = Vec::new();
    for (number, block) in (1..).zip(read_pem(path)?) {
        match CertificateDer::from_pem_slice(block.as_bytes()) {
            Ok(certificate) => certificates.push(certificate),
            // One file can serve as the certificate and as its key.
            Err(_) if block.contains(" KEY-----") || block.contains(" PARAMETERS-----") || is_of_system(path) => {}
            // Hide the parser's error: it can quote a line of the file.
            Err(_) => {
                let cure = "remove it, or convert it with `openssl x509`";
                let reason = format!("PEM block {number} is damaged, or is no plain CERTIFICATE; {cure}");
                return Err(TlsError::content(path, reason));
            }
        }
    }
    if certificates.is_empty() {
        let reason =
            "this file contains no certificate in PEM form; `openssl x509` and `openssl pkcs12` convert others";
        return Err(TlsError::content(path, reason));
    }
    Ok(certificates)
}
