//! Validates a `JobsRequest`. An invalid request changes nothing, also when only one of its receipts is invalid.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::id::{Offset, VBucketId};
use broky_proto::job::{CRON_JOBS_MAX, NAME_BYTES_MAX, NEW_JOBS_MAX};
use broky_proto::limits::{self, JOBS_MAX, TAKE_WAIT_MS_MAX};
use broky_proto::v1::{
    Cursor, ErrorCode, JobState, JobsAction, JobsRequest, MessagePlace, NewJob, Receipt, Rights, SettleKind,
};

use super::definition::stated;
use super::receipt::Receipts;
use crate::coordinator::driver::{Host, refusal};
use crate::members::{Lease, MemberId};
use crate::options::{GroupName, Stated};

/// A valid request.
pub(crate) struct JobsAsked {
    pub(crate) task: Task,
    pub(crate) stated: Stated,
    pub(crate) rights: Option<Rights>,
    /// Whether the call may miss messages that were acknowledged before it.
    pub(crate) is_stale: bool,
}

pub(crate) enum Task {
    Take {
        caller: Caller,
        max: u32,
        wait: Duration,
    },
    Settle {
        caller: Caller,
        receipts: Vec<(Lease, Receipt)>,
        leaves: bool,
    },
    Scan(Scan),
    Order(Order),
    /// Finds the latest job with this name.
    Get(String),
    Count,
    /// Lists the trail from this offset on.
    Trail(Offset),
}

/// The taker that makes a call.
pub(crate) struct Caller {
    pub(crate) id: MemberId,
    pub(crate) name: String,
    /// 0 without an identity.
    pub(crate) sequence: u64,
    /// Whether the caller raises its sequence also after an answer that has only gaps.
    pub(crate) confirms_gaps: bool,
    /// Whether its late acknowledgements end a later run.
    pub(crate) is_sure: bool,
}

/// A request that changes the enqueued jobs.
pub(crate) struct Order {
    pub(crate) kind: OrderKind,
    /// 0 for a request whose retry is not safe.
    pub(crate) caller: u64,
    /// The id that an earlier attempt may have had, or 0.
    pub(crate) other_caller: u64,
    pub(crate) sequence: u64,
}

pub(crate) enum OrderKind {
    Enqueue(Vec<NewJob>),
    Cancel(String),
}

/// A pass over the jobs, which can take several turns.
pub(crate) struct Scan {
    pub(crate) visit: Visit,
    /// `Unspecified` selects all states.
    pub(crate) state: JobState,
    pub(crate) next: (VBucketId, Offset),
    /// Whether only the job at `next` is selected.
    pub(crate) is_single: bool,
    /// The pass omits the jobs before these positions.
    pub(crate) since: BTreeMap<VBucketId, Offset>,
    pub(crate) wants_positions: bool,
    /// The jobs that a deletion has recalled from their members.
    pub(crate) recalled: Vec<(VBucketId, Offset)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Visit {
    List { max: usize },
    Retry,
    Delete,
}

impl JobsAsked {
    pub(crate) fn parse(group: &GroupName, mut request: JobsRequest, host: &dyn Host) -> Result<Self, Refusal> {
        let mut stated = stated(group, host.patterns(), &request.options, &request.patterns, &[])?;
        stated.is_queue = request.is_queue;
        let rights = request.rights.take();
        let is_stale = request.stale;
        let task = Task::parse(request, Receipts::of(host.shard().cluster(), group));
        Ok(Self {
            task: task.map_err(|reason| refusal(ErrorCode::Malformed, group, reason))?,
            stated,
            rights,
            is_stale,
        })
    }
}

impl Task {
    fn parse(request: JobsRequest, receipts: Receipts) -> Result<Self, String> {
        let JobsRequest { max, wait_ms, job, from, .. } = request;
        let action = request.action();
        let state = JobState::try_from(request.state).map_err(|_| "the state is unknown")?;
        let has_definition = request.is_queue || !request.patterns.is_empty() || !request.options.is_empty();
        if has_definition && !matches!(action, JobsAction::Take | JobsAction::Enqueue) {
            return Err("only a take and an enqueue have patterns and options".to_owned());
        }
        let (name, _) = request.member_name.split_at(request.member_name.floor_char_boundary(limits::NAME_BYTES_MAX));
        let has_identity = request.member_id != 0;
        let sequence = if has_identity { request.sequence } else { 0 };
        let caller = Caller {
            id: MemberId(request.member_id),
            name: name.to_owned(),
            sequence,
            confirms_gaps: request.confirms_gaps,
            is_sure: request.is_sure || has_identity,
        };
        let leaves = request.leave && has_identity;
        let receipts_min = usize::from(!leaves && sequence == 0);
        let order = |kind| {
            Ok(Self::Order(Order {
                kind,
                caller: request.caller_id,
                other_caller: request.other_caller_id,
                sequence: request.sequence,
            }))
        };
        let scan = |visit| {
            let next = job.or(from).as_ref().map_or((VBucketId(0), Offset::ZERO), place);
            let position = |it: &Cursor| Some((VBucketId(it.vbucket.try_into().ok()?), Offset(it.offset)));
            let since = request.since.iter().filter_map(position).collect();
            let wants_positions = request.want_positions;
            Ok(Self::Scan(Scan {
                visit,
                state,
                next,
                is_single: job.is_some(),
                since,
                wants_positions,
                recalled: Vec::new(),
            }))
        };
        match action {
            JobsAction::Unspecified => Err("the request has no known action".to_owned()),
            JobsAction::Take | JobsAction::List if !(1..=JOBS_MAX).contains(&max) => {
                Err(format!("`max` is 1 to {JOBS_MAX}, not {max}"))
            }
            JobsAction::Take if request.options.get("mode").is_some_and(|mode| mode == "exclusive") => {
                Err("an exclusive group needs a member that stays connected".to_owned())
            }
            JobsAction::Take if wait_ms > TAKE_WAIT_MS_MAX => {
                Err(format!("`wait_ms` is at most {TAKE_WAIT_MS_MAX}, not {wait_ms}"))
            }
            JobsAction::Take => Ok(Self::Take { caller, max, wait: Duration::from_millis(wait_ms.into()) }),
            JobsAction::Settle if !(receipts_min..=JOBS_MAX as usize).contains(&request.receipts.len()) => {
                Err(format!("give 1 to {JOBS_MAX} receipts, not {}", request.receipts.len()))
            }
            JobsAction::Settle => request
                .receipts
                .into_iter()
                .map(|it| settlement(it, receipts))
                .collect::<Result<_, _>>()
                .map(|receipts| Self::Settle { caller, receipts, leaves }),
            JobsAction::Enqueue if !(1..=NEW_JOBS_MAX).contains(&request.new_jobs.len()) => {
                Err(format!("give 1 to {NEW_JOBS_MAX} jobs, not {}", request.new_jobs.len()))
            }
            JobsAction::Enqueue if request.new_jobs.iter().filter(|job| job.has_cron()).count() > CRON_JOBS_MAX => {
                Err(format!("give at most {CRON_JOBS_MAX} cron expressions in one request"))
            }
            JobsAction::Enqueue => order(OrderKind::Enqueue(request.new_jobs)),
            JobsAction::Cancel | JobsAction::Get if !(1..=NAME_BYTES_MAX).contains(&request.name.len()) => {
                Err(format!("the name of a job has 1 to {NAME_BYTES_MAX} bytes, not {}", request.name.len()))
            }
            JobsAction::Cancel => order(OrderKind::Cancel(request.name)),
            JobsAction::Get => Ok(Self::Get(request.name)),
            JobsAction::Count => Ok(Self::Count),
            JobsAction::Trail => Ok(Self::Trail(Offset(from.map_or(0, |from| from.offset)))),
            JobsAction::List => scan(Visit::List { max: max as usize }),
            JobsAction::Retry | JobsAction::Delete if state == JobState::Unspecified && job.is_none() => {
                Err("name one job, or a state".to_owned())
            }
            JobsAction::Retry if matches!(state, JobState::Waiting | JobState::Running) => {
                Err("only dead and delayed jobs can be retried".to_owned())
            }
            JobsAction::Delete if state == JobState::Running => Err("running jobs cannot be deleted".to_owned()),
            JobsAction::Retry => scan(Visit::Retry),
            JobsAction::Delete => scan(Visit::Delete),
        }
    }
}

fn settlement(receipt: Receipt, receipts: Receipts) -> Result<(Lease, Receipt), String> {
    if matches!(SettleKind::try_from(receipt.kind), Ok(SettleKind::AckTo) | Err(_)) {
        return Err(format!("a receipt cannot have the settlement {}", receipt.kind));
    }
    let foreign =
        || format!("nothing is settled, because this is no receipt of this group and cluster: {:?}", receipt.receipt);
    Ok((receipts.read(&receipt.receipt).ok_or_else(foreign)?, receipt))
}

/// No cluster has the vbucket `u16::MAX`, so the group ignores a larger number, as it does for any unknown message.
pub(crate) fn place(place: &MessagePlace) -> (VBucketId, Offset) {
    (VBucketId(u16::try_from(place.vbucket).unwrap_or(u16::MAX)), Offset(place.offset))
}
