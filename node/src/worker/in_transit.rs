//! The state of arriving requests that the workers of a node share.

use std::sync::Arc;

use tokio::sync::Semaphore;

use broky_net::http2::WindowBudget;

use super::bulk::SmallTraffic;
use super::lists::LISTS_MAX;
use super::openings::Openings;

/// The limits are those of the node, so more workers need no more memory.
#[derive(Clone)]
pub(crate) struct InTransit {
    /// The growth of the windows for distant clients and nodes. They may send that much more before this node reads it.
    pub(super) windows: WindowBudget,
    pub(super) small_traffic: SmallTraffic,
    pub(super) openings: Arc<Openings>,
    /// Has a permit for each further short list.
    pub(super) lists: Arc<Semaphore>,
}

impl InTransit {
    /// Lets the windows grow by an eighth of `memory_bytes`.
    pub(crate) fn new(memory_bytes: usize) -> Self {
        let small_traffic = SmallTraffic::new();
        Self {
            windows: WindowBudget::new(memory_bytes / 8),
            openings: Arc::new(Openings::new(small_traffic.clone())),
            lists: Arc::new(Semaphore::new(LISTS_MAX)),
            small_traffic,
        }
    }
}
