//! The parts of an enqueue or a cancellation that HTTP and `PubSub` share.

use broky_group::GROUP_NAME_BYTES_MAX;
use broky_proto::job::ENQUEUED;
use broky_proto::v1::{JobResult, JobsRequest, Message, Schedule};
use bytes::Bytes;

use super::retry_key::Numbers;
use super::trace::add_trace;
use crate::worker::Session;

/// A request whose retry gets the first response. `other` has the numbers that an earlier attempt may have had.
pub(super) fn with_numbers(((caller, sequence), other): (Numbers, Option<Numbers>)) -> JobsRequest {
    let other_caller_id = other.map_or(0, |(caller, _)| caller.0);
    JobsRequest { caller_id: caller.0, other_caller_id, sequence: sequence.0, ..JobsRequest::default() }
}

/// `None` when no part is stated. The coordinator checks the parts.
pub(super) fn schedule_of(every_ms: Option<u64>, cron: Option<String>, zone: Option<String>) -> Option<Schedule> {
    (every_ms.is_some() || cron.is_some() || zone.is_some()).then(|| Schedule {
        every_ms: every_ms.unwrap_or_default(),
        cron: cron.unwrap_or_default(),
        zone: zone.unwrap_or_default(),
    })
}

/// Adds a trace context to a job, and leaves room for its default key. A retry has another trace, so number the request first.
pub(super) fn trace_job(session: &Session, message: &mut Message, trace: &[(String, Bytes)]) {
    let bytes_max = session.topology().borrow().message_bytes_max as usize;
    add_trace(message, trace, bytes_max.saturating_sub(GROUP_NAME_BYTES_MAX));
}

/// `None` when the result concerns no job.
pub(super) fn id_of(result: &JobResult) -> Option<String> {
    (result.offset > 0).then(|| format!("{ENQUEUED}:{}", result.offset))
}
