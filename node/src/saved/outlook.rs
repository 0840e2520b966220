//! The facts about saved files that the status shows. These functions read only the headers of files.

use std::path::Path;
use std::time::Duration;

use broky_ring::disk::{Size, make_room};
use broky_ring::map::ClusterMap;
use rustix::fs::Access;
use serde::{Deserialize, Serialize};

use super::file::Header;
use super::kept::{Kept, restore_command};
use super::{FILE, free_bytes};
use crate::worker::now_unix_ns;

/// The status lists at most this many kept files of a node.
const FILES_MAX: usize = 8;

/// The data that a node would save if it stopped now.
#[derive(Clone, Default, Serialize, Deserialize, Debug)]
#[serde(default)]
#[non_exhaustive]
pub struct Save {
    /// The name of the node.
    pub node: String,
    /// `all`, `core` or `nothing`. With `core`, the node keeps its values and jobs, but not its oldest messages.
    pub keeps: String,
    /// The same in words, with the cause.
    pub summary: String,
    /// The estimated size of the whole file.
    pub needed_bytes: u64,
    /// Whether the save needs the room of a file that the status offers. Restore or copy that file before the stop.
    pub displaces_file: bool,
}

impl Save {
    pub(crate) const ALL: &str = "all";
    pub(crate) const CORE: &str = "core";
    pub(crate) const NOTHING: &str = "nothing";
}

/// A file of a planned stop.
#[derive(Clone, Default, Serialize, Deserialize, Debug)]
#[serde(default)]
#[non_exhaustive]
pub struct SavedFile {
    /// The name of the node that has the file.
    pub node: String,
    /// The time since the stop.
    pub age_seconds: u64,
    /// Whether the node has yet to join its cluster. It then renames the file, and loads the copies that count.
    pub is_pending: bool,
    /// The command that adds the file's values and jobs to a cluster. Run it on the node's machine.
    pub command: String,
}

/// The result of a save of this size by the node `name`, if the node stopped now.
pub(crate) fn foresee(name: &str, directory: &Path, map: &ClusterMap, size: Size) -> Save {
    foresee_with(free_bytes(directory), name, directory, map, size)
}

pub(super) fn foresee_with(free_bytes: u64, name: &str, directory: &Path, map: &ClusterMap, size: Size) -> Save {
    let size_of = |file: &Kept| match file.estimate() {
        // The save deletes a file that it supersedes.
        size if file.is_covered_by(map) => Size { core_bytes: 0, history_bytes: size.bytes() },
        size => size,
    };
    let files = Kept::all(directory);
    let mut kept: Vec<Size> = files.iter().map(size_of).collect();
    let fitting = make_room(free_bytes, size, &mut kept);
    let (keeps, mut summary) = match (rustix::fs::access(directory, Access::WRITE_OK), fitting) {
        (Err(error), _) => (Save::NOTHING, format!("nothing, because --data-dir is not writable: {error}")),
        (Ok(()), None) => (Save::NOTHING, "nothing, because the disk lacks room for the values and jobs".to_owned()),
        (Ok(()), Some(fitting)) if fitting == size => (Save::ALL, "everything".to_owned()),
        (Ok(()), Some(_)) => {
            (Save::CORE, "values and jobs, but the disk lacks room for the oldest messages".to_owned())
        }
    };
    let displaces_file = keeps != Save::NOTHING
        && files.iter().zip(kept).any(|(file, left)| file.is_offered(map) && left.core_bytes == 0);
    if displaces_file {
        summary.push_str(", and for lack of room delete a kept file whose values and jobs the cluster may lack");
    }
    Save { node: name.to_owned(), keeps: keeps.to_owned(), summary, needed_bytes: size.bytes(), displaces_file }
}

/// The files of the node `name` with values or jobs that the cluster of this map may lack, newest first.
pub(crate) fn offered_files(name: &str, directory: &Path, map: &ClusterMap) -> Vec<SavedFile> {
    let describe = |path: &Path, header: &Header, is_pending| SavedFile {
        node: name.to_owned(),
        age_seconds: Duration::from_nanos(now_unix_ns().abs_diff(header.unix_ns)).as_secs(),
        is_pending,
        command: restore_command(path),
    };
    let next = directory.join(FILE);
    let pending = Header::of(&next).ok().map(|header| describe(&next, &header, true));
    let kept = Kept::all(directory);
    let offered = kept.iter().rev().filter(|file| file.is_offered(map)).take(FILES_MAX);
    pending.into_iter().chain(offered.map(|file| describe(&file.path, &file.header, false))).collect()
}
