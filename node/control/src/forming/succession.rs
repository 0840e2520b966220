//! A process's facts about the end of its generation: the founders that have asked it, the nodes that a founder awaits, and
//! the operator's word on those. All of it ends when the process is in a working raft group again.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use broky_ring::generation::{Founding, GenerationId};
use broky_ring::majority::Place;
use broky_ring::map::ClusterMap;
use thiserror::Error;
use tokio::sync::{Notify, watch};

use crate::sync::lock;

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
    /// Wakes [`super::watch`].
    pub(crate) changed: Notify,
}

#[derive(Default)]
struct Facts {
    generation: GenerationId,
    /// The foundings to which this process has consented, each with its founder.
    consents: VecDeque<(Founding, Place)>,
    awaited: Vec<String>,
    gone: BTreeSet<String>,
}

impl Succession {
    /// `map` is that of this process.
    pub(crate) fn new(map: watch::Receiver<Arc<ClusterMap>>) -> Self {
        Self { map, facts: Mutex::default(), changed: Notify::new() }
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
        self.facts().consents.iter().map(|(founding, _)| *founding).collect()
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

    pub(super) fn clear(&self) {
        *self.facts() = Facts::default();
    }
}
