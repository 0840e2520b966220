//! Decides in which queue a job waits, and which job the group delivers next.
//!
//! With round robin, all jobs wait in the common queue. With key affinity, each waits in the queue of its
//! key_partition. An exclusive group uses the common queue, and moves a key_partition out of it for a failed or an
//! urgent job. A fair group is a round robin with [lanes](super::lanes) in place of the common queue.
//!
//! **Priorities.** With round robin, each priority has a queue of its own. In the other modes, a job overtakes none of
//! its own key_partition. There the whole key_partition gets the priority, until its urgent jobs are settled.
//!
//! **Suspects** leave the common queue of a round robin, so that no other job waits behind them.
//!
//! Some decisions need the earlier jobs of a vbucket. The caller passes a function that lists them.

use broky_proto::id::{Offset, VBucketId};
use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;

use super::partitions::Move;
use super::queue::Queue;
use super::recalls::Recall;
use super::{Job, Jobs, State};
use crate::members::{Company, Member, Members};
use crate::options::Mode;
use crate::pool::Key;

impl Jobs {
    /// Whether the group keeps the messages of each key_partition in order.
    pub(crate) fn is_ordered(&self) -> bool {
        self.mode != Mode::RoundRobin
    }

    /// The next job to deliver, and the member that receives it. `jobs_up_to` lists the jobs of a vbucket up to an
    /// offset.
    pub(crate) fn next_delivery<I: Iterator<Item = Key<Job>>>(
        &mut self,
        now: Timestamp,
        members: &mut Members,
        max_attempts: u32,
        jobs_up_to: impl Fn(VBucketId, Offset) -> I,
    ) -> Option<(Key<Job>, Key<Member>)> {
        loop {
            if self.has_suspects()
                && let Some(delivery) = self.next_suspect(members)
            {
                return Some(delivery);
            }
            let fresh = if self.prefers_fresh && self.lanes.is_empty() {
                self.common_queue().find(Queue::first_fresh)
            } else {
                None
            };
            if self.is_ordered() && fresh.is_none() && self.partitions.has_ready() {
                let (key, member) = self.partitions.next(members, |key| self.all[key].company(max_attempts))?;
                if self.gather_predecessors(key, members, &jobs_up_to) {
                    continue;
                }
                return Some((key, member));
            }
            let key = fresh.or(self.first_queued())?;
            let job = &self.all[key];
            let company = job.company(max_attempts);
            if self.is_ordered() && self.partitions.contains(job.token) {
                // An earlier job of the key_partition has failed.
                self.move_to_partition(key, members);
            } else if company != Company::Any {
                if self.is_ordered() || Bug::SuspectsStopQueue.is_planted() {
                    return Some((key, members.next_with_room(company)?));
                }
                self.set_state(key, State::Suspected { company }, members);
            } else if job.recall == Recall::Returned {
                return Some((key, members.least_busy()?));
            } else {
                return Some((key, members.next_in_turn(now)?));
            }
        }
    }

    /// The next suspect for which a member has room, unless a more urgent job waits.
    #[cold]
    fn next_suspect(&self, members: &mut Members) -> Option<(Key<Job>, Key<Member>)> {
        let [few, apart, alone] = self.first_suspects();
        let queued = self.first_queued();
        if let Some(key) = alone
            && self.needs_idle_member()
            && let Some(member) =
                members.idle_reserved().or_else(|| members.next_with_room(Company::None).filter(|_| queued.is_none()))
        {
            members.end_reservation();
            return Some((key, member));
        }
        let priority_min = queued.map_or(0, |key| self.all[key].priority);
        [(few, Company::FewSuspects), (apart, Company::NoSuspects)].into_iter().find_map(|(key, company)| {
            Some((key.filter(|key| self.all[*key].priority >= priority_min)?, members.next_with_room(company)?))
        })
    }

    /// Moves key_partitions to a member that has become active, if rendezvous hashing prefers it to their present
    /// owner.
    pub(crate) fn move_partitions_to(&mut self, member: Key<Member>, members: &Members) {
        self.partitions.begin_move(Move::To(member), members, self.move_visits());
    }

    /// Chooses the owner again for the key_partitions of a member that leaves, seems to hang, or has a new weight.
    pub(crate) fn move_partitions_from(&mut self, member: Key<Member>, members: &Members) {
        self.partitions.begin_move(Move::From(member), members, self.move_visits());
    }

    /// Makes the next step of the moves of key_partitions.
    pub(crate) fn continue_moves(&mut self, members: &Members) {
        self.partitions.continue_move(members, self.move_visits());
    }

    pub(crate) fn has_moves(&self) -> bool {
        self.partitions.is_moving()
    }

    /// An exclusive group needs one step, or the common queue would overtake its failed jobs.
    fn move_visits(&self) -> usize {
        if self.mode == Mode::Exclusive { usize::MAX } else { self.step_visits() }
    }

    /// Call this before an urgent job enters a queue. In an exclusive group, it moves the earlier jobs of the
    /// key_partition out of the common queue. `jobs_before` lists the jobs of a vbucket before an offset, the latest
    /// first.
    pub(crate) fn promote_predecessors<I: Iterator<Item = Key<Job>>>(
        &mut self,
        key: Key<Job>,
        members: &mut Members,
        jobs_before: impl Fn(VBucketId, Offset) -> I,
    ) {
        let Job { vbucket, offset, token, priority, is_unordered, partition, .. } = self.all[key];
        if self.mode != Mode::Exclusive || priority == 0 || is_unordered || partition.is_some() {
            return;
        }
        let earlier = jobs_before(vbucket, offset).map(|key| (key, &self.all[key]));
        let same = earlier.filter(|(_, job)| job.token == token && !job.is_unordered);
        // An earlier urgent job has moved its own predecessors.
        let recent = same.take_while(|(_, job)| job.priority == 0 || job.partition.is_none());
        let queued: Vec<_> = recent.filter(|(_, job)| is_in_common_queue(job)).map(|(key, _)| key).collect();
        for key in queued.into_iter().rev() {
            self.move_to_partition(key, members);
        }
    }

    /// Sorts the jobs into the queues of another mode. No member may hold a job. The jobs keep their states.
    pub(crate) fn change_mode<I: Iterator<Item = Key<Job>>>(
        &mut self,
        mode: Mode,
        members: &mut Members,
        jobs_before: impl Fn(VBucketId, Offset) -> I,
    ) {
        self.mode = mode;
        self.partitions.cancel_moves();
        let keys: Vec<_> = self.all.iter().map(|(key, _)| key).collect();
        let states: Vec<_> = self.arrivals().map(|key| (key, self.all[key].state)).collect();
        for key in keys {
            if !matches!(self.all[key].state, State::Unread) {
                self.set_state(key, State::Unread, members);
            }
            self.leave_partition(key, members);
        }
        for (key, state) in states {
            if !state.is_parked() {
                self.promote_predecessors(key, members, &jobs_before);
                self.enter_partition_if_needed(key);
            }
            let state = if let State::Queued { .. } | State::Suspected { .. } = state { State::QUEUED } else { state };
            self.set_state(key, state, members);
        }
    }

    /// Decides whether a job that the coordinator has read is a redelivery, and in which queue it will wait.
    pub(super) fn enter_order(&mut self, key: Key<Job>, was_passed: bool, is_delayed: bool) {
        let job = &mut self.all[key];
        if job.partition.is_some() {
            return;
        }
        job.is_retry = match self.mode {
            Mode::RoundRobin => job.is_retry || was_passed,
            Mode::KeyAffinity => job.is_retry || was_passed && !job.is_unordered,
            // The common queue has the order of arrival. A redelivery must not overtake an earlier job there.
            Mode::Exclusive => is_delayed,
        };
        self.enter_partition_if_needed(key);
    }

    /// Adds a job that no member holds to its key_partition, unless the job should wait in the common queue.
    pub(super) fn enter_partition_if_needed(&mut self, key: Key<Job>) {
        let is_needed = match self.mode {
            Mode::RoundRobin => false,
            Mode::KeyAffinity => true,
            Mode::Exclusive => self.all[key].is_retry || self.all[key].priority > 0,
        };
        if is_needed {
            self.enter_partition(key);
        }
    }

    /// In an exclusive group, adds a job that a member holds to its key_partition.
    pub(super) fn ensure_partition(&mut self, key: Key<Job>, members: &Members) {
        let job = &mut self.all[key];
        if self.mode == Mode::Exclusive && job.partition.is_none() {
            let partition = self.partitions.add_job(job.token, job, self.mode);
            job.partition = Some(partition);
            self.partitions.handle_transition(partition, State::Unread, job.state, members);
        }
    }

    /// Removes a job that is in no queue from its key_partition.
    pub(super) fn leave_partition(&mut self, key: Key<Job>, members: &Members) {
        let job = &mut self.all[key];
        if let Some(partition) = job.partition.take() {
            self.partitions.remove_job(partition, job, members);
        }
    }

    /// Adds a job to its key_partition, after the earlier jobs.
    fn enter_partition(&mut self, key: Key<Job>) {
        let job = &mut self.all[key];
        // Redeliveries come first, so this job would overtake an earlier one whose delivery was not recorded.
        job.is_retry = job.is_retry && !self.partitions.has_fresh(job.token);
        job.partition = Some(self.partitions.add_job(job.token, job, self.mode));
    }

    /// Moves a job from the common queue to that of its key_partition.
    fn move_to_partition(&mut self, key: Key<Job>, members: &mut Members) {
        self.set_state(key, State::Unread, members);
        self.enter_partition(key);
        self.set_state(key, State::QUEUED, members);
    }

    /// Keeps a redelivery in an exclusive group from overtaking the earlier jobs that a failover has put back into the
    /// common queue. Returns whether there were any.
    fn gather_predecessors<I: Iterator<Item = Key<Job>>>(
        &mut self,
        key: Key<Job>,
        members: &mut Members,
        jobs_up_to: impl Fn(VBucketId, Offset) -> I,
    ) -> bool {
        let Job { vbucket, offset, token, is_inherited, .. } = self.all[key];
        if !is_inherited || self.mode != Mode::Exclusive {
            return false;
        }
        let waits = |job: &Job| job.token == token && is_in_common_queue(job);
        let earlier: Vec<_> = jobs_up_to(vbucket, offset).filter(|key| waits(&self.all[*key])).collect();
        for key in &earlier {
            self.move_to_partition(*key, members);
        }
        !earlier.is_empty()
    }
}

fn is_in_common_queue(job: &Job) -> bool {
    job.partition.is_none() && matches!(job.state, State::Queued { .. })
}
