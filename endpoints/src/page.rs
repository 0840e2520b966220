//! The status page: three files that the binary contains. The page loads nothing from other hosts.

use axum::http::{HeaderName, header};
use axum::response::{IntoResponse, Response};

/// The content security policy, which lets the browser run only script files from this node. The page shows keys and
/// node names, which clients and operators choose. The policy blocks any script that is injected through them.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

pub(crate) async fn html() -> Response {
    file("text/html; charset=utf-8", include_str!("page/page.html"))
}

pub(crate) async fn css() -> Response {
    file("text/css; charset=utf-8", include_str!("page/page.css"))
}

pub(crate) async fn js() -> Response {
    file("text/javascript; charset=utf-8", include_str!("page/page.js"))
}

fn file(kind: &'static str, text: &'static str) -> Response {
    let headers: [(HeaderName, &str); 4] = [
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // With `no-cache`, the browser asks whether its copies are current. Otherwise it could mix old and new files
        // after an upgrade.
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, text).into_response()
}
