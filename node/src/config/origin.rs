//! The origins of the web pages that may use a node.

use std::str::FromStr;

use http::Uri;
use thiserror::Error;

use crate::helpers::advertise::split;

/// The origin of web pages, such as `https://shop.example`, in the form that browsers send. `*` stands for all origins.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Origin(String);

/// A text is no origin. Correct it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("an origin is a scheme and a host without a path, such as https://shop.example or http://localhost:8000, or *")]
pub struct OriginError;

impl FromStr for Origin {
    type Err = OriginError;

    fn from_str(text: &str) -> Result<Self, OriginError> {
        let text = text.trim().to_ascii_lowercase();
        if text == "*" {
            return Ok(Self(text));
        }
        let uri = Uri::from_str(&text).map_err(|_| OriginError)?;
        let (Some(scheme), Some(authority)) = (uri.scheme_str(), uri.authority()) else { return Err(OriginError) };
        if uri.path() != "/" || uri.query().is_some() || authority.as_str().contains(['*', '@']) {
            return Err(OriginError);
        }
        match (scheme, authority.port_u16()) {
            ("http", Some(80)) | ("https", Some(443)) => Ok(Self(format!("{scheme}://{}", authority.host()))),
            _ => Ok(Self(format!("{scheme}://{authority}"))),
        }
    }
}

impl Origin {
    /// The host without its port. `None` for `*`.
    pub(crate) fn host(&self) -> Option<&str> {
        Some(split(self.0.split_once("://")?.1).0)
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_gets_the_form_that_browsers_send() {
        for (text, sent) in [
            ("https://Shop.example/", "https://shop.example"),
            (" https://shop.example:443", "https://shop.example"),
            ("http://[::1]:8000", "http://[::1]:8000"),
        ] {
            assert_eq!(text.parse(), Ok(Origin(sent.to_owned())));
        }
    }

    #[test]
    fn text_that_no_browser_sends_is_no_origin() {
        for text in ["shop.example", "null", "https://*.example", "https://a.example/app", "https://a@b", ""] {
            assert_eq!(text.parse::<Origin>(), Err(OriginError), "{text}");
        }
    }
}
