//! Maps the URLs of the admin port to queries.
//!
//! `GET` never changes anything. A request that changes something is a `POST`, and its `Host` header must name this
//! node. This check stops DNS rebinding, an attack through an operator's browser. In that attack, a web page makes its
//! own host name resolve to this machine. The browser then sends the page's requests here, but their `Host` header
//! still names the page.
//!
//! A page can also post a form directly to this node's address. The browser then names the page in the `Origin` header,
//! so the node rejects a `POST` whose `Origin` differs from its `Host`.

use std::sync::Arc;

use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Uri, header};
use percent_encoding::percent_decode_str;

use super::answer::{Answer, Backend, Query};
use super::page;
use super::page::File;

/// The handler of a path. A query is an error when its arguments are wrong.
enum Route {
    File(File),
    Health,
    /// A query that changes nothing.
    Report(Result<Query, Answer>),
    /// A query that changes something.
    Change(Result<Query, Answer>),
}

/// Answers an authorized request.
pub(crate) async fn respond(node: Arc<dyn Backend>, request: Parts) -> Response<String> {
    let Some(route) = route(&request.uri) else { return empty(StatusCode::NOT_FOUND) };
    let (allowed, is_allowed) = match route {
        Route::Change(_) => ("POST", request.method == Method::POST),
        _ => ("GET,HEAD", [Method::GET, Method::HEAD].contains(&request.method)),
    };
    if !is_allowed {
        let mut response = empty(StatusCode::METHOD_NOT_ALLOWED);
        response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(allowed));
        return response;
    }
    let mut response = match route {
        Route::File(file) => file.into_response(),
        Route::Health => Answer::text(StatusCode::OK, "ok").into_response(),
        Route::Report(Ok(query)) => node.answer(query).await.into_response(),
        Route::Change(Ok(query)) => change(node, &request.headers, query).await.into_response(),
        Route::Report(Err(refusal)) | Route::Change(Err(refusal)) => refusal.into_response(),
    };
    if request.method == Method::HEAD {
        let body = std::mem::take(response.body_mut());
        response.headers_mut().insert(header::CONTENT_LENGTH, body.len().into());
    }
    response
}

fn route(url: &Uri) -> Option<Route> {
    let segments: Vec<_> = url.path().split('/').skip(1).collect();
    let force = url.query() == Some("force=true");
    Some(match segments[..] {
        [""] => Route::File(page::HTML),
        ["page.css"] => Route::File(page::CSS),
        ["page.js"] => Route::File(page::JS),
        ["healthz"] => Route::Health,
        ["readyz"] => Route::Report(Ok(Query::Ready)),
        ["metrics"] => Route::Report(Ok(Query::Metrics)),
        ["status"] => Route::Report(Ok(Query::Status)),
        ["logs"] => Route::Report(Ok(Query::Logs)),
        ["overview"] => Route::Report(Ok(Query::Overview)),
        ["subscribers"] => Route::Report(Ok(Query::Subscribers)),
        ["groups"] => Route::Report(Ok(Query::Groups)),
        ["explain"] => Route::Report(explain(url.query().unwrap_or_default())),
        [_, "", _] => return None,
        ["groups", group, "delete"] => Route::Change(name(group).map(Query::DeleteGroup)),
        ["nodes", node, "can-stop"] => Route::Report(name(node).map(Query::CanStop)),
        ["nodes", node, "drain"] => Route::Change(name(node).map(|node| Query::Drain { node, force })),
        ["nodes", node, "forget"] => Route::Change(name(node).map(Query::Forget)),
        _ => return None,
    })
}

/// Decodes the name of a node or group from a segment of the path.
fn name(segment: &str) -> Result<String, Answer> {
    let name = percent_decode_str(segment).decode_utf8();
    name.map(String::from).map_err(|_| Answer::text(StatusCode::BAD_REQUEST, "the name in the path is not UTF-8"))
}

/// Parses `key=K&partition=P`, where P is the key_partition. Both values are percent-encoded, so they can hold any
/// bytes.
fn explain(query: &str) -> Result<Query, Answer> {
    let value = |name: &str| {
        let (_, value) = query.split('&').filter_map(|pair| pair.split_once('=')).find(|(key, _)| *key == name)?;
        Some(percent_decode_str(value).collect::<Vec<u8>>())
    };
    let key = value("key").ok_or_else(|| Answer::text(StatusCode::BAD_REQUEST, "?key= is missing"))?;
    Ok(Query::Explain { key, key_partition: value("partition").unwrap_or_default() })
}

/// Passes a query that changes something to the node, unless a foreign web page may have sent it.
async fn change(node: Arc<dyn Backend>, headers: &HeaderMap, query: Query) -> Answer {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    if !host.is_some_and(|host| node.is_own_host(host)) {
        return Answer::text(StatusCode::FORBIDDEN, "the Host header names no host of this node");
    }
    let origin = headers.get(header::ORIGIN).map(|origin| origin.to_str().unwrap_or_default());
    if origin.is_some_and(|origin| origin.split_once("://").map(|(_, authority)| authority) != host) {
        return Answer::text(StatusCode::FORBIDDEN, "the Origin header names a web page of another host");
    }
    node.answer(query).await
}

fn empty(status: StatusCode) -> Response<String> {
    let mut response = Response::default();
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;
    use crate::admin::answer::BoxFuture;

    /// A node that answers each query with its debug text.
    struct Echo;

    impl Backend for Echo {
        fn answer(self: Arc<Self>, query: Query) -> BoxFuture<'static, Answer> {
            Box::pin(async move { Answer::text(StatusCode::OK, format!("{query:?}")) })
        }

        fn authorize(&self, _: Option<&str>, _: &HeaderMap) -> Result<(), Answer> {
            Ok(())
        }

        fn is_own_host(&self, _: &str) -> bool {
            true
        }
    }

    async fn send(method: &str, url: &str) -> Response<String> {
        let request = Request::builder().method(method).uri(url).header(header::HOST, "node").body(()).unwrap();
        respond(Arc::new(Echo), request.into_parts().0).await
    }

    #[tokio::test]
    async fn names_in_paths_are_decoded() {
        assert_eq!(send("POST", "/groups/a%2Fb%20%C3%A4/delete").await.body(), "DeleteGroup(\"a/b ä\")\n");
        assert_eq!(send("POST", "/groups/%FF/delete").await.status(), StatusCode::BAD_REQUEST);
        assert_eq!(send("POST", "/groups//delete").await.status(), StatusCode::NOT_FOUND);
    }

    #[tokio::test]
    async fn wrong_method_gets_the_allowed_ones() {
        for (method, url, allowed) in [("GET", "/nodes/n1/drain", "POST"), ("POST", "/explain", "GET,HEAD")] {
            let response = send(method, url).await;
            assert_eq!(response.status(), StatusCode::METHOD_NOT_ALLOWED);
            assert_eq!(response.headers()[header::ALLOW], allowed);
        }
    }

    #[tokio::test]
    async fn head_gets_the_length_without_the_body() {
        let response = send("HEAD", "/healthz").await;
        assert_eq!((response.status(), response.body().as_str()), (StatusCode::OK, ""));
        assert_eq!(response.headers()[header::CONTENT_LENGTH], "3");
    }
}
