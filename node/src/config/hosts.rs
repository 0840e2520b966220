//! The host names under which a node accepts the requests of browsers.
//!
//! In DNS rebinding, a web page makes its own name resolve to the node. The browser then lets the page read the node's
//! answers, but the header `Host` still names the page. So a node accepts only names that no stranger can own.

use std::net::IpAddr;

use http::{HeaderMap, Uri, header};

use super::{NodeConfig, Origin};
use crate::helpers::advertise::split;
use crate::platform::host_name;

/// Domains that public DNS never has. Kubernetes uses the last two for its Services.
const PRIVATE_DOMAINS: [&str; 4] = [".localhost", ".internal", ".svc", ".cluster.local"];

/// The names of a node.
pub(crate) struct OwnHosts {
    /// The machine's name, the advertised one, the allowed ones, and the hosts of the allowed origins.
    names: Vec<String>,
}

impl OwnHosts {
    pub(crate) fn new(config: &NodeConfig) -> Self {
        let advertised = config.advertise.as_deref().map(|address| split(address).0.to_owned());
        let allowed = config.allowed_origins.iter().filter_map(Origin::host).map(str::to_owned);
        Self {
            names: [host_name()]
                .into_iter()
                .chain(advertised)
                .chain(allowed)
                .chain(config.allowed_hosts.clone())
                .collect(),
        }
    }

    /// Whether the value of a `Host` header is an IP address, a name of this node, or a name outside public DNS.
    pub(crate) fn contains(&self, host: &str) -> bool {
        let host = split(host).0.to_ascii_lowercase();
        let is_private = !host.is_empty() && !host.contains('.');
        let host = host.strip_suffix('.').unwrap_or(&host);
        is_private
            || host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>().is_ok()
            || PRIVATE_DOMAINS.iter().any(|domain| host.ends_with(domain))
            || self.names.iter().any(|name| name.eq_ignore_ascii_case(host))
    }
}

/// The host and port that a request names. HTTP/2 has them in the URL instead of a header.
pub(crate) fn host_of<'a>(uri: &'a Uri, headers: &'a HeaderMap) -> Option<&'a str> {
    let header = || headers.get(header::HOST).map(|host| host.to_str().unwrap_or_default());
    uri.authority().map(|authority| authority.as_str()).or_else(header)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_no_stranger_can_own_are_accepted() {
        let hosts = OwnHosts { names: vec!["n1.example".to_owned()] };
        for host in
            ["10.0.0.1:80", "[::1]:80", "LocalHost", "broky:7400", "b.default.svc", "N1.example.:1", "a.internal"]
        {
            assert!(hosts.contains(host), "{host}");
        }
        for host in ["evil.example", "n1.example.evil.example", "localhost.example", "svc.example:80", "ai.", ""] {
            assert!(!hosts.contains(host), "{host}");
        }
    }
}
