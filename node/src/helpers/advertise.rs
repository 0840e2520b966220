//! The addresses that clients and other nodes use to connect to this node.

use std::borrow::Cow;
use std::net::{Ipv6Addr, SocketAddr};

use crate::platform::host_name;

/// Returns the `host:port` that this node publishes for the listener with the address `bound`. `advertise` is the value
/// of `--advertise`.
///
/// The host comes from `advertise` if given, otherwise from `bound`. This machine's name replaces a wildcard address in
/// `bound`. The port comes from `bound`. Only for the client listener, a port in `advertise` overrides it.
pub(crate) fn advertised(advertise: Option<&str>, bound: SocketAddr, is_for_clients: bool) -> String {
    match advertise.map(split) {
        Some((host, Some(port))) if is_for_clients => format!("{host}:{port}"),
        Some((host, _)) => format!("{}:{}", bracketed(host), bound.port()),
        None if bound.ip().is_unspecified() => format!("{}:{}", host_name(), bound.port()),
        None => bound.to_string(),
    }
}

/// Adds the brackets that an IPv6 address needs before a port.
fn bracketed(host: &str) -> Cow<'_, str> {
    if host.parse::<Ipv6Addr>().is_ok() { format!("[{host}]").into() } else { host.into() }
}

/// Splits an address into host and port. The port is `None` when the address has no valid port. An IPv6 address with a
/// port needs brackets.
pub(crate) fn split(address: &str) -> (&str, Option<u16>) {
    match address.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => match port.parse() {
            Ok(port) => (host, Some(port)),
            Err(_) => (address, None),
        },
        Some(_) | None => (address, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_without_a_port_is_advertised_with_the_bound_port() {
        let bound = SocketAddr::from(([0, 0, 0, 0], 7401));
        assert_eq!(advertised(Some("a.example"), bound, true), "a.example:7401");
        assert_eq!(advertised(Some("[::1]"), bound, false), "[::1]:7401");
        assert_eq!(advertised(Some("::1"), bound, false), "[::1]:7401");
    }

    #[test]
    fn advertised_port_applies_only_to_clients() {
        let bound = SocketAddr::from(([0, 0, 0, 0], 7401));
        assert_eq!(advertised(Some("a.example:80"), bound, true), "a.example:80");
        assert_eq!(advertised(Some("[::1]:80"), bound, false), "[::1]:7401");
    }

    #[test]
    fn bound_address_is_advertised_by_default() {
        assert_eq!(advertised(None, SocketAddr::from(([127, 0, 0, 1], 7400)), true), "127.0.0.1:7400");
    }
}
