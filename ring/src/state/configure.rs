//! Founds the cluster, and changes its number of replicas, its `min_isr` and its level.
//!
//! New settings move no copy themselves. Placement computes new targets, and ordinary moves follow. A vbucket gets a
//! higher `min_isr` as its new copies enter the ISR. But replicas that are out of sync count at once, so a proposer must
//! check [`ClusterMap::frozen_by`] first.

use std::num::NonZeroU16;

use broky_proto::id::{ClusterId, Lineage, VBucketCount};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::ClusterState;
use crate::command::Effect;
use crate::level::Level;
use crate::lineage::first_lineage;
use crate::map::{ClusterMap, VBucket};
use crate::member::Copies;

/// Why a cluster was not founded. Nothing changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum FoundRefusal {
    /// The cluster is already founded. Join it if it is yours; otherwise do not connect to it.
    #[error("cluster {cluster} exists")]
    Founded {
        /// The id of the existing cluster.
        cluster: ClusterId,
    },
    /// The number of replicas or `min_isr` is out of range. Correct the value.
    #[error("{0:?} is out of range")]
    Copies(Copies),
}

/// The new number of replicas or the new `min_isr` is out of range. Nothing changed. Correct the value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
#[error("{0:?} is out of range")]
pub struct ConfigureRefusal(pub Copies);

impl ClusterState {
    pub(super) fn found(
        &mut self,
        cluster: ClusterId,
        vbuckets: VBucketCount,
        shards: NonZeroU16,
        copies: Copies,
        expect: u16,
    ) -> Result<(), FoundRefusal> {
        if self.is_founded() {
            return Err(FoundRefusal::Founded { cluster: self.map.cluster });
        }
        if !copies.is_valid() {
            return Err(FoundRefusal::Copies(copies));
        }
        let version = self.version();
        let lineage = first_lineage(cluster);
        let empty = VBucket { version, min_isr: 1, lineage, lineage_end: Lineage(lineage.0 + 1), ..VBucket::default() };
        let vbuckets = vec![empty; vbuckets.len()];
        self.map = ClusterMap { cluster, version, copies, vbuckets, shards: Some(shards), ..ClusterMap::default() };
        self.expect = expect;
        Ok(())
    }

    /// Tells a decoded state its level, which its bytes omit.
    pub fn set_level(&mut self, level: Level) {
        self.map.level = self.map.level.max(level);
    }

    pub(super) fn raise(&mut self, level: Level) -> Effect {
        if level <= self.map.level {
            return Effect::Unchanged;
        }
        self.map.level = level;
        self.map.version = self.version();
        Effect::Changed
    }

    pub(super) fn configure(&mut self, copies: Copies) -> Result<Effect, ConfigureRefusal> {
        if !copies.is_valid() {
            return Err(ConfigureRefusal(copies));
        }
        if copies == self.map.copies {
            return Ok(Effect::Unchanged);
        }
        self.map.copies = copies;
        self.map.version = self.version();
        let min_isr = self.goal().min_isr;
        // Raise each vbucket's `min_isr` at once, but not above the vbucket's current number of replicas.
        self.edit_all(|vbucket| {
            let replicas = u8::try_from(vbucket.replicas.len()).unwrap_or(u8::MAX);
            vbucket.min_isr = vbucket.min_isr.max(min_isr.min(replicas));
        });
        Ok(Effect::Changed)
    }
}
