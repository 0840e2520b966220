//! Writes the saved file at a stop, and deletes the kept files that it supersedes.
//!
//! The new file *supersedes* a kept one when all its copies are complete, and the cluster has lost no message between the two.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use broky_control::{Control, End};
use broky_ring::map::ClusterMap;
use broky_ring::saved::{generation_to_save, holds_all_its_copies, lineage_sum};
use broky_shard::{Outbox, Shard};

use super::file::{Header, SavedFile, core_bytes, write_core, write_history};
use super::kept::{CUT, KEPT, Kept, keep};
use super::{DRAFT, FILE, sync_names};
use crate::checked_file::Writer;
use crate::worker::now_unix_ns;

/// A history that has filled the disk leaves this much room, because the next start needs some for the control log.
const SPARE_BYTES: u64 = 4 << 20;

/// Writes the file. After a failure there is none, and the draft takes no room.
///
/// `map` is from before the stop, because the other nodes remove a stopping process from the ISRs.
pub(crate) fn save(directory: &Path, control: &Control, map: &ClusterMap, mut shards: Vec<Shard>) -> io::Result<()> {
    let started = Instant::now();
    shards.retain(|shard| shard.config().shard.0 < shard.config().shards);
    shards.sort_by_key(|shard| shard.config().shard.0);
    shards.iter_mut().for_each(|shard| shard.flush(&mut Outbox::default()));
    let Some(config) = shards.first().map(Shard::config).filter(|config| usize::from(config.shards) == shards.len())
    else {
        return Err(io::Error::other("a worker has failed"));
    };
    let newest = control.map().borrow().clone();
    let header = Header {
        cluster: config.cluster,
        boot: control.boot(),
        sections: shards.len(),
        cluster_ns: control.cluster_time().now_ns(),
        unix_ns: now_unix_ns(),
        memory_bytes: config.memory.limit_bytes(),
        retained_bytes: shards.iter().map(|shard| shard.delivery().retained().bytes()).sum(),
        lineages: lineage_sum(map, |id| shards.iter().find_map(|shard| shard.final_lineage(id))),
        vbuckets: Some(config.vbuckets.get().into()),
        generation: generation_to_save(&newest),
    };
    let is_complete = holds_all_its_copies(map, config.me) && header.lineages == lineage_sum(&newest, |_| None);
    let mut superseded = Kept::all(directory, &[KEPT, CUT]);
    superseded.retain(|file| is_complete && file.is_covered_by(&newest));

    let writer = write_draft(directory, &header, &shards, &superseded)?;
    let core_end = writer.position();
    // In a recovery, the copies of an abandoned side of a split could win over those of the kept side. So no start loads them.
    let is_abandoned = *control.ended().borrow() == Some(End::Abandoned);
    let path = if is_abandoned { keep(directory, DRAFT, KEPT)? } else { name_for_next_start(directory)? };
    tracing::info!(
        bytes = core_end,
        seconds = started.elapsed().as_secs_f32(),
        "the node has saved its values, groups and sessions"
    );
    delete(&superseded);
    match write_history(writer, &shards) {
        Ok(bytes) => tracing::info!(bytes, seconds = started.elapsed().as_secs_f32(), "the node has saved its copies"),
        Err(error) => {
            let bytes = leave_room(&path, core_end, &error).unwrap_or(core_end);
            tracing::warn!(%error, bytes, "the node has saved its copies without their oldest messages");
        }
    }
    Ok(())
}

/// Renames the draft. Returns its new path.
fn name_for_next_start(directory: &Path) -> io::Result<PathBuf> {
    let path = directory.join(FILE);
    if path.exists() {
        keep(directory, FILE, KEPT)?;
    }
    fs::rename(directory.join(DRAFT), &path)?;
    sync_names(directory).map(|()| path)
}

/// Writes the core. When the disk is full, the superseded files give way: first their histories, and then their cores.
fn write_draft(directory: &Path, header: &Header, shards: &[Shard], superseded: &[Kept]) -> io::Result<Writer> {
    let draft = directory.join(DRAFT);
    // An error has the number of bytes for which the disk had room.
    let attempt = || {
        let file = File::options().write(true).create_new(true).mode(0o600).open(&draft).map_err(|error| (error, 0))?;
        write_core(file, header, shards).map_err(|error| {
            let room_bytes = len_of(&draft);
            drop(fs::remove_file(&draft));
            (error, room_bytes)
        })
    };
    let mut written = attempt();
    if written.as_ref().is_err_and(|(error, _)| is_full(error)) && !superseded.is_empty() {
        superseded.iter().for_each(|file| drop(cut_to_core(&file.path)));
        written = attempt();
    }
    // An older core is better than none, so it stays unless the new one then fits.
    let held_bytes: u64 = superseded.iter().map(|file| len_of(&file.path)).sum();
    let would_fit = |room_bytes| held_bytes > 0 && room_bytes + held_bytes > core_bytes(shards) + (64 << 10);
    if written.as_ref().is_err_and(|(error, room_bytes)| is_full(error) && would_fit(*room_bytes)) {
        delete(superseded);
        written = attempt();
    }
    written.map_err(|(error, _)| error)
}

fn cut_to_core(path: &Path) -> io::Result<()> {
    let Some(core_end) = SavedFile::check(path)?.core_end else { return Ok(()) };
    File::options().write(true).open(path)?.set_len(core_end)
}

/// Ends a file whose history is incomplete. Returns its size.
fn leave_room(path: &Path, core_end: u64, error: &io::Error) -> io::Result<u64> {
    let spare_bytes = if is_full(error) { SPARE_BYTES } else { 0 };
    let file = File::options().write(true).open(path)?;
    let len = file.metadata()?.len().saturating_sub(spare_bytes).max(core_end);
    file.set_len(len)?;
    file.sync_all().map(|()| len)
}

fn delete(files: &[Kept]) {
    // A file that stays only takes room.
    files.iter().for_each(|file| drop(fs::remove_file(&file.path)));
}

fn len_of(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |it| it.len())
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}
