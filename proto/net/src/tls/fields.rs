//! Reads fields of certificates. No function here checks a signature.

use std::net::IpAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use rustls::pki_types::CertificateDer;
use x509_cert::ext::pkix::{ExtendedKeyUsage, SubjectAltName, name::GeneralName};
use x509_cert::{Certificate, der::Decode as _};

/// The object identifier of the common name in a certificate's subject.
const COMMON_NAME: &str = "2.5.4.3";
/// The object identifiers of the use as a server, and of the use as a client.
const SERVER_AND_CLIENT: [&str; 2] = ["1.3.6.1.5.5.7.3.1", "1.3.6.1.5.5.7.3.2"];
/// The name in the certificate of a CA that `broky cert` makes.
pub(super) const CA_NAME: &str = "broky CA";
/// `broky cert` lists these hosts for each node, after the given addresses and before the node's name.
pub(super) const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// The extensions that it gives to a node, in their order: the CA's key, the hosts, the key's use and the extended uses.
const NODE_EXTENSIONS: [&str; 4] = ["2.5.29.35", "2.5.29.17", "2.5.29.15", "2.5.29.37"];

/// Whether `broky cert` accepts this character in a name.
pub(super) fn is_usual_in_name(character: char) -> bool {
    character.is_alphanumeric() || "-_.@".contains(character)
}

/// The name of a certificate's holder: a node, client or user. `None` when the certificate cannot be parsed.
///
/// This is the last common name, because a subject goes from the general to the specific. cert-manager and SPIFFE issue
/// certificates without one. Their name is the first URI, email address or DNS name, in this order of preference.
pub(crate) fn holder(certificate: &CertificateDer<'_>) -> Option<String> {
    let whole = Certificate::from_der(certificate).ok()?;
    let parsed = whole.tbs_certificate();
    if let Some(name) = parsed.subject().iter().filter(|part| part.oid.to_string() == COMMON_NAME).last() {
        return String::from_utf8(name.value.value().to_vec()).ok();
    }
    let alternatives = parsed.get_extension::<SubjectAltName>().ok()?.map(|(_, names)| names.0).unwrap_or_default();
    let ranked = alternatives.iter().filter_map(|name| match name {
        GeneralName::UniformResourceIdentifier(uri) => Some((0, uri)),
        GeneralName::Rfc822Name(address) => Some((1, address)),
        GeneralName::DnsName(host) => Some((2, host)),
        _ => None,
    });
    let best = ranked.min_by_key(|(rank, _)| *rank);
    Some(best.map_or_else(|| parsed.subject().to_string(), |(_, name)| name.to_string()))
}

/// When a certificate expires. `None` when the certificate cannot be parsed.
pub(crate) fn expires(certificate: &[u8]) -> Option<SystemTime> {
    let parsed = Certificate::from_der(certificate).ok()?;
    Some(UNIX_EPOCH + parsed.tbs_certificate().validity().not_after.to_unix_duration())
}

/// Whether a certificate lists the use as a server and the use as a client (extended key usage).
pub(crate) fn lists_both_uses(certificate: &CertificateDer<'_>) -> bool {
    let parsed = Certificate::from_der(certificate).ok();
    let listed = parsed.and_then(|parsed| parsed.tbs_certificate().get_extension::<ExtendedKeyUsage>().ok()?);
    listed.is_some_and(|(_, uses)| SERVER_AND_CLIENT.iter().all(|id| uses.0.iter().any(|it| it.to_string() == *id)))
}

/// Whether a certificate has the issuer, the extensions and the hosts that `broky cert` gives to nodes, in every release.
pub(crate) fn has_form_of_node(certificate: &CertificateDer<'_>) -> bool {
    let Ok(parsed) = Certificate::from_der(certificate) else { return false };
    let name = holder(certificate).unwrap_or_default().to_ascii_lowercase();
    let hosts = hosts(certificate);
    let local = LOCAL_HOSTS.map(str::to_owned);
    // `broky cert` omits a name that is no valid host.
    let is_host = name.chars().all(|it| it.is_ascii_alphanumeric() || "-.".contains(it));
    let is_usual = name.chars().all(is_usual_in_name);
    let addresses = if is_host { hosts.strip_suffix(&[name]) } else { Some(&hosts[..]) };
    let extensions = parsed.tbs_certificate().extensions().into_iter().flatten().map(|it| it.extn_id.to_string());
    is_usual
        && extensions.eq(NODE_EXTENSIONS)
        && parsed.tbs_certificate().issuer().to_string() == format!("CN={CA_NAME}")
        && addresses.is_some_and(|addresses| addresses.ends_with(&local))
}

/// The DNS names and IP addresses that a certificate lists. DNS names are in lower case.
pub(crate) fn hosts(certificate: &CertificateDer<'_>) -> Vec<String> {
    let parsed = Certificate::from_der(certificate).ok();
    let listed = parsed.and_then(|parsed| parsed.tbs_certificate().get_extension::<SubjectAltName>().ok()?);
    let host = |name: &GeneralName| match name {
        GeneralName::DnsName(name) => Some(name.as_str().to_ascii_lowercase()),
        GeneralName::IpAddress(address) => {
            let v4 = <[u8; 4]>::try_from(address.as_bytes()).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(address.as_bytes()).map(IpAddr::from)).ok().map(|ip| ip.to_string())
        }
        _ => None,
    };
    listed.iter().flat_map(|(_, names)| &names.0).filter_map(host).collect()
}
