//! Keeps a command for the admin port out of another cluster than the one of `BROKY_SERVER`.
//!
//! A shell that reaches a distant cluster through that variable still has the default admin address, which is local.

use std::env;
use std::time::Duration;

use broky_node::json::Status;
use broky_operate::Operation;
use broky_shell::connect::connect;
use broky_shell::exit::{CONFIG, fail};
use broky_shell::runtime::block_on;

use crate::identity::admin_token;

/// The commands must work during an outage, so they wait only this long for the other address.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Fails when both addresses answer, for different clusters. The flag `--admin` states which one is meant.
pub(crate) fn check(operation: &Operation) -> anyhow::Result<()> {
    let has_flag = env::args_os().any(|argument| argument.as_encoded_bytes().starts_with(b"--admin"));
    // The admin token opens no client port.
    let Some(admin) = operation.admin().filter(|_| !has_flag && admin_token().is_none()) else { return Ok(()) };
    let Ok(servers) = env::var("BROKY_SERVER") else { return Ok(()) };
    let asking = async { connect(servers.split(',')).await.ok()?.topology().await.ok() };
    let Some(topology) = block_on(async { Ok(tokio::time::timeout(TIMEOUT, asking).await.ok().flatten()) })? else {
        return Ok(());
    };
    let status = broky_operate::get(admin, "/status").ok().and_then(|body| serde_json::from_str::<Status>(&body).ok());
    if status.is_some_and(|it| !it.cluster_id.is_empty() && it.cluster_id != topology.cluster_id.to_string()) {
        let reason = format!(
            "the admin port {admin} belongs to another cluster than BROKY_SERVER ({servers}); name the one that you mean with --admin"
        );
        return Err(fail(CONFIG, reason));
    }
    Ok(())
}
