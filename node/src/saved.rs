//! Carries the copies of a node over a planned stop, in one file of its data directory.
//!
//! The file has a [`Header`], and one section for each shard. A start checks the whole file before the process registers. The
//! cluster then decides which copies count.
//!
//! **Invariant:** a process removes the file before it serves a client or a node. A process can also end between its
//! registration and that moment. So each start appends its boot id to the file, and the next process inherits from that one.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use broky_control::Control;
use broky_proto::id::ClusterId;
use broky_ring::map::ClusterMap;
use broky_ring::member::BootId;
use broky_shard::{Outbox, Shard};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use crate::checked_file::{Reader, Writer};
use crate::config::StartError;
use crate::worker::now_unix_ns;

const MAGIC: &[u8; 12] = b"broky saved\n";
const FILE: &str = "saved.bin";
/// The control plane deletes files with this extension at each start.
const DRAFT: &str = "saved.unfinished";
/// The saved state of another cluster gets this name.
const FOREIGN: &str = "saved.foreign";
/// A registration names at most this many of the appended boot ids.
const BOOTS_MAX: usize = 1_024;

#[derive(Serialize, Deserialize)]
struct Header {
    cluster: ClusterId,
    boot: BootId,
    sections: usize,
    /// The cluster clock and the wall clock at the stop.
    cluster_ns: i64,
    unix_ns: i64,
    /// The node's `--memory`, and the part of it that no eviction could free.
    memory_bytes: usize,
    retained_bytes: usize,
}

/// A checked file.
pub(crate) struct Saved {
    path: PathBuf,
    header: Header,
    /// Where each section begins, and where the last one ends.
    sections: Vec<u64>,
    end: u64,
    later_boots: Vec<BootId>,
}

/// Writes the file. After a failure there is none, and the draft takes no room.
pub(crate) fn save(directory: &Path, control: &Control, memory_bytes: usize, mut shards: Vec<Shard>) -> io::Result<()> {
    let started = Instant::now();
    shards.retain(|shard| shard.config().shard.0 < shard.config().shards);
    shards.sort_by_key(|shard| shard.config().shard.0);
    let Some(config) = shards.first().map(Shard::config).filter(|config| usize::from(config.shards) == shards.len())
    else {
        return Err(io::Error::other("a worker has failed"));
    };
    let header = Header {
        cluster: config.cluster,
        boot: control.boot(),
        sections: shards.len(),
        cluster_ns: control.cluster_time().now_ns(),
        unix_ns: now_unix_ns(),
        memory_bytes,
        retained_bytes: shards.iter().map(|shard| shard.delivery().retained().bytes()).sum(),
    };
    let draft = directory.join(DRAFT);
    let bytes = write(&draft, &header, &mut shards).inspect_err(|_| drop(fs::remove_file(&draft)))?;
    fs::rename(draft, directory.join(FILE))?;
    File::open(directory)?.sync_all()?;
    tracing::info!(bytes, seconds = started.elapsed().as_secs_f32(), "the node has saved its copies");
    Ok(())
}

fn write(path: &Path, header: &Header, shards: &mut [Shard]) -> io::Result<u64> {
    let mut writer = Writer::new(OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?, MAGIC)?;
    writer.write(&serde_json::to_vec(header)?, &[])?;
    for shard in shards {
        shard.save(|head, body| writer.write(head, body))?;
        writer.end_section()?;
    }
    writer.finish()
}

impl Saved {
    /// Checks the file in a data directory, for a node with this memory. `None` when there is no file.
    pub(crate) fn find(directory: &Path, memory_bytes: usize) -> Result<Option<Self>, StartError> {
        if directory.join(DRAFT).exists() {
            tracing::warn!(
                "the last process has ended before it had saved its copies, so this one starts without them"
            );
        }
        let path = directory.join(FILE);
        let found = path.exists().then(|| Self::check(&path, memory_bytes)).transpose();
        found.map_err(|source| StartError::Saved { path, source })
    }

    /// The processes from which this one may inherit.
    pub(crate) fn predecessors(&self) -> Vec<BootId> {
        self.later_boots.iter().rev().take(BOOTS_MAX).copied().chain([self.header.boot]).collect()
    }

    /// Call this before the process `boot` registers.
    pub(crate) fn note_start(&self, boot: BootId) {
        let noted = OpenOptions::new().append(true).open(&self.path).and_then(|mut file| {
            file.set_len(self.end + size_of_val(&*self.later_boots) as u64)?;
            file.write_all(&boot.0).and_then(|()| file.sync_data())
        });
        if let Err(error) = noted {
            tracing::warn!(%error, "the saved copies are lost if this process ends before it has loaded them");
        }
    }

    /// The cluster clock when the wall clock shows `unix_ns`. Only the wall clock has measured the stop.
    pub(crate) fn cluster_ns_at(&self, unix_ns: i64) -> i64 {
        self.header.cluster_ns.saturating_add(unix_ns.saturating_sub(self.header.unix_ns).max(0))
    }

    /// Loads the copies that count into new shards, and removes the file. Start the workers without a further `await`.
    pub(crate) async fn load(
        self,
        map: &Arc<ClusterMap>,
        shards: Vec<(Shard, Outbox)>,
    ) -> Result<Vec<(Shard, Outbox)>, StartError> {
        let started = Instant::now();
        let failed = |source| StartError::Saved { path: self.path.clone(), source };
        if self.header.cluster != map.cluster() {
            tracing::warn!(
                renamed = FOREIGN,
                "the saved copies are from another cluster, so the node does not use them"
            );
            return self.remove(Some(FOREIGN)).map(|()| shards).map_err(failed);
        }
        let start = |(mut shard, mut out): (Shard, Outbox)| {
            let section = self.sections.get(usize::from(shard.config().shard.0)).copied();
            let path = self.path.clone();
            let map = map.clone();
            spawn_blocking(move || {
                section
                    .map_or(Ok(0), |at| load(&path, at, &map, &mut shard, &mut out))
                    .map(|copies| (copies, (shard, out)))
            })
        };
        let loaded = futures_util::future::join_all(shards.into_iter().map(start)).await;
        let loaded = loaded.into_iter().map(|it| it.map_err(io::Error::other).flatten()).collect::<io::Result<_>>();
        let (copies, shards): (Vec<usize>, _) = loaded.map_err(failed)?;
        self.remove(None).map_err(failed)?;
        match copies.into_iter().sum::<usize>() {
            0 => tracing::info!("the saved copies are outdated, so the node does not use them"),
            vbuckets => tracing::info!(
                vbuckets,
                seconds = started.elapsed().as_secs_f32(),
                "the node has loaded its saved copies"
            ),
        }
        Ok(shards)
    }

    fn check(path: &Path, memory_bytes: usize) -> io::Result<Self> {
        let mut reader = Reader::open(path, MAGIC)?;
        let header: Header = serde_json::from_slice(reader.read()?.unwrap_or_default().0)?;
        // By default, a backlog may take a quarter of the memory.
        let needed = header.memory_bytes.min(header.retained_bytes.saturating_mul(4));
        if memory_bytes < needed {
            return Err(io::Error::other(format!(
                "its values and jobs need a --memory of {}MiB",
                needed.div_ceil(1 << 20)
            )));
        }
        let mut sections = Vec::new();
        for _ in 0..header.sections {
            sections.push(reader.position);
            while reader.read()?.is_some() {}
        }
        let end = reader.position;
        let later_boots = reader.rest()?.as_chunks().0.iter().copied().map(BootId).collect();
        Ok(Self { path: path.to_owned(), header, sections, end, later_boots })
    }

    fn remove(&self, new_name: Option<&str>) -> io::Result<()> {
        let file = OpenOptions::new().write(true).open(&self.path)?;
        // Another link to the file must not name this process.
        file.set_len(self.end)?;
        new_name.map_or_else(
            || fs::remove_file(&self.path),
            |name| fs::rename(&self.path, self.path.with_file_name(name)),
        )?;
        File::open(self.path.with_file_name("."))?.sync_all()?;
        // Freeing a large file takes long.
        spawn_blocking(move || drop(file));
        Ok(())
    }
}

fn load(path: &Path, section: u64, map: &ClusterMap, shard: &mut Shard, out: &mut Outbox) -> io::Result<usize> {
    let mut reader = Reader::open(path, MAGIC)?;
    reader.seek(section)?;
    let mut loader = shard.load(map);
    while let Some((head, body)) = reader.read()? {
        loader.add(head, body, out).map_err(io::Error::other)?;
    }
    loader.finish(out).map_err(io::Error::other)
}
