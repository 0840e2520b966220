//! The place, the headers and the limits of *enqueued* jobs. Such a job goes straight to one group, and never enters a log.
//!
//! The headers are stored data, and must never change.

use std::time::Duration;

use crate::id::VBucketId;
use crate::v1::NewJob;

/// The vbucket in the id of each enqueued job. It is the highest one that clients accept. Only a cluster with
/// 32,768 vbuckets has a log of this number, and such a cluster refuses to enqueue.
pub const ENQUEUED: VBucketId = VBucketId(32_767);

/// The header with the name of a job.
pub const NAME: &str = "broky-name";
/// The header with the length of a name's window, in milliseconds.
pub const WINDOW_MS: &str = "broky-window-ms";
/// The header with the interval of a schedule, in milliseconds.
pub const EVERY_MS: &str = "broky-every-ms";
/// The header with the cron expression of a schedule.
pub const CRON: &str = "broky-cron";
/// The header with the time zone of that expression.
pub const ZONE: &str = "broky-zone";
/// The header with the due time of one run of a schedule, in Unix milliseconds.
pub const DUE_MS: &str = "broky-due-ms";
/// The header of an entry that only keeps a name in use.
pub const DONE: &str = "broky-done";
/// The headers that a group sets. It removes them from a new job.
pub const HEADERS: [&str; 7] = [NAME, WINDOW_MS, EVERY_MS, CRON, ZONE, DUE_MS, DONE];

/// The most bytes in the name of a job.
pub const NAME_BYTES_MAX: usize = 256;
/// The most jobs in one request.
pub const NEW_JOBS_MAX: usize = 1_024;
/// The most jobs with a cron expression in one request. The search for a due time can take milliseconds.
pub const CRON_JOBS_MAX: usize = 8;
/// The result of setting a schedule has this many of its next due times.
pub const NEXT_DUE_MAX: usize = 3;
/// Nodes recognise the retry of a push, an enqueue or a cancellation for this long.
pub const RETRY_SAFE: Duration = Duration::from_secs(120);

impl NewJob {
    /// Whether the job counts towards [`CRON_JOBS_MAX`].
    #[must_use]
    pub fn has_cron(&self) -> bool {
        self.schedule.as_ref().is_some_and(|schedule| !schedule.cron.is_empty())
    }
}
