//! The admin HTTP server. It serves the status page, `/metrics`, the health checks and JSON reports. It also takes the
//! commands that drain a node or remove it from the cluster.
//!
//! `GET` never changes anything. A request that changes something is a `POST`, and its `Host` header must name this
//! node. This check stops DNS rebinding, an attack through an operator's browser: a web page makes its own host name
//! resolve to this machine, and the browser then sends the page's requests here. The `Host` header of such a request
//! names the page, not this node.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, UNIX_EPOCH};

use axum::Router;
use axum::extract::{Path, RawQuery, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use broky_control::{Control, NoVerdict, Port, ProposeError};
use broky_proto::id::NodeId;
use broky_ring::command::{Command, Effect, Outcome};
use broky_ring::state::NodeRefusal;
use percent_encoding::percent_decode_str;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::sync::oneshot;

use crate::admin_http;
use crate::advertise::split;
use crate::config::NodeConfig;
use crate::metrics::Exporter;
use crate::process::{AbortOnDrop, host_name};
use crate::report::events::keep_watching;
use crate::report::{Journal, keep_history};
use crate::worker::{Deletion, Inbox, ToWorker, WorkerStats, group_name, render_group_metrics};

mod page;

/// How long the admin server waits for a worker's answer.
const STATS_TIMEOUT: Duration = Duration::from_secs(2);

/// The parts of the node that the admin HTTP server reads.
pub(crate) struct Admin {
    pub(crate) name: String,
    pub(crate) control: Control,
    pub(crate) address: String,
    pub(crate) config: NodeConfig,
    /// The inbox of each worker thread, for requests such as `ToWorker::Logs`. Empty until the workers have started.
    pub(crate) inboxes: Arc<OnceLock<Vec<Inbox>>>,
    pub(crate) client_port: Arc<Port>,
    pub(crate) admin_port: Arc<Port>,
    pub(crate) started: Instant,
    pub(crate) exporter: Exporter,
    pub(crate) journal: Journal,
}

/// Serves the requests to the admin port. Never returns.
pub(crate) async fn serve(listener: TcpListener, admin: Arc<Admin>) {
    let port = admin.admin_port.clone();
    // A port that only this machine can reach does not use TLS.
    let tls = admin.config.tls.clone().filter(|_| !admin.config.admin_listen.ip().is_loopback());
    let identities = tls.map(|tls| (tls, admin.config.access.clone()));
    admin.answer_peers();
    let _keeping =
        [tokio::spawn(keep_history(admin.clone())), tokio::spawn(keep_watching(admin.clone()))].map(AbortOnDrop);
    let router = Router::new()
        .route("/", get(page::html))
        .route("/page.css", get(page::css))
        .route("/page.js", get(page::js))
        .route("/overview", get(overview))
        .route("/subscribers", get(subscribers))
        .route("/groups", get(groups))
        .route("/groups/{name}/delete", post(delete_group))
        .route("/explain", get(explain))
        .route("/metrics", get(metrics))
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
        .route("/status", get(status))
        .route("/logs", get(logs))
        .route("/nodes/{name}/can-stop", get(can_stop))
        .route("/nodes/{name}/drain", post(drain))
        .route("/nodes/{name}/forget", post(forget))
        .with_state(admin);
    admin_http::serve(listener, identities, port, router).await;
}

impl Admin {
    /// When the node's certificate expires, in seconds since the Unix epoch. `None` without TLS.
    pub(crate) fn certificate_expires(&self) -> Option<u64> {
        let expires = self.config.tls.as_ref()?.expires();
        Some(expires.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs())
    }

    /// Sends a request, such as `ToWorker::Logs`, to each worker in turn, and returns the answers. `None` when a worker
    /// does not answer.
    pub(crate) async fn ask_workers<T>(&self, question: impl Fn(oneshot::Sender<T>) -> ToWorker) -> Option<Vec<T>> {
        let mut answers = Vec::new();
        for inbox in self.inboxes.get().into_iter().flatten() {
            answers.push(ask(inbox, &question).await?);
        }
        Some(answers)
    }
}

/// Sends a request to a worker, and returns the answer. `question` builds the request from the reply channel. `None`
/// when the worker does not answer within [`STATS_TIMEOUT`].
pub(crate) async fn ask<T>(inbox: &Inbox, question: impl FnOnce(oneshot::Sender<T>) -> ToWorker) -> Option<T> {
    let (answer, answered) = oneshot::channel();
    inbox.send(question(answer)).ok()?;
    tokio::time::timeout(STATS_TIMEOUT, answered).await.ok()?.ok()
}

fn unresponsive() -> Response {
    answer(StatusCode::SERVICE_UNAVAILABLE, "a worker does not answer")
}

async fn metrics(State(admin): State<Arc<Admin>>) -> Response {
    let (Some(workers), Some(groups)) = (admin.ask_workers(ToWorker::Stats).await, admin.own_groups(true).await) else {
        return unresponsive();
    };
    let text = admin.exporter.render(&admin, &workers) + &render_group_metrics(groups);
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response()
}

async fn readyz(State(admin): State<Arc<Admin>>) -> Response {
    if let Some(reason) = admin.control.not_ready() {
        return answer(StatusCode::SERVICE_UNAVAILABLE, reason);
    }
    if admin.inboxes.get().is_none() {
        return answer(StatusCode::SERVICE_UNAVAILABLE, "starting");
    }
    match admin.ask_workers(ToWorker::Stats).await {
        Some(_) => "ready\n".into_response(),
        None => unresponsive(),
    }
}

async fn status(State(admin): State<Arc<Admin>>) -> Response {
    let Some(workers) = admin.ask_workers(ToWorker::Stats).await else { return unresponsive() };
    let sum = |of: fn(&WorkerStats) -> u64| workers.iter().map(of).sum::<u64>();
    let cluster = admin.control.status();
    let status = serde_json::json!({
        "name": admin.name,
        "cluster_id": cluster.cluster_id,
        "address": admin.address,
        "uptime_seconds": admin.started.elapsed().as_secs_f64(),
        "certificate_expires": admin.certificate_expires(),
        "access_hash": admin.config.access.file_hash(),
        "workers": workers.len(),
        "vbuckets_led": sum(|w| w.led as u64),
        "connections": sum(|w| w.connections as u64),
        "subscriptions": sum(|w| w.subscriptions as u64),
        "pushed_messages": sum(|w| w.shard.pushed_messages),
        "delivered_messages": sum(|w| w.delivery.delivered_messages),
        "dropped_messages": sum(|w| w.delivery.dropped_messages),
        "memory_used_bytes": sum(|w| w.memory_used_bytes as u64),
        "memory_max_bytes": admin.config.memory_bytes,
        "cluster": cluster,
    });
    json(&status)
}

fn json(value: &Value) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], format!("{value}\n")).into_response()
}

async fn overview(State(admin): State<Arc<Admin>>) -> Response {
    json(&admin.overview().await)
}

async fn subscribers(State(admin): State<Arc<Admin>>) -> Response {
    json(&admin.all_subscribers().await)
}

async fn groups(State(admin): State<Arc<Admin>>) -> Response {
    json(&admin.all_groups().await)
}

async fn delete_group(State(admin): State<Arc<Admin>>, Path(name): Path<String>, headers: HeaderMap) -> Response {
    if !admin.is_addressed(&headers) {
        return foreign_host();
    }
    let name = match group_name(&name) {
        Ok(name) => name,
        Err(refusal) => return answer(StatusCode::BAD_REQUEST, refusal.reason),
    };
    match admin.delete_group(name).await {
        Deletion::Deleted => answer(StatusCode::OK, "deleted"),
        Deletion::Unknown => answer(StatusCode::NOT_FOUND, "no group has this name"),
        Deletion::InUse { members } => {
            answer(StatusCode::CONFLICT, format_args!("the group has members: {}", members.join(", ")))
        }
        Deletion::Failed { reason } => answer(StatusCode::SERVICE_UNAVAILABLE, reason),
    }
}

/// Reports which vbucket holds the messages with a key, which nodes have its replicas, and which subscribers get the
/// messages. The query is `?key=K&partition=P`, where P is the key_partition. Both values are percent-encoded, so they
/// can hold any bytes.
async fn explain(State(admin): State<Arc<Admin>>, RawQuery(query): RawQuery) -> Response {
    let query = query.unwrap_or_default();
    let value = |name: &str| {
        let values = query.split('&').filter_map(|pair| pair.split_once('='));
        let value = values.filter(|(key, _)| *key == name).map(|(_, value)| value).next()?;
        Some(percent_decode_str(value).collect::<Vec<u8>>())
    };
    let Some(key) = value("key") else { return answer(StatusCode::BAD_REQUEST, "?key= is missing") };
    match admin.explain(key, value("partition").unwrap_or_default()).await {
        Some(explained) => json(&explained),
        None => answer(StatusCode::SERVICE_UNAVAILABLE, "this node is in no cluster yet"),
    }
}

/// Returns one entry for each vbucket log on this node: the vbucket's number, its lineage, the first offset and the end
/// offset. Compare the answers of two nodes to see how far one node is behind the other.
async fn logs(State(admin): State<Arc<Admin>>) -> Response {
    let Some(logs) = admin.ask_workers(ToWorker::Logs).await else { return unresponsive() };
    let logs: Vec<_> =
        logs.iter().flatten().map(|log| (log.vbucket.0, log.lineage.0, log.start.0, log.end.0)).collect();
    json(&serde_json::json!(logs))
}

/// Reports whether the cluster tolerates a stop of the node called `name`. The status is 200 if the node may stop. It
/// is 409, with the reasons, if the node must not stop.
async fn can_stop(State(admin): State<Arc<Admin>>, Path(name): Path<String>) -> Response {
    match admin.control.may_stop(&name).await {
        Ok(verdict) if verdict.obstacles.is_empty() => answer(StatusCode::OK, format_args!("{name} may stop")),
        Ok(verdict) => answer(StatusCode::CONFLICT, format_args!("{name} must not stop: {verdict}")),
        Err(error @ NoVerdict::UnknownNode) => answer(StatusCode::NOT_FOUND, error),
        Err(error @ NoVerdict::NoLeader) => answer(StatusCode::SERVICE_UNAVAILABLE, error),
    }
}

async fn drain(
    State(admin): State<Arc<Admin>>,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Response {
    let force = query.as_deref() == Some("force=true");
    admin.decide(&headers, &name, |node| Command::Drain { node, force }).await
}

async fn forget(State(admin): State<Arc<Admin>>, Path(name): Path<String>, headers: HeaderMap) -> Response {
    admin.decide(&headers, &name, |node| Command::Forget { node }).await
}

impl Admin {
    /// Proposes an operator's command about the node called `name`. Rejects the request when the `Host` header does not
    /// name this node, because a foreign web page may have sent it.
    async fn decide(&self, headers: &HeaderMap, name: &str, command: impl FnOnce(NodeId) -> Command) -> Response {
        if !self.is_addressed(headers) {
            return foreign_host();
        }
        let map = self.control.map().borrow().clone();
        let Some((node, _)) = map.nodes().find(|(_, node)| node.name == name) else {
            return answer(StatusCode::NOT_FOUND, format!("no node is called {name:?}"));
        };
        match self.control.propose(command(node)).await {
            Ok(Outcome::Node(Ok(Effect::Changed))) => answer(StatusCode::OK, "done"),
            Ok(Outcome::Node(Ok(Effect::Unchanged))) => answer(StatusCode::OK, "so it was already"),
            Ok(Outcome::Node(Err(NodeRefusal::Unregistered))) => answer(StatusCode::NOT_FOUND, "no such node"),
            Ok(Outcome::Node(Err(refusal @ NodeRefusal::BelowMinIsr { .. }))) => {
                answer(StatusCode::CONFLICT, format_args!("{refusal}; --force drains it all the same"))
            }
            Ok(Outcome::Node(Err(refusal))) => answer(StatusCode::CONFLICT, refusal),
            Ok(_) => answer(StatusCode::INTERNAL_SERVER_ERROR, "the answer to another question"),
            Err(error @ ProposeError::NoLeader) => answer(StatusCode::SERVICE_UNAVAILABLE, error),
            Err(error @ ProposeError::Unknown) => answer(StatusCode::GATEWAY_TIMEOUT, error),
        }
    }

    /// Whether the `Host` header names this node: by an IP address, `localhost`, this machine's name, or the advertised
    /// name. This check stops DNS rebinding. A request from a foreign web page names the page's host, even when that
    /// name resolves to this machine.
    fn is_addressed(&self, headers: &HeaderMap) -> bool {
        let Some(host) = headers.get(header::HOST).and_then(|host| host.to_str().ok()) else { return false };
        let (host, _) = split(host);
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        let advertised = self.config.advertise.as_deref().map(|host| split(host).0);
        bare.parse::<IpAddr>().is_ok()
            || host.eq_ignore_ascii_case("localhost")
            || host.eq_ignore_ascii_case(&host_name())
            || advertised.is_some_and(|advertised| host.eq_ignore_ascii_case(advertised))
    }
}

fn foreign_host() -> Response {
    answer(StatusCode::FORBIDDEN, "the Host header names no host of this node")
}

fn answer(status: StatusCode, words: impl std::fmt::Display) -> Response {
    (status, format!("{words}\n")).into_response()
}
