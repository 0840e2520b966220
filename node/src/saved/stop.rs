//! Writes the saved file at a stop, and deletes the kept files that it supersedes.
//!
//! The new file *supersedes* a kept one when all its copies are complete, and the cluster has lost no message between the two.
//! Other kept files give way only when the disk lacks room. Until the new core is on the disk, they give way only to that core.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use broky_control::{Control, End};
use broky_proto::id::NodeId;
use broky_ring::disk::{SPARE_BYTES, Size, has_peers};
use broky_ring::map::ClusterMap;
use broky_ring::saved::{holds_all_its_copies, lineage_sum};
use broky_shard::{Outbox, Shard};

use super::file::{Header, core_bytes, history_bytes, write_core, write_history};
use super::kept::{KEPT, Kept, give_way, keep};
use super::{DRAFT, FILE, free_bytes, sync_names};
use crate::saved::checked_file::Writer;
use crate::worker::now_unix_ns;

/// The room for the header, and for the partly filled blocks of the disk.
const SLACK_BYTES: u64 = 64 << 10;
/// A node that does not accept a connection within this time counts as stopped.
const DIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Writes the file. After a failure there is none, and the draft takes no room.
///
/// `map` is from before the stop, because the other nodes remove a stopping process from the ISRs.
pub(crate) fn save(directory: &Path, control: &Control, map: &ClusterMap, shards: &mut Vec<Shard>) -> io::Result<()> {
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
        generation: Some(newest.ancestry().id()),
        evictable_bytes: shards.iter().map(|shard| shard.delivery().retained().evictable().bytes()).sum(),
        has_peers: has_peers(&newest, config.me.node),
        map_version: newest.version(),
    };
    let is_complete = holds_all_its_copies(map, config.me) && header.lineages == lineage_sum(&newest, |_| None);
    let is_superseded = |file: &Kept| is_complete && file.is_covered_by(&newest);
    let mut superseded = Kept::all(directory);
    superseded.retain(is_superseded);

    let writer = write_draft(directory, &header, shards, is_superseded)?;
    let core_end = writer.position();
    // In a recovery, the copies of an abandoned side of a split could win over those of the kept side. So no start loads them.
    let is_abandoned = *control.ended().borrow() == Some(End::Abandoned);
    let path = if is_abandoned { keep(directory, DRAFT, KEPT)? } else { name_for_next_start(directory)? };
    tracing::info!(
        bytes = core_end,
        seconds = started.elapsed().as_secs_f32(),
        "the node has saved its values, groups and sessions"
    );
    // A file that stays only takes room.
    superseded.iter().for_each(|file| drop(fs::remove_file(&file.path)));
    let history = Size { core_bytes: 0, history_bytes: history_bytes(shards) };
    give_way(directory, free_bytes(directory), history, is_superseded);
    match write_history(writer, shards) {
        Ok(bytes) => tracing::info!(bytes, seconds = started.elapsed().as_secs_f32(), "the node has saved its copies"),
        Err(error) => {
            let bytes = leave_room(&path, core_end, &error).unwrap_or(core_end);
            tracing::warn!(%error, bytes, "the node has saved its copies without their oldest messages");
        }
    }
    Ok(())
}

/// Whether the data of a node that has closed its ports outlives its process, without a save.
///
/// Of two nodes that stop together, at least one finds the other's port closed. So one copy always waits for its disk.
pub(crate) fn others_have_all(map: &ClusterMap, me: NodeId) -> bool {
    let accepts = |address: &str| {
        let mut resolved = address.to_socket_addrs().into_iter().flatten();
        resolved.any(|address| TcpStream::connect_timeout(&address, DIAL_TIMEOUT).is_ok())
    };
    map.vbuckets().all(|(_, vbucket)| vbucket.isr.iter().any(|member| member.node != me))
        && map.nodes().all(|(id, node)| id == me || accepts(&node.addresses.peer))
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

/// Makes room for the core, and writes it.
fn write_draft(
    directory: &Path,
    header: &Header,
    shards: &[Shard],
    is_superseded: impl Fn(&Kept) -> bool,
) -> io::Result<Writer> {
    let draft = directory.join(DRAFT);
    let bytes = core_bytes(shards) + SLACK_BYTES;
    // A core without values displaces no older one.
    let core = match header.retained_bytes {
        0 => Size { core_bytes: 0, history_bytes: bytes },
        _ => Size { core_bytes: bytes, history_bytes: 0 },
    };
    // An error has the number of bytes for which the disk had room.
    let attempt = |free_bytes| {
        give_way(directory, free_bytes, core, &is_superseded);
        let file = File::options().write(true).create_new(true).mode(0o600).open(&draft).map_err(|error| (error, 0))?;
        write_core(file, header, shards).map_err(|error| {
            let room_bytes = fs::metadata(&draft).map_or(0, |it| it.len());
            drop(fs::remove_file(&draft));
            (error, room_bytes)
        })
    };
    // The figures of a disk do not show a user's quota.
    let written = match attempt(free_bytes(directory)) {
        Err((error, room_bytes)) if is_full(&error) => attempt(room_bytes),
        written => written,
    };
    written.map_err(|(error, _)| error)
}

/// Ends a file whose history is incomplete. Returns its size.
fn leave_room(path: &Path, core_end: u64, error: &io::Error) -> io::Result<u64> {
    let spare_bytes = if is_full(error) { SPARE_BYTES } else { 0 };
    let file = File::options().write(true).open(path)?;
    let len = file.metadata()?.len().saturating_sub(spare_bytes).max(core_end);
    file.set_len(len)?;
    file.sync_all().map(|()| len)
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}
