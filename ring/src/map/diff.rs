//! Incremental updates of the cluster map, for a peer that has an older version.
//!
//! A *difference* ([`MapDiff`]) contains the whole entry of each node and vbucket that changed after the version
//! `since`. A merge replaces entries, so a difference that starts earlier than needed does no harm. A removed node has
//! no entry, so each difference also lists the ids of all registered nodes.

use std::num::NonZeroU16;

use broky_proto::id::{ClusterId, MapVersion, NodeId, VBucketId};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{ClusterMap, Node, VBucket};
use crate::generation::Ancestry;
use crate::level::Level;
use crate::loss::Losses;
use crate::member::{Copies, Member};

/// The entries of a map that changed after a version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MapDiff {
    /// The cluster that the map describes.
    pub cluster: ClusterId,
    /// The diff contains the changes after this map version, so the receiver's map must be at least this new. With
    /// zero, the diff contains the whole map.
    pub since: MapVersion,
    /// The version that the receiver has after the merge.
    pub version: MapVersion,
    /// The cluster's replication settings: the number of replicas per vbucket, and the minimum size of the ISR.
    pub copies: Copies,
    /// The number of shards per node, which is the same on all nodes. `None` before the cluster is founded.
    pub shards: Option<NonZeroU16>,
    /// The number of vbuckets.
    pub vbuckets_len: u16,
    /// The ids of all registered nodes and of those that have left, ascending. The receiver removes all other nodes.
    pub registered: Vec<NodeId>,
    /// The nodes that changed.
    pub nodes: Vec<(NodeId, Node)>,
    /// The vbuckets that changed.
    pub vbuckets: Vec<(VBucketId, VBucket)>,
    /// The map's generation. The caller checks that it is the receiver's, or continues it.
    #[serde(skip)]
    pub ancestry: Ancestry,
    /// The cluster's level.
    #[serde(skip)]
    pub level: Level,
    /// The process that is set aside.
    #[serde(skip)]
    pub aside: Option<Member>,
    /// The whole record of losses. Empty in a difference without changes, which no receiver merges.
    #[serde(skip)]
    pub losses: Losses,
}

/// Why a difference was not merged. The map did not change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum DiffError {
    /// The [`MapDiff`] comes from another cluster. The caller should disconnect from the sender.
    #[error("map of cluster {theirs}; ours is {ours}")]
    OtherCluster {
        /// The receiver's cluster.
        ours: ClusterId,
        /// The sender's cluster.
        theirs: ClusterId,
    },
    /// The receiver's map is too old for this diff: it lacks the changes between the versions `ours` and `since`.
    /// Request a diff that starts at `ours`.
    #[error("difference since version {since}; ours is {ours}")]
    Hole {
        /// The version after which the difference starts.
        since: MapVersion,
        /// The version of the receiver's map.
        ours: MapVersion,
    },
    /// The [`MapDiff`] has a wrong number of vbuckets, a vbucket id out of range, or a node that is not in
    /// `registered`. The caller should disconnect from the sender.
    #[error("difference contradicts itself")]
    Malformed,
}

impl ClusterMap {
    /// The entries of this map that changed after the version `since`.
    #[must_use]
    pub fn diff(&self, since: MapVersion) -> MapDiff {
        MapDiff {
            cluster: self.cluster,
            since,
            version: self.version,
            ancestry: self.ancestry.clone(),
            level: self.level,
            aside: self.aside,
            losses: if since < self.version { self.losses.clone() } else { Losses::default() },
            copies: self.copies,
            shards: self.shards,
            vbuckets_len: u16::try_from(self.vbuckets.len()).unwrap_or(u16::MAX),
            registered: self.nodes.keys().copied().collect(),
            nodes: self.entries().filter(|(_, n)| n.version > since).map(|(id, n)| (id, n.clone())).collect(),
            vbuckets: self.vbuckets().filter(|(_, v)| v.version > since).map(|(id, v)| (id, v.clone())).collect(),
        }
    }

    /// Brings this map to the version of `diff`. False when the map already has that version or a newer one.
    ///
    /// # Errors
    /// See [`DiffError`]. The map does not change.
    pub fn merge(&mut self, diff: MapDiff) -> Result<bool, DiffError> {
        if self.version > MapVersion(0) && diff.cluster != self.cluster {
            return Err(DiffError::OtherCluster { ours: self.cluster, theirs: diff.cluster });
        }
        if diff.since > self.version {
            return Err(DiffError::Hole { since: diff.since, ours: self.version });
        }
        if diff.version <= self.version {
            return Ok(false);
        }
        let len = usize::from(diff.vbuckets_len);
        let is_sound = diff.vbuckets.iter().all(|(id, _)| usize::from(id.0) < len)
            && (self.vbuckets.len() == len || self.vbuckets.is_empty() && diff.vbuckets.len() == len)
            && diff.nodes.iter().all(|(id, _)| diff.registered.binary_search(id).is_ok());
        if !is_sound {
            return Err(DiffError::Malformed);
        }
        self.cluster = diff.cluster;
        self.version = diff.version;
        self.ancestry = diff.ancestry;
        self.level = self.level.max(diff.level);
        self.aside = diff.aside;
        self.losses = diff.losses;
        self.copies = diff.copies;
        self.shards = diff.shards;
        self.nodes.retain(|id, _| diff.registered.binary_search(id).is_ok());
        self.nodes.extend(diff.nodes);
        self.vbuckets.resize_with(len, VBucket::default);
        for (id, vbucket) in diff.vbuckets {
            if let Some(ours) = self.vbuckets.get_mut(usize::from(id.0)) {
                *ours = vbucket;
            }
        }
        Ok(true)
    }
}
