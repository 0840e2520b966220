//! A consumer group, composed of its components.
//!
//! [`Group`] owns the components, and lends them to [`crate::handlers`]. This file has the group's cycle: reading,
//! timeouts, the flush, and commits. [`calls`] has the calls of members and takers, [`queue`] those that enqueue and cancel,
//! [`change`] those of operators, and [`status`] the queries. [`load`] builds and frees a large group in steps.

mod calls;
mod change;
mod load;
mod queue;
mod shared;
mod status;

use std::time::Duration;

use broky_proto::id::{Epoch, Lineage, Offset, VBucketId};
use broky_proto::time::Timestamp;

pub use self::change::{Seek, UpdateError};
pub(crate) use self::load::{EndedJobs, GroupLoad};
pub use self::status::Glance;
use crate::clock::{Clock, Pause};
use crate::handlers::{Lifecycle, deliveries, names, reading, removals, take_over, timeouts};
use crate::jobs::{Exit, Hold, Incoming, Job, Jobs};
use crate::limit::{Limit, Room};
use crate::members::Members;
use crate::options::Options;
use crate::outbox::Outbox;
use crate::pace::Pace;
use crate::pool::Key;
use crate::progress::ProgressStore;
use crate::record::{BacklogRecord, Progress, RecordError, Roster};
use crate::stats::Stats;
use crate::subscriptions::Subscriptions;
use crate::throttle::Throttle;

/// One consumer group. The [crate documentation](crate) describes how to run a group.
pub struct Group {
    members: Members,
    jobs: Jobs,
    limit: Limit,
    pace: Pace,
    throttle: Throttle,
    progress: ProgressStore,
    options: Options,
    subscriptions: Subscriptions,
    /// The latest reading of the node's clocks.
    clock: Clock,
    stats: Stats,
    /// An empty list that [`Group::ack_to`] reuses, so that the call allocates no memory.
    scratch: Vec<Key<Job>>,
}

impl Group {
    /// Creates a group without members. The group stores its progress as records in one vbucket, and the leader of that
    /// vbucket is the coordinator. `epoch` is the leader epoch of that vbucket.
    ///
    /// Next, call [`Group::handle_cursor`] with the start position of each vbucket, and store the records that the
    /// first [`Group::flush`] requests.
    ///
    /// Confirm the first member's join only when [`Group::is_stored`] returns true. Before that, a failover loses the
    /// start positions. The next coordinator would choose new ones, and could skip messages that were pushed after the
    /// join.
    #[must_use]
    pub fn new(clock: Clock, epoch: Epoch, options: Options) -> Self {
        Self {
            members: Members::new(epoch),
            jobs: Jobs::new(options.mode, options.fair),
            limit: Limit::default(),
            pace: Pace::default(),
            throttle: Throttle::default(),
            progress: ProgressStore::new(clock),
            options,
            subscriptions: Subscriptions::default(),
            clock,
            stats: Stats::default(),
            scratch: Vec::new(),
        }
    }

    /// Restores a group at a new coordinator, from the group's last committed records. The caller must resume the
    /// group's subscription at [`Group::positions`]. `clock` has the stored reading of the group's own clock, if there
    /// is one.
    ///
    /// The group delivers nothing until the members in `roster` have rejoined, or [`REJOIN_MAX`](crate::REJOIN_MAX) has
    /// passed.
    ///
    /// # Errors
    /// A record of the backlog is invalid.
    pub fn take_over(
        clock: Clock,
        epoch: Epoch,
        roster: Roster,
        progress: impl IntoIterator<Item = (VBucketId, Progress)>,
        backlog: &[BacklogRecord],
    ) -> Result<Self, RecordError> {
        let mut load = GroupLoad::new(clock, epoch, roster, progress, backlog, |_| None);
        load.step(clock, usize::MAX)?;
        Ok(load.finish())
    }

    /// Follows [`Group::take_over`]. `idle` is the stored time without members.
    pub(crate) fn continue_clocks(&mut self, wall: Clock, idle: Duration) {
        self.clock = wall;
        self.progress.continue_clocks(wall, idle);
    }

    /// Gives each lease a whole deadline. Call this when the records lack the extensions of the leases.
    pub(crate) fn renew_leases(&mut self) {
        take_over::renew_leases(&mut self.life());
    }

    /// Tells a member that the group has lost its position and its backlog, with one gap of unknown length. Call this
    /// for a new group that has its start positions.
    pub fn report_lost_position(&mut self) {
        self.progress.note_lost_position(&mut self.stats);
    }

    /// Tells the group the present time. The wall clock has no effect on durations.
    pub fn set_clock(&mut self, clock: Clock) {
        self.clock = clock;
    }

    /// Sets the node's limits for this group. They apply from the next call on.
    pub fn set_room(&mut self, room: Room) {
        self.limit.set_room(room);
        self.jobs.set_step_jobs(room.step_jobs);
    }

    /// Handles the next message of the group's subscription. Ignores offsets that the group has already read.
    pub fn handle_message(&mut self, incoming: Incoming) {
        let (mut life, limit) = self.life_and_limit();
        reading::handle_message(&mut life, limit, incoming);
    }

    /// Sets when a message expires, on the cluster clock. Call this after [`Group::handle_message`].
    pub fn set_expiry(&mut self, vbucket: VBucketId, offset: Offset, cluster_ns: i64) {
        if let Some(key) = self.progress.find_unsettled(vbucket, offset) {
            self.jobs.set_expiry(key, cluster_ns);
        }
    }

    /// Handles a gap in the group's subscription: reports the offsets `from..to` as lost. Leaves out messages that a
    /// member holds, because the member can still settle them.
    pub fn handle_gap(&mut self, id: VBucketId, from: Offset, to: Offset) {
        reading::handle_gap(&mut self.life(), id, from, to);
    }

    /// Handles a cursor from the group's subscription: advances the vbucket's read position to `offset`, the next
    /// offset to read. In a new group, the first cursor also sets the start position in its vbucket.
    ///
    /// The group stores each advance, or the next coordinator would report a gap for evicted messages of other keys. So
    /// the subscription must send cursors rarely, and none for the stored positions alone.
    pub fn handle_cursor(&mut self, id: VBucketId, lineage: Lineage, offset: Offset) {
        reading::handle_cursor(&mut self.life(), id, lineage, offset);
    }

    /// Call this when the coordinator has read the whole history. Returns whether the group has changed.
    pub(crate) fn end_history(&mut self) -> bool {
        !self.limit.needs_history(&self.jobs, &self.options) && self.progress.end_history()
    }

    /// Puts all actions that are possible now into `out`: deliveries, dead letters, gap reports and records. Call this
    /// after each batch of events, such as new messages or acks, and after [`Group::handle_timeout`].
    pub fn flush(&mut self, now: Timestamp, out: &mut Outbox) {
        let (mut life, limit) = self.life_and_limit();
        removals::remove_expired(&mut life, limit);
        names::continue_schedules(&mut life, limit);
        self.jobs.recall_successors(&self.members);
        self.jobs.review_hold(now, &mut self.members);
        if !self.members.is_awaiting() {
            self.jobs.recall_for_priority(now, &self.members);
            let is_deferred = self.jobs.defers_deliveries() || self.jobs.hold().is_some() || self.is_throttled();
            let Self { members, jobs, limit, pace, throttle, progress, options, clock, stats, .. } = self;
            let mut life = Lifecycle::new(jobs, members, progress, stats, options, clock);
            if !is_deferred {
                throttle.note_delivered(now, deliveries::deliver(&mut life, limit, pace, now, out));
            }
            deliveries::send_dead_letters(&mut life, out);
        }
        let may_deliver = self.limit.may_deliver(&self.jobs, &self.options);
        self.jobs.flush_recalls(now, &self.members, may_deliver, out);
        let (mut life, limit) = self.life_and_limit();
        removals::enforce_limit(&mut life, limit);
        self.limit.watch_history(now, &self.jobs, &self.options);
        if !self.members.is_awaiting() {
            self.progress.report_gaps(now, &self.members, self.options.ack_deadline, out);
        }
        self.jobs.advance_save_period(now);
        self.progress.watch_cursors(now);
        if self.progress.next_batch(&self.jobs, &self.limit).is_some_and(|due| due <= now)
            && self.progress.prepare_batch(&mut self.jobs, &self.limit)
        {
            self.progress.begin_batch(now, self.clock, &self.jobs, &self.members, &self.options, out);
            out.roster.iter_mut().for_each(|roster| roster.subscriptions.clone_from(&self.subscriptions));
            self.progress.finish_batch(now, &mut self.jobs, out);
        }
        self.jobs.end_step();
    }

    /// Returns the time at which to call [`Group::handle_timeout`]. Ask again after each call that changes the group,
    /// such as an ack or a flush.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Timestamp> {
        // A timer that the flush ignores would stay due, and the coordinator would spin.
        let is_awaiting = self.members.is_awaiting();
        let delivers = !is_awaiting && self.jobs.hold().is_none() && !self.is_throttled();
        let times = [
            self.throttle.pause_end(),
            self.has_steps_left().then_some(self.clock.now),
            self.members.next_timeout(),
            self.members.waits_until().filter(|_| delivers),
            self.pace.next_timeout().filter(|_| delivers),
            self.first_deadline(),
            if let Some(Hold::UnreadLease(end)) = self.jobs.hold() { Some(end) } else { None },
            self.jobs.first_delayed().map(|(until, _)| until),
            self.jobs.first_due(self.clock),
            self.jobs.next_recall(&self.members),
            self.jobs.save_period_end(),
            self.progress.next_batch(&self.jobs, &self.limit),
            self.progress.gap_deadline().filter(|_| !is_awaiting),
        ];
        times.into_iter().flatten().min()
    }

    /// Whether a job can be waiting that the group delivers only after its next steps. These steps are due at once.
    pub(crate) fn has_steps_left(&self) -> bool {
        self.members.is_queueing()
            || self.jobs.has_moves()
            || self.jobs.hold() == Some(Hold::Sorting)
            || self.jobs.defers_deliveries()
            || self.jobs.has_expired(self.clock.cluster_ns)
    }

    /// Sets whether unread answers crowd the node. Call this before each flush.
    pub(crate) fn set_crowded(&mut self, now: Timestamp, is_crowded: bool) {
        self.throttle.refresh(now, is_crowded);
    }

    /// Whether a job can be waiting that the group delivers only after a short pause.
    pub(crate) fn is_throttled(&self) -> bool {
        self.throttle.pause_end().is_some()
    }

    /// Stops the deliveries until the next timeout, and makes that timeout due.
    pub(crate) fn defer_deliveries(&mut self) {
        self.jobs.set_defers_deliveries(true);
    }

    /// Handles all deadlines and delays that have expired:
    ///
    /// - When a message is past its ack deadline, the group takes the message back from its member.
    /// - With key affinity, a member that has no credit and holds no message must grant credit within `ack_deadline`.
    ///   Otherwise its key_partitions move to other members.
    /// - When the delay of a nack is over, the group can deliver the message again.
    /// - When a new coordinator has waited [`REJOIN_MAX`](crate::REJOIN_MAX) for members to rejoin, it stops waiting.
    pub fn handle_timeout(&mut self, now: Timestamp) {
        timeouts::handle_timeout(&mut self.life(), now);
    }

    /// Gives the members the time back in which the coordinator did not run.
    pub fn postpone_deadlines(&mut self, now: Timestamp, pause: Pause) {
        self.members.postpone_deadlines(now, pause, self.options.ack_deadline);
        self.jobs.postpone_deadlines(now, pause, &self.members, self.options.ack_deadline);
    }

    /// Call this when a dead letter is committed. The group then removes the original message, which `vbucket` and
    /// `offset` identify.
    pub fn handle_dead_letter(&mut self, vbucket: VBucketId, offset: Offset) {
        if let Some(key) = self.progress.find_unsettled(vbucket, offset)
            && self.jobs[key].state.allows_exit(Exit::DeadLetterCommitted)
        {
            self.life().remove(key, Exit::DeadLetterCommitted);
        }
    }

    /// [`Group::flush`] returns records for the caller to store. Call this method when all of them are committed.
    pub fn handle_stored(&mut self) {
        self.progress.handle_stored();
        self.throttle.handle_stored();
    }

    /// Lets the saved messages of a chunk share the memory of its committed record, so that the node holds them once.
    /// `record` has the name from [`Outbox::saved`], and the node's own copy of the payload.
    pub fn share_record(&mut self, record: &BacklogRecord) {
        self.progress.share_record(record, &mut self.jobs);
    }

    /// Makes the next batch of records due at once, even without a change, because a caller waits for its commit.
    pub(crate) fn await_batch(&mut self) {
        self.progress.set_awaited(true);
    }

    /// Makes the next flushes save the present jobs, whatever their age.
    pub(crate) fn save_soon(&mut self) {
        self.jobs.save_soon();
    }

    /// Makes the next flush save all jobs and store all changes, without the usual interval. Returns whether there are
    /// any.
    pub(crate) fn store_now(&mut self) -> bool {
        self.jobs.save_soon();
        let has_changes = !self.is_stored();
        self.progress.set_awaited(has_changes);
        has_changes
    }

    /// Makes the next flush store the group's own clock, if a delay or the wait for `idle_max` needs a newer reading.
    pub(crate) fn refresh_clock(&mut self, now: Timestamp, idle_max: Duration) {
        self.progress.refresh_clock(now, self.clock, &self.jobs, idle_max);
    }

    /// Frees the memory that the group's present work does not need. Call this about once a second.
    pub fn shrink(&mut self) {
        self.progress.shrink(&self.jobs);
        if self.jobs.is_empty() {
            self.jobs.shrink();
            self.scratch = Vec::new();
        }
    }

    fn life(&mut self) -> Lifecycle<'_> {
        self.life_and_limit().0
    }

    fn life_and_limit(&mut self) -> (Lifecycle<'_>, &mut Limit) {
        let Self { members, jobs, limit, progress, options, clock, stats, .. } = self;
        (Lifecycle::new(jobs, members, progress, stats, options, clock), limit)
    }
}
