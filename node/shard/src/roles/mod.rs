//! Applies the cluster map: decides which vbuckets this shard leads, follows or drops.
//!
//! The shard always compares the whole map with its own state, and never acts on single events. So a skipped version of
//! the map does no harm.

pub(crate) mod recovery;

use broky_proto::id::{Lineage, Member, NodeId, Numbered, Offset, VBucketId};
use broky_proto::planted::Bug;
use broky_replication::{Replica, Role};
use broky_ring::lineage::lineage_base;
use broky_ring::map::ClusterMap;

use crate::cluster_view::Assignment;
use crate::outbox::Outbox;
use crate::shard::Shard;

impl Shard {
    /// Applies a newer cluster map. Ignores older ones.
    pub fn handle_map(&mut self, map: &ClusterMap, out: &mut Outbox) {
        if map.version() <= self.cluster.version {
            return;
        }
        // Seal the open blocks first: their messages belong to the epochs and replica sets of the old map.
        self.flush(out);
        let copies_before = self.cluster.copies_in_sync;
        if map.aside() != self.cluster.aside {
            self.leading.request_round();
        }
        self.cluster.handle_map(map);
        if self.cluster.copies_in_sync > copies_before {
            self.delivery.note_new_copies();
        }
        self.watch_copies(map);
        let is_barred = |node: &NodeId| map.alive(*node).is_none() || map.node(*node).is_some_and(|it| it.is_draining);
        let barred: Vec<NodeId> = map.nodes().map(|(node, _)| node).filter(is_barred).collect();
        self.leader().handle_map(barred);
        self.delivery.handle_map(map.version(), self.cluster.members.len() > 1);
        let mut has_changed = false;
        for (id, vbucket) in map.vbuckets().filter(|(id, _)| self.config.owns(*id)).collect::<Vec<_>>() {
            if let Some(assignment) = self.cluster.change(id, vbucket, map, self.now) {
                self.assign(id, assignment, out);
                has_changed = true;
            }
        }
        self.cluster.update_wanted_sessions();
        self.open_recovered(out);
        if has_changed {
            self.pending.note_uneven();
            for id in self.leading.session_ids() {
                self.leader().ask(id, out);
                self.catch_up(id, out);
            }
            self.leading.request_round();
        }
        self.release_held(out);
        self.follower().answer_waiting(out);
        self.deliver_committed(out);
        self.rewatch(out);
        self.settle_subscriptions(out);
        self.wake_relays(out);
    }

    fn assign(&mut self, id: VBucketId, assignment: Assignment, out: &mut Outbox) {
        let former = self.cluster.assign(id, assignment.clone());
        let others = if assignment.leader == Some(self.config.me) { assignment.others.clone() } else { Vec::new() };
        if let Some(arena) = self.writers.assign(id, others) {
            self.close_arena(arena);
        }
        let early = self.early.take(id, assignment.epoch);
        if !assignment.is_held {
            self.lose_waiters(id);
            self.drop_replica(id, out);
        } else {
            self.hold(id, &assignment, out);
            self.take_role(id, &assignment, early);
        }
        if former.lineage != assignment.lineage {
            self.lose_waiters(id);
        }
        self.leader().restage(id, &former, &assignment);
        self.cluster.set_closed(id, self.lacks_lineage(id));
        self.show(id, out);
    }

    /// Makes sure that this shard has a replica of the vbucket. A replica of an earlier lineage stays, because it may
    /// have the best copy.
    fn hold(&mut self, id: VBucketId, assignment: &Assignment, out: &mut Outbox) {
        let known = self.replica(id).map(|replica| replica.log().lineage());
        // A deliberate bug that tests the simulator: a survivor discards its copy.
        let is_discarded = Bug::DiscardSurvivor.is_planted() || Bug::ResetOffsetAfterLoss.is_planted();
        if known.is_some_and(|known| known == assignment.lineage || known < assignment.lineage && !is_discarded) {
            self.delivery.view_mut(id).set_epoch(assignment.epoch);
            return;
        }
        if known.is_some() {
            self.cluster.set_closed(id, true);
            self.show(id, out);
            self.drop_replica(id, out);
        }
        // After a loss, only the leader knows where the log starts. Until then, the empty log is before all others.
        let (lineage, start) = match assignment.is_first_lineage {
            true => (assignment.lineage, self.cluster.first_offset(assignment.lineage)),
            false => (Lineage(0), Offset::ZERO),
        };
        self.delivery.set_view(id, (lineage, assignment.epoch), start, &mut out.woken_parts);
        *self.replicas.at_mut(id) = Some(Replica::new(lineage, start));
    }

    /// Makes the replica a leader, a follower or idle, as the map says.
    ///
    /// `early` lists messages that the shard rejected because it did not have this map yet. A new leader records these
    /// rejections, so that later messages of the same producers cannot overtake the retries.
    fn take_role(&mut self, id: VBucketId, assignment: &Assignment, early: Vec<Numbered>) {
        let me = self.config.me;
        let limit = lineage_base(assignment.lineage_end);
        let lacks_lineage = self.lacks_lineage(id);
        let Some(replica) = self.replicas.at_mut(id) else { unreachable!("held vbucket {id} has no replica") };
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
                    self.from_leaders.stop_awaiting_values(id);
                }
                if let Some(leader) = replica.leader_mut() {
                    leader.set_limit(limit);
                }
                early.into_iter().for_each(|message| replica.refused_before(message));
                replica.advance_high_watermark();
                self.lose_waiters(id);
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
                    self.lose_waiters(id);
                }
            }
            (Role::Leader(_) | Role::Follower(_) | Role::Idle, None) => {
                replica.rest();
                self.lose_waiters(id);
            }
        }
    }

    /// Drops this node's copy of a vbucket. Readers can still read its committed messages until they are evicted.
    fn drop_replica(&mut self, id: VBucketId, out: &mut Outbox) {
        self.purge(id, Offset::ZERO);
        if self.replicas.at_mut(id).take().is_some() {
            self.drop_values(id, out);
        }
        self.count_producers(id);
    }

    /// Stops waiting for the commit of each block that holds messages of the vbucket `id`. Producers get the outcome
    /// `unknown` for all messages in these blocks, even for those of other vbuckets.
    pub(crate) fn lose_waiters(&mut self, id: VBucketId) {
        let replies = &mut self.replies;
        let mut done = Vec::new();
        for sealed in self.pending.holding(id) {
            for origin in &mut sealed.origins {
                if let Some(reply) = origin.reply.take() {
                    replies.lose(reply, origin.index, origin.count);
                }
            }
            for waiter in &sealed.waiting {
                if let Some((index, _)) = waiter.duplicate {
                    replies.lose(waiter.reply, index, 1);
                }
            }
            done.append(&mut sealed.waiting);
        }
        for waiter in done {
            self.replies.done_later(waiter.reply);
        }
    }

    /// Removes the uncommitted messages of a vbucket, from the offset `from` on. Pushes that wait for a commit in this
    /// vbucket get the outcome `unknown`.
    pub(crate) fn purge(&mut self, id: VBucketId, from: Offset) {
        self.lose_waiters(id);
        self.pending.purge(id, from);
        for arena in self.pending.take_gone() {
            self.memory.arenas.note_gone(arena);
        }
    }

    /// The follower processes to which this shard needs a link, ascending.
    #[must_use]
    pub fn wanted_sessions(&self) -> &[Member] {
        &self.cluster.wanted_sessions
    }
}
