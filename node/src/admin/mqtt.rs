//! The routes with which an operator finds, disconnects and deletes MQTT sessions.

use std::sync::Arc;

use broky_admin::{Answer, Call};
use broky_mqtt::{Remedy, Selection};
use http::StatusCode;

use super::Admin;
use crate::gateway::Query;

const PARAMETERS: [&str; 4] = ["client", "prefix", "user", "offline_seconds"];

pub(super) async fn list(admin: Arc<Admin>, Call { query, .. }: Call) -> Answer {
    match parse(&query) {
        Ok(selection) => Answer::json(&admin.all_mqtt_sessions(selection).await),
        Err(reason) => Answer::text(StatusCode::BAD_REQUEST, reason),
    }
}

pub(super) async fn end(admin: Arc<Admin>, Call { query, .. }: Call, remedy: Remedy) -> Answer {
    // A mistyped parameter must not widen the selection.
    let is_known = |pair: &str| pair.split_once('=').is_some_and(|(name, _)| PARAMETERS.contains(&name));
    if !query.split('&').all(is_known) {
        let reason = format!("select the sessions with at least one of {}, and nothing else", PARAMETERS.join(", "));
        return Answer::text(StatusCode::BAD_REQUEST, reason);
    }
    match parse(&query) {
        Ok(selection) => Answer::json(&admin.end_all_mqtt_sessions(selection, remedy).await),
        Err(reason) => Answer::text(StatusCode::BAD_REQUEST, reason),
    }
}

fn parse(query: &str) -> Result<Selection, String> {
    let query = Query::parse(query);
    let text = |name: &str| match query.first(name).map(str::from_utf8) {
        None => Ok(None),
        Some(Ok(text)) if !text.is_empty() => Ok(Some(text.to_owned())),
        Some(_) => Err(format!("{name} must be a text in UTF-8, and not empty")),
    };
    let seconds = text("offline_seconds")?.map(|text| text.parse()).transpose();
    Ok(Selection {
        client: text("client")?,
        prefix: text("prefix")?,
        user: text("user")?,
        offline_seconds: seconds.map_err(|_| "offline_seconds must be a whole number")?,
    })
}
