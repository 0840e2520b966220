//! Remembers the jobs that callers enqueue during a backup.
//!
//! A job can enqueue its successor and end before the backup lists either. For pushed jobs, the backup ends with the tail of the
//! logs. Enqueued jobs are in no log, so the coordinator keeps such a tail while a backup runs.

use std::collections::VecDeque;
use std::time::Duration;

use broky_proto::id::Offset;
use broky_proto::job::ENQUEUED;
use broky_proto::time::Timestamp;
use broky_proto::v1::{Job, JobsResponse, MessagePlace};
use prost::Message as _;

use crate::group::Group;
use crate::members::PAGE_BYTES;

/// The trail ends after this time without a call of a backup.
const KEPT: Duration = Duration::from_secs(60);
/// The memory of an entry, besides its encoded size.
const ENTRY_BYTES: usize = 768;

#[derive(Default)]
pub(crate) struct Trail {
    /// `None` while no backup runs.
    until: Option<Timestamp>,
    /// The trail has every enqueued job from this offset on.
    from: Offset,
    /// Each job with the time at which its durations were read.
    jobs: VecDeque<(Offset, Timestamp, Job)>,
    /// At most a quarter of the backlog's limit.
    bytes: usize,
}

impl Trail {
    /// Begins or continues the trail.
    pub(crate) fn keep(&mut self, now: Timestamp, group: &Group) {
        if self.until.replace(now.plus(KEPT)).is_none() {
            self.from = group.progress().enqueued_end();
        }
    }

    /// Adds a job that the group has just got.
    pub(crate) fn note(&mut self, now: Timestamp, group: &Group, offset: Offset) {
        let Some(job) = self.until.and_then(|_| group.enqueued_job(offset)) else { return };
        self.bytes += job.encoded_len() + ENTRY_BYTES;
        self.jobs.push_back((offset, now, job));
        while self.bytes > group.backlog_bytes_max() / 4
            && let Some((oldest, _, job)) = self.jobs.pop_front()
        {
            self.bytes -= job.encoded_len() + ENTRY_BYTES;
            self.from = oldest.plus(1);
        }
    }

    /// One page of the jobs from an offset on.
    pub(crate) fn page(&mut self, now: Timestamp, group: &Group, from: Offset) -> JobsResponse {
        self.keep(now, group);
        let enqueued_end = group.progress().enqueued_end().0;
        let mut page = JobsResponse { has_unread: from < self.from, enqueued_end, ..JobsResponse::default() };
        let mut bytes = 0;
        for (offset, at, job) in self.jobs.range(self.jobs.partition_point(|(offset, ..)| *offset < from)..) {
            bytes += job.encoded_len();
            if bytes > PAGE_BYTES && !page.jobs.is_empty() {
                page.next = Some(MessagePlace { vbucket: ENQUEUED.0.into(), offset: offset.0 });
                break;
            }
            page.jobs.push(aged(job.clone(), now.since(*at)));
        }
        page
    }

    pub(crate) fn expire(&mut self, now: Timestamp) {
        if self.until.is_some_and(|until| until <= now) {
            *self = Self::default();
        }
    }

    pub(crate) fn is_kept(&self) -> bool {
        self.until.is_some()
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.bytes
    }
}

/// A job whose durations have run for some time. None of them becomes 0, which would mean that the job has none.
fn aged(job: Job, time: Duration) -> Job {
    let time_ms = u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
    let rest = |ms: u32| ms.saturating_sub(time_ms).max(ms.min(1));
    Job {
        due_in_ms: job.due_in_ms.saturating_sub(time_ms.into()).max(job.due_in_ms.min(1)),
        ttl_left_ms: rest(job.ttl_left_ms),
        window_left_ms: rest(job.window_left_ms),
        ..job
    }
}
