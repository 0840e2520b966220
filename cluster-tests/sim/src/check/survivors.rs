//! Decides whether a copy of a message has survived all accidents. If so, the cluster must not lose the message.
//!
//! Within a lineage, a message survives while a holder lives ([`ControlLog::voids`]). A new lineage continues from the
//! best copy of the earlier one. So the message also survives a change of the lineage, if one process has it
//! throughout the recovery. That process need not have been in sync at the end.
//!
//! The history does not show when a recovery ends. The first acknowledgement in a later lineage proves the end. From
//! then on, the holders of that lineage have the message.
//!
//! [`ControlLog::voids`]: super::control::ControlLog::voids

use std::collections::BTreeMap;

use broky_proto::id::{Lineage, Member, VBucketId};

use super::compact::Entry;
use super::control::Version;
use super::facts::Facts;
use super::names::ClusterNo;
use crate::history::Nanos;

/// The copies of one vbucket in one cluster, over time.
pub(super) struct Survivors<'a> {
    facts: &'a Facts,
    cluster: ClusterNo,
    versions: &'a [Version],
    /// The time of the first acknowledgement in each lineage.
    opened: BTreeMap<Lineage, Nanos>,
    /// The times at which the last holder of the newest lineage died.
    last_voids: Vec<Nanos>,
}

impl<'a> Survivors<'a> {
    pub(super) fn new(facts: &'a Facts, cluster: ClusterNo, vbucket: VBucketId, entries: &[Entry]) -> Self {
        let mut opened = BTreeMap::new();
        for entry in entries {
            if let Some((place, at)) = entry.place.filter(|place| place.acked.is_some()).zip(entry.settled) {
                opened.entry(place.lineage).and_modify(|first: &mut Nanos| *first = at.min(*first)).or_insert(at);
            }
        }
        let versions = facts.control.versions(cluster, vbucket);
        let voids = |last: &Version| facts.control.voids(cluster, vbucket, last.meta.lineage, &facts.lives);
        Self { facts, cluster, versions, opened, last_voids: versions.last().map(voids).unwrap_or_default() }
    }

    /// Whether all copies of a message died. It was pushed at `invoked`, and acknowledged in `lineage` at `acked`.
    pub(super) fn have_all_died(&self, mut lineage: Lineage, invoked: Nanos, mut acked: Nanos) -> bool {
        while self.versions.last().is_some_and(|last| last.meta.lineage > lineage) {
            let next = self.opened.iter().find(|(later, _)| **later > lineage);
            let recovered = next.map_or(self.facts.end, |(_, at)| *at);
            if !self.has_survivor(lineage, acked, recovered) {
                return self.last_holders(lineage).any(|member| self.death(member) >= Some(invoked));
            }
            let Some((next, _)) = next else { return false };
            lineage = *next;
            acked = recovered;
        }
        self.last_voids.iter().any(|void| invoked <= *void)
    }

    /// Whether a process had the messages that `lineage` had committed by `acked`, and kept them until `recovered`.
    fn has_survivor(&self, lineage: Lineage, acked: Nanos, recovered: Nanos) -> bool {
        let lives = |member: Member| self.death(member).is_none_or(|death| death > recovered);
        if self.last_holders(lineage).any(lives) {
            return true;
        }
        let first = self.versions.partition_point(|version| version.at <= acked).saturating_sub(1);
        let end = self.versions.partition_point(|version| version.at <= recovered);
        let mut rest = self.versions.get(first..end).unwrap_or_default();
        while let [version, later @ ..] = rest
            && version.meta.lineage <= lineage
        {
            if version.meta.lineage == lineage
                && version.holders().any(|it| lives(it) && takes_part(it, lineage, later))
            {
                return true;
            }
            rest = later;
        }
        false
    }

    fn last_holders(&self, lineage: Lineage) -> impl Iterator<Item = Member> {
        let is_held = |version: &&Version| version.meta.lineage == lineage && version.holders().next().is_some();
        self.versions.iter().rfind(is_held).into_iter().flat_map(Version::holders)
    }

    fn death(&self, member: Member) -> Option<Nanos> {
        self.facts.lives.death(self.cluster, member)
    }
}

/// Whether a process stays a replica in all these versions, and is a holder in a later lineage. The cluster may move a
/// copy away, and a recovery does not wait for a node that was evicted or forgotten.
fn takes_part(member: Member, lineage: Lineage, versions: &[Version]) -> bool {
    versions.iter().all(|version| version.meta.replicas.contains(&member.node))
        && versions.iter().any(|version| version.meta.lineage > lineage && version.holders().any(|it| it == member))
}
