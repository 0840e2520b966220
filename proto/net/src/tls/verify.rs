//! Tells the certificates of nodes from those of clients.
//!
//! One CA may sign both kinds, and many CAs give both kinds the same uses. So a certificate counts as a node's when it
//! may serve, and lists a *name of the cluster*: a host in this node's own certificate, or a host to join. A CA gives
//! such a name only to the cluster, because its holder could already pose as a node towards clients.
//!
//! The certificates of `broky cert` need no such name, because their form tells nodes from clients. Whatever a certificate
//! lists, it is no node's when the access file names its holder as an ordinary user.
//!
//! Names are compared as text. A wildcard matches only the same wildcard, because clients may have names below it.
//!
//! Nodes do not verify the host that they dial, because a node can be reached under many addresses. So any holder of a
//! node certificate can pose as another node. That gives it no further access: every node already accepts connections
//! from any holder of a node certificate.

use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore, SignatureScheme,
};
use webpki::{EndEntityCert, KeyUsage};

use super::client::server_name;
use super::error::cure_of;
use super::fields::{has_form_of_node, holder, hosts, lists_both_uses};
use super::files::Identity;
use super::provider;

/// The users of a node's access file.
pub trait Users: std::fmt::Debug + Send + Sync {
    /// Whether the certificate with this name belongs to a user that is no admin.
    fn is_ordinary(&self, holder: &str) -> bool;
}

/// The [`Users`] of a node. Empty until the node starts, and in commands.
pub(crate) type KnownUsers = Arc<OnceLock<Arc<dyn Users>>>;

/// Which certificates of the CA count as those of nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Rule {
    /// This node's own certificate, and those with a name of the cluster.
    Names,
    /// Also those for servers and clients that `broky cert` has made, or that list a host to join without a dot.
    NamesOrForm,
    /// Also a server's certificate that is valid for the dialled host. Commands use this rule.
    NamesOrHost,
}

/// Accepts the certificates of the cluster's nodes.
#[derive(Clone, Debug)]
pub(crate) struct NodeVerifier {
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
    rule: Rule,
    own: CertificateDer<'static>,
    /// The names of the cluster.
    names: Vec<String>,
    /// The hosts to join that have no dot, such as the names of containers.
    short_names: Vec<String>,
    users: KnownUsers,
    /// Accepts further certificates, and connections without one. `None` on the port for nodes.
    clients: Option<Arc<dyn ClientCertVerifier>>,
}

impl NodeVerifier {
    /// `join` has addresses of other nodes, as `host:port`.
    pub(crate) fn new(
        roots: Arc<RootCertStore>,
        identity: &Identity,
        join: &[String],
        rule: Rule,
        users: KnownUsers,
    ) -> Self {
        let own = identity.certificate().clone();
        let joined = join.iter().filter_map(|address| server_name(address).ok());
        let joined = joined.map(|host| host.to_str().trim_end_matches('.').to_ascii_lowercase());
        let short_names =
            joined.clone().filter(|host| !host.contains(['.', ':']) && !host.contains("localhost")).collect();
        let mut names: Vec<_> = hosts(&own).into_iter().chain(joined).filter(|name| is_distinctive(name)).collect();
        names.sort_unstable();
        names.dedup();
        Self { roots, provider: provider(), rule, own, names, short_names, users, clients: None }
    }

    /// A verifier for the ports of clients. It also accepts nodes, whose certificates may lack the use as a client.
    pub(crate) fn with_clients(&self, clients: Arc<dyn ClientCertVerifier>) -> Self {
        Self { clients: Some(clients), ..self.clone() }
    }

    /// Checks this node's own certificate as other nodes would. `ca` is the CA's file, for the error text.
    pub(crate) fn check_own(&self, chain: &[CertificateDer<'_>], ca: &Path) -> Result<(), String> {
        let (end, between) = chain.split_first().ok_or("this file contains no certificate")?;
        self.check(end, between, UnixTime::now()).map_err(|error| {
            if let Some(cure) = cure_of(&error) {
                return cure.to_owned();
            }
            let Error::InvalidCertificate(error) = error else { return error.to_string() };
            match error {
                CertificateError::Expired => "this certificate has expired".to_owned(),
                CertificateError::NotValidYet => "this certificate is not valid yet: check the clock".to_owned(),
                CertificateError::UnknownIssuer | CertificateError::BadSignature => format!(
                    "no CA in {} has signed this certificate; if an intermediate CA has, append its certificate to \
                     this file",
                    ca.display()
                ),
                CertificateError::Other(error) => error.to_string(),
                error => error.to_string(),
            }
        })
    }

    /// Whether a chain is that of a node by [`Rule::Names`].
    pub(crate) fn has_name_of_cluster(&self, chain: &[CertificateDer<'_>]) -> bool {
        chain
            .split_first()
            .is_some_and(|(end, between)| self.is_named(end) && self.check(end, between, UnixTime::now()).is_ok())
    }

    /// Checks that a certificate comes from the CA, and is that of a node.
    fn check(&self, end: &CertificateDer<'_>, between: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        self.check_chain(end, between, now, KeyUsage::server_auth())?;
        if let Some(user) = self.ordinary_user(end) {
            return Err(not_of_node(format!(
                "this certificate is not one of a node: the access file gives {user:?} to a user that is no admin"
            )));
        }
        if self.is_named(end) {
            return Ok(());
        }
        let has_short_name = hosts(end).iter().any(|host| self.short_names.contains(host));
        if self.rule == Rule::NamesOrForm && lists_both_uses(end) && (has_short_name || has_form_of_node(end)) {
            return self.check_chain(end, between, now, KeyUsage::client_auth());
        }
        Err(not_of_node(format!(
            "this certificate is not one of a node: it lists none of the cluster's names {:?}; give all nodes one \
             certificate, or a common DNS name with a dot, or list their hosts in --join",
            self.names
        )))
    }

    /// The holder of a certificate, if it is an ordinary user. This node's own name is exempt, because nodes may share it.
    fn ordinary_user(&self, certificate: &CertificateDer<'_>) -> Option<String> {
        let users = self.users.get()?;
        holder(certificate).filter(|name| users.is_ordinary(name) && holder(&self.own).as_ref() != Some(name))
    }

    fn is_named(&self, certificate: &CertificateDer<'_>) -> bool {
        certificate.as_ref() == self.own.as_ref() || hosts(certificate).iter().any(|host| self.names.contains(host))
    }

    fn check_chain(
        &self,
        end: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
        usage: KeyUsage,
    ) -> Result<(), Error> {
        let certificate = EndEntityCert::try_from(end).map_err(refuse)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        let path = certificate.verify_for_usage(algorithms, &self.roots.roots, between, now, usage, None, None);
        path.map(drop).map_err(refuse)
    }
}

/// Whether a host can identify a cluster. Unrelated certificates also list loopback addresses and short names.
fn is_distinctive(host: &str) -> bool {
    match host.parse::<IpAddr>() {
        Ok(address) => !address.to_canonical().is_loopback() && !address.is_unspecified(),
        Err(_) => host.contains('.') && !host.split('.').any(|label| label.starts_with("localhost")),
    }
}

/// Whether a client accepts a certificate for this host. This function checks only the names.
pub(crate) fn is_valid_for(certificate: &CertificateDer<'_>, host: &ServerName<'_>) -> bool {
    EndEntityCert::try_from(certificate).is_ok_and(|it| it.verify_is_valid_for_subject_name(host).is_ok())
}

/// Whether a node that trusts these CAs accepts this certificate from a client.
pub(crate) fn is_trusted(certificate: &CertificateDer<'_>, roots: &RootCertStore) -> bool {
    let algorithms = provider().signature_verification_algorithms.all;
    let (now, usage) = (UnixTime::now(), KeyUsage::client_auth());
    EndEntityCert::try_from(certificate)
        .is_ok_and(|it| it.verify_for_usage(algorithms, &roots.roots, &[], now, usage, None, None).is_ok())
}

/// Converts a webpki error to a rustls error. The chosen `CertificateError` determines the TLS alert for the peer, and
/// the error text for the operator.
fn refuse(error: webpki::Error) -> Error {
    Error::InvalidCertificate(match error {
        webpki::Error::CertExpired { .. } => CertificateError::Expired,
        webpki::Error::CertNotValidYet { .. } => CertificateError::NotValidYet,
        webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer,
        webpki::Error::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        webpki::Error::RequiredEkuNotFoundContext(_) => {
            let reason = "this is the certificate of a client, not of a node: its uses do not include that as a server";
            return not_of_node(reason.to_owned());
        }
        other => CertificateError::Other(OtherError(Arc::new(other))),
    })
}

fn not_of_node(reason: String) -> Error {
    Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(NotOfNode(reason)))))
}

/// A peer's certificate is not that of a node. rustls prints this error with `Debug`, so `Debug` writes the readable
/// text.
#[derive(thiserror::Error)]
#[error("{0}")]
struct NotOfNode(String);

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
        host: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.rule {
            Rule::NamesOrHost if is_valid_for(end_entity, host) => {
                self.check_chain(end_entity, intermediates, now, KeyUsage::server_auth())
            }
            Rule::Names | Rule::NamesOrForm | Rule::NamesOrHost => self.check(end_entity, intermediates, now),
        }?;
        Ok(ServerCertVerified::assertion())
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
    fn client_auth_mandatory(&self) -> bool {
        self.clients.is_none()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.clients.as_ref().map_or(&[], |clients| clients.root_hint_subjects())
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let as_node = || self.check(end_entity, intermediates, now).map(|()| ClientCertVerified::assertion());
        let Some(clients) = &self.clients else { return as_node() };
        clients.verify_client_cert(end_entity, intermediates, now).or_else(|error| as_node().map_err(|_| error))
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
