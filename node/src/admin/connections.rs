//! The routes with which an operator sees who loads the cluster, and closes a connection.

use std::sync::Arc;

use broky_admin::{Answer, Call};
use http::StatusCode;

use super::Admin;
use super::report::load::CloseError;
use crate::gateway::Query;
use crate::worker::{LoadReport, PublicId, Selection};

const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: usize = 1_000;

pub(super) async fn list(admin: Arc<Admin>, Call { query, .. }: Call) -> Answer {
    let query = Query::parse(&query);
    let selection = match parse(&query) {
        Ok(selection) => selection,
        Err(reason) => return Answer::text(StatusCode::BAD_REQUEST, reason),
    };
    let mut report = admin.all_load(&selection).await;
    if report.is_partial && query.first("wait").is_none_or(|wait| wait != b"false") {
        tokio::time::sleep(LoadReport::MEASURING_TIME).await;
        report = admin.all_load(&selection).await;
    }
    if !may_see_keys(&admin) {
        report.hide_keys();
    }
    Answer::json(&report)
}

pub(super) async fn close(admin: Arc<Admin>, call: Call) -> Answer {
    let Some(id) = PublicId::parse(&call.name) else {
        return Answer::text(StatusCode::BAD_REQUEST, "the id of a connection has 12 hexadecimal digits");
    };
    match admin.close_connection(id).await {
        Ok(node) => Answer::json(&serde_json::json!({ "node": node })),
        Err(error @ CloseError::Unknown) => Answer::text(StatusCode::NOT_FOUND, error),
        Err(error @ CloseError::Silent(_)) => Answer::text(StatusCode::GATEWAY_TIMEOUT, error),
    }
}

/// With TLS or an access file, the server admits only admins. Otherwise, the caller must be able to reach the client port.
fn may_see_keys(admin: &Admin) -> bool {
    let is_wider = super::messages::is_wider(admin.config.admin_listen.ip(), admin.config.listen.ip());
    admin.config.has_identities() || !is_wider
}

fn parse(query: &Query) -> Result<Selection, String> {
    let text = |name: &str| {
        let text = query.first(name).map(|value| String::from_utf8(value.to_vec()));
        text.transpose().map_err(|_| format!("{name} must be a text in UTF-8"))
    };
    let limit = text("limit")?.map_or(Some(LIMIT_DEFAULT), |digits| digits.parse().ok());
    let limit = limit.filter(|limit| *limit <= LIMIT_MAX).ok_or_else(|| format!("limit must be 0 to {LIMIT_MAX}"))?;
    Ok(Selection { user: text("user")?, find: text("find")?, limit })
}
