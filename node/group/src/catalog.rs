//! Decides which definitions of groups a node keeps in its data directory, and which groups have lost their records.
//!
//! Each replica of a group's records keeps the group's options, with the lineage of the records' vbucket. When that vbucket
//! has another lineage, the records are lost. Its leader then creates the group again from the definition.
//!
//! A node that has kept a vbucket's definitions since before the loss also knows which groups are new. Any other node must
//! assume that each new group of the vbucket replaces a lost one.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::id::{ClusterId, Lineage, VBucketId};
use broky_proto::time::Timestamp;

use crate::options::{GroupName, Options};

/// A node keeps the definition of a lost group for this long after the group's vbucket has got a leader again.
const RESTORE_WAIT: Duration = Duration::from_secs(60);

/// The definitions of the groups whose records a node holds, or has held.
#[derive(Default)]
pub struct Catalog {
    known: BTreeMap<GroupName, Definition>,
    /// Since when each lost group could have been created again.
    missed_since: BTreeMap<GroupName, Timestamp>,
    /// The lineage since which `known` has the definitions of each vbucket.
    followed: BTreeMap<VBucketId, Lineage>,
}

/// The options of a group, and the place of its records.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Definition {
    /// The options, with the patterns.
    pub options: Options,
    /// The cluster with the group's records.
    pub cluster: ClusterId,
    /// The lineage of the vbucket with these records.
    pub lineage: Lineage,
}

/// The vbucket of a group's records, as the cluster map shows it.
#[derive(Clone, Copy, Debug)]
pub struct RecordsVBucket {
    /// The vbucket.
    pub id: VBucketId,
    /// The present cluster.
    pub cluster: ClusterId,
    /// `None` before the cluster has vbuckets.
    pub lineage: Option<Lineage>,
    /// Whether a node can create the group now.
    pub has_leader: bool,
    /// Whether this node has a replica outside the ISR.
    pub is_catching_up: bool,
}

impl Catalog {
    /// Continues with the definitions from the data directory.
    #[must_use]
    pub fn new(known: BTreeMap<GroupName, Definition>, followed: BTreeMap<VBucketId, Lineage>) -> Self {
        Self { known, missed_since: BTreeMap::new(), followed }
    }

    /// The lineage since which the catalog has the definitions of each vbucket. The data directory should have these too.
    #[must_use]
    pub fn followed(&self) -> &BTreeMap<VBucketId, Lineage> {
        &self.followed
    }

    /// Takes the vbuckets of which the node has a replica. Each has its lineage if the replica is in sync.
    pub fn handle_replicas(&mut self, replicas: impl Iterator<Item = (VBucketId, Option<Lineage>)>) {
        let since = |(id, synced): (VBucketId, _)| Some((id, self.followed.get(&id).copied().or(synced)?));
        self.followed = replicas.filter_map(since).collect();
    }

    /// The definitions that the data directory should have.
    #[must_use]
    pub fn known(&self) -> &BTreeMap<GroupName, Definition> {
        &self.known
    }

    /// Drops a definition, because this node has stored or removed the group's roster.
    pub fn handle_changed(&mut self, name: &GroupName) {
        self.known.remove(name);
    }

    /// Takes the definitions in the records that the node holds now. Drops those of deleted and moved groups.
    pub fn handle_held(
        &mut self,
        now: Timestamp,
        held: BTreeMap<GroupName, Definition>,
        vbucket_of: impl Fn(&GroupName) -> RecordsVBucket,
    ) {
        let mut is_needed = |name: &GroupName, definition: &Definition| {
            let vbucket = vbucket_of(name);
            if vbucket.has_leader && definition.is_lost(vbucket) {
                let is_awaited = now.since(*self.missed_since.entry(name.clone()).or_insert(now)) < RESTORE_WAIT;
                if !is_awaited {
                    self.followed.remove(&vbucket.id);
                }
                return is_awaited;
            }
            // A replica that is not in sync may not have received the records yet.
            !vbucket.has_leader || vbucket.is_catching_up
        };
        self.known.retain(|name, definition| !held.contains_key(name) && is_needed(name, definition));
        self.missed_since.retain(|name, _| self.known.contains_key(name));
        self.known.extend(held);
    }
}

impl Definition {
    /// Whether the group's records were lost with all replicas.
    #[must_use]
    pub fn is_lost(&self, vbucket: RecordsVBucket) -> bool {
        self.cluster != vbucket.cluster || vbucket.lineage.is_some_and(|lineage| lineage != self.lineage)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definition_without_records_stays_only_while_the_group_may_need_it() {
        let definition = Definition { options: Options::default(), cluster: ClusterId([1; 16]), lineage: Lineage(1) };
        let intact = RecordsVBucket {
            id: VBucketId(0),
            cluster: definition.cluster,
            lineage: Some(definition.lineage),
            has_leader: true,
            is_catching_up: false,
        };
        let lost = RecordsVBucket { lineage: Some(Lineage(2)), ..intact };
        let followed = BTreeMap::from([(intact.id, definition.lineage)]);
        for (vbucket, expected) in [
            (intact, [0, 0]),
            (RecordsVBucket { is_catching_up: true, ..intact }, [1, 1]),
            (RecordsVBucket { cluster: ClusterId([2; 16]), ..intact }, [1, 0]),
            (lost, [1, 0]),
            (RecordsVBucket { has_leader: false, ..lost }, [1, 1]),
        ] {
            let mut catalog =
                Catalog::new([(GroupName::new("g").unwrap(), definition.clone())].into(), followed.clone());
            let kept = [Duration::ZERO, RESTORE_WAIT].map(|time| {
                catalog.handle_held(Timestamp(1).plus(time), BTreeMap::new(), |_| vbucket);
                catalog.known().len()
            });
            assert_eq!(kept, expected, "{vbucket:?}");
            assert_eq!(
                catalog.followed().is_empty(),
                expected == [1, 0],
                "a dropped loss makes the catalog incomplete"
            );
        }
    }

    #[test]
    fn catalog_follows_a_vbucket_from_its_first_sync_until_the_replica_leaves() {
        let mut catalog = Catalog::default();
        let looks = [Some(None), Some(Some(1)), Some(None), Some(Some(2)), None, Some(Some(2))];
        let since = looks.map(|look| {
            catalog.handle_replicas(look.map(|synced| (VBucketId(0), synced.map(Lineage))).into_iter());
            catalog.followed().get(&VBucketId(0)).map(|lineage| lineage.0)
        });
        assert_eq!(since, [None, Some(1), Some(1), Some(1), None, Some(2)]);
    }
}
