//! Checks the certificates that nodes show each other, and reads fields of certificates.
//!
//! Nodes do not verify each other's host names, because a node can be reached under many addresses. So any holder of a
//! node certificate can pose as another node. That gives it no further access: every node already accepts connections
//! from any holder of a node certificate.

use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore, SignatureScheme,
};
use webpki::{EndEntityCert, KeyUsage};
use x509_cert::ext::pkix::{SubjectAltName, name::GeneralName};
use x509_cert::{Certificate, der::Decode as _};

/// The object identifier of the X.509 extension that lists a certificate's allowed uses, such as server or client.
const EXTENDED_KEY_USAGE: &str = "2.5.29.37";
/// The object identifier of the common name in a certificate's subject.
const COMMON_NAME: &str = "2.5.4.3";

/// Accepts the certificates of the cluster's nodes, and no others.
#[derive(Debug)]
pub(crate) struct NodeVerifier {
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
}

impl NodeVerifier {
    pub(crate) fn new(roots: Arc<RootCertStore>, provider: Arc<CryptoProvider>) -> Self {
        Self { roots, provider }
    }

    /// Checks this node's own certificate as other nodes would. `ca` is the CA's file, for the error text.
    pub(crate) fn check_own(&self, chain: &[CertificateDer<'_>], ca: &Path) -> Result<(), String> {
        let (end, between) = chain.split_first().ok_or("this file contains no certificate")?;
        self.check(end, between, UnixTime::now()).map_err(|error| {
            let Error::InvalidCertificate(error) = error else { return error.to_string() };
            match error {
                CertificateError::Expired => "this certificate has expired".to_owned(),
                CertificateError::NotValidYet => "this certificate is not valid yet: check the clock".to_owned(),
                CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                    format!("no CA in {} has signed this certificate", ca.display())
                }
                CertificateError::Other(error) => error.to_string(),
                error => error.to_string(),
            }
        })
    }

    /// Checks that a certificate comes from the CA, and that it may be used as a server and as a client.
    fn check(&self, end: &CertificateDer<'_>, between: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        if !lists_uses(end) {
            return Err(Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(NotOfNode)))));
        }
        let certificate = EndEntityCert::try_from(end).map_err(refuse)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        for usage in [KeyUsage::client_auth(), KeyUsage::server_auth()] {
            certificate
                .verify_for_usage(algorithms, &self.roots.roots, between, now, usage, None, None)
                .map_err(refuse)?;
        }
        Ok(())
    }
}

/// Whether a node that trusts these CAs accepts this certificate from a client.
pub(crate) fn is_trusted(certificate: &CertificateDer<'_>, roots: &RootCertStore) -> bool {
    let algorithms = super::provider().signature_verification_algorithms.all;
    let (now, usage) = (UnixTime::now(), KeyUsage::client_auth());
    EndEntityCert::try_from(certificate)
        .is_ok_and(|it| it.verify_for_usage(algorithms, &roots.roots, &[], now, usage, None, None).is_ok())
}

/// Whether a certificate lists its uses (extended key usage). A node's certificate must have this list. Without it, TLS
/// libraries allow every use, so a client's certificate could pass as a node's.
fn lists_uses(certificate: &CertificateDer<'_>) -> bool {
    let parsed = Certificate::from_der(certificate);
    let extensions = parsed.ok().and_then(|parsed| parsed.tbs_certificate.extensions).unwrap_or_default();
    extensions.iter().any(|extension| extension.extn_id.to_string() == EXTENDED_KEY_USAGE)
}

/// The name of a certificate's holder: a node, client or user. `None` when the certificate cannot be parsed.
///
/// This is the last common name, because a subject goes from the general to the specific. cert-manager and SPIFFE issue
/// certificates without one. Their name is the first URI, email address or DNS name, in this order of preference.
pub(crate) fn holder(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = Certificate::from_der(certificate).ok()?.tbs_certificate;
    let mut parts = parsed.subject.0.iter().flat_map(|part| part.0.iter());
    if let Some(name) = parts.rfind(|part| part.oid.to_string() == COMMON_NAME) {
        return String::from_utf8(name.value.value().to_vec()).ok();
    }
    let alternatives = parsed.get::<SubjectAltName>().ok()?.map(|(_, names)| names.0).unwrap_or_default();
    let ranked = alternatives.iter().filter_map(|name| match name {
        GeneralName::UniformResourceIdentifier(uri) => Some((0, uri)),
        GeneralName::Rfc822Name(address) => Some((1, address)),
        GeneralName::DnsName(host) => Some((2, host)),
        _ => None,
    });
    let best = ranked.min_by_key(|(rank, _)| *rank);
    Some(best.map_or_else(|| parsed.subject.to_string(), |(_, name)| name.to_string()))
}

/// When a certificate expires. `None` when the certificate cannot be parsed.
pub(crate) fn expires(certificate: &[u8]) -> Option<SystemTime> {
    let parsed = Certificate::from_der(certificate).ok()?;
    Some(UNIX_EPOCH + parsed.tbs_certificate.validity.not_after.to_unix_duration())
}

/// Converts a webpki error to a rustls error. The chosen `CertificateError` determines the TLS alert for the peer, and
/// the error text for the operator.
fn refuse(error: webpki::Error) -> Error {
    Error::InvalidCertificate(match error {
        webpki::Error::CertExpired { .. } => CertificateError::Expired,
        webpki::Error::CertNotValidYet { .. } => CertificateError::NotValidYet,
        webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer,
        webpki::Error::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        webpki::Error::RequiredEkuNotFoundContext(_) => CertificateError::Other(OtherError(Arc::new(NotOfNode))),
        other => CertificateError::Other(OtherError(Arc::new(other))),
    })
}

/// A peer's certificate is not that of a node. rustls prints this error with `Debug`, so `Debug` writes the readable
/// text.
#[derive(thiserror::Error)]
#[error("this is the certificate of a client, not of a node: it does not list the use as a server and as a client")]
struct NotOfNode;

impl std::fmt::Debug for NotOfNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{self}")
    }
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(end_entity, intermediates, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for NodeVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(end_entity, intermediates, now).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls12_signature(self, message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls13_signature(self, message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ServerCertVerifier::supported_verify_schemes(self)
    }
}
