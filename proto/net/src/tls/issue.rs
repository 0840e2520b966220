//! Makes a certificate authority (CA), and certificates for nodes and clients.
//!
//! `issue` can also sign with an existing CA, but only with one that it made itself. It always writes `CA_NAME` as the
//! issuer, so its certificates would not match a CA with another name. To detect such a CA, `issue` verifies each new
//! certificate against `ca.pem` before writing it.

use std::fs::File;
use std::io::Write as _;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, SanType,
};
use time::{Duration, OffsetDateTime};

use super::error::TlsError;
use super::fields::{CA_NAME, LOCAL_HOSTS, is_usual_in_name};
use super::files::{read_pem, read_roots};
use super::verify::is_trusted;

/// How long a certificate of a node or client is valid.
const VALID: Duration = Duration::days(365);
/// How long the certificate of the CA is valid.
const CA_VALID: Duration = Duration::days(3_650);
/// A certificate's validity starts this far in the past, so that a machine whose clock is behind accepts a new
/// certificate.
const BACKDATED: Duration = Duration::hours(1);
/// The longest name in a certificate.
const NAME_BYTES_MAX: usize = 64;

/// A node or client that gets a certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Subject {
    /// A node, with the host names and IP addresses under which clients reach it.
    Node {
        /// The node's name.
        name: String,
        /// Host names and IP addresses. The name of the node and this machine's loopback addresses are always added.
        addresses: Vec<String>,
    },
    /// A client with this name.
    Client(String),
}

/// The files of a new certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Issued {
    /// The file with the certificate.
    pub certificate: PathBuf,
    /// The file with the private key. Only its owner can read it.
    pub key: PathBuf,
}

impl Subject {
    fn name(&self) -> &str {
        match self {
            Self::Node { name, .. } | Self::Client(name) => name,
        }
    }

    /// Checks that the name is valid in a certificate, and as the file names `NAME.pem` and `NAME.key`.
    fn check(&self) -> Result<(), TlsError> {
        let name = self.name();
        let is_usual = name.chars().all(is_usual_in_name);
        if name.is_empty() || name.len() > NAME_BYTES_MAX || name.starts_with('.') || !is_usual {
            let reason = format!("{name:?} is no name for a certificate: use letters, digits, -, _, . and @");
            return Err(TlsError::Subject(reason));
        }
        if name == "ca" {
            return Err(TlsError::Subject("\"ca\" is the name of the CA's own files".to_owned()));
        }
        Ok(())
    }

    fn params(&self) -> Result<CertificateParams, TlsError> {
        let mut params = base_params(self.name(), VALID);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        if let Self::Node { name, addresses } = self {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            let local = LOCAL_HOSTS.map(str::to_owned);
            for address in addresses.iter().chain(&local) {
                params.subject_alt_names.push(alternative_name(address)?);
            }
            // Add the node's name only if it is a valid host name. With a name such as `node_1`, clients must connect
            // to one of the addresses above.
            params.subject_alt_names.extend(alternative_name(name));
        }
        Ok(params)
    }
}

/// The parameters that every certificate has: its common name, and its period of validity.
fn base_params(name: &str, valid_for: Duration) -> CertificateParams {
    let mut params = CertificateParams::default();
    let now = OffsetDateTime::now_utc();
    (params.not_before, params.not_after) = (now - BACKDATED, now + valid_for);
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn alternative_name(address: &str) -> Result<SanType, TlsError> {
    let wrong = || TlsError::Subject(format!("{address:?} is neither a host name nor an IP address"));
    let in_brackets = address.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    if let Ok(ip) = in_brackets.unwrap_or(address).parse::<IpAddr>() {
        return Ok(SanType::IpAddress(ip));
    }
    let is_host = |c: char| c.is_ascii_alphanumeric() || "-.*".contains(c);
    if address.is_empty() || !address.chars().all(is_host) {
        return Err(wrong());
    }
    address.try_into().map(SanType::DnsName).map_err(|_| wrong())
}

/// Makes certificates and keys in a folder. Makes a CA there too, unless the folder has one. Never overwrites a file.
///
/// The files are `ca.pem`, `ca.key`, and `NAME.pem` and `NAME.key` for each subject. The CA's key is needed only to
/// make further certificates.
///
/// # Errors
/// When a name is wrong, or a file exists or cannot be written; see [`TlsError`]. Nothing is written when a name is
/// wrong, a file exists, or another tool has made the CA.
pub fn issue(folder: &Path, subjects: &[Subject]) -> Result<Vec<Issued>, TlsError> {
    let mut planned = Vec::new();
    for subject in subjects {
        subject.check()?;
        let files = ["pem", "key"].map(|end| folder.join(format!("{}.{end}", subject.name())));
        let is_twice = planned.iter().any(|(other, _)| *other == files);
        if is_twice {
            let name = subject.name();
            return Err(TlsError::Subject(format!("{name:?} is named twice: nodes and clients need different names")));
        }
        if let Some(file) = files.iter().find(|file| file.exists()) {
            let reason = "a certificate with this name exists; to renew it, move both of its files away first";
            return Err(TlsError::content(file, reason));
        }
        planned.push((files, subject.params()?));
    }
    std::fs::create_dir_all(folder).map_err(TlsError::file(folder))?;
    let issuer = authority(folder)?;
    let ca = folder.join("ca.pem");
    let roots = read_roots(&ca)?;
    let mut issued = Vec::new();
    for ([certificate, key], params) in planned {
        let pair = new_key().map_err(|error| TlsError::content(&key, error.to_string()))?;
        let signed = params.signed_by(&pair, &issuer);
        let signed = signed.map_err(|error| TlsError::content(&certificate, error.to_string()))?;
        if !is_trusted(signed.der(), &roots) {
            let reason = "`broky cert` did not make this CA, or ca.key is not its key; sign with the tools of your \
                          CA, or use another folder";
            return Err(TlsError::content(&ca, reason));
        }
        write(&key, &pair.serialize_pem(), 0o600)?;
        write(&certificate, &signed.pem(), 0o644)?;
        issued.push(Issued { certificate, key });
    }
    Ok(issued)
}

/// Generates a P-256 key. A node computes one signature per handshake, and with P-256 a signature takes far less time
/// than with rcgen's default, P-384.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// The CA of a folder. Makes one if there is none.
fn authority(folder: &Path) -> Result<Issuer<'static, KeyPair>, TlsError> {
    let (certificate, key) = (folder.join("ca.pem"), folder.join("ca.key"));
    let mut params = base_params(CA_NAME, CA_VALID);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let failed = |error: rcgen::Error| TlsError::content(&key, error.to_string());
    match (certificate.exists(), key.exists()) {
        (true, true) => {
            let pair = KeyPair::from_pem(&read_pem(&key)?.concat());
            let pair = pair.map_err(|_| TlsError::content(&key, "this file contains no key that `broky cert` made"))?;
            Ok(Issuer::new(params, pair))
        }
        (true, false) => Err(TlsError::content(&key, "the key of the CA is missing, and new certificates need it")),
        (false, _) => {
            let pair = new_key().map_err(failed)?;
            let signed = params.self_signed(&pair).map_err(failed)?;
            write(&key, &pair.serialize_pem(), 0o600)?;
            write(&certificate, &signed.pem(), 0o644)?;
            Ok(Issuer::new(params, pair))
        }
    }
}

/// Writes a new file with these permissions. Fails when the file exists.
fn write(path: &Path, text: &str, mode: u32) -> Result<(), TlsError> {
    let mut options = File::options();
    let file = options.write(true).create_new(true).mode(mode).open(path);
    let written = file.and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()));
    written.map_err(TlsError::file(path))
}
