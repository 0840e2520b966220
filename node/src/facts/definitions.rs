//! Keeps the definitions of groups in the data directory, so that they survive a restart of all nodes.
//!
//! The [`Catalog`] decides which definitions the file `groups.json` has. Positions and messages stay in memory only.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broky_control::Control;
use broky_group::{Catalog, Definition, GroupName, Options, RecordsVBucket, Roster, vbucket_of};
use broky_proto::id::{ClusterId, Lineage, Member, VBucketId};
use broky_proto::time::Timestamp;
use broky_ring::map::ClusterMap;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::helpers::task::lock;

const FILE: &str = "groups.json";
const VERSION: u32 = 1;
/// How often a node looks for changed definitions. The coordinator of a group does not wait for this period.
const PERIOD: Duration = Duration::from_secs(2);
/// A look costs the workers about 10 µs for each group. So each group adds this time to the period, and a tenth of it to the
/// pause after a look.
const PERIOD_PER_GROUP: Duration = Duration::from_millis(2);

/// The definitions of the groups whose records this node holds, or has held. Empty without a data directory.
#[derive(Default)]
pub(crate) struct Definitions {
    file: Option<PathBuf>,
    catalog: Mutex<Catalog>,
    changed: Notify,
}

/// The definitions, and the lineage since which the node has those of each vbucket.
type Contents = (BTreeMap<GroupName, Definition>, BTreeMap<VBucketId, Lineage>);

#[derive(Serialize, Deserialize)]
struct File {
    version: u32,
    groups: Vec<Entry>,
    /// See [`Catalog::followed`]. Absent before 0.7.0.
    #[serde(default)]
    followed: Vec<(VBucketId, Lineage)>,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    name: String,
    cluster: [u8; 16],
    lineage: u64,
    /// A roster without members, in Base64.
    roster: String,
}

impl Definitions {
    /// Reads the file in a data directory. A damaged file causes a warning, because the node can run without it.
    pub(super) fn open(data_dir: Option<&Path>) -> Self {
        let Some(file) = data_dir.map(|directory| directory.join(FILE)) else { return Self::default() };
        let (known, followed) = match std::fs::read(&file).and_then(|bytes| decode(&bytes)) {
            Ok(contents) => contents,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Contents::default(),
            Err(error) => {
                tracing::warn!(file = %file.display(), %error, "the definitions of groups cannot be read");
                Contents::default()
            }
        };
        Self { file: Some(file), catalog: Mutex::new(Catalog::new(known, followed)), changed: Notify::new() }
    }

    /// The groups that have lost their records.
    pub(crate) fn all_lost(&self, map: &ClusterMap, me: Member) -> Vec<GroupName> {
        let catalog = lock(&self.catalog);
        let lost = catalog.known().iter().filter(|(name, it)| it.is_lost(records_vbucket(map, me, name)));
        lost.map(|(name, _)| name.clone()).collect()
    }

    /// The options of a group that has lost its records.
    pub(crate) fn lost(&self, name: &GroupName, map: &ClusterMap, me: Member) -> Option<Options> {
        let catalog = lock(&self.catalog);
        catalog.known().get(name).filter(|it| it.is_lost(records_vbucket(map, me, name))).map(|it| it.options.clone())
    }

    /// Whether this node has kept the definitions of a vbucket's groups since before `lineage` began.
    pub(crate) fn has_followed(&self, vbucket: VBucketId, lineage: Lineage) -> bool {
        lock(&self.catalog).followed().get(&vbucket).is_some_and(|since| *since < lineage)
    }

    /// Call this at the coordinator when it has stored or removed the roster of a group.
    pub(crate) fn note_changed(&self, name: &GroupName) {
        lock(&self.catalog).handle_changed(name);
        self.changed.notify_one();
    }
}

/// Writes the file whenever the definitions have changed. Never returns, unless the node has no data directory.
///
/// `ask_workers` returns the definitions at each worker, or `None` when one is silent.
pub(crate) async fn keep_writing<F>(definitions: &Definitions, control: &Control, ask_workers: impl Fn() -> F)
where
    F: Future<Output = Option<Vec<Vec<(GroupName, Lineage, Options)>>>>,
{
    let Definitions { file: Some(file), catalog, changed } = definitions else { return };
    let started = Instant::now();
    let contents = |catalog: &Catalog| (catalog.known().clone(), catalog.followed().clone());
    let mut written = contents(&lock(catalog));
    let mut has_failed = false;
    loop {
        let extra = PERIOD_PER_GROUP * u32::try_from(written.0.len()).unwrap_or(u32::MAX);
        tokio::time::sleep(extra / 10).await;
        let _ = tokio::time::timeout(PERIOD + extra, changed.notified()).await;
        let Some(held) = ask_workers().await.filter(|held| !held.is_empty()) else {
            continue;
        };
        let map = control.map().borrow().clone();
        let Some(me) = control.me() else { continue };
        let current = {
            let definition = |(name, lineage, options)| (name, Definition { options, cluster: map.cluster(), lineage });
            let held = held.into_iter().flatten().map(definition).collect();
            let mut catalog = lock(catalog);
            catalog.handle_held(Timestamp::default().plus(started.elapsed()), held, |name| {
                records_vbucket(&map, me, name)
            });
            let replicas = map.vbuckets().filter(|(_, vbucket)| vbucket.replicas.contains(&me.node));
            catalog.handle_replicas(replicas.map(|(id, it)| (id, it.isr.contains(&me).then_some(it.lineage))));
            contents(&catalog)
        };
        if current == written {
            continue;
        }
        let (path, bytes) = (file.clone(), encode(&current));
        match tokio::task::spawn_blocking(move || write(&path, &bytes)).await.map_err(io::Error::other).flatten() {
            Ok(()) => (written, has_failed) = (current, false),
            Err(_) if std::mem::replace(&mut has_failed, true) => {}
            Err(error) => {
                tracing::warn!(file = %file.display(), %error, "the definitions of groups are not saved; the node retries")
            }
        }
    }
}

fn records_vbucket(map: &ClusterMap, me: Member, name: &GroupName) -> RecordsVBucket {
    let id = map.vbucket_count().map_or(VBucketId(0), |count| vbucket_of(name, count));
    let vbucket = map.vbucket(id);
    RecordsVBucket {
        id,
        cluster: map.cluster(),
        lineage: vbucket.map(|it| it.lineage),
        has_leader: vbucket.is_some_and(|it| it.leader.is_some() && !it.is_frozen()),
        // A process that is aside keeps copying, and can stay outside the ISR for hours. Its file must not keep a deleted group
        // for that long, because a restart of all nodes would create the group again.
        is_catching_up: map.aside() != Some(me)
            && vbucket.is_some_and(|it| it.replicas.contains(&me.node) && !it.isr.contains(&me)),
    }
}

/// Replaces the file. After a failure, as on a full disk, the old file stays, and the draft takes no room.
fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let draft = path.with_extension("unfinished");
    let mut file = std::fs::File::create(&draft)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all()).and_then(|()| std::fs::rename(&draft, path));
    if written.is_err() {
        let _ = std::fs::remove_file(&draft);
    }
    written
}

fn encode((known, followed): &Contents) -> Vec<u8> {
    let entry = |(name, Definition { options, cluster, lineage }): (&GroupName, &Definition)| {
        let roster = STANDARD.encode(Roster { options: options.clone(), ..Roster::default() }.encode());
        Entry { name: name.to_string(), cluster: cluster.0, lineage: lineage.0, roster }
    };
    let followed = followed.clone().into_iter().collect();
    // Strings and numbers always have a JSON form.
    serde_json::to_vec(&File { version: VERSION, groups: known.iter().map(entry).collect(), followed })
        .unwrap_or_default()
}

fn decode(bytes: &[u8]) -> io::Result<Contents> {
    let File { version, groups, followed } = serde_json::from_slice(bytes)?;
    if version != VERSION {
        return Err(io::Error::other(format!("the file has version {version}; this is version {VERSION}")));
    }
    let definition = |Entry { name, cluster, lineage, roster }| {
        let roster = Roster::decode(&STANDARD.decode(roster).map_err(io::Error::other)?).map_err(io::Error::other)?;
        let definition = Definition { options: roster.options, cluster: ClusterId(cluster), lineage: Lineage(lineage) };
        Ok((GroupName::new(&name).map_err(io::Error::other)?, definition))
    };
    Ok((groups.into_iter().map(definition).collect::<io::Result<_>>()?, followed.into_iter().collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definitions_round_trip_and_no_truncation_decodes() {
        let options = Options::parse([("when_full", "reject")]).unwrap().reading(vec![b"\xff*"[..].into()], Vec::new());
        let definition = Definition { options, cluster: ClusterId([7; 16]), lineage: Lineage(u64::MAX) };
        let known = BTreeMap::from([(GroupName::new("g").unwrap(), definition)]);
        let contents = (known, BTreeMap::from([(VBucketId(3), Lineage(4))]));
        let bytes = encode(&contents);
        assert_eq!(decode(&bytes).unwrap(), contents);
        assert!((0..bytes.len()).all(|len| decode(&bytes[..len]).is_err()));
    }
}
