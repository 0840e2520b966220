//! The text form of headers and trailers: a first line, and then one line `name:value` for each header.
//!
//! The first line is the path of a request, or the status of a response. In trailers, it is empty.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};

pub(super) fn encode(first_line: &str, headers: &HeaderMap) -> Bytes {
    let mut text = Vec::with_capacity(256);
    text.extend_from_slice(first_line.as_bytes());
    for (name, value) in headers {
        text.push(b'\n');
        text.extend_from_slice(name.as_ref());
        text.push(b':');
        text.extend_from_slice(value.as_bytes());
    }
    text.into()
}

/// The first line and the headers. `None` when a line is no header.
pub(super) fn decode(text: &[u8]) -> Option<(&[u8], HeaderMap)> {
    let mut lines = text.split(|byte| *byte == b'\n');
    let first_line = lines.next()?;
    let mut headers = HeaderMap::new();
    for line in lines {
        let (name, value) = line.split_at(line.iter().position(|byte| *byte == b':')?);
        let value = HeaderValue::from_bytes(value.strip_prefix(b":")?).ok()?;
        headers.try_append(HeaderName::from_lowercase(name).ok()?, value).ok()?;
    }
    Some((first_line, headers))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_round_trip() {
        let text = b"/a/b\nauthorization:Bearer x:y\nempty:";
        let (path, headers) = decode(text).unwrap();
        assert_eq!((path, headers["authorization"].as_bytes()), (&b"/a/b"[..], &b"Bearer x:y"[..]));
        assert_eq!(encode("/a/b", &headers), text[..]);
    }

    #[test]
    fn line_that_is_no_header_is_rejected() {
        for text in ["\n", "/\nname", "/\n:value", "/\nUpper:1", "/\na:\r"] {
            assert_eq!(decode(text.as_bytes()), None, "{text:?}");
        }
    }
}
