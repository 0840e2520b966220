//! Carries the copies of a node over a planned stop, in one file of its data directory.
//!
//! - `file` has the layout, and checks and reads a file. It shares its frame with backups: `checked_file`.
//! - `stop` writes the file.
//! - `start` loads it. The cluster decides which copies count: see [`broky_ring::saved`].
//! - `kept` has the files that no start loads any more.
//! - `outlook` has the facts for the status.
//! - `view` serves such a file for `broky restore`.
//!
//! **Invariant:** a process renames the file before it serves a client or a node, and only a newer core displaces a core.

pub mod checked_file;
mod file;
mod kept;
mod outlook;
mod start;
mod stop;
#[cfg(test)]
mod tests;
mod view;

use std::fs::File;
use std::io;
use std::path::Path;

pub(crate) use self::kept::{keep_reporting, keep_room};
pub use self::outlook::{Save, SavedFile};
pub(crate) use self::outlook::{foresee, offered_files};
pub(crate) use self::start::Saved;
pub(crate) use self::stop::{others_have_all, save};
pub use self::view::is_saved_file;
pub(crate) use self::view::prepare_view;

/// The file that the next start loads.
const FILE: &str = "saved.bin";
/// The name of that file until its core is on the disk.
const DRAFT: &str = "saved.part";

/// The room on the disk of a directory. `u64::MAX` when the file system reports no figures.
fn free_bytes(directory: &Path) -> u64 {
    let disk = rustix::fs::statvfs(directory).ok().filter(|disk| disk.f_blocks > 0);
    disk.map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Waits until the disk has the names in a directory.
fn sync_names(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}
