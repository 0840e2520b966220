//! Remembers the sockets of a runtime, so that the child of a fork can close its copies. They would keep the parent's members
//! and subscriptions connected after the parent's death.

use std::collections::BTreeMap;
use std::sync::Mutex;

use pyo3::prelude::*;

use crate::runtime::Runtime;

/// The inode that each descriptor had. A descriptor with another inode belongs to the program by now.
pub(crate) type Sockets = Mutex<BTreeMap<i32, u128>>;

pub(crate) fn watch() {
    #[cfg(unix)]
    broky_client::ON_SOCKET.get_or_init(|| {
        |socket| {
            if let Some((runtime, status)) = Runtime::of_thread().zip(rustix::fs::fstat(socket).ok()) {
                crate::runtime::lock(&runtime.sockets)
                    .insert(std::os::fd::AsRawFd::as_raw_fd(socket), status.st_ino.into());
            }
        }
    });
}

/// Takes the sockets of the parent. The fork may have left the list locked; then there are none.
#[pyfunction]
pub(crate) fn inherited_sockets() -> BTreeMap<i32, u128> {
    Runtime::inherited()
        .and_then(|runtime| Some(std::mem::take(&mut *runtime.sockets.try_lock().ok()?)))
        .unwrap_or_default()
}
