//! Loads the saved file at a start.
//!
//! A start checks the whole file before the process registers. A process can end between its registration and the moment at which
//! it serves. So each start notes its boot id in the file [`STARTS`], and the next process inherits from that one.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use broky_proto::id::{ClusterId, Member};
use broky_ring::clock::Stop;
use broky_ring::disk::{Size, may_inherit};
use broky_ring::generation::GenerationId;
use broky_ring::map::{ClusterMap, VBucket};
use broky_ring::member::BootId;
use broky_ring::saved::{Ancestor, Provenance, Standing, Trust, lineage_sum};
use broky_shard::{Loaded, Outbox, Shard, ShardConfig};
use tokio::task::spawn_blocking;

use super::file::{Header, SavedFile, boots_in};
use super::kept::{CUT, KEPT, give_way, keep, restore_command};
use super::{DRAFT, FILE, free_bytes, sync_names};
use crate::config::StartError;
use crate::memory::limits::{MemoryLimit, limit_for_load, limit_for_memory};

/// Has the boot id of the process that has saved the file, and those of the later processes that have not served.
const STARTS: &str = "saved.starts";
/// A registration names at most this many of the later boot ids.
const BOOTS_MAX: usize = 1_024;

/// A checked file that the node loads at its start.
pub(crate) struct Saved {
    /// The data directory. `None` for a temporary node, which only reads the file.
    directory: Option<PathBuf>,
    file: Arc<SavedFile>,
    /// The boot ids in [`STARTS`]. Empty when that file is missing, or belongs to another saved file.
    starts: Vec<BootId>,
}

impl Saved {
    /// Checks the file in a data directory, and makes room for the control log. `None` when there is no file.
    pub(crate) fn find(directory: &Path) -> Result<Option<Self>, StartError> {
        give_way(directory, free_bytes(directory), Size::default(), |_| false);
        let path = directory.join(FILE);
        let found = path.exists().then(|| Self::check(directory)).transpose();
        found.map_err(|source| StartError::Saved { path, source })
    }

    /// For a temporary node, which loads all copies of any file.
    pub(super) fn view(file: SavedFile) -> Self {
        Self { directory: None, file: Arc::new(file), starts: Vec::new() }
    }

    /// The cluster that a temporary node continues. `None` for other nodes.
    pub(crate) fn ancestor(&self) -> Option<Ancestor> {
        let (lineage, epoch) = self.file.survey.newest();
        self.directory.is_none().then_some(Ancestor { cluster: self.file.header.cluster, lineage, epoch })
    }

    /// Keeps the file of an interrupted save. Call this when the process holds the lock of the directory.
    pub(crate) fn keep_draft(directory: &Path) {
        if directory.join(DRAFT).exists() {
            let extension = if SavedFile::check_core(&directory.join(DRAFT)).is_ok() { KEPT } else { CUT };
            let file = keep(directory, DRAFT, extension).unwrap_or_else(|_| directory.join(DRAFT));
            tracing::warn!(
                file = %file.display(),
                "the last process has ended before it had saved its copies, so this one starts without them"
            );
        }
    }

    /// The processes from which this one may inherit.
    pub(crate) fn predecessors(&self) -> Vec<BootId> {
        if may_inherit(self.file.is_cut, self.file.header.has_peers) { self.boots() } else { Vec::new() }
    }

    /// The generation in which the file was saved, if the file names it.
    pub(crate) fn generation(&self) -> Option<GenerationId> {
        self.file.header.generation
    }

    /// Call this before the process `boot` registers.
    pub(crate) fn note_start(&self, boot: BootId) {
        let Some(directory) = &self.directory else { return };
        let first = self.starts.is_empty().then_some(self.file.header.boot.0);
        let noted = File::options().append(true).create(true).open(directory.join(STARTS)).and_then(|mut file| {
            file.set_len(size_of_val(&*self.starts) as u64)?;
            first.into_iter().chain([boot.0]).try_for_each(|bytes| file.write_all(&bytes))?;
            file.sync_data().and_then(|()| sync_names(directory))
        });
        if let Err(error) = noted {
            tracing::warn!(%error, "the saved copies count as used if this process ends before it has loaded them");
        }
    }

    /// The clocks at the stop, if the file is from this cluster.
    pub(crate) fn stop_of(&self, cluster: ClusterId) -> Option<Stop> {
        let header = &self.file.header;
        (header.cluster == cluster).then_some(Stop { cluster_ns: header.cluster_ns, unix_ns: header.unix_ns })
    }

    /// Loads the copies that count into new shards, and renames the file. Start the workers without a further `await`.
    ///
    /// `previous` is the process that the node had before this one.
    pub(crate) async fn load(
        self,
        map: &Arc<ClusterMap>,
        previous: Option<BootId>,
        shards: Vec<(Shard, Outbox)>,
    ) -> Result<Vec<(Shard, Outbox)>, StartError> {
        let started = Instant::now();
        let failed = |source| StartError::Saved { path: self.file.path.clone(), source };
        let Some(directory) = &self.directory else {
            let (loaded, shards) = load(&self.file, map, Trust::Recent, shards).await.map_err(failed)?;
            if loaded.skipped > 0 {
                return Err(failed(io::Error::other(format!("{} of its vbuckets did not load", loaded.skipped))));
            }
            return Ok(shards);
        };
        let boots = self.boots();
        let cluster = self.file.header.cluster;
        let provenance = Provenance { cluster, generation: self.generation(), boots: &boots };
        let trust = Trust::of(provenance, map, previous);
        if let Some((shard, _)) = shards.first() {
            self.check_memory(map, trust, shard.config()).map_err(failed)?;
        }
        let is_too_large = exceeds_limit(&self.file.header);
        let (loaded, shards) = match trust {
            Trust::Recent | Trust::Used if !is_too_large => {
                load(&self.file, map, trust, shards).await.map_err(failed)?
            }
            Trust::Recent | Trust::Used | Trust::Foreign => (Loaded::default(), shards),
        };
        let kept = retire(directory).map_err(failed)?;
        if loaded.complete + loaded.stale > 0 {
            tracing::info!(
                vbuckets = loaded.complete + loaded.stale,
                stale = loaded.stale,
                seconds = started.elapsed().as_secs_f32(),
                "the node has loaded its saved copies"
            );
            if self.file.is_cut {
                tracing::warn!("the save was cut short: its oldest messages are lost unless another node has them");
            }
        }
        let cause = match trust {
            Trust::Foreign if cluster == map.cluster() => "are from another generation, as after a split",
            Trust::Foreign => "are from another cluster",
            Trust::Recent | Trust::Used if is_too_large => {
                "exceed the memory limit, and other nodes have their vbuckets"
            }
            Trust::Recent | Trust::Used if loaded.skipped == 0 => return Ok(shards),
            Trust::Recent => "are outdated: their vbuckets have moved to other nodes",
            Trust::Used => "are outdated: the node has served since it saved them",
        };
        let which = if loaded.complete + loaded.stale > 0 { "some" } else { "the" };
        tracing::warn!(
            "{which} saved copies {cause}. The node does not use them; to add their values and jobs: {}",
            restore_command(&kept)
        );
        Ok(shards)
    }

    /// The process that has saved the file, and those that have started since without serving.
    fn boots(&self) -> Vec<BootId> {
        let later = self.file.later_boots.iter().chain(self.starts.iter().skip(1));
        later.rev().take(BOOTS_MAX).copied().chain([self.file.header.boot]).collect()
    }

    /// Fails when the values and jobs do not fit, and may be the last copies. A kill for lack of memory would then lose them.
    ///
    /// History and evictable values give way. And without its file, the node would copy the same data from the other nodes.
    fn check_memory(&self, map: &ClusterMap, trust: Trust, config: &ShardConfig) -> io::Result<()> {
        let header = &self.file.header;
        let lasting_bytes = header.retained_bytes.saturating_sub(header.evictable_bytes);
        // The allocator, the coordinators and new messages need room too.
        let needed_bytes = header.memory_bytes.min(lasting_bytes.saturating_add(lasting_bytes / 2));
        // After a loss, the holders may be empty.
        let has_lost_since = lineage_sum(map, |_| None) != header.lineages;
        let is_last_copy = |vbucket: &VBucket| {
            let holders = || vbucket.isr.iter().chain(&vbucket.eligible);
            let is_behind = !has_lost_since && holders().all(|holder| *holder != config.me);
            // After a stop of all nodes, another holder may be about to fail here too.
            let serves = |other: &Member| is_behind || other.incarnation.0 <= header.map_version.0;
            trust.admit(vbucket, config.me, vbucket.lineage, vbucket.epoch).is_some()
                && !holders().any(|other| *other != config.me && map.is_alive(*other) && serves(other))
        };
        // The cluster relies on a complete copy, so the node cannot start without it.
        let is_needed = |vbucket: &VBucket| {
            is_last_copy(vbucket)
                || trust.admit(vbucket, config.me, vbucket.lineage, vbucket.epoch) == Some(Standing::Complete)
        };
        if exceeds_limit(header) && map.vbuckets().any(|(_, vbucket)| is_needed(vbucket)) {
            return Err(io::Error::other(format!(
                "it may have the last copies of values and jobs, which do not fit. Give the process a memory limit of {}MiB",
                limit_for_load(header.retained_bytes).max(limit_for_memory(needed_bytes)).div_ceil(1 << 20)
            )));
        }
        if config.memory.limit_bytes() >= needed_bytes || !map.vbuckets().any(|(_, vbucket)| is_last_copy(vbucket)) {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "it may have the last copies of values and jobs, which do not fit. Start the node with a --memory of {}MiB",
            needed_bytes.div_ceil(1 << 20)
        )))
    }

    fn check(directory: &Path) -> io::Result<Self> {
        let file = SavedFile::check(&directory.join(FILE))?;
        let mut starts: Vec<_> = boots_in(&fs::read(directory.join(STARTS)).unwrap_or_default()).collect();
        if starts.first() != Some(&file.header.boot) {
            starts.clear();
        }
        Ok(Self { directory: Some(directory.to_owned()), file: Arc::new(file), starts })
    }
}

/// Whether the system would kill the process during the load. Only a leader removes evictable values, so a load needs room for all.
fn exceeds_limit(header: &Header) -> bool {
    // A limit that holds the former `--memory` has held these values before.
    let lower = MemoryLimit::current().filter(|limit| !limit.has_room_for(header.memory_bytes));
    lower.is_some_and(|limit| limit.usable_bytes() < limit_for_load(header.retained_bytes))
}

/// Makes sure that no later start loads the file. Returns its new path.
fn retire(directory: &Path) -> io::Result<PathBuf> {
    let kept = keep(directory, FILE, KEPT)?;
    // When an operator copies the file back, the next process must not inherit from this one.
    match fs::remove_file(directory.join(STARTS)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => sync_names(directory).map(|()| kept),
    }
}

/// Loads all shards at once, each on a thread of its own.
async fn load(
    file: &Arc<SavedFile>,
    map: &Arc<ClusterMap>,
    trust: Trust,
    shards: Vec<(Shard, Outbox)>,
) -> io::Result<(Loaded, Vec<(Shard, Outbox)>)> {
    let start = |(mut shard, mut out): (Shard, Outbox)| {
        let file = file.clone();
        let map = map.clone();
        spawn_blocking(move || file.load(&map, trust, &mut shard, &mut out).map(|loaded| (loaded, (shard, out))))
    };
    let loaded = futures_util::future::join_all(shards.into_iter().map(start)).await;
    let (loaded, shards): (Vec<Loaded>, _) =
        loaded.into_iter().map(|it| it.map_err(io::Error::other).flatten()).collect::<io::Result<_>>()?;
    Ok((loaded.into_iter().sum(), shards))
}
