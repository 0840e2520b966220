//! The URLs of the admin port, and their handlers.
//!
//! `GET` never changes anything. A request that changes something is a `POST`. [`foreign`] keeps the web pages of other
//! hosts away from both.

use std::fmt::Display;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, RawQuery, Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use broky_control::{NoVerdict, ProposeError, ResolveError};
use broky_mqtt::Remedy;
use broky_proto::id::NodeId;
use broky_proto::v1::JobsAction;
use broky_ring::command::{Command, Effect, Outcome};
use broky_ring::state::NodeRefusal;
use http::{StatusCode, header};
use percent_encoding::percent_decode_str;
use serde::Serialize;

use super::{Admin, connections, copies, foreign, groups, json, messages, metrics, mqtt, page};
use crate::worker::{Recovery, ToWorker, WorkerStats};

type Node = State<Arc<Admin>>;

/// The response to a request to the admin port.
#[derive(Debug)]
pub(super) enum Answer {
    /// A JSON document, with the status 200.
    Json(String),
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
        serde_json::to_string(document)
            .map_or_else(|error| Self::text(StatusCode::INTERNAL_SERVER_ERROR, error), Self::Json)
    }
}

impl IntoResponse for Answer {
    fn into_response(self) -> Response {
        let (status, kind, body) = match self {
            Self::Json(text) => (StatusCode::OK, "application/json", text + "\n"),
            Self::Metrics(text) => (StatusCode::OK, "text/plain; version=0.0.4; charset=utf-8", text),
            Self::Text(status, line) => (status, "text/plain; charset=utf-8", line + "\n"),
        };
        (status, [(header::CONTENT_TYPE, kind)], body).into_response()
    }
}

/// All routes. `docs/monitoring.md` describes them.
pub(super) fn router(admin: Arc<Admin>) -> Router {
    let from_own_page = from_fn(foreign::check_origin);
    Router::new()
        .merge(page::router())
        .merge(messages::router().route_layer(from_own_page.clone()))
        .route("/healthz", get(async || Answer::text(StatusCode::OK, "ok")))
        .route("/readyz", get(readiness))
        .route("/metrics", get(metrics))
        .route("/status", get(status))
        .route("/logs", get(logs))
        .route("/overview", get(overview))
        .route("/subscribers", get(async |State(admin): Node| Answer::json(&admin.all_subscribers().await)))
        .route("/groups", get(async |State(admin): Node| Answer::json(&admin.all_groups().await)))
        .route("/connections", get(connections::list).route_layer(from_own_page.clone()))
        .route("/connections/{name}/close", post(connections::close).route_layer(from_own_page.clone()))
        .route("/mqtt/sessions", get(mqtt::list))
        .route(
            "/mqtt/sessions/disconnect",
            post(|it| mqtt::end(Remedy::Disconnect, it)).route_layer(from_own_page.clone()),
        )
        .route("/mqtt/sessions/delete", post(|it| mqtt::end(Remedy::Delete, it)).route_layer(from_own_page.clone()))
        .route("/explain", get(explain))
        .route("/nodes/{name}/can-stop", get(can_stop))
        .route("/copies", post(copies::set).route_layer(from_own_page.clone()))
        .route("/groups/{name}/create", post(groups::create).route_layer(from_own_page.clone()))
        .route("/groups/{name}/update", post(groups::update).route_layer(from_own_page.clone()))
        .route("/groups/{name}/seek", post(groups::seek).route_layer(from_own_page.clone()))
        .route("/groups/{name}/delete", post(groups::delete).route_layer(from_own_page.clone()))
        .route("/groups/{name}/jobs", get(groups::list_jobs).route_layer(from_own_page.clone()))
        .route(
            "/groups/{name}/jobs/retry",
            post(|it| groups::change_jobs(JobsAction::Retry, it)).route_layer(from_own_page.clone()),
        )
        .route(
            "/groups/{name}/jobs/delete",
            post(|it| groups::change_jobs(JobsAction::Delete, it)).route_layer(from_own_page.clone()),
        )
        .route("/nodes/{name}/drain", post(drain).route_layer(from_own_page.clone()))
        .route("/nodes/{name}/gone", post(gone).route_layer(from_own_page.clone()))
        .route("/generations/{name}/keep", post(keep).route_layer(from_own_page.clone()))
        .route("/nodes/{name}/forget", post(forget).route_layer(from_own_page))
        .layer(from_fn(reject_empty_names))
        .layer(from_fn_with_state(Arc::new(foreign::Hosts::new(&admin)), foreign::check_host))
        .with_state(admin)
}

/// A route's `{name}` would also match an empty name.
async fn reject_empty_names(request: Request, next: Next) -> Response {
    if request.uri().path().contains("//") { StatusCode::NOT_FOUND.into_response() } else { next.run(request).await }
}

/// The URL ends with `?key=K&partition=P`, where P is the key_partition. Both values are percent-encoded, so they can
/// hold any bytes.
async fn explain(State(admin): Node, RawQuery(query): RawQuery) -> Answer {
    let query = query.unwrap_or_default();
    let value = |name| query_value(&query, name);
    let Some(key) = value("key") else { return Answer::text(StatusCode::BAD_REQUEST, "?key= is missing") };
    match admin.explain(key, value("partition").unwrap_or_default()).await {
        Some(explained) => Answer::json(&explained),
        None => without_cluster(),
    }
}

/// The value of a parameter in a URL's query, decoded as HTML forms encode it: `+` is a space.
pub(super) fn query_value(query: &str, name: &str) -> Option<Vec<u8>> {
    let (_, value) = query.split('&').filter_map(|pair| pair.split_once('=')).find(|(key, _)| *key == name)?;
    Some(percent_decode_str(&value.replace('+', " ")).collect())
}

fn is_on(query: Option<&str>, name: &str) -> bool {
    query_value(query.unwrap_or_default(), name).is_some_and(|value| value == b"true")
}

async fn drain(State(admin): Node, Path(name): Path<String>, RawQuery(query): RawQuery) -> Answer {
    let force = is_on(query.as_deref(), "force");
    propose(&admin, &name, |node| Command::Drain { node, force }).await
}

async fn forget(State(admin): Node, Path(name): Path<String>) -> Answer {
    propose(&admin, &name, |node| Command::Forget { node }).await
}

async fn gone(State(admin): Node, Path(name): Path<String>) -> Answer {
    match admin.control.note_gone(&name) {
        Ok(()) => Answer::text(StatusCode::OK, format_args!("the cluster no longer waits for the address of {name}")),
        Err(refusal) => Answer::text(StatusCode::CONFLICT, refusal),
    }
}

async fn keep(State(admin): Node, Path(name): Path<String>) -> Answer {
    match admin.control.resolve(&name).await {
        Ok(ended) => Answer::text(
            StatusCode::OK,
            format_args!(
                "these nodes end, and must be started again with --join to the kept side: {}",
                ended.join(", ")
            ),
        ),
        Err(error @ (ResolveError::NoSplit | ResolveError::UnknownGeneration)) => {
            Answer::text(StatusCode::CONFLICT, error)
        }
        Err(error @ (ResolveError::KeptSideSilent | ResolveError::Unreached(_))) => {
            Answer::text(StatusCode::GATEWAY_TIMEOUT, error)
        }
    }
}

fn without_cluster() -> Answer {
    Answer::text(StatusCode::SERVICE_UNAVAILABLE, "this node is in no cluster yet")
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
    match admin.readiness.obstacle().await {
        Some(reason) => Answer::text(StatusCode::SERVICE_UNAVAILABLE, reason),
        None => Answer::text(StatusCode::OK, "ready"),
    }
}

/// With `?lag=true`, the answer also has the number of messages that the copies of each node lack.
async fn overview(State(admin): Node, RawQuery(query): RawQuery) -> Answer {
    if !is_on(query.as_deref(), "lag") {
        return Answer::json(&admin.overview().await);
    }
    let (mut overview, lags) = tokio::join!(admin.overview(), admin.copy_lags());
    for node in &mut overview.nodes {
        node.uncopied_messages = lags.get(&node.name).copied();
    }
    Answer::json(&overview)
}

async fn status(State(admin): Node) -> Answer {
    let Some(workers) = admin.ask_workers(ToWorker::Stats).await else { return unresponsive() };
    let sum = |of: fn(&WorkerStats) -> u64| workers.iter().map(of).sum::<u64>();
    let cluster = admin.cluster(&Recovery::sum(workers.iter().map(|worker| worker.recovery.clone())));
    let outlook = admin.outlook(&cluster).await;
    let status = json::Status {
        name: admin.name.clone(),
        cluster_id: cluster.cluster_id.clone(),
        address: admin.address.clone(),
        uptime_seconds: admin.started.elapsed().as_secs_f64(),
        certificate_expires: admin.certificate_expires(),
        time_zones: Some(admin.hub.zones.source()),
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
        disk: admin.control.disk(),
        outlook: Some(outlook),
        cluster,
    };
    Answer::json(&status)
}

/// Returns one entry for each vbucket log on this node: the vbucket's number, its lineage, the first offset and the end
/// offset. Compare the answers of two nodes to see how far one node is behind the other.
async fn logs(State(admin): Node) -> Answer {
    admin.own_logs().await.map_or_else(unresponsive, |logs| Answer::json(&logs))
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
    if map.nodes().next().is_none() {
        return without_cluster();
    }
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
