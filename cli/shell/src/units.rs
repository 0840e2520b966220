//! Parses and formats sizes, counts, times and addresses as people write them.

use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

pub use broky_proto::units::parse_bytes;

/// The longest accepted time: more than 30 years. A longer time is most likely a mistake, and could overflow when it is
/// added to the current time.
const SECONDS_MAX: f64 = 1e9;

/// Parses a number of seconds above zero, such as `30` or `0.5`.
pub fn parse_seconds(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text.parse().map_err(|error| format!("{error}"))?;
    let duration = Duration::try_from_secs_f64(seconds).ok().filter(|time| !time.is_zero() && seconds <= SECONDS_MAX);
    duration.ok_or_else(|| format!("must be more than 0 and at most {SECONDS_MAX} seconds"))
}

/// Parses a time above zero: `30s`, `500ms`, `1h30m`. A number without a unit is in seconds. A time with a unit is
/// capped at about 30 years, so that adding it to the current time cannot overflow.
pub fn parse_time(text: &str) -> Result<Duration, String> {
    let time = parse_seconds(text).or_else(|_| humantime::parse_duration(text)).ok().filter(|time| !time.is_zero());
    let time = time.map(|time| time.min(Duration::from_secs_f64(SECONDS_MAX)));
    time.ok_or_else(|| "this is no time above 0, such as 30s, 500ms or 1h30m".to_owned())
}

/// Parses an address to connect to: `node-1:7400`, `10.0.0.1:7400`, `[::1]:7400`. The part after the last colon must be
/// the port. Adds missing brackets to an IPv6 address: `::1:7400` becomes `[::1]:7400`.
pub fn parse_host_port(text: &str) -> Result<String, String> {
    let text = text.trim();
    let (host, port) = text.rsplit_once(':').unwrap_or_default();
    if host.parse::<Ipv6Addr>().is_ok() {
        return parse_host_port(&format!("[{host}]:{port}"));
    }
    let is_address = text.parse::<SocketAddr>().is_ok();
    // Accept only characters that are valid in a URL, because clients build a URL from the address.
    let is_name = |c: char| c.is_ascii_alphanumeric() || "-._~%".contains(c);
    let is_host = !host.is_empty() && host.chars().all(is_name);
    let is_port = port.parse::<u16>().is_ok_and(|port| port != 0);
    if (is_address || is_host) && is_port { Ok(text.to_owned()) } else { Err("this is not host:port".to_owned()) }
}

/// Parses an address to listen on: `0.0.0.0:7400`, `[::]:7400`, `localhost:7400`. Port 0 selects a free port.
pub fn parse_listen(text: &str) -> Result<SocketAddr, String> {
    let (host, port) = text.rsplit_once(':').unwrap_or_default();
    let host = if host == "localhost" { "127.0.0.1" } else { host };
    let forms = [format!("{host}:{port}"), format!("[{host}]:{port}")];
    let address = forms.iter().find_map(|form| form.parse().ok());
    address.ok_or_else(|| "this is not an IP address with a port, such as 0.0.0.0:7400 or [::]:7400".to_owned())
}

/// Parses the address at which others reach a node: `node-1`, `10.0.0.1`, `::1` or `[::1]`, each with or without a
/// port. Adds missing brackets to an IPv6 address.
pub fn parse_advertised(text: &str) -> Result<String, String> {
    let is_host = |host: &str| !host.is_empty() && !host.contains([' ', '/', ':']);
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    match bare.parse::<Ipv6Addr>() {
        Ok(_) => match text.strip_suffix(":7400") {
            // Reject a text like `::1:7400` as ambiguous. As a whole it is a valid IPv6 address, but the user probably
            // meant `::1` and the default port 7400.
            Some(host) => Err(format!("an IPv6 host:port needs brackets: write [{host}]:7400, or [{text}] for a host")),
            None => Ok(format!("[{bare}]")),
        },
        Err(_) if is_host(text) => Ok(text.to_owned()),
        Err(_) => parse_host_port(text).map_err(|_| "this is neither host nor host:port".to_owned()),
    }
}

/// Formats a size for people: `1.4 GiB`.
#[expect(clippy::cast_precision_loss, reason = "shown with three digits")]
pub fn show_bytes(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    let digits = if unit == 0 || value >= 100.0 { 0 } else { 1 };
    format!("{value:.digits$} {}", UNITS.get(unit).unwrap_or(&"TiB"))
}

/// Formats a count for people: `3.1 M`, `870 k`.
#[expect(clippy::cast_precision_loss, reason = "shown with three digits")]
pub fn show_count(count: u64) -> String {
    match count {
        0..10_000 => count.to_string(),
        10_000..1_000_000 => format!("{:.0} k", count as f64 / 1e3),
        _ => format!("{:.2} M", count as f64 / 1e6),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_must_be_positive_and_finite() {
        assert_eq!(parse_seconds("1.5"), Ok(Duration::from_millis(1500)));
        for bad in ["0", "-1", "nan", "inf", "1e10", "", "1s"] {
            assert!(parse_seconds(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn times_have_a_unit_or_are_seconds() {
        let ms = |text| parse_time(text).map(|time| time.as_millis()).ok();
        assert_eq!(["500ms", "30", "0.5", "1m30s"].map(ms), [Some(500), Some(30_000), Some(500), Some(90_000)]);
        assert_eq!(["", "0", "0s", "-1s", "soon"].map(ms), [None; 5]);
    }

    #[test]
    fn deadline_works_with_the_largest_time() {
        let time = parse_time(&format!("{}s", u64::MAX)).unwrap();
        assert!(std::time::Instant::now().checked_add(time).is_some());
    }

    #[test]
    fn address_needs_host_and_port() {
        for good in ["127.0.0.1:1", "[::1]:7400", "node-1.example.org:7400"] {
            assert_eq!(parse_host_port(good), Ok(good.to_owned()));
        }
        assert_eq!(parse_host_port(" ::1:7400 "), Ok("[::1]:7400".to_owned()));
        for bad in ["", "node", "node:", ":1", "node:0", "node:65536", "::1", "[::1]", "a b:1", "http://node:1"] {
            assert!(parse_host_port(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn ipv6_addresses_need_no_brackets() {
        let loopback = SocketAddr::from((Ipv6Addr::LOCALHOST, 7400));
        assert_eq!([parse_listen("::1:7400"), parse_listen("[::1]:7400")], [Ok(loopback), Ok(loopback)]);
        assert_eq!(parse_listen("localhost:0"), Ok(SocketAddr::from(([127, 0, 0, 1], 0))));
        assert!(parse_listen("not-an-address").is_err() && parse_listen("::1").is_err());
        let advertised = |text| parse_advertised(text).ok();
        assert_eq!(
            ["::1", "[::1]", "[::1]:7400"].map(advertised),
            ["[::1]", "[::1]", "[::1]:7400"].map(|a| Some(a.to_owned()))
        );
        assert_eq!(["::1:7400", "[::1", "a:b:1", ""].map(advertised), [None, None, None, None]);
    }

    #[test]
    fn bytes_are_shown_with_their_unit() {
        assert_eq!(show_bytes(1023), "1023 B");
        assert_eq!(show_bytes(1536), "1.5 KiB");
        assert_eq!(show_bytes(512 << 20), "512 MiB");
    }
}
