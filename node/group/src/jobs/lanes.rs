//! Lets the key_partitions of a *fair* group take turns, and limits the running jobs of each.
//!
//! The waiting jobs with one key_partition and one priority form a [`Lane`]. The lanes of a priority deliver one job each, in
//! a circle. Unlike with key affinity, a lane has no owner and promises no order. So any member gets its jobs, and a failure
//! blocks none of them.
//!
//! A job takes a *place* of its key_partition while a member or a taker holds it. A suspect takes its place already when it
//! leaves its lane. The places follow from the states of the jobs, so claims and inherited leases count without a record.
//!
//! **Invariant:** a lane exists only while it has a job. It is in the circle exactly while its key_partition has a free place.

use std::collections::BTreeMap;

use broky_proto::id::Token;
use broky_proto::planted::Bug;

use super::Job;
use super::queue::{ByPriority, Queue};
use crate::options::Fair;
use crate::pool::{Key, List, Pool};

/// The memory of a lane with its entry in the index, and of an entry in `places`.
const LANE_BYTES: usize = 80;
const PLACES_BYTES: usize = 16;

#[derive(Default)]
pub(crate) struct Lane {
    queue: Queue,
    is_in_circle: bool,
    /// Whether the latest turn went to a job that keeps failing. A new job is next then.
    prefers_fresh: bool,
}

#[derive(Default)]
pub(super) struct Lanes {
    fair: Fair,
    all: Pool<Lane>,
    /// By key_partition and priority.
    index: BTreeMap<(Token, u8), Key<Lane>>,
    circles: ByPriority<List<Lane>>,
    /// The lane of the latest turn, while it is in its circle. Lanes that arrive before the next turn precede it.
    latest: Option<Key<Lane>>,
    /// With a limit: the taken places of each key_partition that has any.
    places: BTreeMap<Token, u32>,
}

impl Lanes {
    pub(super) fn new(fair: Fair) -> Self {
        Self { fair, ..Self::default() }
    }

    pub(super) fn fair(&self) -> Fair {
        self.fair
    }

    /// Changes the option, and frees all places.
    pub(super) fn reset(&mut self, fair: Fair) {
        self.fair = fair;
        std::mem::take(&mut self.places).into_keys().for_each(|token| self.set_open(token, true));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    /// The job that has the next turn.
    pub(super) fn first(&self) -> Option<Key<Job>> {
        let lane = &self.all[self.circles.find(List::first)?];
        lane.queue.first_fresh().filter(|_| lane.prefers_fresh).or(lane.queue.first())
    }

    /// Finds or creates the lane of a job. [`Lanes::push`] must follow.
    pub(super) fn lane_for(&mut self, job: &Job) -> Key<Lane> {
        *self.index.entry((job.token, job.priority)).or_insert_with(|| self.all.insert(Lane::default()))
    }

    pub(super) fn push(&mut self, lane: Key<Lane>, jobs: &mut Pool<Job>, key: Key<Job>) {
        self.all[lane].queue.push(jobs, key);
        if self.has_free_place(jobs[key].token) {
            self.enter_circle(lane, jobs[key].priority);
        }
    }

    pub(super) fn remove(&mut self, lane: Key<Lane>, jobs: &mut Pool<Job>, key: Key<Job>) {
        self.all[lane].queue.remove(jobs, key);
        if self.all[lane].queue.first().is_none() {
            self.leave_circle(lane, jobs[key].priority);
            self.index.remove(&(jobs[key].token, jobs[key].priority));
            self.all.remove(lane);
        }
    }

    /// Moves a lane to the end of its circle, because `job` has had the turn.
    pub(super) fn end_turn(&mut self, lane: Key<Lane>, job: &Job) {
        self.all[lane].prefers_fresh = job.failures > 1;
        if self.all[lane].is_in_circle && !Bug::KeepTurn.is_planted() {
            let circle = self.circles.at(job.priority);
            circle.remove(&mut self.all, lane);
            circle.push_back(&mut self.all, lane);
            self.latest = Some(lane);
        }
    }

    pub(super) fn take_place(&mut self, token: Token) {
        let Fair::AtMost(limit) = self.fair else { return };
        let taken = self.places.entry(token).or_default();
        *taken += 1;
        if *taken == limit.get() {
            self.set_open(token, false);
        }
    }

    pub(super) fn free_place(&mut self, token: Token) {
        let Fair::AtMost(limit) = self.fair else { return };
        let Some(taken) = self.places.get_mut(&token) else { unreachable!("partition {token} has taken no place") };
        let was_at_limit = *taken == limit.get();
        *taken -= 1;
        if *taken == 0 {
            self.places.remove(&token);
        }
        if was_at_limit {
            self.set_open(token, true);
        }
    }

    pub(super) fn queues(&self) -> impl Iterator<Item = &Queue> {
        self.all.iter().map(|(_, lane)| &lane.queue)
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.all.len() * LANE_BYTES + self.places.len() * PLACES_BYTES
    }

    pub(super) fn into_drops(self) -> impl Iterator<Item = ()> {
        self.all.into_drops().chain(self.index.into_iter().map(drop)).chain(self.places.into_iter().map(drop))
    }

    pub(super) fn shrink(&mut self) {
        self.all.shrink();
    }

    /// `placed` has the token of each job that takes a place.
    pub(super) fn check_invariants(&self, placed: impl Iterator<Item = Token>) {
        let mut places = BTreeMap::new();
        if self.fair.has_limit() {
            placed.for_each(|token| *places.entry(token).or_default() += 1);
        }
        assert_eq!(places, self.places, "each place is counted");
        for ((token, _), lane) in &self.index {
            assert!(self.all[*lane].queue.first().is_some(), "a lane of partition {token} is empty");
            assert_eq!(self.all[*lane].is_in_circle, self.has_free_place(*token), "partition {token} takes turns");
        }
    }

    fn has_free_place(&self, token: Token) -> bool {
        let Fair::AtMost(limit) = self.fair else { return true };
        self.places.get(&token).is_none_or(|taken| *taken < limit.get())
    }

    /// Lets all lanes of a key_partition enter or leave their circles.
    fn set_open(&mut self, token: Token, is_open: bool) {
        let mut from = 0;
        while let Some((&(_, priority), &lane)) = self.index.range((token, from)..=(token, u8::MAX)).next() {
            if is_open {
                self.enter_circle(lane, priority);
            } else {
                self.leave_circle(lane, priority);
            }
            from = priority + 1;
        }
    }

    fn enter_circle(&mut self, lane: Key<Lane>, priority: u8) {
        if !std::mem::replace(&mut self.all[lane].is_in_circle, true) {
            let circle = self.circles.at(priority);
            let next = self.latest.filter(|_| self.latest == circle.last());
            circle.insert_before(&mut self.all, next, lane);
        }
    }

    fn leave_circle(&mut self, lane: Key<Lane>, priority: u8) {
        if std::mem::take(&mut self.all[lane].is_in_circle) {
            self.latest.take_if(|latest| *latest == lane);
            self.circles.at(priority).remove(&mut self.all, lane);
        }
    }
}
