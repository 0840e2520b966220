//! Passes each request to the handler of its route.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{FromRequest as _, Path, Request};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodFilter, on};
use futures_util::future::BoxFuture;
use http::header;
use http::request::Parts;

use crate::{Answer, page};

/// A URL of the admin port.
pub struct Route {
    /// Selects the method, and the headers of the answer.
    pub kind: Kind,
    /// One part of the path may be `{name}`.
    pub path: &'static str,
    /// Answers a request.
    pub handler: Arc<dyn Fn(Call) -> BoxFuture<'static, Answer> + Send + Sync>,
}

/// The effect of the requests to a route.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// `GET`, which never changes anything.
    Read,
    /// `GET` for the content of messages, or for keys. No cache may keep the answer.
    Private,
    /// `POST`.
    Change,
}

/// A request to a route.
pub struct Call {
    /// The method, the URL and the headers.
    pub head: Parts,
    /// The decoded `{name}` of the path. Empty for a route without one.
    pub name: String,
    /// The URL's query, still encoded.
    pub query: String,
    /// The name in the client's certificate.
    pub certificate: Option<String>,
    /// The client's address.
    pub client: Option<SocketAddr>,
    /// Reads the body, up to axum's limit of 2 MiB.
    pub body: BoxFuture<'static, Result<Bytes, Answer>>,
}

/// An extension of a request: the name in the client's certificate.
#[derive(Clone)]
pub(crate) struct Certificate(pub(crate) Option<String>);

/// The routes of the node, and those of the status page.
pub(crate) fn router(routes: Vec<Route>) -> Router {
    routes.into_iter().map(Arc::new).fold(page::router(), |router, route| {
        let method = if route.kind == Kind::Change { MethodFilter::POST } else { MethodFilter::GET };
        router.route(route.path, on(method, move |name, request| call(route, name, request)))
    })
}

async fn call(route: Arc<Route>, name: Option<Path<String>>, request: Request) -> Response {
    let (mut head, body) = request.into_parts();
    let body = Box::pin(async {
        let read = Bytes::from_request(Request::new(body), &()).await;
        read.map_err(|rejection| Answer::text(rejection.status(), rejection.body_text()))
    });
    let name = name.map(|Path(name)| name).unwrap_or_default();
    let query = head.uri.query().unwrap_or_default().to_owned();
    let certificate = head.extensions.remove().and_then(|Certificate(name)| name);
    let client = head.extensions.remove::<Option<SocketAddr>>().flatten();
    let answer = (route.handler)(Call { head, name, query, certificate, client, body }).await;
    match route.kind {
        Kind::Read | Kind::Change => answer.into_response(),
        Kind::Private => {
            ([(header::CACHE_CONTROL, "no-store"), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")], answer).into_response()
        }
    }
}
