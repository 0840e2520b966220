//! The jobs of a group, listed by their state.
//!
//! **Invariant:** each job is in the list or count of its state, and in no other. Only [`Jobs::set_state`] changes
//! them.

use std::collections::{BTreeMap, BTreeSet};

use broky_proto::id::{Offset, VBucketId};
use broky_proto::time::Timestamp;

use super::queue::{ByPriority, Queue};
use super::recalls::Recall;
use super::timetable::Timetable;
use super::{Job, Jobs, Load, State};
use crate::members::{Company, Member, Members};
use crate::pool::{Key, List, Pool, SideTable};

/// Jobs by a time. Jobs with the same time are in the order of their vbuckets and offsets.
pub(super) type ByTime<T> = BTreeSet<(T, VBucketId, Offset, Key<Job>)>;

#[derive(Default)]
pub(super) struct StateLists {
    /// The ends of the nack delays and leases of unread jobs.
    unread_delays: BTreeMap<Key<Job>, Timestamp>,
    scheduled: Timetable,
    /// The queued jobs that have neither a [`Job::partition`] nor a lane.
    queued: ByPriority<Queue>,
    /// The suspects that allow a few others, no other suspect, and no other job.
    suspected: [ByPriority<List<Job>>; 3],
    suspected_len: usize,
    /// The jobs that each member holds, in the order of their delivery. Leases are in the order of their last extension.
    outstanding: SideTable<Member, List<Job>>,
    outstanding_load: Load,
    /// By the end of the lease.
    leased: ByTime<Timestamp>,
    leased_load: Load,
    /// The number of leases without a known taker.
    anonymous_leases: usize,
    /// By the time of the redelivery.
    delayed: ByTime<Timestamp>,
    dead: usize,
    /// The dead letters that are not enqueued jobs, in the order of their deaths.
    pushed_dead: List<Job>,
    memos: usize,
    dead_letters_due: List<Job>,
    dead_letters_sent: Load,
}

impl StateLists {
    pub(super) fn add_member(&mut self, member: Key<Member>) {
        self.outstanding.grow_to(member);
    }

    fn suspected(&mut self, company: Company) -> &mut ByPriority<List<Job>> {
        let [few, apart, alone] = &mut self.suspected;
        match company {
            Company::Any => unreachable!("an ordinary job waits among the suspects"),
            Company::FewSuspects => few,
            Company::NoSuspects => apart,
            Company::None => alone,
        }
    }

    pub(super) fn into_drops(self) -> impl Iterator<Item = ()> {
        let timed = self.leased.into_iter().chain(self.delayed).map(drop);
        timed.chain(self.scheduled.into_drops()).chain(self.unread_delays.into_iter().map(drop))
    }

    /// Counts the body of a job that a member has claimed before the coordinator read it.
    pub(super) fn add_outstanding_body(&mut self, job: &Job) {
        self.outstanding_load.bytes += job.body_len();
    }
}

impl Jobs {
    /// Changes the state of a job, and updates all lists and counters that depend on the state. The rules for a change
    /// are in [`super::life`].
    pub(super) fn set_state(&mut self, key: Key<Job>, to: State, members: &mut Members) {
        if self.all[key].recall != Recall::None {
            self.end_recall(key, Recall::None);
        }
        let to = if self.uses_lanes() { self.follow_in_lanes(key, to) } else { to };
        let job = &mut self.all[key];
        let from = std::mem::replace(&mut job.state, to);
        let partition = job.partition;
        self.remove_from_list(key, from, members);
        self.add_to_list(key, to, members);
        if let Some(partition) = partition {
            self.partitions.handle_transition(partition, from, to, members);
        }
    }

    #[inline]
    fn remove_from_list(&mut self, key: Key<Job>, state: State, members: &mut Members) {
        let lists = &mut self.lists;
        match state {
            State::Unread if lists.unread_delays.is_empty() => {}
            State::Unread => _ = lists.unread_delays.remove(&key),
            State::Scheduled { due_ns, wait } => lists.scheduled.remove(key, &self.all[key], wait, due_ns),
            State::Queued { lane: Some(lane) } => self.lanes.remove(lane, &mut self.all, key),
            State::Queued { lane: None } => match self.all[key].partition {
                Some(partition) => self.partitions.queue(partition).remove(&mut self.all, key),
                None => lists.queued.at(self.all[key].priority).remove(&mut self.all, key),
            },
            State::Suspected { company } => {
                lists.suspected(company).at(self.all[key].priority).remove(&mut self.all, key);
                lists.suspected_len -= 1;
            }
            State::Outstanding { holder, since, run } => {
                let held = &mut lists.outstanding[holder];
                // The deadline of the holder's next job runs from `since` at the earliest.
                if let Some(next) = held.next(&self.all, key)
                    && let State::Outstanding { since: next_since, .. } = &mut self.all[next].state
                {
                    *next_since = since.max(*next_since);
                }
                held.remove(&mut self.all, key);
                lists.outstanding_load.subtract(&self.all[key]);
                members.remove_outstanding(holder, run.company);
            }
            State::Leased { holder, until, run } => {
                if let Some(holder) = holder {
                    lists.outstanding[holder].remove(&mut self.all, key);
                    members.remove_outstanding(holder, run.company);
                }
                lists.anonymous_leases -= usize::from(holder.is_none());
                lists.leased.remove(&entry(until, key, &self.all));
                lists.leased_load.subtract(&self.all[key]);
            }
            State::Delayed { until } => _ = lists.delayed.remove(&entry(until, key, &self.all)),
            State::Dead => {
                lists.dead -= 1;
                if !self.all[key].is_enqueued {
                    lists.pushed_dead.remove(&mut self.all, key);
                }
            }
            State::Memo => lists.memos -= 1,
            State::DeadLetterDue => lists.dead_letters_due.remove(&mut self.all, key),
            State::DeadLetterSent => lists.dead_letters_sent.subtract(&self.all[key]),
        }
    }

    #[inline]
    fn add_to_list(&mut self, key: Key<Job>, state: State, members: &mut Members) {
        let lists = &mut self.lists;
        match state {
            State::Unread => {}
            State::Scheduled { due_ns, wait } => lists.scheduled.insert(key, &self.all[key], wait, due_ns),
            State::Queued { lane: Some(lane) } => self.lanes.push(lane, &mut self.all, key),
            State::Queued { lane: None } => match self.all[key].partition {
                Some(partition) => self.partitions.queue(partition).push_in_order(&mut self.all, key),
                None => lists.queued.at(self.all[key].priority).push(&mut self.all, key),
            },
            State::Suspected { company } => {
                lists.suspected(company).at(self.all[key].priority).push_back(&mut self.all, key);
                lists.suspected_len += 1;
            }
            State::Outstanding { holder, run, .. } => {
                lists.outstanding[holder].push_back(&mut self.all, key);
                lists.outstanding_load.add(&self.all[key]);
                members.add_outstanding(holder, run.company);
            }
            State::Leased { holder, until, run } => {
                if let Some(holder) = holder {
                    lists.outstanding[holder].push_back(&mut self.all, key);
                    members.add_outstanding(holder, run.company);
                }
                lists.anonymous_leases += usize::from(holder.is_none());
                lists.leased.insert(entry(until, key, &self.all));
                lists.leased_load.add(&self.all[key]);
            }
            State::Delayed { until } => _ = lists.delayed.insert(entry(until, key, &self.all)),
            State::Dead => {
                lists.dead += 1;
                if !self.all[key].is_enqueued {
                    lists.pushed_dead.push_back(&mut self.all, key);
                }
            }
            State::Memo => lists.memos += 1,
            State::DeadLetterDue => lists.dead_letters_due.push_back(&mut self.all, key),
            State::DeadLetterSent => lists.dead_letters_sent.add(&self.all[key]),
        }
    }

    /// The end of the nack delay or lease of an unread job.
    pub(super) fn unread_delay(&self, key: Key<Job>) -> Option<Timestamp> {
        self.lists.unread_delays.get(&key).copied()
    }

    pub(super) fn set_unread_delay(&mut self, key: Key<Job>, until: Timestamp) {
        self.lists.unread_delays.insert(key, until);
    }

    /// Keeps an unread job in the limit of its partition while its taker extends the lease.
    pub(crate) fn extend_unread_lease(&mut self, key: Key<Job>, until: Timestamp) {
        self.lists.unread_delays.entry(key).and_modify(|end| *end = until.max(*end));
    }

    /// The stored ends of the leases of unread jobs.
    pub(super) fn unread_lease_ends(&self) -> impl Iterator<Item = Timestamp> {
        self.lists.unread_delays.iter().filter(|(key, _)| self.all[**key].lease != 0).map(|(_, end)| *end)
    }

    /// Forgets the stored end of the lease of an unread job.
    pub(crate) fn clear_unread_delay(&mut self, key: Key<Job>) {
        self.lists.unread_delays.remove(&key);
    }

    /// Whether a delayed or an unread job waits for a time.
    pub(crate) fn has_delays(&self) -> bool {
        !self.lists.delayed.is_empty() || !self.lists.unread_delays.is_empty()
    }

    pub(super) fn timetable(&self) -> &Timetable {
        &self.lists.scheduled
    }

    /// The next job of the common queue or the lanes, which any member can get.
    pub(crate) fn first_queued(&self) -> Option<Key<Job>> {
        let common = self.lists.queued.find(Queue::first);
        if self.lanes.is_empty() { common } else { self.first_in_turn(common) }
    }

    pub(super) fn has_suspects(&self) -> bool {
        self.lists.suspected_len > 0
    }

    /// The next waiting suspect with [`Company::FewSuspects`], [`Company::NoSuspects`] and [`Company::None`].
    pub(super) fn first_suspects(&self) -> [Option<Key<Job>>; 3] {
        self.lists.suspected.each_ref().map(|list| list.find(List::first))
    }

    /// Whether the next suspect needs a member without jobs. The others go first, because they are more likely healthy.
    pub(crate) fn needs_idle_member(&self) -> bool {
        self.has_suspects() && matches!(self.first_suspects(), [None, None, Some(_)])
    }

    pub(crate) fn anonymous_leases(&self) -> usize {
        self.lists.anonymous_leases
    }

    pub(super) fn common_queue(&self) -> &ByPriority<Queue> {
        &self.lists.queued
    }

    /// The jobs that a member holds, in the order of their delivery.
    pub(crate) fn held_by(&self, member: Key<Member>) -> impl Iterator<Item = Key<Job>> {
        self.held_list(member).iter(&self.all)
    }

    /// The jobs that members and takers hold, and the waiting suspects.
    pub(super) fn held_and_suspected(&self, members: &Members) -> impl Iterator<Item = Key<Job>> {
        let held = members.iter().filter(|(_, it)| !it.is_taker()).flat_map(|(member, _)| self.held_by(member));
        let suspected = self.lists.suspected.iter().flat_map(ByPriority::iter).flat_map(|list| list.iter(&self.all));
        held.chain(self.lists.leased.iter().map(|(.., key)| *key)).chain(suspected)
    }

    pub(crate) fn first_held_by(&self, member: Key<Member>) -> Option<Key<Job>> {
        self.held_list(member).first()
    }

    pub(super) fn held_list(&self, member: Key<Member>) -> &List<Job> {
        &self.lists.outstanding[member]
    }

    pub(crate) fn first_leased(&self) -> Option<(Timestamp, Key<Job>)> {
        first_of(&self.lists.leased)
    }

    pub(crate) fn first_delayed(&self) -> Option<(Timestamp, Key<Job>)> {
        first_of(&self.lists.delayed)
    }

    pub(crate) fn first_dead_letter_due(&self) -> Option<Key<Job>> {
        self.lists.dead_letters_due.first()
    }

    pub(crate) fn scheduled_len(&self) -> usize {
        self.lists.scheduled.len()
    }

    pub(crate) fn delayed_len(&self) -> usize {
        self.lists.delayed.len()
    }

    pub(crate) fn dead_len(&self) -> usize {
        self.lists.dead
    }

    pub(super) fn pushed_dead(&self) -> impl Iterator<Item = Key<Job>> {
        self.lists.pushed_dead.iter(&self.all)
    }

    pub(crate) fn memos_len(&self) -> usize {
        self.lists.memos
    }

    pub(crate) fn parked_len(&self) -> usize {
        self.scheduled_len() + self.dead_len() + self.memos_len()
    }

    /// The jobs that members hold.
    pub(crate) fn outstanding(&self) -> Load {
        self.lists.outstanding_load
    }

    /// The jobs that takers hold.
    pub(crate) fn leased(&self) -> Load {
        self.lists.leased_load
    }

    /// The jobs that members and takers hold, and the dead letters that wait for their commit.
    pub(crate) fn in_flight(&self) -> Load {
        self.outstanding().plus(self.leased()).plus(self.lists.dead_letters_sent)
    }

    pub(super) fn check_lists(&self, members: &Members) {
        let mut outstanding = Load::default();
        for (key, member) in members.iter() {
            assert_eq!(self.held_by(key).count(), member.outstanding, "jobs of {:?}", member.id);
            self.held_by(key).filter(|_| !member.is_taker()).for_each(|key| outstanding.add(&self.all[key]));
        }
        assert_eq!(outstanding, self.outstanding(), "each held job is counted");
        let count = |is_so: fn(State) -> bool| self.all.iter().filter(|(_, job)| is_so(job.state)).count();
        assert_eq!(count(State::is_parked), self.parked_len(), "each parked job is counted");
        let leased = count(|state| matches!(state, State::Leased { .. }));
        assert_eq!(leased, self.lists.leased.len(), "each lease has a deadline");
    }
}

/// The entry of a job in a [`ByTime`].
fn entry<T>(time: T, key: Key<Job>, jobs: &Pool<Job>) -> (T, VBucketId, Offset, Key<Job>) {
    (time, jobs[key].vbucket, jobs[key].offset, key)
}

pub(super) fn first_of<T: Copy + Ord>(jobs: &ByTime<T>) -> Option<(T, Key<Job>)> {
    jobs.first().map(|(time, _, _, key)| (*time, *key))
}
