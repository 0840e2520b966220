//! Applies the cluster map: decides which vbuckets this shard leads, follows or drops.
//!
//! The shard always compares the whole map with its own state, and never acts on single events. So a skipped version of
//! the map does no harm.

use broky_proto::id::{Lineage, Member, NodeId, VBucketId};
use broky_replication::Replica;
use broky_ring::map::ClusterMap;

use super::Shard;
use crate::cluster_view::Assignment;
use crate::leader::Verdict;
use crate::outbox::Outbox;
use crate::roles::recovery::{Recovered, Recovery};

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
        self.turnover.copied.handle_map(map, &self.config, &mut self.delivery);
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
        self.leading.forget_reports(&self.cluster);
        self.open_recovered(out);
        if has_changed {
            self.logs.pending.note_uneven();
            for id in self.leading.session_ids() {
                self.leader().ask(id, out);
                self.catch_up(id, out);
            }
            self.leading.request_round();
        }
        self.release_held(out);
        self.follower().review_promises();
        self.follower().answer_waiting(out);
        self.deliver_committed(out);
        self.relay().rewatch(out);
        self.settle_subscriptions(out);
        out.collect_woken_relays(&mut self.delivery);
    }

    fn assign(&mut self, id: VBucketId, assignment: Assignment, out: &mut Outbox) {
        let former = self.cluster.assign(id, assignment.clone());
        let others = if assignment.leader == Some(self.config.me) { assignment.others.clone() } else { Vec::new() };
        if let Some(arena) = self.logs.writers.assign(id, others) {
            self.memory.close_arena(arena, &self.config.memory);
        }
        if former.is_held != assignment.is_held {
            self.memory.order.note_other_copies();
        }
        let early = self.admission.early.take(id, assignment.epoch);
        if !assignment.is_held {
            self.logs.lose_waiters(id);
            self.roles().drop_replica(id, out);
        } else {
            self.hold(id, &assignment, out);
            self.roles().take_role(id, &assignment, early);
        }
        if former.lineage != assignment.lineage {
            self.logs.lose_waiters(id);
        }
        self.leader().restage(id, &former, &assignment);
        let is_closed = self.roles().lacks_lineage(id);
        self.cluster.set_closed(id, is_closed);
        self.show(id, out);
    }

    /// Lets readers see the vbucket's log if it is in sync, and hides it otherwise. Readers that return from a relay can lack
    /// the whole history, so each copy for them needs room.
    fn show(&mut self, vbucket: VBucketId, out: &mut Outbox) {
        while self.switch().step(vbucket, out) {
            self.allocator().enforce_budget(out);
        }
    }

    /// Makes sure that this shard has a replica of the vbucket. A replica of an earlier lineage stays, because it may
    /// have the best copy.
    fn hold(&mut self, id: VBucketId, assignment: &Assignment, out: &mut Outbox) {
        if self.roles().keeps_replica(id, assignment) {
            return;
        }
        if self.replica(id).is_some() {
            self.close_replica(id, out);
            self.roles().drop_replica(id, out);
        }
        self.roles().create_replica(id, assignment, out);
    }

    /// The follower processes to which this shard needs a link, ascending.
    #[must_use]
    pub fn wanted_sessions(&self) -> &[Member] {
        &self.cluster.wanted_sessions
    }

    /// Whether this shard leads the vbucket by the map, but has not opened it yet.
    #[must_use]
    pub fn is_recovering(&self, vbucket: VBucketId) -> bool {
        self.replica(vbucket).is_some_and(Replica::is_recovering)
    }

    /// Whether this shard's replica of the vbucket does not reach into the lineage of its map yet.
    #[must_use]
    pub fn is_closed(&self, vbucket: VBucketId) -> bool {
        self.cluster.is_closed(vbucket)
    }

    /// The newest lineage of this shard's replica that no other copy can open again. `None` without a replica.
    ///
    /// Until a lineage has committed a message, or all replicas are in sync, a second accident can open it with less content.
    #[must_use]
    pub fn final_lineage(&self, vbucket: VBucketId) -> Option<Lineage> {
        let log = self.log(vbucket)?;
        let has_begun = log.high_watermark() > self.cluster.base_of(log.lineage());
        let is_final = has_begun || !self.cluster.is_carrying(vbucket) && !self.is_closed(vbucket);
        Some(Lineage(log.lineage().0.saturating_sub(u64::from(!is_final))))
    }

    /// The vbuckets that this shard is recovering, ascending.
    #[must_use]
    pub fn recoveries(&self) -> Vec<Recovery> {
        let recovery = |vbucket| {
            let survey = self.replica(vbucket)?.leader()?.survey()?;
            Some(Recovery { vbucket, awaited: self.cluster.awaited(vbucket, survey) })
        };
        self.cluster.closed().filter_map(recovery).collect()
    }

    /// The latest recovery of each vbucket since the previous call. [`Outbox::has_recovered`] announces new ones.
    pub fn take_recovered(&mut self) -> Vec<Recovered> {
        std::mem::take(&mut self.recovered).into_values().collect()
    }

    /// Opens each recovering vbucket of which this shard has the best copy.
    pub(super) fn open_recovered(&mut self, out: &mut Outbox) {
        let mut best: Vec<_> = self.cluster.closed().collect();
        best.retain(|vbucket| self.leader().verdict(*vbucket) == Some(Verdict::Open));
        if best.is_empty() {
            return;
        }
        self.flush(out);
        best.into_iter().for_each(|vbucket| self.open_lineage(vbucket, out));
        self.review_closed(out);
        out.has_recovered = true;
        self.leading.request_round();
        for id in self.leading.session_ids() {
            self.leader().ask(id, out);
        }
        self.deliver_committed(out);
    }

    fn open_lineage(&mut self, vbucket: VBucketId, out: &mut Outbox) {
        self.roles().commit_surveyed(vbucket);
        self.deliver_committed(out);
        let recovered = self.roles().open(vbucket);
        self.recovered.insert(vbucket, recovered);
    }

    /// Notes which replicas are no longer closed, and lets readers see those that are in sync.
    pub(super) fn review_closed(&mut self, out: &mut Outbox) {
        let opened = self.roles().opened();
        if opened.is_empty() {
            return;
        }
        for vbucket in opened {
            self.cluster.set_closed(vbucket, false);
            if self.leader().has_older_content(vbucket) {
                self.cluster.note_carried(vbucket);
            }
            self.show(vbucket, out);
        }
        self.relay().rewatch(out);
        self.settle_subscriptions(out);
    }

    /// Hides a replica from the readers, before the shard discards its log.
    pub(super) fn close_replica(&mut self, vbucket: VBucketId, out: &mut Outbox) {
        self.cluster.set_closed(vbucket, true);
        self.show(vbucket, out);
    }
}
