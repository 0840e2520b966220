//! Splits: two generations, or two clusters, that were meant to be one.
//!
//! Neither side can know which one an operator wants, so both keep running and keep their copies. A process that finds a rival
//! tells the nodes of both sides. It repeats that while the rival exists, so a report ends by itself.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use broky_proto::peer_v1 as pb;
use broky_ring::generation::GenerationId;
use broky_ring::map::Liveness;
use broky_ring::member::Addresses;
use broky_ring::state::UsedNumbers;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Forming;
use super::meet::Met;
use crate::ids::{generation_id, pb_used_numbers};
use crate::sync::lock;

/// A node is a party to a split for this long after the latest report. Silent addresses delay a report by up to three seconds.
const REPORTED: Duration = Duration::from_secs(6);
/// A process remembers at most this many parties.
const PARTIES_MAX: usize = 1024;
/// The hexadecimal digits of a generation's id that operators see.
const NAME_DIGITS: usize = 8;

/// One side of a split.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Side {
    /// The name of its generation.
    pub generation: String,
    /// The names of its nodes.
    pub nodes: Vec<String>,
    /// The addresses of those that serve clients.
    pub servers: Vec<String>,
    /// Whether it has a raft leader, and so can confirm writes.
    pub has_leader: bool,
    /// Whether it was founded apart from the reporting node's cluster. It may then belong to another deployment.
    #[serde(default)]
    pub is_other_cluster: bool,
}

/// The nodes of all sides, by generation and name, with the time of the latest report.
#[derive(Default)]
pub(crate) struct Split(Mutex<BTreeMap<(GenerationId, String), (pb::Party, Instant)>>);

impl Split {
    pub(super) fn clear(&self) {
        lock(&self.0).clear();
    }
}

/// The name under which operators know a generation.
pub(crate) fn name_of(generation: GenerationId) -> String {
    generation.to_string().chars().take(NAME_DIGITS).collect()
}

impl Forming {
    /// The nodes that this process knows to be on its side.
    pub(super) fn side(&self, has_leader: bool) -> Vec<pb::Party> {
        let Some(generation) = self.node.generation() else { return Vec::new() };
        let map = self.node.map();
        let used = UsedNumbers::of(&map).union(*lock(&self.abandoned));
        let party = |name: &String, Addresses { client, peer, admin }: Addresses| pb::Party {
            generation: generation.0.to_vec().into(),
            name: name.clone(),
            addresses: Some(pb::Addresses { client, peer, admin }),
            has_leader,
            cluster: map.cluster().0.to_vec().into(),
            used: Some(pb_used_numbers(used)),
        };
        let living = map.nodes().map(|(_, node)| node).filter(|node| has_leader && node.liveness == Liveness::Alive);
        let others =
            living.filter(|node| node.name != self.config.name).map(|node| party(&node.name, node.addresses.clone()));
        let mut own = self.config.addresses.clone();
        if self.node.me().is_none() {
            own.client.clear();
        }
        others.chain([party(&self.config.name, own)]).collect()
    }

    /// Tells the nodes of all sides about these rivals.
    pub(super) async fn report_split(self: &Arc<Self>, rivals: &[Met]) {
        if rivals.is_empty() {
            return;
        }
        let mut parties = self.side(self.groups.has_leader());
        for party in rivals.iter().flat_map(|met| &met.answer.side) {
            if !parties.contains(party) {
                parties.push(party.clone());
            }
        }
        self.note_split(parties.clone());
        let tell = |party: &pb::Party| {
            let forming = self.clone();
            let address = peer_address(party);
            let parties = parties.clone();
            async move { drop(forming.peers.visit(&address, parties).await) }
        };
        parties.iter().map(tell).collect::<JoinSet<()>>().join_all().await;
    }

    /// Records a report, if this process is on one of its sides.
    pub(super) fn note_split(&self, parties: Vec<pb::Party>) {
        let own = self.node.generation();
        if !parties.iter().any(|party| own.is_some() && generation_id(&party.generation) == own) {
            return;
        }
        let was_split = self.is_split();
        let mut known = lock(&self.split.0);
        known.retain(|_, (_, at)| at.elapsed() < REPORTED);
        for party in parties {
            if let Some(generation) = generation_id(&party.generation).filter(|_| known.len() < PARTIES_MAX) {
                known.insert((generation, party.name.clone()), (party, Instant::now()));
            }
        }
        drop(known);
        if !was_split && self.is_split() {
            tracing::error!(sides = ?self.sides(), "the cluster is split: see `broky status`");
            self.succession.changed.notify_one();
        }
    }

    /// The parties by generation. Empty unless this process is on one of several sides.
    pub(super) fn parties(&self) -> BTreeMap<GenerationId, Vec<pb::Party>> {
        let mut parties: BTreeMap<GenerationId, Vec<pb::Party>> = BTreeMap::new();
        for ((generation, _), (party, _)) in lock(&self.split.0).iter().filter(|(_, (_, at))| at.elapsed() < REPORTED) {
            parties.entry(*generation).or_default().push(party.clone());
        }
        let is_party = self.node.generation().is_some_and(|own| parties.contains_key(&own));
        if is_party && parties.len() > 1 { parties } else { BTreeMap::new() }
    }

    pub(crate) fn is_split(&self) -> bool {
        !self.parties().is_empty()
    }

    /// The sides of the split that this process knows. Empty without a split.
    pub(crate) fn sides(&self) -> Vec<Side> {
        let cluster = self.node.map().cluster();
        let server = |party: &pb::Party| Some(party.addresses.clone()?.client).filter(|it| !it.is_empty());
        let side = |(generation, parties): (GenerationId, Vec<pb::Party>)| Side {
            generation: name_of(generation),
            nodes: parties.iter().map(|party| party.name.clone()).collect(),
            servers: parties.iter().filter_map(server).collect(),
            has_leader: parties.iter().any(|party| party.has_leader),
            is_other_cluster: parties.iter().any(|party| *party.cluster != cluster.0),
        };
        self.parties().into_iter().map(side).collect()
    }
}

pub(super) fn peer_address(party: &pb::Party) -> String {
    party.addresses.as_ref().map(|addresses| addresses.peer.clone()).unwrap_or_default()
}
