//! Reads the status of local nodes from their admin ports.

use std::time::{Duration, Instant};

use broky_node::json::{NodeStatus, Status};
use broky_operate::{get, request_status};
use broky_shell::exit::{FAILED, fail};

/// Time between two requests for the status, during a wait for a change.
const PERIOD: Duration = Duration::from_millis(20);

/// Whether the node at `admin` accepts requests, and its replicas have caught up.
pub(crate) async fn is_ready(admin: &str) -> bool {
    let admin = admin.to_owned();
    tokio::task::spawn_blocking(move || get(&admin, "/readyz")).await.is_ok_and(|answer| answer.is_ok())
}

/// Waits until node `name` is alive with an incarnation above `before`, and all replicas are in sync. Polls the status
/// at the address `admin`. Returns how long the wait took.
pub(crate) async fn until_full_isr(
    admin: &str,
    name: &str,
    before: u64,
    deadline: Duration,
) -> anyhow::Result<Duration> {
    let started = Instant::now();
    loop {
        let status = fetch(admin).await;
        if status.as_ref().is_ok_and(|status| is_full(status, name, before)) {
            return Ok(started.elapsed());
        }
        if started.elapsed() > deadline {
            let words = match status {
                Ok(status) => format!("{} vbuckets are under-replicated", status.cluster.under_replicated),
                Err(error) => format!("{error:#}"),
            };
            return Err(fail(FAILED, format!("{name} has not caught up within {deadline:?}: {words}")));
        }
        tokio::time::sleep(PERIOD).await;
    }
}

/// Requests the status of a node and its cluster.
pub(crate) async fn fetch(admin: &str) -> anyhow::Result<Status> {
    let admin = admin.to_owned();
    tokio::task::spawn_blocking(move || request_status(&admin)).await?
}

fn is_full(status: &Status, name: &str, before: u64) -> bool {
    let cluster = &status.cluster;
    let is_back = cluster.nodes.iter().any(|node| node.name == name && node.incarnation > before);
    is_back && is_whole(status)
}

/// Whether all nodes are alive, and every vbucket has a leader and all its copies.
pub(crate) fn is_whole(status: &Status) -> bool {
    let cluster = &status.cluster;
    cluster.nodes.iter().all(NodeStatus::is_alive)
        && cluster.under_replicated + cluster.moving + cluster.leaderless == 0
}
