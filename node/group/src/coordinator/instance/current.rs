//! Delays a call until the group has read every message that was acknowledged before the call.
//!
//! A call on jobs could otherwise miss jobs. An update of the patterns waits too: the positions of an idle group can be hours old,
//! and the new patterns would match the messages since then.
//!
//! The coordinator asks the leaders where the acknowledged messages end. Then it waits until the group's positions have
//! reached these offsets. Messages of other keys move the positions only rarely, so the coordinator requests cursors meanwhile.
//!
//! The question always includes the vbucket with the group's records. So a deposed coordinator answers no such call.

use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::id::VBucketId;
use broky_proto::time::Timestamp;
use broky_proto::v1::ErrorCode;

use super::running::Running;
use crate::coordinator::driver::{Action, CallId, Context, Ends};
use crate::coordinator::requests::{Asked, Change, ChangeKind, JobsAsked, Task};
use crate::group::Group;
use crate::limit::Stop;

/// The call fails when the group has not reached the ends after this time.
const CATCH_UP_MAX: Duration = Duration::from_secs(4);

/// A call that the coordinator has not served yet.
pub(super) struct Waiting {
    pub(super) call: CallId,
    pub(super) since: Timestamp,
    pub(super) asked: Asked,
    pub(super) currency: Currency,
}

/// How far a waiting call is from seeing all acknowledged messages.
pub(super) enum Currency {
    Unasked,
    Asked,
    Refused(Refusal),
    /// `ends` has the offsets that the group has not reached since the answer.
    Behind {
        ends: Ends,
        answered_at: Timestamp,
        cursors_at: Timestamp,
    },
}

impl Currency {
    /// Handles the answer to [`Action::AskEnds`].
    pub(super) fn handle_ends(&mut self, now: Timestamp, ends: Result<Ends, Refusal>) {
        *self = ends.map_or_else(Self::Refused, |ends| Self::Behind { ends, answered_at: now, cursors_at: now });
    }

    /// Whether the coordinator may serve the call. `None` while the call must wait.
    pub(super) fn check(
        &mut self,
        cx: &mut Context<'_>,
        running: &Running,
        call: CallId,
        asked: &Asked,
    ) -> Option<Result<(), Refusal>> {
        let group = &running.group;
        // A group with a full backlog reads no further. A list reports that with `has_unread`.
        let (task, has_stopped, cure) = match asked {
            Asked::Jobs(jobs) if can_miss_jobs(jobs, group) => {
                (Some(&jobs.task), !group.wants_more(), "`stale` allows an old answer")
            }
            Asked::Change(change) if has_new_patterns(change, group) => {
                (None, group.stop() == Some(Stop::Backlog), "it keeps its patterns, so retry")
            }
            Asked::Jobs(_) | Asked::Join(_) | Asked::Change(_) => return Some(Ok(())),
        };
        match self {
            Self::Unasked => {
                cx.out.push(Action::AskEnds(call, vbuckets_of(task, group, cx.site.vbucket)));
                *self = Self::Asked;
            }
            Self::Asked => {}
            Self::Refused(refusal) if task.is_none() => {
                return Some(Err(cx.refusal(refusal.code, format!("a vbucket has no leader that answers; {cure}"))));
            }
            Self::Refused(refusal) => return Some(Err(cx.refusal(refusal.code, refusal.reason.clone()))),
            Self::Behind { ends, answered_at, cursors_at } => {
                ends.retain(|(vbucket, end)| group.progress().position(*vbucket).is_some_and(|(_, next)| next < *end));
                if ends.is_empty() || has_stopped {
                    return Some(Ok(()));
                }
                let waited = cx.now().since(*answered_at);
                if waited >= CATCH_UP_MAX {
                    let reason = format!("the group has not read all acknowledged messages yet; {cure}");
                    return Some(Err(cx.refusal(ErrorCode::NotReady, reason)));
                }
                if *cursors_at <= cx.now() {
                    *cursors_at = cx.next_poll().plus(waited / 2);
                    running.reader.ask_cursors(cx);
                }
            }
        }
        None
    }
}

/// Whether the answer can depend on unread messages. A take that waits gets them when they arrive.
fn can_miss_jobs(jobs: &JobsAsked, group: &Group) -> bool {
    match &jobs.task {
        Task::Scan(_) | Task::Count => !jobs.is_stale,
        Task::Take { wait, .. } => !jobs.is_stale && wait.is_zero() && group.jobs().first_queued().is_none(),
        Task::Settle { .. } | Task::Order(_) | Task::Get(_) | Task::Trail(_) => false,
    }
}

fn has_new_patterns(change: &Change, group: &Group) -> bool {
    let stated = &change.stated;
    change.kind == ChangeKind::Update && stated.has_patterns() && stated.patterns() != group.options().patterns()
}

/// The vbuckets that can hold jobs of a task, and the vbucket with the group's records. An update has no task, and needs all.
fn vbuckets_of(task: Option<&Task>, group: &Group, of_records: VBucketId) -> Vec<VBucketId> {
    let has_jobs = |task: &Task, vbucket: &VBucketId| match task {
        Task::Scan(scan) if scan.is_single => *vbucket == scan.next.0,
        Task::Scan(scan) => *vbucket >= scan.next.0,
        Task::Take { .. } | Task::Count | Task::Settle { .. } | Task::Order(_) | Task::Get(_) | Task::Trail(_) => true,
    };
    let read = group.positions().map(|(vbucket, ..)| vbucket);
    read.filter(|vbucket| task.is_none_or(|task| has_jobs(task, vbucket)) && *vbucket != of_records)
        .chain([of_records])
        .collect()
}
