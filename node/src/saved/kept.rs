//! The saved files that no start loads any more: loaded, old, used, foreign and unfinished ones.
//!
//! Such a file can become the last copy, for example when the node crashes after it has loaded the file. So the file gets a name of
//! its own, and stays until a newer file provably supersedes it, or needs its room: see [`broky_ring::disk`].

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use broky_ring::disk::{SPARE_BYTES, Size, make_room};
use broky_ring::map::ClusterMap;
use broky_ring::saved::{continues, lineage_sum};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::file::{Header, SavedFile};
use super::{free_bytes, sync_names};
use crate::worker::now_unix_ns;

/// The extension of a file from which `broky restore` can load.
pub(super) const KEPT: &str = "kept";
/// The extension of a file whose process has ended before the core was on the disk.
pub(super) const CUT: &str = "cut";
/// How often a node with kept files checks the room for the control log.
const ROOM_PERIOD: Duration = Duration::from_secs(30);

/// A kept file with a readable header.
pub(super) struct Kept {
    pub(super) path: PathBuf,
    pub(super) header: Header,
    bytes: u64,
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
    let mut files = Kept::all(&directory);
    while !files.is_empty() {
        let newest = map.borrow_and_update().clone();
        for file in files.extract_if(.., |file| file.is_offered(&newest)).filter(|file| file.path.exists()) {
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

/// Lets the histories of kept files give way to the control log, when other data fills the disk. Returns when none is left.
pub(crate) async fn keep_room(directory: PathBuf) {
    loop {
        let directory = directory.clone();
        let has_more = spawn_blocking(move || {
            let free_bytes = free_bytes(&directory);
            let has_room = give_way(&directory, free_bytes, Size::default(), |_| false);
            has_room && !Kept::all(&directory).is_empty()
        });
        if !has_more.await.unwrap_or(false) {
            return;
        }
        tokio::time::sleep(ROOM_PERIOD).await;
    }
}

/// Shrinks and deletes kept files, as far as a `new` file and the control log need their room. Returns whether both have it then.
///
/// Superseded files go first, and then the oldest ones.
pub(super) fn give_way(directory: &Path, free_bytes: u64, new: Size, is_superseded: impl Fn(&Kept) -> bool) -> bool {
    let needed_bytes = new.bytes() + SPARE_BYTES;
    if free_bytes >= needed_bytes {
        return true;
    }
    let mut files = Kept::all(directory);
    files.sort_by_key(|file| !is_superseded(file));
    let mut sizes: Vec<Size> = files.iter().map(Kept::measure).collect();
    make_room(free_bytes, new, &mut sizes);
    let mut freed_bytes = 0;
    for (file, size) in files.iter().zip(sizes).filter(|(file, size)| size.bytes() < file.bytes) {
        let path = file.path.display();
        match file.shrink(size.bytes()) {
            Ok(()) => freed_bytes += file.bytes - size.bytes(),
            Err(error) => tracing::warn!(%error, %path, "a kept file cannot give up its room"),
        }
        if size.bytes() == 0 && file.has_core() && !is_superseded(file) {
            tracing::warn!(%path, "the disk lacks room, so a kept file gives way to the newer values and jobs");
        }
    }
    free_bytes + freed_bytes >= needed_bytes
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
    /// All kept files, oldest first. Omits each file that cannot be read, so that nothing deletes it.
    pub(super) fn all(directory: &Path) -> Vec<Self> {
        let is_kept = |path: &PathBuf| {
            let name = path.file_name().and_then(|name| name.to_str()?.strip_prefix("saved.")?.split_once('.'));
            name.is_some_and(|(seconds, extension)| seconds.parse::<i64>().is_ok() && [KEPT, CUT].contains(&extension))
        };
        let open =
            |path: PathBuf| Some(Self { header: Header::of(&path).ok()?, bytes: path.metadata().ok()?.len(), path });
        let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).filter(is_kept);
        let mut files: Vec<Self> = paths.filter_map(open).collect();
        files.sort_by_key(|file| file.header.cluster_ns);
        files
    }

    /// The size, if the core is as large as the memory of its values. A file of version 1 cannot lose a part.
    pub(super) fn estimate(&self) -> Size {
        let is_version_1 = self.header.vbuckets.is_none();
        self.size_with(if is_version_1 { self.bytes } else { self.header.retained_bytes as u64 })
    }

    /// Whether the file has values or jobs that the cluster of this map may lack.
    pub(super) fn is_offered(&self, map: &ClusterMap) -> bool {
        self.has_core() && self.header.retained_bytes > 0 && !self.is_covered_by(map)
    }

    /// Whether the file is from the cluster of this map, and that cluster has lost no message since.
    pub(super) fn is_covered_by(&self, map: &ClusterMap) -> bool {
        self.header.cluster == map.cluster()
            && continues(map, self.header.generation)
            && self.header.lineages == lineage_sum(map, |_| None)
    }

    /// Reads the core. A file of version 1, or a damaged one, cannot lose a part.
    fn measure(&self) -> Size {
        let core_end = SavedFile::check_core(&self.path).ok().and_then(|(file, _)| file.core_end);
        self.size_with(core_end.unwrap_or(self.bytes))
    }

    fn size_with(&self, core_end: u64) -> Size {
        let core_bytes = if self.has_core() { core_end.min(self.bytes) } else { 0 };
        Size { core_bytes, history_bytes: self.bytes - core_bytes }
    }

    fn has_core(&self) -> bool {
        self.path.extension().is_some_and(|extension| extension == KEPT)
    }

    /// Deletes a file that would be useless with this length.
    fn shrink(&self, bytes: u64) -> io::Result<()> {
        if bytes == 0 || !self.has_core() {
            return fs::remove_file(&self.path);
        }
        let file = File::options().write(true).open(&self.path)?;
        file.set_len(bytes)?;
        file.sync_all()
    }
}
