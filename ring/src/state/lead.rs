//! Applies two requests of a vbucket's leader: to resign, and to reserve the next range of 2^40 offsets for new
//! messages. The module `isr` applies ISR changes.

use broky_proto::id::{Epoch, Lineage, VBucketId};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::ClusterState;
use super::election::Tally;
use crate::command::Effect;
use crate::lineage::LINEAGE_END;
use crate::member::Member;

/// Why the leader of a vbucket may not resign. Nothing changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum ResignRefusal {
    /// The proposer does not lead the vbucket in this epoch. Stop leading.
    #[error("not the leader in this epoch; it is {epoch}")]
    NotLeader {
        /// The current epoch.
        epoch: Epoch,
    },
    /// No other live replica holds all committed messages. The proposer must keep leading, and can retry when a
    /// follower answers.
    #[error("no other node may lead")]
    NoSuccessor,
}

/// Why the leader of a vbucket may not reserve another range of offsets. Nothing changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum ExtendRefusal {
    /// The proposer does not lead the vbucket in this epoch. Stop leading.
    #[error("not the leader in this epoch; it is {epoch}")]
    NotLeader {
        /// The current epoch.
        epoch: Epoch,
    },
    /// The leader tried to reserve too many offsets. The request's `end` and the field `next` both count in ranges of
    /// 2^40 offsets. A request may add only one range, so `end` must be at most `next + 1`. `end` must also be at most
    /// [`LINEAGE_END`].
    #[error("lineages are reserved one at a time, and up to {LINEAGE_END}; the next is {next}")]
    TooFar {
        /// The number of the first range of 2^40 offsets that the vbucket has not reserved.
        next: Lineage,
    },
}

impl ClusterState {
    pub(super) fn resign(
        &mut self,
        tally: &mut Tally,
        leader: Member,
        id: VBucketId,
        epoch: Epoch,
    ) -> Result<Member, ResignRefusal> {
        self.check_leader(leader, id, epoch).map_err(|epoch| ResignRefusal::NotLeader { epoch })?;
        let successor = self.map.vbucket(id).and_then(|vbucket| self.successor(vbucket, Some(leader), tally));
        let successor = successor.ok_or(ResignRefusal::NoSuccessor)?;
        self.edit(id, tally, |vbucket| vbucket.install(successor));
        Ok(successor)
    }

    pub(super) fn extend_lineage(
        &mut self,
        leader: Member,
        id: VBucketId,
        epoch: Epoch,
        end: Lineage,
    ) -> Result<Effect, ExtendRefusal> {
        self.check_leader(leader, id, epoch).map_err(|epoch| ExtendRefusal::NotLeader { epoch })?;
        let next = self.map.vbucket(id).map(|vbucket| vbucket.lineage_end).unwrap_or_default();
        if end.0 > next.0.saturating_add(1) || end > LINEAGE_END {
            return Err(ExtendRefusal::TooFar { next });
        }
        let mut tally = Tally::of(self);
        Ok(self.edit(id, &mut tally, |vbucket| vbucket.lineage_end = end.max(vbucket.lineage_end)))
    }

    /// Checks that `leader` leads the vbucket in `epoch`. If not, returns the vbucket's current epoch as the error.
    fn check_leader(&self, leader: Member, id: VBucketId, epoch: Epoch) -> Result<(), Epoch> {
        let vbucket = self.map.vbucket(id).ok_or_else(Epoch::default)?;
        if vbucket.leader == Some(leader) && vbucket.epoch == epoch { Ok(()) } else { Err(vbucket.epoch) }
    }
}
