//! Remembers the rivals of a [split](super::split), so that its report outlasts the process that has revealed it.
//!
//! A rival can replace each process at an address that this process knows from its map or from `--join`. So the search also
//! contacts the nodes that the rival has named.
//!
//! Another cluster is a rival only if it has taken a place of this one. It stays a rival while that place is vacant, because
//! an operator ends a false report by filling or removing the place.

use std::collections::{BTreeSet, HashMap};

use broky_proto::id::{ClusterId, Member};
use broky_ring::map::ClusterMap;

use super::meet::Met;
use super::split::peer_address;

/// A process remembers at most this many addresses, and as many clusters.
const REMEMBERED_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Rivals {
    /// If this process took part in the first founding: the addresses of `--join` that have not been in the cluster since.
    pub(super) absentees: BTreeSet<String>,
    /// The addresses of the rivals' nodes, until a process that is no rival answers there.
    addresses: BTreeSet<String>,
    twins: HashMap<ClusterId, TakenPlace>,
}

/// The place of this cluster at which a process of another cluster has answered.
enum TakenPlace {
    /// The name and the address of this member.
    Node(Member),
    /// An address among [`Rivals::absentees`].
    Absentee(String),
}

impl Rivals {
    pub(super) fn addresses(&self) -> BTreeSet<String> {
        self.addresses.clone()
    }

    /// Call this for each answer, before [`Self::note_rival`].
    pub(super) fn note_answer(&mut self, met: &Met) {
        self.addresses.remove(&met.address);
    }

    pub(super) fn note_rival(&mut self, met: &Met) {
        for party in &met.answer.side {
            if self.addresses.len() < REMEMBERED_MAX {
                self.addresses.insert(peer_address(party));
            }
        }
    }

    /// Takes the answer of a process in another cluster. Returns whether that cluster was meant to be a part of this one. One of
    /// its processes has then had the name and the address of a node, or the founding went ahead without it.
    pub(super) fn judge_twin(&mut self, map: &ClusterMap, met: &Met) -> bool {
        let Some((cluster, _)) = met.generation else { return false };
        self.twins.retain(|_, place| match place {
            TakenPlace::Node(member) => map.is_current(*member) || map.has_left(*member),
            TakenPlace::Absentee(address) => self.absentees.contains(address),
        });
        let Some(place) = self.place_of(map, met) else { return self.twins.contains_key(&cluster) };
        if self.twins.len() < REMEMBERED_MAX {
            self.twins.insert(cluster, place);
        }
        true
    }

    fn place_of(&self, map: &ClusterMap, met: &Met) -> Option<TakenPlace> {
        match map.known_as(&met.process.name) {
            Some((node, known)) if met.is_at_published_address() && known.addresses.peer == met.address => {
                Some(TakenPlace::Node(Member { node, incarnation: known.incarnation }))
            }
            Some(_) | None => self.absentees.get(&met.address).cloned().map(TakenPlace::Absentee),
        }
    }
}
