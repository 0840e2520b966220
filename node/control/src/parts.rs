//! All parts of one control plane, and the handle to them.

use std::fmt;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;

use crate::config::ControlConfig;
use crate::disk::DiskStatus;
use crate::forming::Forming;
use crate::gossip::Gossip;
use crate::host::BoxFuture;
use crate::liveness::Monitor;
use crate::local_node::LocalNode;
use crate::peer::Peers;
use crate::raft::groups::Groups;
use crate::steward::Duties;

/// A handle to the control plane of this process. Clones are handles to the same control plane. The control plane ends
/// with the runtime that started it.
#[derive(Clone)]
pub struct Control(pub(crate) Arc<Parts>);

impl fmt::Debug for Control {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Control")
            .field("name", &self.0.config.name)
            .field("me", &self.0.node.me())
            .finish_non_exhaustive()
    }
}

/// Handles a peer's request for a report about this node, such as a list of its subscribers. Takes the encoded request,
/// and returns the encoded report, if there is one.
pub type Reporter = Box<dyn Fn(Bytes) -> BoxFuture<'static, Option<Bytes>> + Send + Sync>;

/// Each part knows only those above it in this list.
pub(crate) struct Parts {
    pub(crate) config: Arc<ControlConfig>,
    pub(crate) node: Arc<LocalNode>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) groups: Arc<Groups>,
    pub(crate) gossip: Arc<Gossip>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) duties: Arc<Duties>,
    pub(crate) forming: Arc<Forming>,
    /// The latest measurement of the disk. `None` without a data directory.
    pub(crate) disk: Arc<Mutex<Option<DiskStatus>>>,
    /// The callback that answers a peer's request for information about this node.
    pub(crate) reporter: OnceLock<Reporter>,
}
