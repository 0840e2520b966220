//! Describes jobs for users.

use std::time::Duration;

use broky_proto::v1;
use broky_proto::wire::stored_messages;
use bytes::Bytes;
use prost::Message as _;

use super::{Job, Jobs, Naming, State};
use crate::clock::Clock;
use crate::members::{ANONYMOUS_NAME, Members};
use crate::pool::Key;
use crate::stats::Stats;

/// A report looks at the queues of at most this many key_partitions.
const PARTITIONS_VISITED_MAX: usize = 4_096;

impl Job {
    /// The name of the member or taker that holds the job.
    pub(crate) fn runner_name<'a>(&self, members: &'a Members) -> &'a str {
        self.runner().map_or(ANONYMOUS_NAME, |runner| &members[runner].name)
    }
}

impl Jobs {
    pub(crate) fn describe(&self, key: Key<Job>, members: &Members, clock: Clock) -> v1::Job {
        let job = &self.all[key];
        let decode = |body: &Bytes| v1::Message::decode(body.slice_ref(stored_messages(body).next()?.ok()?.1)).ok();
        let ms = |duration: Duration| u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX).max(1);
        let failure = job.failure.as_deref().cloned().unwrap_or_default();
        let mut shown = v1::Job {
            message: job.body.as_ref().and_then(decode),
            state: job.state.shown().into(),
            attempts: job.attempts,
            failures: job.failures,
            error: failure.error,
            failed_by: failure.member,
            failed_at_ms: failure.at_ms,
            is_enqueued: job.is_enqueued,
            is_replaced: job.naming == Naming::Replaced,
            ..v1::Job::default()
        };
        if job.expires_at != i64::MAX {
            shown.ttl_left_ms = ms(clock.time_until(job.expires_at)).try_into().unwrap_or(u32::MAX);
        }
        if job.naming == Naming::Holder {
            let label = job.label();
            shown.name = String::from_utf8_lossy(label.name.unwrap_or_default()).into_owned();
            shown.schedule = label.has_schedule.then(|| job.run(clock)?.job.schedule).flatten();
            shown.window_left_ms =
                if label.is_memo { shown.ttl_left_ms } else { job.window_left_ms(label.window_ms, clock) };
        }
        match job.state {
            State::Scheduled { due_ns, wait } => {
                shown.due_in_ms = ms(clock.time_until(wait.cluster_ns(due_ns, clock)));
                shown.is_scheduled = true;
            }
            State::Delayed { until } => shown.due_in_ms = ms(until.since(clock.now)),
            State::Outstanding { .. } | State::Leased { .. } => job.runner_name(members).clone_into(&mut shown.member),
            State::Unread
            | State::Queued { .. }
            | State::Suspected { .. }
            | State::Dead
            | State::Memo
            | State::DeadLetterDue
            | State::DeadLetterSent => {}
        }
        shown
    }

    /// Completes the group's counters with the number and size of its present jobs.
    pub(crate) fn stats(&self, counters: Stats) -> Stats {
        let oldest = self.arrivals().map(|key| &self.all[key]).find(|job| job.body.is_some());
        Stats {
            messages_held: self.len() - self.memos_len(),
            messages_delayed: self.delayed_len(),
            messages_scheduled: self.scheduled_len(),
            messages_dead: self.dead_len(),
            message_bytes_held: self.backlog().bytes,
            oldest_stored_at: oldest.map(|job| job.stored_at),
            ..counters
        }
    }

    /// Since when the oldest job that is not parked has been due, in Unix nanoseconds. Looks only at the first job of
    /// each list, because millions of parked jobs may precede it.
    pub(crate) fn waiting_since_unix_ns(&self, members: &Members) -> Option<i64> {
        let held = members.iter().filter_map(|(member, _)| self.first_held_by(member));
        let timed = self.first_delayed().into_iter().chain(self.first_leased()).map(|(_, key)| key);
        let of_partitions = self.partitions.queues().chain(self.lanes.queues()).take(PARTITIONS_VISITED_MAX);
        let queues = self.common_queue().iter().chain(of_partitions);
        let queued =
            queues.flat_map(|queue| [queue.first(), queue.first_fresh()]).chain(self.first_suspects()).flatten();
        let first = self.first_arrival().into_iter().chain(held).chain(timed).chain(queued);
        let is_waiting = |job: &&Job| job.body.is_some() && !job.is_kept_dead && !job.state.is_parked();
        first.map(|key| &self.all[key]).filter(is_waiting).map(Job::due_unix_ns).min()
    }
}
