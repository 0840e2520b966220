//! The facts of the node, which its workers and its control thread share. No message of a client passes through them.

pub(crate) mod definitions;
pub(crate) mod log;
pub(crate) mod losses;
pub(crate) mod shortages;
pub(crate) mod zones;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use self::definitions::Definitions;
use self::losses::SeenLosses;
use self::shortages::Shortages;
use self::zones::NodeZones;

pub(crate) struct Facts {
    pub(crate) definitions: Definitions,
    pub(crate) losses: SeenLosses,
    pub(crate) shortages: Arc<Shortages>,
    pub(crate) zones: Arc<NodeZones>,
    started: Instant,
}

impl Facts {
    pub(crate) fn open(data_dir: Option<&Path>) -> Arc<Self> {
        Arc::new(Self {
            definitions: Definitions::open(data_dir),
            losses: SeenLosses::default(),
            shortages: Arc::default(),
            zones: Arc::new(NodeZones::from_env()),
            started: Instant::now(),
        })
    }

    /// The time since the node began to start.
    pub(crate) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }
}
