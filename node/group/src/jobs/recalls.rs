//! Takes jobs back that wait inside a member. With credit, a member receives jobs long before its application
//! *begins* them, and only the member knows which ones it has begun. So the group *recalls* jobs. The member returns
//! those that still wait, and keeps the others. A returned job has not failed, and its delivery does not count.
//!
//! **Order.** When a job fails in an ordered group, the group recalls the later jobs of its key_partition. It delivers
//! nothing of the key_partition until the member has answered. The member holds these jobs back from its nack on. The
//! group answers each nack with a recall of the failed job itself, and that ends the member's wait.
//!
//! **Fairness.** When a member is idle, the group recalls a part of the jobs that have waited for [`WAIT_MAX`] inside a
//! busy member. Fast jobs never wait so long, and cost no recall.
//!
//! **Priority.** When an urgent job is behind slow work, the group recalls the less urgent jobs that the member has not
//! begun.
//!
//! The group also recalls jobs that it has taken back, so that no member begins a job that another one has.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;

use super::{Job, Jobs, Stage, State};
use crate::members::{Member, MemberId, Members};
use crate::outbox::Outbox;
use crate::pool::{Key, SideTable};

/// A job may wait this long inside a member while another member is idle.
const WAIT_MAX: Duration = Duration::from_millis(100);

/// The state of the recall of a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Recall {
    None,
    /// The group waits for the holder's answer.
    Asked,
    /// The holder has begun the job.
    Kept,
    /// The job waits for the member that holds the fewest.
    Returned,
}

#[derive(Default)]
pub(super) struct Recalls {
    unsent: Vec<(MemberId, VBucketId, Offset)>,
    /// For each member: the number of jobs whose recall it has not answered.
    unanswered: SideTable<Member, usize>,
    /// The jobs that have failed at each member since the last flush, in an ordered group.
    failed: BTreeMap<MemberId, BTreeSet<(Token, Offset)>>,
    /// When a job will have waited too long beside an idle member.
    fairness_at: Option<Timestamp>,
    /// When to look for urgent jobs behind slow work. `None` until a job has a priority.
    priority_at: Option<Timestamp>,
}

impl Recalls {
    pub(super) fn add_member(&mut self, member: Key<Member>) {
        self.unanswered.grow_to(member);
    }

    /// Call this when a job has a priority.
    pub(super) fn watch_priorities(&mut self) {
        self.priority_at.get_or_insert_default();
    }
}

impl Job {
    /// Whether the group waits for the holder's answer to a recall.
    pub(crate) fn is_recalled(&self) -> bool {
        self.recall == Recall::Asked
    }

    /// Whether the holder may not have begun the job.
    fn may_wait(&self) -> bool {
        self.recall == Recall::None && self.state.run().is_none_or(|run| run.stage == Stage::Sent)
    }
}

impl Jobs {
    /// Recalls a job, if its member answers recalls.
    pub(crate) fn recall_from_holder(&mut self, key: Key<Job>, members: &Members) {
        let Some(holder) = self.all[key].holder().filter(|holder| members[*holder].takes_recalls) else { return };
        self.ensure_partition(key, members);
        let job = &mut self.all[key];
        if job.recall != Recall::None {
            return;
        }
        job.recall = Recall::Asked;
        self.recalls.unanswered[holder] += 1;
        self.recalls.unsent.push((members[holder].id, job.vbucket, job.offset));
        if let Some(partition) = job.partition {
            self.partitions.suspend(partition);
        }
    }

    /// Sends a recall without a change of the job, if the member answers recalls. This tells a member that it does not
    /// hold the job any more, or repeats a recall.
    pub(crate) fn send_recall(&mut self, member: &Member, vbucket: VBucketId, offset: Offset) {
        if member.takes_recalls {
            self.recalls.unsent.push((member.id, vbucket, offset));
        }
    }

    /// Notes that a job which its member still holds has failed.
    pub(crate) fn note_failed(&mut self, member: &Member, key: Key<Job>) {
        if member.takes_recalls && self.is_ordered() {
            let job = &self.all[key];
            self.recalls.failed.entry(member.id).or_default().insert((job.token, job.offset));
        }
    }

    /// Call this after a member has returned a recalled job. If the job is queued, it goes to the member that holds the
    /// fewest.
    pub(crate) fn handle_returned(&mut self, key: Key<Job>) {
        if matches!(self.all[key].state, State::Queued { .. }) {
            self.all[key].recall = Recall::Returned;
        }
    }

    /// Leaves a recalled job with its member, which has begun it.
    pub(crate) fn handle_kept(&mut self, key: Key<Job>, members: &Members) {
        self.end_recall(key, Recall::Kept);
        if let Some(partition) = self.all[key].partition {
            self.partitions.place(partition, members, false);
        }
    }

    /// Recalls the jobs that follow failed ones. Call this before the deliveries. One pass serves all failures of a
    /// member.
    pub(crate) fn recall_successors(&mut self, members: &Members) {
        for (id, failed) in std::mem::take(&mut self.recalls.failed) {
            let Some(member) = members.find(id) else { continue };
            let is_later =
                |job: &Job| failed.range((job.token, Offset::ZERO)..(job.token, job.offset)).next().is_some();
            let later: Vec<_> = self.held_by(member).filter(|key| is_later(&self.all[*key])).collect();
            for key in later {
                self.recall_from_holder(key, members);
            }
        }
    }

    /// Recalls the jobs that keep urgent ones waiting. Call this before the deliveries.
    pub(crate) fn recall_for_priority(&mut self, now: Timestamp, members: &Members) {
        if self.recalls.priority_at.is_none_or(|at| now < at) {
            return;
        }
        let is_slow = |key| self.waiting_since(key, &members[key]).is_some_and(|since| now.since(since) >= WAIT_MAX);
        let slow: Vec<_> = members.iter().map(|(key, _)| key).filter(|key| is_slow(*key)).collect();
        for member in slow {
            self.recall_less_urgent(member, members);
        }
        self.recalls.priority_at = Some(now.plus(WAIT_MAX));
    }

    /// Recalls jobs for the idle members, and passes all recalls to `out`. Call this after the deliveries.
    /// `may_deliver` says whether the group's limits allow another delivery.
    pub(crate) fn flush_recalls(&mut self, now: Timestamp, members: &Members, may_deliver: bool, out: &mut Outbox) {
        self.recalls.fairness_at = None;
        // Queued jobs feed an idle member, unless the busy members hold all that the group may hand out.
        let lacks_work = self.first_queued().is_none() || !may_deliver;
        if !self.is_ordered() && !members.is_awaiting() && lacks_work && !Bug::KeepWaiting.is_planted() {
            self.recall_for_fairness(now, members);
        }
        let is_connected = |id| members.find(id).is_some_and(|key| members[key].takes_recalls);
        out.recalls.extend(self.recalls.unsent.drain(..).filter(|(id, ..)| is_connected(*id)));
    }

    /// When a flush must look for jobs to recall.
    pub(crate) fn next_recall(&self, members: &Members) -> Option<Timestamp> {
        let priority_at = self.recalls.priority_at.filter(|_| self.outstanding().jobs > 1 && !members.is_awaiting());
        self.recalls.fairness_at.into_iter().chain(priority_at).min()
    }

    /// Sets the state of a job's recall. If the group has waited for an answer, it does so no longer.
    pub(super) fn end_recall(&mut self, key: Key<Job>, to: Recall) {
        let job = &mut self.all[key];
        if std::mem::replace(&mut job.recall, to) == Recall::Asked
            && let Some(holder) = job.holder()
        {
            self.recalls.unanswered[holder] -= 1;
            if let Some(partition) = job.partition {
                self.partitions.resume(partition);
            }
        }
    }

    pub(super) fn check_recalls(&self, members: &Members) {
        for (key, member) in members.iter() {
            let recalled = self.held_by(key).filter(|key| self.all[*key].is_recalled());
            assert_eq!(recalled.count(), self.recalls.unanswered[key], "recalls of {:?}", member.id);
        }
    }

    fn recall_less_urgent(&mut self, member: Key<Member>, members: &Members) {
        let priority_of =
            |key: Key<Job>| self.partitions.priority_of(self.all[key].token).unwrap_or(self.all[key].priority);
        let waiting = self.held_by(member).skip(1).filter(|key| self.all[*key].may_wait());
        let waiting: Vec<_> = waiting.map(|key| (key, priority_of(key))).collect();
        let next = self.first_queued().map(priority_of).max(self.partitions.first_priority(member));
        let priorities: Vec<_> = waiting.iter().map(|(_, priority)| *priority).chain(next).collect();
        let overtaken = priorities.iter().zip(priorities.iter().skip(1)).filter(|(earlier, later)| earlier < later);
        let Some(urgent) = overtaken.map(|(_, later)| *later).max() else { return };
        for (key, _) in waiting.into_iter().filter(|(_, priority)| *priority < urgent) {
            self.recall_from_holder(key, members);
        }
    }

    fn recall_for_fairness(&mut self, now: Timestamp, members: &Members) {
        let busy = members.iter().filter_map(|(key, member)| Some((key, self.waiting_since(key, member)?)));
        let Some((member, since)) = busy.min_by_key(|(_, since)| *since) else { return };
        let Some((idle, credit)) = members.idle_peers() else { return };
        if now.since(since) < WAIT_MAX {
            self.recalls.fairness_at = Some(since.plus(WAIT_MAX));
            return;
        }
        let held = self.held_list(member);
        let load = members[member].load();
        let count = (load - load.div_ceil(idle + 1)).min(credit);
        let newest = std::iter::successors(held.last(), |key| held.previous(&self.all, *key));
        // A member reads the recalls of a response before its jobs. So it must have a job before it can return it.
        let is_unsent =
            |key: &Key<Job>| matches!(self.all[*key].state, State::Outstanding { since, .. } if since == now);
        let sent = newest.take(load - 1).skip_while(is_unsent);
        let keys: Vec<_> = sent.take(count).take_while(|key| self.all[*key].may_wait()).collect();
        for key in keys.into_iter().rev() {
            self.recall_from_holder(key, members);
        }
        // This member may never answer, and another one may have waiting jobs too.
        self.recalls.fairness_at = Some(now.plus(WAIT_MAX));
    }

    /// Since when the second job of a member waits. `None` when the member has no job to return.
    fn waiting_since(&self, key: Key<Member>, member: &Member) -> Option<Timestamp> {
        if !member.takes_recalls || self.recalls.unanswered[key] > 0 {
            return None;
        }
        let held = self.held_list(key);
        if !self.all[held.last()?].may_wait() {
            return None;
        }
        let first = held.first()?;
        let second = if member.hangs_on.is_some() { first } else { held.next(&self.all, first)? };
        if let State::Outstanding { since, .. } = self.all[second].state { Some(since) } else { None }
    }
}
