//! The first state of a new [generation](crate::generation).
//!
//! Its numbers lie above all that the survivors know. They also follow the founder's clock, as those of a new cluster do. So two
//! founders that know nothing of each other use different numbers, and with right clocks the later one uses higher ones.

use std::time::Duration;

use broky_proto::id::{Lineage, MapVersion, NodeId};
use broky_proto::planted::Bug;

use super::ClusterState;
use super::doubt::UNKNOWN_LINEAGES;
use super::register::BOOTS_MAX;
use crate::generation::{Ancestry, Founding, GenerationId};
use crate::level::Level;
use crate::lineage::{LINEAGE_END, dated_micros, first_lineage, period_and_phase};
use crate::majority::REFOUNDING_GAP;
use crate::map::ClusterMap;
use crate::member::{BootId, LogIndex, Member};

/// A state that is behind the map skips this many node ids.
const UNKNOWN_NODES: u32 = 64;

/// The facts that a founder has collected.
#[derive(Clone, Copy, Debug)]
pub struct Bequest<'a> {
    /// The newest map of all survivors. Gossip can be ahead of each log.
    pub map: &'a ClusterMap,
    /// The registered survivors. They keep their incarnations.
    pub survivors: &'a [(Member, BootId)],
    /// The generations to which survivors have consented before. These may have served, and ended.
    pub consents: &'a [Founding],
    /// The names of the nodes whose machines are gone. These nodes leave.
    pub gone: &'a [String],
    /// The lowest level among the processes that have answered. At least [`Level::OLDEST`].
    pub level: Level,
    /// The random id of the new generation.
    pub id: GenerationId,
    /// The founder's wall clock.
    pub unix_time: Duration,
}

impl ClusterState {
    /// The first state of a generation that replaces this one. `self` may be empty, or behind the map of `bequest`.
    #[must_use]
    pub fn refounded(&self, bequest: &Bequest<'_>) -> Self {
        let mut state = self.clone();
        state.catch_up(bequest.map);
        // The other members get this state as bytes, which omit the field.
        state.map.aside = None;
        for (member, boot) in bequest.survivors.iter().filter(|(member, _)| is_latest(bequest.map, *member)) {
            state
                .boots
                .get_mut(&member.node)
                .and_then(|boots| boots.front_mut())
                .into_iter()
                .for_each(|it| *it = *boot);
        }
        let mut founding = state.next_founding(bequest);
        // An old data directory can have a level at which the state would not record this loss.
        state.set_level(founding.level);
        // A deliberate bug that tests the simulation: the survivors take their copies for complete.
        if Bug::TrustSurvivors.is_planted() {
            founding.lineage = LINEAGE_END;
            state.skip_to(founding.index);
            state.map.version = state.version();
        } else {
            let end = Lineage(founding.lineage.0.saturating_sub(UNKNOWN_LINEAGES));
            state.map.vbuckets.iter_mut().for_each(|vbucket| vbucket.lineage_end = vbucket.lineage_end.max(end));
            let gone = bequest.map.nodes().filter(|(_, node)| bequest.gone.contains(&node.name));
            gone.for_each(|(id, _)| state.depart(id, MapVersion(founding.index.0)));
            state.doubt(founding.index);
        }
        state.set_ancestry(&bequest.map.ancestry.child(founding));
        state
    }

    /// Tells a decoded state its generation, which its bytes omit.
    pub fn set_ancestry(&mut self, ancestry: &Ancestry) {
        self.map.ancestry.clone_from(ancestry);
        self.map.level = self.map.level.max(ancestry.newest().level);
    }

    /// Takes a map that is ahead of this state. The boot ids of the processes that have registered meanwhile are unknown.
    fn catch_up(&mut self, map: &ClusterMap) {
        if map.version <= self.map.version {
            return;
        }
        self.boots.retain(|id, _| map.nodes.contains_key(id));
        for (id, node) in map.entries() {
            if !is_latest(&self.map, Member { node: id, incarnation: node.incarnation }) {
                let boots = self.boots.entry(id).or_default();
                boots.push_front(BootId::default());
                boots.truncate(BOOTS_MAX);
            }
            self.last_node = self.last_node.max(id);
        }
        // The map does not show the nodes that have come and gone.
        self.last_node = NodeId(self.last_node.0.saturating_add(UNKNOWN_NODES));
        self.map.clone_from(map);
        self.skip_to(LogIndex(map.version.0));
    }

    fn next_founding(&self, &Bequest { map, consents, level, id, unix_time, .. }: &Bequest<'_>) -> Founding {
        // A deliberate bug that tests the simulation: the numbers depend only on the founder's state.
        let (random, unix_time) =
            if Bug::SameNumbers.is_planted() { ([0; 16], Duration::ZERO) } else { (id.0, unix_time) };
        let micros = dated_micros(random, unix_time);
        let (period, phase) = period_and_phase(micros);
        let used_index = consents.iter().map(|it| it.index).fold(self.applied, LogIndex::max);
        let lowest = used_index.0.saturating_add(REFOUNDING_GAP);
        let [.., a, b, c, d] = random;
        let index =
            if micros >= lowest { micros } else { lowest.saturating_add(u32::from_be_bytes([a, b, c, d]).into()) };
        let ends = self.map.vbuckets.iter().map(|vbucket| vbucket.lineage_end);
        let used = ends.chain(consents.iter().map(|it| Lineage(it.lineage.0 + 1))).max().unwrap_or_default();
        let earlier_period = map.ancestry.newest().period.max(first_lineage(map.cluster));
        let lineage = used.0 + UNKNOWN_LINEAGES + period.0.saturating_sub(earlier_period.0);
        Founding {
            id,
            index: LogIndex(index),
            lineage: Lineage(lineage.min(LINEAGE_END.0)),
            period: period.max(earlier_period),
            phase,
            level: level.max(self.map.level),
        }
    }
}

/// Whether `member` is the latest process of its node, which may have left.
fn is_latest(map: &ClusterMap, member: Member) -> bool {
    map.is_current(member) || map.has_left(member)
}
