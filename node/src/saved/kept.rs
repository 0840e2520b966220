//! The saved files that no start loads any more: loaded, old, used, foreign and unfinished ones.
//!
//! Such a file can become the last copy, for example when the node crashes after it has loaded the file. So the file gets a name of
//! its own, and stays until a newer file provably supersedes it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use broky_ring::map::ClusterMap;
use broky_ring::saved::{continues, lineage_sum};
use tokio::sync::watch;

use super::file::Header;
use super::sync_names;
use crate::worker::now_unix_ns;

/// The extension of a file from which `broky restore` can load.
pub(super) const KEPT: &str = "kept";
/// The extension of a file whose process has ended before the core was on the disk.
pub(super) const CUT: &str = "cut";

/// A kept file with a readable header.
pub(super) struct Kept {
    pub(super) path: PathBuf,
    header: Header,
}

/// Renames a file to `saved.SECONDS.EXTENSION`, with the Unix time of its stop or the next unused number. Returns the new path.
///
/// The process must hold the lock of the directory.
pub(super) fn keep(directory: &Path, name: &str, extension: &str) -> io::Result<PathBuf> {
    let path = directory.join(name);
    let mut seconds = Header::of(&path).map_or_else(|_| now_unix_ns(), |header| header.unix_ns) / 1_000_000_000;
    loop {
        let kept = directory.join(format!("saved.{seconds}.{extension}"));
        if !fs::exists(&kept)? {
            fs::rename(path, &kept)?;
            return sync_names(directory).map(|()| kept);
        }
        seconds += 1;
    }
}

/// Logs the command for each kept file, as soon as the cluster may lack its data. A map can show a loss long after the start.
pub(crate) async fn keep_reporting(directory: PathBuf, mut map: watch::Receiver<Arc<ClusterMap>>) {
    let mut files = Kept::all(&directory, &[KEPT]);
    while !files.is_empty() {
        let newest = map.borrow_and_update().clone();
        for file in files.extract_if(.., |file| !file.is_covered_by(&newest)).filter(|file| file.path.exists()) {
            tracing::warn!(
                "a kept file is from before a possible loss. Only if values or jobs are missing, add them with: {}",
                restore_command(&file.path)
            );
        }
        if map.changed().await.is_err() {
            return;
        }
    }
}

/// The command that loads a kept file into the running cluster.
pub(super) fn restore_command(path: &Path) -> String {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned()).display().to_string();
    if path.chars().all(|it| it.is_alphanumeric() || "/._-".contains(it)) {
        format!("broky restore {path}")
    } else {
        format!("broky restore '{}'", path.replace('\'', r"'\''"))
    }
}

impl Kept {
    /// The files with these extensions. Omits each file that cannot be read, so that nothing deletes it.
    pub(super) fn all(directory: &Path, extensions: &[&str]) -> Vec<Self> {
        let is_kept = |path: &PathBuf| {
            let name = path.file_name().and_then(|name| name.to_str()?.strip_prefix("saved.")?.split_once('.'));
            name.is_some_and(|(seconds, extension)| seconds.parse::<i64>().is_ok() && extensions.contains(&extension))
        };
        let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).filter(is_kept);
        paths.filter_map(|path| Some(Self { header: Header::of(&path).ok()?, path })).collect()
    }

    /// Whether the file is from the cluster of this map, and that cluster has lost no message since.
    pub(super) fn is_covered_by(&self, map: &ClusterMap) -> bool {
        self.header.cluster == map.cluster()
            && continues(map, self.header.generation)
            && self.header.lineages == lineage_sum(map, |_| None)
    }
}
