//! The life of a replica: it is created, leads, follows, loses messages, and is dropped.

pub(crate) mod recovery;

use broky_delivery::Delivery;
use broky_proto::id::{Lineage, Member, Numbered, Offset, VBucketId};
use broky_proto::planted::Bug;
use broky_replication::{Replica, Role};
use broky_ring::lineage::lineage_base;

use crate::chores::{Chore, Chores};
use crate::cluster_view::{Assignment, ClusterView};
use crate::follower::Attached;
use crate::logs::Logs;
use crate::memory::Memory;
use crate::outbox::Outbox;

/// Creates and drops replicas, changes their roles, and discards the messages and values that they lose.
pub(crate) struct Roles<'a> {
    pub(crate) me: Member,
    pub(crate) cluster: &'a ClusterView,
    pub(crate) logs: &'a mut Logs,
    pub(crate) delivery: &'a mut Delivery,
    pub(crate) memory: &'a mut Memory,
    pub(crate) chores: &'a mut Chores,
}

impl Roles<'_> {
    /// Whether this shard has a replica that stays under the new assignment. If so, the readers learn the new epoch.
    pub(crate) fn keeps_replica(&mut self, id: VBucketId, assignment: &Assignment) -> bool {
        let known = self.logs.replica(id).map(|replica| replica.log().lineage());
        // A deliberate bug that tests the simulator: a survivor discards its copy.
        let is_discarded = Bug::DiscardSurvivor.is_planted() || Bug::ResetOffsetAfterLoss.is_planted();
        if known.is_some_and(|known| known == assignment.lineage || known < assignment.lineage && !is_discarded) {
            self.delivery.view_mut(id).set_epoch(assignment.epoch);
            return true;
        }
        false
    }

    pub(crate) fn create_replica(&mut self, id: VBucketId, assignment: &Assignment, out: &mut Outbox) {
        // After a loss, only the leader knows where the log starts. Until then, the empty log is before all others.
        let (lineage, start) = match assignment.is_first_lineage {
            true => (assignment.lineage, self.cluster.first_offset(assignment.lineage)),
            false => (Lineage(0), Offset::ZERO),
        };
        self.delivery.set_view(id, (lineage, assignment.epoch), start, &mut out.woken_parts);
        *self.logs.replicas.at_mut(id) = Some(Replica::new(lineage, start));
    }

    /// Makes the replica a leader, a follower or idle, as the map says.
    ///
    /// `early` lists messages that the shard rejected because it did not have this map yet. A new leader records these
    /// rejections, so that later messages of the same producers cannot overtake the retries.
    pub(crate) fn take_role(&mut self, id: VBucketId, assignment: &Assignment, early: Vec<Numbered>) {
        let me = self.me;
        let limit = lineage_base(assignment.lineage_end);
        let lacks_lineage = self.lacks_lineage(id);
        let Some(replica) = self.logs.replicas.at_mut(id) else { unreachable!("held vbucket {id} has no replica") };
        match (replica.role(), assignment.leader) {
            (Role::Leader(leader), Some(member)) if member == me && leader.epoch() == assignment.epoch => {
                if let Some(leader) = replica.leader_mut() {
                    leader.set_limit(limit);
                    leader.handle_isr(assignment.isr());
                }
                replica.advance_high_watermark();
            }
            (Role::Leader(_) | Role::Follower(_) | Role::Idle, Some(member)) if member == me => {
                let isr = assignment.isr();
                if lacks_lineage {
                    replica.recover(assignment.epoch, me, isr);
                } else {
                    replica.lead(assignment.epoch, me, isr);
                }
                if let Some(leader) = replica.leader_mut() {
                    leader.set_limit(limit);
                }
                early.into_iter().for_each(|message| replica.refused_before(message));
                replica.advance_high_watermark();
                if !lacks_lineage {
                    self.logs.stop_awaiting_values(id);
                }
                self.logs.lose_waiters(id);
            }
            (Role::Leader(_) | Role::Follower(_) | Role::Idle, Some(leader)) => {
                let is_following =
                    matches!(replica.role(), Role::Follower(it) if it.epoch == assignment.epoch && it.leader == leader);
                if !is_following {
                    replica.follow(assignment.epoch, leader);
                }
                // If this node was a leader, pushes may still wait for their commit:
                // - Outside the ISR, the node answers them with `unknown` now. It can leave the ISR with a later map
                //   than the one that names the new leader, and may never hear from that leader.
                // - In the ISR, the node lets them wait, because the new leader most likely commits their messages. If
                //   the new leader lacks the messages, this node later truncates its log and answers `unknown` then.
                if !assignment.isr.contains(&me) {
                    self.logs.lose_waiters(id);
                }
            }
            (Role::Leader(_) | Role::Follower(_) | Role::Idle, None) => {
                replica.rest();
                self.logs.lose_waiters(id);
            }
        }
    }

    /// Applies the changes of a follower's log to its uncommitted blocks, its values and its readers.
    pub(crate) fn continue_copy(&mut self, id: VBucketId, lineage: Lineage, attached: Attached, out: &mut Outbox) {
        if self.cluster.is_closed(id) {
            self.delivery.continue_in(id, lineage, self.cluster.base_of(lineage));
        }
        if let Some(from) = attached.truncated_from {
            self.purge(id, from);
        }
        if let Some(next) = attached.skipped_to {
            self.delivery.skip_to(id, next, &mut out.woken_parts);
            self.drop_values(id, out);
            self.logs.await_values(id);
        }
    }

    /// Removes the uncommitted messages of a vbucket, from the offset `from` on. Pushes that wait for a commit in this
    /// vbucket get the outcome `unknown`.
    fn purge(&mut self, id: VBucketId, from: Offset) {
        self.logs.lose_waiters(id);
        self.logs.pending.purge(id, from);
        for arena in self.logs.pending.take_gone() {
            self.memory.arenas.note_gone(arena);
        }
    }

    /// Drops the retained values of a vbucket. Called when this node discards its log of the vbucket.
    fn drop_values(&mut self, vbucket: VBucketId, out: &mut Outbox) {
        self.logs.stop_awaiting_values(vbucket);
        self.delivery.drop_retained(vbucket, &mut out.woken_parts);
        if self.delivery.retained().has_dropped() {
            self.chores.defer_once(Chore::FreeValues, out);
        }
    }

    /// Drops this node's copy of a vbucket. Readers can still read its committed messages until they are evicted.
    pub(crate) fn drop_replica(&mut self, id: VBucketId, out: &mut Outbox) {
        self.purge(id, Offset::ZERO);
        if self.logs.replicas.at_mut(id).take().is_some() {
            self.drop_values(id, out);
        }
        self.memory.producers.count(self.logs, id);
    }
}
