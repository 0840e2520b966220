//! Gathers the connections and the busiest users and keys of all nodes, and closes a connection at any node.

use std::sync::Arc;

use super::Question;
use crate::admin::Admin;
use crate::worker::{LoadReport, PublicId, Selection, ToWorker};

/// Why no node has confirmed the end of a connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CloseError {
    /// All nodes have answered, and nothing has changed.
    #[error("no connection has this id: it may have ended")]
    Unknown,
    /// One of these nodes may have the connection, and may still close it. A retry is safe.
    #[error("the connection was not found, but there is no answer from {}", .0.join(", "))]
    Silent(Vec<String>),
}

impl Admin {
    pub(crate) async fn all_load(self: &Arc<Self>, selection: &Selection) -> LoadReport {
        let answers = self.ask_all::<LoadReport>(&Question::Load(selection.clone())).await;
        let silent = |node| LoadReport { silent: vec![node], ..LoadReport::default() };
        LoadReport::sum(
            answers.into_iter().map(|(node, answer)| answer.unwrap_or_else(|| silent(node))),
            selection.limit,
        )
    }

    pub(super) async fn own_load(&self, selection: Selection) -> Option<LoadReport> {
        let selection = Arc::new(selection);
        let workers = self.workers.ask_all(|answer| ToWorker::Load(selection.clone(), answer)).await?;
        let mut report = LoadReport::sum(workers, selection.limit);
        report.connections.iter_mut().for_each(|connection| connection.node.clone_from(&self.name));
        Some(report)
    }

    /// Returns the name of the node that has closed the connection.
    pub(crate) async fn close_connection(self: &Arc<Self>, id: PublicId) -> Result<String, CloseError> {
        let mut silent = Vec::new();
        for (node, answer) in self.ask_all(&Question::CloseConnection(id)).await {
            match answer {
                Some(true) => return Ok(node),
                Some(false) => {}
                None => silent.push(node),
            }
        }
        Err(if silent.is_empty() { CloseError::Unknown } else { CloseError::Silent(silent) })
    }

    pub(super) async fn close_own_connection(&self, id: PublicId) -> Option<bool> {
        Some(self.workers.ask_all(|answer| ToWorker::CloseConnection(id, answer)).await?.contains(&true))
    }
}
