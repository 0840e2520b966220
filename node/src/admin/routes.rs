//! The URLs of the admin port, and their handlers.
//!
//! `GET` never changes anything. A request that changes something is a `POST`. [`foreign`] keeps the web pages of other
//! hosts away from both.

use std::future::ready;
use std::sync::Arc;

use broky_admin::{Answer, Call, Kind, Route};
use broky_control::{NoVerdict, ProposeError, ResolveError};
use broky_mqtt::Remedy;
use broky_proto::id::NodeId;
use broky_proto::v1::{GroupAction, JobsAction};
use broky_ring::command::{Command, Effect, Outcome};
use broky_ring::state::NodeRefusal;
use futures_util::FutureExt as _;
use http::StatusCode;

use super::{Admin, connections, copies, foreign, groups, json, messages, metrics, mqtt};
use crate::audit::Audit;
use crate::gateway::Query;
use crate::worker::{Recovery, ToWorker, WorkerStats};

/// The routes of one node.
struct Routes<'a>(&'a Arc<Admin>, Vec<Route>);

impl Routes<'_> {
    fn add<F>(
        &mut self,
        kind: Kind,
        path: &'static str,
        handler: impl Fn(Arc<Admin>, Call) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = Answer> + Send + 'static,
    {
        let admin = self.0.clone();
        let handler = move |call: Call| match foreign::check_origin(kind, &call.head) {
            Ok(()) if kind == Kind::Change => {
                let audit = audit(&admin, &call);
                handler(admin.clone(), call).inspect(|answer| audit.finish(Some(&outcome_of(answer)))).boxed()
            }
            Ok(()) => handler(admin.clone(), call).boxed(),
            Err(refusal) => ready(refusal).boxed(),
        };
        self.1.push(Route { kind, path, handler: Arc::new(handler) });
    }
}

/// Begins the log line of a change. At an open node, its caller has no identity.
fn audit(admin: &Admin, Call { head, query, certificate, client, .. }: &Call) -> Audit {
    let access = &admin.config.access;
    let user = access.name_of(&access.credential(true, certificate.as_deref(), &head.headers));
    let user = user.as_deref().or(certificate.as_deref()).unwrap_or("a client without an identity");
    // No route takes a token in its query, but a caller may try that.
    let parameters: Vec<_> = query.split('&').filter(|pair| !pair.contains("token=")).collect();
    Audit::new(user, *client, format!("POST {}?{}", head.uri.path(), parameters.join("&")).trim_end_matches('?'))
}

fn outcome_of(answer: &Answer) -> String {
    match answer {
        Answer::Json(text) | Answer::Metrics(text) => format!("200 {text}"),
        Answer::Text(status, line) | Answer::Refusal(status, line, _) => format!("{} {line}", status.as_u16()),
    }
}

/// All routes. `docs/monitoring.md` describes them.
pub(super) fn routes(admin: &Arc<Admin>) -> Vec<Route> {
    use Kind::{Change, Private, Read};
    let mut routes = Routes(admin, Vec::new());
    let searches = messages::searches();
    routes.add(Private, "/messages", move |admin, call| messages::list(admin, call, searches.clone()));
    routes.add(Read, "/healthz", |_, _| ready(Answer::text(StatusCode::OK, "ok")));
    routes.add(Read, "/readyz", readiness);
    routes.add(Read, "/metrics", metrics);
    routes.add(Read, "/status", status);
    routes.add(Read, "/logs", logs);
    routes.add(Read, "/overview", overview);
    routes.add(Read, "/subscribers", |admin, _| async move { Answer::json(&admin.all_subscribers().await) });
    routes.add(Read, "/groups", |admin, _| async move { Answer::json(&admin.all_groups().await) });
    routes.add(Private, "/connections", connections::list);
    routes.add(Change, "/connections/{name}/close", connections::close);
    routes.add(Read, "/mqtt/sessions", mqtt::list);
    routes.add(Change, "/mqtt/sessions/disconnect", |admin, call| mqtt::end(admin, call, Remedy::Disconnect));
    routes.add(Change, "/mqtt/sessions/delete", |admin, call| mqtt::end(admin, call, Remedy::Delete));
    routes.add(Read, "/explain", explain);
    routes.add(Read, "/nodes/{name}/can-stop", can_stop);
    routes.add(Change, "/copies", copies::set);
    routes.add(Change, "/groups/{name}/create", |admin, call| groups::edit(admin, call, Some(GroupAction::Create)));
    routes.add(Change, "/groups/{name}/update", |admin, call| groups::edit(admin, call, Some(GroupAction::Update)));
    routes.add(Change, "/groups/{name}/seek", |admin, call| groups::edit(admin, call, None));
    routes.add(Change, "/groups/{name}/delete", groups::delete);
    routes.add(Private, "/groups/{name}/jobs", groups::list_jobs);
    routes.add(Change, "/groups/{name}/jobs/retry", |admin, call| groups::change_jobs(admin, call, JobsAction::Retry));
    routes
        .add(Change, "/groups/{name}/jobs/delete", |admin, call| groups::change_jobs(admin, call, JobsAction::Delete));
    routes.add(Change, "/nodes/{name}/drain", drain);
    routes.add(Change, "/nodes/{name}/gone", gone);
    routes.add(Change, "/generations/{name}/keep", keep);
    routes.add(Change, "/nodes/{name}/forget", forget);
    routes.1
}

/// The URL ends with `?key=K&partition=P`, where P is the key_partition. Both values are percent-encoded, so they can
/// hold any bytes.
async fn explain(admin: Arc<Admin>, Call { query, .. }: Call) -> Answer {
    let query = Query::parse(&query);
    let value = |name| query.first(name).map(<[u8]>::to_vec);
    let Some(key) = value("key") else { return Answer::text(StatusCode::BAD_REQUEST, "?key= is missing") };
    match admin.explain(key, value("partition").unwrap_or_default()).await {
        Some(explained) => Answer::json(&explained),
        None => without_cluster(),
    }
}

fn is_on(query: &str, name: &str) -> bool {
    Query::parse(query).first(name).is_some_and(|value| value == b"true")
}

async fn drain(admin: Arc<Admin>, Call { name, query, .. }: Call) -> Answer {
    let force = is_on(&query, "force");
    propose(&admin, &name, |node| Command::Drain { node, force }).await
}

async fn forget(admin: Arc<Admin>, Call { name, .. }: Call) -> Answer {
    propose(&admin, &name, |node| Command::Forget { node }).await
}

async fn gone(admin: Arc<Admin>, Call { name, .. }: Call) -> Answer {
    match admin.control.note_gone(&name) {
        Ok(()) => Answer::text(StatusCode::OK, format_args!("the cluster no longer waits for {name}")),
        Err(refusal) => Answer::text(StatusCode::CONFLICT, refusal),
    }
}

async fn keep(admin: Arc<Admin>, Call { name, .. }: Call) -> Answer {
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

async fn metrics(admin: Arc<Admin>, _: Call) -> Answer {
    let (Some(workers), Some(groups)) = (admin.workers.ask_all(ToWorker::Stats).await, admin.own_groups(true).await)
    else {
        return unresponsive();
    };
    Answer::Metrics(metrics::render(&admin, &workers, groups))
}

async fn readiness(admin: Arc<Admin>, _: Call) -> Answer {
    match admin.readiness.obstacle().await {
        Some(reason) => Answer::text(StatusCode::SERVICE_UNAVAILABLE, reason),
        None => Answer::text(StatusCode::OK, "ready"),
    }
}

/// With `?lag=true`, the answer also has the number of messages that the copies of each node lack.
async fn overview(admin: Arc<Admin>, Call { query, .. }: Call) -> Answer {
    if !is_on(&query, "lag") {
        return Answer::json(&admin.overview().await);
    }
    let (mut overview, lags) = tokio::join!(admin.overview(), admin.copy_lags());
    for node in &mut overview.nodes {
        node.uncopied_messages = lags.get(&node.name).copied();
    }
    Answer::json(&overview)
}

async fn status(admin: Arc<Admin>, _: Call) -> Answer {
    let Some(workers) = admin.workers.ask_all(ToWorker::Stats).await else { return unresponsive() };
    let sum = |of: fn(&WorkerStats) -> u64| workers.iter().map(of).sum::<u64>();
    let cluster = admin.cluster(&Recovery::sum(workers.iter().map(|worker| worker.recovery.clone())));
    let outlook = admin.outlook_with_files(&cluster).await;
    let status = json::Status {
        name: admin.name.clone(),
        cluster_id: cluster.cluster_id.clone(),
        address: admin.address.clone(),
        uptime_seconds: admin.started.elapsed().as_secs_f64(),
        certificate_expires: admin.certificate_expires(),
        time_zones: admin.facts.zones.source(),
        access_hash: admin.config.access.file_hash(),
        workers: admin.config.threads().get().into(),
        shards: admin.control.map().borrow().shards().map_or(0, |shards| shards.get().into()),
        vbuckets_led: sum(|w| w.led as u64),
        connections: sum(|w| w.connections as u64),
        subscriptions: sum(|w| w.subscriptions as u64),
        pushed_messages: sum(|w| w.shard.messages_of_clients()),
        delivered_messages: sum(|w| w.delivery.delivered_messages),
        dropped_messages: sum(|w| w.delivery.dropped_messages),
        memory_used_bytes: sum(|w| w.memory_used_bytes as u64),
        memory_max_bytes: admin.config.memory_bytes as u64,
        storage: admin.storage(&workers),
        disk: admin.control.disk(),
        outlook,
        cluster,
    };
    Answer::json(&status)
}

/// Returns one entry for each vbucket log on this node: the vbucket's number, its lineage, the first offset and the end
/// offset. Compare the answers of two nodes to see how far one node is behind the other.
async fn logs(admin: Arc<Admin>, _: Call) -> Answer {
    admin.own_logs().await.map_or_else(unresponsive, |logs| Answer::json(&logs))
}

/// Reports whether the cluster tolerates a stop of the node called `name`. The status is 200 if the node may stop. It
/// is 409, with the reasons, if the node must not stop.
async fn can_stop(admin: Arc<Admin>, Call { name, .. }: Call) -> Answer {
    let (verdict, warning) = tokio::join!(admin.control.may_stop(&name), admin.warning_before_stop());
    match verdict {
        Ok(verdict) if verdict.obstacles.is_empty() => {
            Answer::text(StatusCode::OK, format_args!("{name} may stop{warning}"))
        }
        Ok(verdict) => Answer::text(StatusCode::CONFLICT, format_args!("{name} must not stop: {verdict}{warning}")),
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
    let Some((node, _)) = map.known_as(name) else {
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
