//! Watches the disk of the data directory, and keeps the reserve of the control log complete.
//!
//! A thread of the blocking pool measures the disk, because a network file system can hang. Reports use the latest
//! measurement. The log has one line when the disk becomes full, one when the control log stalls, and one when the disk
//! has room again.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::raft::group::RaftGroup;
use crate::raft::groups::Groups;
use crate::raft::store::ROOM_BYTES;
use crate::sync::lock;
use crate::timing;

const PERIOD: Duration = Duration::from_secs(5);

/// The disk of a node's data directory.
#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskStatus {
    /// The size of the file system.
    pub size_bytes: u64,
    /// The room that the file system has left for programs without privileges.
    pub free_bytes: u64,
    /// The room that belongs to the control log, whether used or not.
    pub reserved_bytes: u64,
    /// Whether the control log waits for room. The node serves its clients meanwhile, but does not vote.
    pub is_stalled: bool,
}

/// How much a lack of room affects the node, in ascending order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Shortage {
    Full,
    Stalled,
}

impl DiskStatus {
    /// The problem of this disk and its cure, if there is a problem.
    #[must_use]
    pub fn problem(&self) -> Option<&'static str> {
        self.shortage().map(Shortage::text)
    }

    fn shortage(&self) -> Option<Shortage> {
        if self.is_stalled {
            return Some(Shortage::Stalled);
        }
        // Some file systems report no figures at all.
        (self.size_bytes > 0 && self.free_bytes < ROOM_BYTES).then_some(Shortage::Full)
    }
}

impl Shortage {
    fn text(self) -> &'static str {
        match self {
            Self::Full => {
                "the disk of --data-dir is full; the node keeps serving. Free some space; it needs no restart"
            }
            Self::Stalled => {
                "the disk of --data-dir is full, and the control log waits for room; the node keeps serving, but does \
                 not vote. Free some space, and stop no node until then"
            }
        }
    }
}

/// Measures the disk of `directory` again and again. Never returns.
pub(crate) async fn keep_measuring(groups: Arc<Groups>, directory: PathBuf, latest: Arc<Mutex<Option<DiskStatus>>>) {
    let mut logged = None;
    loop {
        let group = groups.joined();
        let pause = if group.is_some() { PERIOD } else { timing::HEARTBEAT };
        let path = directory.clone();
        if let Ok(disk) = crate::host::aside(move || measure(&path, group.as_deref())).await {
            *lock(&latest) = Some(disk);
            log_change(&directory, disk, &mut logged);
        }
        timing::rest(pause).await;
    }
}

/// Figures that the file system does not report are 0.
fn measure(directory: &Path, group: Option<&RaftGroup>) -> DiskStatus {
    let reserved_bytes = group.map_or(0, RaftGroup::reserve);
    let is_stalled = group.is_some_and(RaftGroup::is_stalled);
    let [size_bytes, free_bytes] = rustix::fs::statvfs(directory)
        .map_or([0; 2], |disk| [disk.f_blocks, disk.f_bavail].map(|blocks| blocks.saturating_mul(disk.f_frsize)));
    DiskStatus { size_bytes, free_bytes, reserved_bytes, is_stalled }
}

/// `logged` is the worst shortage that the log has named since the disk last had room.
fn log_change(directory: &Path, disk: DiskStatus, logged: &mut Option<Shortage>) {
    match disk.shortage() {
        Some(shortage) if Some(shortage) > *logged => {
            *logged = Some(shortage);
            tracing::warn!(path = %directory.display(), "{}", shortage.text());
        }
        // The margin keeps a disk at the limit from filling the log.
        None if logged.is_some() && disk.free_bytes >= 2 * ROOM_BYTES => {
            *logged = None;
            tracing::info!(path = %directory.display(), "the disk of --data-dir has room again");
        }
        Some(_) | None => {}
    }
}
