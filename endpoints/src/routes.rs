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

use axum::Router;
use axum::extract::{Path, RawQuery, State};
use axum::routing::{get, post};
use http::{HeaderMap, StatusCode, header};
use percent_encoding::percent_decode_str;

use crate::backend::{Answer, Backend, Query};
use crate::page;

type Node = State<Arc<dyn Backend>>;

pub(crate) fn router(backend: Arc<dyn Backend>) -> Router {
    let report = |query: Query| get(move |State(node): Node| async move { node.answer(query).await });
    Router::new()
        .route("/", get(page::html))
        .route("/page.css", get(page::css))
        .route("/page.js", get(page::js))
        .route("/overview", report(Query::Overview))
        .route("/subscribers", report(Query::Subscribers))
        .route("/groups", report(Query::Groups))
        .route("/groups/{name}/delete", post(delete_group))
        .route("/explain", get(explain))
        .route("/metrics", report(Query::Metrics))
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", report(Query::Ready))
        .route("/status", report(Query::Status))
        .route("/logs", report(Query::Logs))
        .route("/nodes/{name}/can-stop", get(can_stop))
        .route("/nodes/{name}/drain", post(drain))
        .route("/nodes/{name}/forget", post(forget))
        .with_state(backend)
}

/// The URL ends with `?key=K&partition=P`, where P is the key_partition. Both values are percent-encoded, so they can
/// hold any bytes.
async fn explain(State(node): Node, RawQuery(query): RawQuery) -> Answer {
    let query = query.unwrap_or_default();
    let value = |name: &str| {
        let (_, value) = query.split('&').filter_map(|pair| pair.split_once('=')).find(|(key, _)| *key == name)?;
        Some(percent_decode_str(value).collect::<Vec<u8>>())
    };
    let Some(key) = value("key") else { return Answer::text(StatusCode::BAD_REQUEST, "?key= is missing") };
    node.answer(Query::Explain { key, key_partition: value("partition").unwrap_or_default() }).await
}

async fn can_stop(State(node): Node, Path(name): Path<String>) -> Answer {
    node.answer(Query::CanStop(name)).await
}

async fn delete_group(node: Node, Path(name): Path<String>, headers: HeaderMap) -> Answer {
    change(node, &headers, Query::DeleteGroup(name)).await
}

async fn drain(node: Node, Path(name): Path<String>, RawQuery(query): RawQuery, headers: HeaderMap) -> Answer {
    change(node, &headers, Query::Drain { node: name, force: query.as_deref() == Some("force=true") }).await
}

async fn forget(node: Node, Path(name): Path<String>, headers: HeaderMap) -> Answer {
    change(node, &headers, Query::Forget(name)).await
}

/// Passes a query that changes something to the node, unless a foreign web page may have sent it.
async fn change(State(node): Node, headers: &HeaderMap, query: Query) -> Answer {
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
