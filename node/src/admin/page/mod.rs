//! The status page: three files that the binary contains. The page loads nothing from other hosts.

use axum::response::{IntoResponse, Response};
use http::header;

/// The content security policy, which lets the browser run only script files from this node. The page shows keys and
/// node names, which clients and operators choose. The policy blocks any script that is injected through them.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// A file of the status page.
pub(crate) struct File {
    kind: &'static str,
    text: &'static str,
}

pub(crate) const HTML: File = File { kind: "text/html; charset=utf-8", text: include_str!("page.html") };
pub(crate) const CSS: File = File { kind: "text/css; charset=utf-8", text: include_str!("page.css") };
pub(crate) const JS: File = File { kind: "text/javascript; charset=utf-8", text: include_str!("page.js") };

impl IntoResponse for File {
    fn into_response(self) -> Response {
        let headers = [
            (header::CONTENT_TYPE, self.kind),
            (header::CONTENT_SECURITY_POLICY, POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            // With `no-cache`, the browser asks whether its copies are current. Otherwise it could mix old and new
            // files after an upgrade.
            (header::CACHE_CONTROL, "no-cache"),
        ];
        (headers, self.text).into_response()
    }
}
