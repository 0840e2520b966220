//! The status page: files that the binary contains. The page loads nothing from other hosts.

use axum::Router;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::header;

/// The content security policy, which lets the browser run only script files from this node. The page shows messages
/// and names, which clients and operators choose. The policy blocks any script that is injected through them.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// A file of the status page.
#[derive(Clone, Copy)]
struct File {
    kind: &'static str,
    text: &'static str,
}

/// The path of each file, and the file.
const FILES: [(&str, File); 14] = [
    ("/", File { kind: "text/html; charset=utf-8", text: include_str!("page.html") }),
    ("/page.css", File { kind: "text/css; charset=utf-8", text: include_str!("page.css") }),
    ("/page.js", script(include_str!("page.js"))),
    ("/api.js", script(include_str!("api.js"))),
    ("/chart.js", script(include_str!("chart.js"))),
    ("/clients.js", script(include_str!("clients.js"))),
    ("/cluster.js", script(include_str!("cluster.js"))),
    ("/dom.js", script(include_str!("dom.js"))),
    ("/events.js", script(include_str!("events.js"))),
    ("/format.js", script(include_str!("format.js"))),
    ("/groups.js", script(include_str!("groups.js"))),
    ("/jobs.js", script(include_str!("jobs.js"))),
    ("/messages.js", script(include_str!("messages.js"))),
    ("/sessions.js", script(include_str!("sessions.js"))),
];

/// The routes of the page's files.
pub(crate) fn router() -> Router {
    FILES.into_iter().fold(Router::new(), |router, (path, file)| router.route(path, get(async move || file)))
}

/// Whether `path` names a file of the page. These files are the same on every node, and hold no data of the cluster.
pub(crate) fn has_file(path: &str) -> bool {
    FILES.iter().any(|(own, _)| *own == path)
}

const fn script(text: &'static str) -> File {
    File { kind: "text/javascript; charset=utf-8", text }
}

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
