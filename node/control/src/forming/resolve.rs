//! Finds all addresses behind the host names of `--join`.
//!
//! One name can stand for all nodes, as a headless Service does in Kubernetes. A connection to that name reaches only
//! one of them, which may be this process itself.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use super::Forming;
use crate::host::lookup;
use crate::peer::locations::is_name;

/// The pause between two lookups of a name.
const PAUSE: Duration = Duration::from_millis(500);

/// Looks up each name of `--join` again and again, until this process is registered.
pub(crate) async fn keep_resolving(forming: Arc<Forming>) {
    let mut names = JoinSet::new();
    for name in forming.config.join.iter().filter(|address| is_name(address)) {
        let (forming, name) = (forming.clone(), name.clone());
        names.spawn(async move {
            while forming.node.me().is_none() && !forming.node.has_ended() {
                // The search for a cluster also dials the name itself, and reports a failed lookup.
                let sockets = lookup(&name).await;
                let several = sockets.iter().filter(|_| sockets.len() > 1);
                forming.search.note_resolved(&name, several.map(ToString::to_string).collect());
                tokio::time::sleep(PAUSE).await;
            }
            forming.search.note_resolved(&name, Vec::new());
        });
    }
    names.join_all().await;
}
