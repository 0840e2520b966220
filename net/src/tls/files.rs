//! Reads certificates and keys from PEM files.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::error::TlsError;

/// A certificate, its intermediate certificates, and its private key.
#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) key: PrivateKeyDer<'static>,
}

impl Identity {
    pub(crate) fn read(certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        let chain = read_certificates(certificate)?;
        let text = read_text(key).map_err(TlsError::file(key))?;
        let parsed = PrivateKeyDer::from_pem_slice(text.as_bytes());
        // The error of the parser can contain a part of the key, so it is not shown.
        let parsed = parsed.map_err(|_| TlsError::content(key, "this file contains no private key in PEM form"))?;
        Ok(Self { chain, key: parsed })
    }
}

/// The inode, size, mtime and ctime of each file. `None` for a missing file, and for a pipe.
pub(crate) type Versions = Vec<Option<[i128; 4]>>;

/// Reads the metadata that shows whether a file has changed. The mtime alone is not enough, because some programs
/// preserve it when they replace a file.
pub(crate) fn versions(files: &[PathBuf]) -> Versions {
    let version = |file| {
        let it = std::fs::metadata(file).ok().filter(std::fs::Metadata::is_file)?;
        let change = i128::from(it.ctime()) * 1_000_000_000 + i128::from(it.ctime_nsec());
        Some([it.ino().into(), it.len().into(), it.mtime().into(), change])
    };
    files.iter().map(version).collect()
}

/// Reads a file with certificates, a private key or an access token. Accepts the byte order marks and the UTF-16 that
/// Windows tools write.
///
/// # Errors
/// When the file cannot be read.
pub fn read_text(path: &Path) -> io::Result<String> {
    let bytes = std::fs::read(path)?;
    let text = match bytes.strip_prefix(b"\xff\xfe") {
        Some(utf16) => {
            let units = utf16.chunks(2).filter_map(|pair| pair.try_into().ok()).map(u16::from_le_bytes);
            String::from_utf16_lossy(&units.collect::<Vec<_>>())
        }
        None => String::from_utf8_lossy(&bytes).into_owned(),
    };
    // Remove all byte order marks, not only a leading one: a file made by concatenating PEM files can have several.
    Ok(text.replace('\u{feff}', ""))
}

/// Reads the certificates of the CAs to trust.
pub(crate) fn read_roots(path: &Path) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in read_certificates(path)? {
        roots.add(certificate).map_err(TlsError::unusable(path))?;
    }
    Ok(roots)
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let text = read_text(path).map_err(TlsError::file(path))?;
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    match parsed {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) => Err(TlsError::content(path, "this file contains no certificate in PEM form")),
        // Hide the parser's error: it can quote a line of the file, and the file may also contain a private key.
        Err(_) => Err(TlsError::content(path, "a certificate in this file is incomplete, or not in PEM form")),
    }
}
