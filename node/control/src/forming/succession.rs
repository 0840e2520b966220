//! A process's facts about the end of its generation: the founders that have asked it, the nodes that a founder awaits, and
//! the operator's word on those. All of it ends when the process is in a working raft group again.
//!
//! Until then, its control log names the former generation. So the consents are also in a file, for the node's next process.

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use broky_ring::generation::{Ancestry, Founding, GenerationId};
use broky_ring::majority::Place;
use broky_ring::map::ClusterMap;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::sync::{Notify, watch};

use crate::host::aside;
use crate::raft::store::{read_value, write_value};
use crate::sync::lock;

/// The file in the data directory that holds [`Stored`].
const FILE: &str = "control.consents";
/// A process remembers this many consents. A founder that fails asks again, for another generation.
const CONSENTS_MAX: usize = 16;

/// Why the word that a node's machine is gone was not taken. Nothing changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum GoneRefusal {
    /// The cluster decides. It needs no such word to remove or replace a node.
    #[error("the cluster has a majority: start the node on another machine, or use `broky forget`")]
    HasMajority,
    /// The node's address answers, or the name is wrong. Look at the status.
    #[error("the cluster does not wait for this node")]
    NotAwaited,
}

pub(crate) struct Succession {
    map: watch::Receiver<Arc<ClusterMap>>,
    facts: Mutex<Facts>,
    file: Option<PathBuf>,
    /// Wakes [`super::watch`].
    pub(crate) changed: Notify,
}

#[derive(Default)]
struct Facts {
    generation: GenerationId,
    /// The foundings to which this process has consented, each with its founder.
    consents: VecDeque<(Founding, Place)>,
    /// The later generation that the node's previous process has followed, without a control log of it.
    followed: Option<Ancestry>,
    awaited: Vec<String>,
    gone: BTreeSet<String>,
}

/// A process's generation, and its consents to successors of it.
#[derive(Serialize, Deserialize)]
struct Stored {
    ancestry: Ancestry,
    consents: VecDeque<(Founding, Place)>,
}

impl Facts {
    /// The facts that the previous process has left for a control log of `generation`. Deletes a file that is about another one.
    fn load(file: &Path, generation: GenerationId) -> Self {
        let Some(stored) = read_value::<Stored>(file).filter(|stored| stored.ancestry.contains(generation)) else {
            // Usually there is no such file.
            let _ = std::fs::remove_file(file);
            return Self::default();
        };
        let followed = Some(stored.ancestry).filter(|ancestry| ancestry.id() != generation);
        Self { generation, consents: stored.consents, followed, ..Self::default() }
    }
}

impl Succession {
    /// `map` is that of this process, and has the generation of the control log in `data_dir`.
    pub(crate) fn new(map: watch::Receiver<Arc<ClusterMap>>, data_dir: Option<&Path>) -> Self {
        let file = data_dir.map(|directory| directory.join(FILE));
        let generation = map.borrow().ancestry().id();
        let facts = file.as_deref().map(|file| Facts::load(file, generation)).unwrap_or_default();
        Self { map, facts: Mutex::new(facts), file, changed: Notify::new() }
    }

    /// Stores the generation and the consents. A failure stops nothing: at worst, the next process reports a split.
    /// The caller holds [`crate::raft::groups::Groups::changing`].
    pub(super) async fn store(&self) {
        let Some(file) = self.file.clone() else { return };
        let followed = self.facts().followed.clone();
        let ancestry = followed.unwrap_or_else(|| self.map.borrow().ancestry().clone());
        let stored = Stored { ancestry, consents: self.facts().consents.clone() };
        let replace = move || {
            // An outdated consent must not stay.
            write_value(&file, &stored).inspect_err(|_| drop(std::fs::remove_file(&file)))
        };
        if let Ok(Err(error)) = aside(replace).await {
            tracing::warn!(%error, "the consent to the next generation is not stored");
        }
    }

    /// The facts about the present generation. Those of an earlier one are dropped.
    fn facts(&self) -> MutexGuard<'_, Facts> {
        let generation = self.map.borrow().ancestry().id();
        let mut facts = lock(&self.facts);
        if facts.generation != generation {
            *facts = Facts { generation, ..Facts::default() };
        }
        facts
    }

    pub(super) fn consents(&self) -> Vec<Founding> {
        let facts = self.facts();
        let followed = facts.followed.as_ref().map(Ancestry::newest);
        facts.consents.iter().map(|(founding, _)| *founding).chain(followed).collect()
    }

    /// The founders that have asked this process. Its map may lack them.
    pub(super) fn founders(&self) -> Vec<Place> {
        self.facts().consents.iter().map(|(_, founder)| founder.clone()).collect()
    }

    pub(super) fn consent(&self, founding: Founding, founder: Place) {
        let consents = &mut self.facts().consents;
        consents.push_front((founding, founder));
        consents.truncate(CONSENTS_MAX);
    }

    /// The nodes whose addresses do not answer, while the other voters are no majority.
    pub(crate) fn awaited(&self) -> Vec<String> {
        self.facts().awaited.clone()
    }

    /// Returns whether the names have changed.
    pub(super) fn set_awaited(&self, names: &[String]) -> bool {
        std::mem::replace(&mut self.facts().awaited, names.to_vec()) != names
    }

    pub(super) fn gone(&self) -> Vec<String> {
        self.facts().gone.iter().cloned().collect()
    }

    /// Takes an operator's word that no process of an awaited node runs any more.
    pub(crate) fn note_gone(&self, name: &str) -> Result<(), GoneRefusal> {
        let mut facts = self.facts();
        if !facts.awaited.iter().chain(&facts.gone).any(|known| known == name) {
            return Err(GoneRefusal::NotAwaited);
        }
        facts.gone.insert(name.to_owned());
        tracing::warn!(node = name, "an operator says that the machine of a node is gone");
        self.changed.notify_one();
        Ok(())
    }

    /// Forgets the wait, because the group has a leader again. A consent stays, because its founder may have continued.
    pub(super) fn end_wait(&self) {
        let mut facts = self.facts();
        facts.awaited.clear();
        facts.gone.clear();
    }

    /// Forgets all facts, because this process has registered in its generation.
    pub(super) async fn clear(&self) {
        let has_consented = !self.consents().is_empty();
        *self.facts() = Facts::default();
        if has_consented {
            self.store().await;
        }
    }
}
