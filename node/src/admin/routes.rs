//! The URLs of the admin port, and their handlers.
//!
//! `GET` never changes anything. A request that changes something is a `POST`, and its `Host` header must name this
//! node. This check stops DNS rebinding, an attack through an operator's browser. In that attack, a web page makes its
//! own host name resolve to this machine. The browser then sends the page's requests here, but their `Host` header
//! still names the page.
//!
//! A page can also post a form directly to this node's address. The browser then names the page in the `Origin` header,
//! so the node rejects a `POST` whose `Origin` differs from its `Host`.

use std::fmt::Display;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, RawQuery, Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use broky_control::{NoVerdict, ProposeError};
use broky_proto::id::NodeId;
use broky_ring::command::{Command, Effect, Outcome};
use broky_ring::state::NodeRefusal;
use http::{StatusCode, header};
use percent_encoding::percent_decode_str;
use serde::Serialize;
use serde_json::Value;

use super::{Admin, groups, json, messages, metrics, page};
use crate::hosts::{OwnHosts, host_of};
use crate::worker::{ToWorker, WorkerStats};

type Node = State<Arc<Admin>>;

/// The response to a request to the admin port.
#[derive(Debug)]
pub(super) enum Answer {
    /// A JSON document, with the status 200.
    Json(Value),
    /// Metrics in Prometheus' text format, with the status 200.
    Metrics(String),
    /// A status, and one line of text for people.
    Text(StatusCode, String),
}

impl Answer {
    pub(super) fn text(status: StatusCode, line: impl Display) -> Self {
        Self::Text(status, line.to_string())
    }

    pub(super) fn json(document: &impl Serialize) -> Self {
        serde_json::to_value(document)
            .map_or_else(|error| Self::text(StatusCode::INTERNAL_SERVER_ERROR, error), Self::Json)
    }
}

impl IntoResponse for Answer {
    fn into_response(self) -> Response {
        let (status, kind, body) = match self {
            Self::Json(value) => (StatusCode::OK, "application/json", format!("{value}\n")),
            Self::Metrics(text) => (StatusCode::OK, "text/plain; version=0.0.4; charset=utf-8", text),
            Self::Text(status, line) => (status, "text/plain; charset=utf-8", line + "\n"),
        };
        (status, [(header::CONTENT_TYPE, kind)], body).into_response()
    }
}

/// All routes. `docs/monitoring.md` describes them.
pub(super) fn router(admin: Arc<Admin>) -> Router {
    let from_own_page = from_fn_with_state(admin.clone(), reject_foreign_pages);
    Router::new()
        .merge(page::router())
        .merge(messages::router().route_layer(from_own_page.clone()))
        .route("/healthz", get(async || Answer::text(StatusCode::OK, "ok")))
        .route("/readyz", get(readiness))
        .route("/metrics", get(metrics))
        .route("/status", get(status))
        .route("/logs", get(logs))
        .route("/overview", get(async |State(admin): Node| Answer::json(&admin.overview().await)))
        .route("/subscribers", get(async |State(admin): Node| Answer::json(&admin.all_subscribers().await)))
        .route("/groups", get(async |State(admin): Node| Answer::json(&admin.all_groups().await)))
        .route("/explain", get(explain))
        .route("/nodes/{name}/can-stop", get(can_stop))
        .route("/groups/{name}/create", post(groups::create).route_layer(from_own_page.clone()))
        .route("/groups/{name}/update", post(groups::update).route_layer(from_own_page.clone()))
        .route("/groups/{name}/seek", post(groups::seek).route_layer(from_own_page.clone()))
        .route("/groups/{name}/delete", post(groups::delete).route_layer(from_own_page.clone()))
        .route("/nodes/{name}/drain", post(drain).route_layer(from_own_page.clone()))
        .route("/nodes/{name}/forget", post(forget).route_layer(from_own_page))
        .layer(from_fn(reject_empty_names))
        .with_state(admin)
}

/// A route's `{name}` would also match an empty name.
async fn reject_empty_names(request: Request, next: Next) -> Response {
    if request.uri().path().contains("//") { StatusCode::NOT_FOUND.into_response() } else { next.run(request).await }
}

/// Rejects a request that a foreign web page may have sent. Every route that changes something, or shows messages,
/// needs this check.
async fn reject_foreign_pages(State(admin): Node, request: Request, next: Next) -> Response {
    let host = host_of(request.uri(), request.headers());
    if !host.is_some_and(|host| OwnHosts::new(&admin.config).contains(host)) {
        return Answer::text(StatusCode::FORBIDDEN, "the Host header names no host of this node").into_response();
    }
    let origin = request.headers().get(header::ORIGIN).map(|origin| origin.to_str().unwrap_or_default());
    if origin.is_some_and(|origin| origin.split_once("://").map(|(_, authority)| authority) != host) {
        return Answer::text(StatusCode::FORBIDDEN, "the Origin header names a web page of another host")
            .into_response();
    }
    next.run(request).await
}

/// The URL ends with `?key=K&partition=P`, where P is the key_partition. Both values are percent-encoded, so they can
/// hold any bytes.
async fn explain(State(admin): Node, RawQuery(query): RawQuery) -> Answer {
    let query = query.unwrap_or_default();
    let value = |name| query_value(&query, name);
    let Some(key) = value("key") else { return Answer::text(StatusCode::BAD_REQUEST, "?key= is missing") };
    match admin.explain(key, value("partition").unwrap_or_default()).await {
        Some(explained) => Answer::json(&explained),
        None => Answer::text(StatusCode::SERVICE_UNAVAILABLE, "this node is in no cluster yet"),
    }
}

/// The percent-decoded value of a parameter in a URL's query.
pub(super) fn query_value(query: &str, name: &str) -> Option<Vec<u8>> {
    let (_, value) = query.split('&').filter_map(|pair| pair.split_once('=')).find(|(key, _)| *key == name)?;
    Some(percent_decode_str(value).collect())
}

async fn drain(State(admin): Node, Path(name): Path<String>, RawQuery(query): RawQuery) -> Answer {
    let force = query.as_deref() == Some("force=true");
    propose(&admin, &name, |node| Command::Drain { node, force }).await
}

async fn forget(State(admin): Node, Path(name): Path<String>) -> Answer {
    propose(&admin, &name, |node| Command::Forget { node }).await
}

fn unresponsive() -> Answer {
    Answer::text(StatusCode::SERVICE_UNAVAILABLE, "a worker does not answer")
}

async fn metrics(State(admin): Node) -> Answer {
    let (Some(workers), Some(groups)) = (admin.ask_workers(ToWorker::Stats).await, admin.own_groups(true).await) else {
        return unresponsive();
    };
    Answer::Metrics(metrics::render(&admin, &workers, groups))
}

async fn readiness(State(admin): Node) -> Answer {
    if let Some(reason) = admin.control.not_ready() {
        return Answer::text(StatusCode::SERVICE_UNAVAILABLE, reason);
    }
    if admin.inboxes.get().is_none() {
        return Answer::text(StatusCode::SERVICE_UNAVAILABLE, "starting");
    }
    match admin.ask_workers(ToWorker::Stats).await {
        Some(_) => Answer::text(StatusCode::OK, "ready"),
        None => unresponsive(),
    }
}

async fn status(State(admin): Node) -> Answer {
    let Some(workers) = admin.ask_workers(ToWorker::Stats).await else { return unresponsive() };
    let sum = |of: fn(&WorkerStats) -> u64| workers.iter().map(of).sum::<u64>();
    let cluster = admin.control.status();
    let status = json::Status {
        name: admin.name.clone(),
        cluster_id: cluster.cluster_id.clone(),
        address: admin.address.clone(),
        uptime_seconds: admin.started.elapsed().as_secs_f64(),
        certificate_expires: admin.certificate_expires(),
        access_hash: Some(admin.config.access.file_hash()),
        workers: admin.config.threads().get().into(),
        shards: admin.control.map().borrow().shards().map_or(0, |shards| shards.get().into()),
        vbuckets_led: sum(|w| w.led as u64),
        connections: sum(|w| w.connections as u64),
        subscriptions: sum(|w| w.subscriptions as u64),
        pushed_messages: sum(|w| w.shard.pushed_messages),
        delivered_messages: sum(|w| w.delivery.delivered_messages),
        dropped_messages: sum(|w| w.delivery.dropped_messages),
        memory_used_bytes: sum(|w| w.memory_used_bytes as u64),
        memory_max_bytes: admin.config.memory_bytes as u64,
        storage: Some(admin.storage(&workers)),
        cluster,
    };
    Answer::json(&status)
}

/// Returns one entry for each vbucket log on this node: the vbucket's number, its lineage, the first offset and the end
/// offset. Compare the answers of two nodes to see how far one node is behind the other.
async fn logs(State(admin): Node) -> Answer {
    let Some(logs) = admin.ask_workers(ToWorker::Logs).await else { return unresponsive() };
    let logs: Vec<_> =
        logs.iter().flatten().map(|log| json::HeldLog(log.vbucket.0, log.lineage.0, log.start.0, log.end.0)).collect();
    Answer::json(&logs)
}

/// Reports whether the cluster tolerates a stop of the node called `name`. The status is 200 if the node may stop. It
/// is 409, with the reasons, if the node must not stop.
async fn can_stop(State(admin): Node, Path(name): Path<String>) -> Answer {
    match admin.control.may_stop(&name).await {
        Ok(verdict) if verdict.obstacles.is_empty() => Answer::text(StatusCode::OK, format_args!("{name} may stop")),
        Ok(verdict) => Answer::text(StatusCode::CONFLICT, format_args!("{name} must not stop: {verdict}")),
        Err(error @ NoVerdict::UnknownNode) => Answer::text(StatusCode::NOT_FOUND, error),
        Err(error @ NoVerdict::NoLeader) => Answer::text(StatusCode::SERVICE_UNAVAILABLE, error),
    }
}

/// Proposes an operator's command about the node called `name`.
async fn propose(admin: &Admin, name: &str, command: impl FnOnce(NodeId) -> Command) -> Answer {
    let map = admin.control.map().borrow().clone();
    let Some((node, _)) = map.nodes().find(|(_, node)| node.name == name) else {
        return Answer::text(StatusCode::NOT_FOUND, format!("no node is called {name:?}"));
    };
    match admin.control.propose(command(node)).await {
        Ok(Outcome::Node(Ok(Effect::Changed))) => Answer::text(StatusCode::OK, "done"),
        Ok(Outcome::Node(Ok(Effect::Unchanged))) => Answer::text(StatusCode::OK, "so it was already"),
        Ok(Outcome::Node(Err(NodeRefusal::Unregistered))) => Answer::text(StatusCode::NOT_FOUND, "no such node"),
        Ok(Outcome::Node(Err(refusal @ NodeRefusal::BelowMinIsr { .. }))) => {
            Answer::text(StatusCode::CONFLICT, format_args!("{refusal}; --force drains it all the same"))
        }
        Ok(Outcome::Node(Err(refusal))) => Answer::text(StatusCode::CONFLICT, refusal),
        Ok(_) => Answer::text(StatusCode::INTERNAL_SERVER_ERROR, "the answer to another question"),
        Err(error @ ProposeError::NoLeader) => Answer::text(StatusCode::SERVICE_UNAVAILABLE, error),
        Err(error @ ProposeError::Unknown) => Answer::text(StatusCode::GATEWAY_TIMEOUT, error),
    }
}
