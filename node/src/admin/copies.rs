//! The route that changes the number of replicas and `min_isr` of a running cluster.

use std::sync::Arc;

use broky_admin::{Answer, Call};
use broky_control::ProposeError;
use broky_ring::command::{Command, Outcome};
use broky_ring::member::{Copies, REPLICAS_MAX};
use http::StatusCode;
use thiserror::Error;

use super::Admin;
use super::json::Storage;

/// Why the settings were not changed.
#[derive(Debug, Error)]
enum SetError {
    /// The query is empty or has an unknown part. Correct it.
    #[error("the query needs replicas=N, min_isr=M, or both")]
    Query,
    /// Correct the value.
    #[error("--replicas {0} does not lie between 1 and {REPLICAS_MAX}")]
    Replicas(u8),
    /// Correct the value.
    #[error("--min-isr {} does not lie between 1 and --replicas {}", .0.min_isr, .0.replicas)]
    MinIsr(Copies),
    /// Retry when the node has joined a cluster.
    #[error("this node is in no cluster yet")]
    NoCluster,
    /// Retry when the replicas are in sync, or with a lower `min_isr`.
    #[error(
        "{vbuckets} vbuckets would reject pushes, because fewer than {min_isr} of their replicas are in sync; \
         restart or forget the dead nodes first, or choose a lower --min-isr"
    )]
    Frozen { vbuckets: usize, min_isr: u8 },
    /// Nodes cannot evict these bytes. Retry with more memory or nodes, or with less data.
    #[error(
        "with {replicas} replicas, the {what} would need {percent} % of the memory that they may use; \
         add nodes or raise --memory first"
    )]
    NoRoom { what: &'static str, replicas: u8, percent: u64 },
    /// Retry with a larger share, or with less data in it.
    #[error("with {replicas} replicas, a user would need {percent} % of its share; raise it in the access file first")]
    NoShare { replicas: u8, percent: u64 },
    /// The settings may have changed. A retry is safe.
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

impl SetError {
    fn status(&self) -> StatusCode {
        match self {
            Self::Query | Self::Replicas(_) | Self::MinIsr(_) => StatusCode::BAD_REQUEST,
            Self::Frozen { .. } | Self::NoRoom { .. } | Self::NoShare { .. } => StatusCode::CONFLICT,
            Self::NoCluster | Self::Propose(ProposeError::NoLeader) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Propose(ProposeError::Unknown) => StatusCode::GATEWAY_TIMEOUT,
        }
    }
}

/// The URL ends with `?replicas=N&min_isr=M`, or with one of the two. The answer has the cluster's new settings. The
/// copies move after that.
pub(super) async fn set(admin: Arc<Admin>, Call { query, .. }: Call) -> Answer {
    match change(&admin, &query).await {
        Ok(copies) => Answer::json(&copies),
        Err(error) => Answer::text(error.status(), error),
    }
}

async fn change(admin: &Arc<Admin>, query: &str) -> Result<Copies, SetError> {
    admin.control.me().ok_or(SetError::NoCluster)?;
    let copies = parse(query, admin.control.map().borrow().copies())?;
    check_room(admin, copies).await?;
    // A replica can still fall out of sync before the command applies. That has the same effect as a moment later.
    let vbuckets = admin.control.map().borrow().frozen_by(copies);
    if vbuckets > 0 {
        return Err(SetError::Frozen { vbuckets, min_isr: copies.min_isr });
    }
    let outcome = admin.control.propose(Command::Configure { copies }).await?;
    if matches!(outcome, Outcome::Configure(Ok(_))) { Ok(copies) } else { Err(ProposeError::Unknown.into()) }
}

/// Checks that more copies of the retained values and of the groups' backlogs fit. Otherwise the nodes would reject new
/// values, and groups would drop messages. The estimate assumes that the copies spread evenly over the nodes.
async fn check_room(admin: &Arc<Admin>, copies: Copies) -> Result<(), SetError> {
    let map = admin.control.map().borrow().clone();
    let (before, after) = (map.goal().replicas, map.capped(copies).replicas);
    if after <= before {
        return Ok(());
    }
    let nodes: Vec<Storage> =
        admin.overview().await.nodes.into_iter().filter_map(|node| Some(node.report?.storage)).collect();
    let sum = |of: fn(&Storage) -> u64| nodes.iter().map(of).sum::<u64>();
    for (what, used, max) in [
        ("retained values", sum(|it| it.retained_bytes), sum(|it| it.retained_max_bytes)),
        ("backlogs of groups", sum(|it| it.backlog_bytes), sum(|it| it.backlog_max_bytes)),
    ] {
        let percent = (100 * used * u64::from(after)).div_ceil((max * u64::from(before)).max(1));
        if percent > 100 {
            return Err(SetError::NoRoom { what, replicas: after, percent });
        }
    }
    let used = sum(|it| it.fullest_share_percent.unwrap_or_default());
    let percent = used * u64::from(after) / (nodes.len() as u64 * u64::from(before)).max(1);
    if percent > 100 { Err(SetError::NoShare { replicas: after, percent }) } else { Ok(()) }
}

/// The settings that `query` asks for. Without `replicas`, the `current` number stays. Without `min_isr`, the default of
/// a new cluster applies, but more replicas never lower it.
fn parse(query: &str, current: Copies) -> Result<Copies, SetError> {
    let (mut replicas, mut min_isr) = (current.replicas, None);
    for pair in query.split('&') {
        match pair.split_once('=').map(|(name, value)| (name, value.parse())) {
            Some(("replicas", Ok(value))) => replicas = value,
            Some(("min_isr", Ok(value))) => min_isr = Some(value),
            Some(_) | None => return Err(SetError::Query),
        }
    }
    let default = Copies::of(replicas);
    if !default.is_valid() {
        return Err(SetError::Replicas(replicas));
    }
    let kept = if replicas >= current.replicas { current.min_isr } else { 1 };
    let copies = Copies { replicas, min_isr: min_isr.unwrap_or(default.min_isr.max(kept)) };
    if copies.is_valid() { Ok(copies) } else { Err(SetError::MinIsr(copies)) }
}
