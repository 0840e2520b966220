//! The handshake of a WebSocket for MQTT (RFC 6455, section 4.2).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderName, Method, Response, StatusCode, Version, header};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::answer::{Failure, HttpBody};
use super::pages::WebPages;
use crate::gateway::mqtt::Proof;

const GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// Clients disagree on the default path.
pub(super) fn is_meant(head: &Parts) -> bool {
    head.uri.path() == "/mqtt" || head.uri.path() == "/" && lists(head, header::UPGRADE, "websocket")
}

/// The response has a [`Proof`] as an extension.
pub(super) fn accept(pages: &WebPages, head: &Parts) -> Result<Response<HttpBody>, Failure> {
    let wanted = [
        (header::UPGRADE, "websocket"),
        (header::SEC_WEBSOCKET_VERSION, "13"),
        (header::SEC_WEBSOCKET_PROTOCOL, "mqtt"),
    ];
    let is_valid = head.method == Method::GET
        && head.version == Version::HTTP_11
        && wanted.into_iter().all(|(name, it)| lists(head, name, it));
    let key = head.headers.get(header::SEC_WEBSOCKET_KEY).filter(|_| is_valid);
    let key =
        key.ok_or_else(|| Failure::malformed("/mqtt needs a WebSocket of version 13 with the subprotocol mqtt"))?;
    // Browsers always name the origin of a WebSocket.
    let may_be_foreign = head.headers.contains_key(header::ORIGIN) && pages.check_host(head).is_err();
    let response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_PROTOCOL, "mqtt")
        .header(
            header::SEC_WEBSOCKET_ACCEPT,
            STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.as_bytes(), GUID].concat())),
        )
        .extension(if may_be_foreign { Proof::Required } else { Proof::Optional })
        .body(HttpBody::Whole(Bytes::new()));
    Ok(response.unwrap_or_else(|error| unreachable!("a header is invalid: {error}")))
}

fn lists(head: &Parts, name: HeaderName, wanted: &str) -> bool {
    let values = head.headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|item| item.trim().eq_ignore_ascii_case(wanted))
}
