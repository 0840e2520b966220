//! The layout of a saved file.
//!
//! The *core* comes first: a [`Header`], and two sections for each shard, with its state and its uncommitted blocks. The core alone
//! is a complete copy whose committed messages are all evicted. The last section is the *history*: the committed blocks, newest
//! first, the shards in turn. So a file that is cut after its core has only lost its oldest messages.
//!
//! Version 1 has one section for each shard, which must be whole. Boot ids follow it.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use broky_proto::id::{ClusterId, MapVersion};
use broky_ring::generation::GenerationId;
use broky_ring::map::ClusterMap;
use broky_ring::member::BootId;
use broky_ring::saved::Trust;
use broky_shard::{Loaded, Outbox, SavedRecord, Shard, Survey};
use serde::{Deserialize, Serialize};

use crate::saved::checked_file::{PREFIX_BYTES, Reader, Writer};

const MAGIC: &[u8; 12] = b"broky saved\n";
const VERSION: u32 = 2;

#[derive(Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) cluster: ClusterId,
    pub(super) boot: BootId,
    /// The number of shards.
    pub(super) sections: usize,
    /// The cluster clock and the wall clock at the stop.
    pub(super) cluster_ns: i64,
    pub(super) unix_ns: i64,
    /// The node's `--memory`, and the part of it that values and groups use.
    pub(super) memory_bytes: usize,
    pub(super) retained_bytes: usize,
    /// See [`broky_ring::saved::lineage_sum`]. Version 1 lacks it, and 0 is never too high.
    #[serde(default)]
    pub(super) lineages: u64,
    /// The number of vbuckets. Version 1 lacks it.
    #[serde(default)]
    pub(super) vbuckets: Option<u32>,
    /// See [`broky_ring::saved::continues`]. Files of 0.5.0 and older lack it, and so do those saved beside such a node.
    #[serde(default)]
    pub(super) generation: Option<GenerationId>,
    /// The evictable part of `retained_bytes`. Files of 0.6.0 and older lack this field and the next ones.
    #[serde(default)]
    pub(super) evictable_bytes: usize,
    /// See [`broky_ring::disk::has_peers`]. An older file may have had some.
    #[serde(default = "has_peers_default")]
    pub(super) has_peers: bool,
    /// A process with a higher incarnation has started after the stop.
    #[serde(default)]
    pub(super) map_version: MapVersion,
}

fn has_peers_default() -> bool {
    true
}

/// A checked file.
pub(super) struct SavedFile {
    pub(super) path: PathBuf,
    pub(super) header: Header,
    pub(super) survey: Survey,
    /// Where the history begins. `None` in version 1.
    pub(super) core_end: Option<u64>,
    /// Whether the file ends within its history.
    pub(super) is_cut: bool,
    /// In version 1: the processes that have started with this file, and have not served.
    pub(super) later_boots: Vec<BootId>,
    shards: Vec<Places>,
}

/// Where the records of one shard begin.
#[derive(Default)]
struct Places {
    state: u64,
    uncommitted: Option<u64>,
    /// The committed blocks, newest first.
    history: Vec<u64>,
}

/// Writes the core, and waits until the disk has it.
pub(super) fn write_core(file: File, header: &Header, shards: &[Shard]) -> io::Result<Writer> {
    let mut writer = Writer::with_version(file, MAGIC, VERSION)?;
    writer.write(&serde_json::to_vec(header)?, &[])?;
    for shard in shards {
        shard.saved_state().try_for_each(|record| writer.write(&record.head, record.body))?;
        writer.end_section()?;
        shard.saved_uncommitted().try_for_each(|record| writer.write(&record.head, record.body))?;
        writer.end_section()?;
    }
    writer.sync()?;
    Ok(writer)
}

/// The size of the core's records, without the header.
pub(super) fn core_bytes(shards: &[Shard]) -> u64 {
    bytes_of(shards.iter().flat_map(|shard| shard.saved_state().chain(shard.saved_uncommitted())))
}

/// The size of the history's records.
pub(super) fn history_bytes(shards: &[Shard]) -> u64 {
    bytes_of(shards.iter().flat_map(Shard::saved_history))
}

fn bytes_of<'a>(records: impl Iterator<Item = SavedRecord<'a>>) -> u64 {
    records.map(|record| PREFIX_BYTES + (record.head.len() + record.body.len()) as u64).sum()
}

/// Completes a file. Returns its size.
pub(super) fn write_history(mut writer: Writer, shards: &[Shard]) -> io::Result<u64> {
    let mut histories: Vec<_> = shards.iter().map(|shard| shard.saved_history().fuse()).collect();
    loop {
        let mut round = histories.iter_mut().filter_map(Iterator::next).peekable();
        if round.peek().is_none() {
            break;
        }
        round.try_for_each(|SavedRecord { head, body }| writer.write(&head, body))?;
    }
    // The end mark proves that the disk has had all records. Without it, a wrong record is the trace of a power loss.
    writer.sync()?;
    writer.end_section()?;
    writer.finish()
}

impl Header {
    /// Reads only the header of a file.
    pub(super) fn of(path: &Path) -> io::Result<Self> {
        Self::read(&mut Reader::open_up_to(path, MAGIC, VERSION)?)
    }

    fn read(reader: &mut Reader) -> io::Result<Self> {
        Ok(serde_json::from_slice(reader.read()?.unwrap_or_default().0)?)
    }
}

impl SavedFile {
    /// Reads the whole file. Fails when the file is damaged, or is cut within its core.
    pub(super) fn check(path: &Path) -> io::Result<Self> {
        let (mut file, mut reader) = Self::check_core(path)?;
        if file.core_end.is_some() {
            file.check_history(&mut reader)?;
        } else {
            file.later_boots = boots_in(&reader.rest()?).collect();
        }
        Ok(file)
    }

    /// Reads a file up to its history.
    pub(super) fn check_core(path: &Path) -> io::Result<(Self, Reader)> {
        let mut reader = Reader::open_up_to(path, MAGIC, VERSION)?;
        let header = Header::read(&mut reader)?;
        let has_history = reader.version > 1;
        let mut survey = Survey::default();
        let mut shards = Vec::new();
        for _ in 0..header.sections {
            let state = check_section(&mut reader, &mut survey)?;
            let uncommitted = has_history.then(|| check_section(&mut reader, &mut survey)).transpose()?;
            shards.push(Places { state, uncommitted, history: Vec::new() });
        }
        let core_end = has_history.then_some(reader.position);
        let path = path.to_owned();
        Ok((Self { path, header, survey, core_end, is_cut: false, later_boots: Vec::new(), shards }, reader))
    }

    /// Loads the copies that count into a new shard.
    pub(super) fn load(
        &self,
        map: &ClusterMap,
        trust: Trust,
        shard: &mut Shard,
        out: &mut Outbox,
    ) -> io::Result<Loaded> {
        let Some(places) = self.shards.get(usize::from(shard.config().shard.0)) else { return Ok(Loaded::default()) };
        let mut reader = Reader::open_up_to(&self.path, MAGIC, VERSION)?;
        let mut loader = shard.load(map, trust, &self.survey);
        let blocks = places.history.iter().rev().map(|position| (*position, 1));
        let section = |position| (position, usize::MAX);
        for (position, records) in
            [section(places.state)].into_iter().chain(blocks).chain(places.uncommitted.map(section))
        {
            reader.seek(position)?;
            for _ in 0..records {
                let Some((head, body)) = reader.read()? else { break };
                loader.add(head, body, out).map_err(io::Error::other)?;
                // The history must give way to the rest of the process during a load too.
                crate::memory::process::note_transfer(body.len());
            }
        }
        loader.finish(out).map_err(io::Error::other)
    }

    fn check_history(&mut self, reader: &mut Reader) -> io::Result<()> {
        loop {
            let position = reader.position;
            let shard = match reader.read() {
                Ok(Some((head, _))) => self.survey.note(head).map_err(io::Error::other)?,
                Ok(None) => return Ok(()),
                Err(error) => {
                    self.is_cut = error.raw_os_error().is_none() && !reader.has_end_mark_from(position)?;
                    return if self.is_cut { Ok(()) } else { Err(error) };
                }
            };
            let places = self.shards.get_mut(usize::from(shard.0));
            places.ok_or_else(|| io::Error::other("it has a block of an unknown shard"))?.history.push(position);
        }
    }
}

/// Whether the file is of this kind, in any version.
pub(super) fn has_magic(path: &Path) -> bool {
    let mut start = [0; MAGIC.len()];
    File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok() && start == *MAGIC
}

/// The whole boot ids in these bytes.
pub(super) fn boots_in(bytes: &[u8]) -> impl Iterator<Item = BootId> {
    bytes.as_chunks().0.iter().copied().map(BootId)
}

/// Returns where the section begins.
fn check_section(reader: &mut Reader, survey: &mut Survey) -> io::Result<u64> {
    let position = reader.position;
    while let Some((head, _)) = reader.read()? {
        survey.note(head).map_err(io::Error::other)?;
    }
    Ok(position)
}
