//! The calls with one request and one response, besides a push.

use std::future::poll_fn;
use std::task::Poll;
use std::time::{Duration, Instant};

use broky_group::{First, group_name, vbucket_of};
use broky_proto::error::Refusal;
use broky_proto::limits::KEY_BYTES_MAX;
use broky_proto::v1::{
    ConsumeResponse, ErrorCode, GroupAction, GroupChange, JobsAction, JobsRequest, JobsResponse, Join, NewJob,
    RespondersRequest,
};
use broky_shard::ShardConfig;
use prost::Message as _;

use super::Session;
use crate::audit::Audit;
use crate::chaos::CallEvent;
use crate::memory::account::Purpose;
use crate::worker::Sought;
use crate::worker::groups::Groups;
use crate::worker::service::cut_off;

/// A question about responders may have taken this much longer to the node than its request.
const JITTER: Duration = Duration::from_millis(20);
/// The memory of a decoded receipt, with its copies in the gateway and for a retry.
const RECEIPT_BYTES: usize = 280;

impl Session {
    /// Makes a call on the jobs of a group. Dropping the future ends a take.
    pub(crate) async fn jobs(&self, request: JobsRequest) -> Result<JobsResponse, Refusal> {
        Ok(self.jobs_with_definition(request).await?.jobs.unwrap_or_default())
    }

    /// Like [`Session::jobs`], but returns the whole response, which can have the group's definition.
    pub(crate) async fn jobs_with_definition(&self, request: JobsRequest) -> Result<ConsumeResponse, Refusal> {
        let bytes = request.encoded_len() + request.receipts.len() * RECEIPT_BYTES;
        let _copies = self.account().force(Purpose::Request, bytes);
        let request = self.admit(request).await?;
        match self.harness() {
            Some(harness) => Box::pin(self.jobs_under_chaos(harness, request)).await,
            None => self.ask_group(First::Jobs(request)).await,
        }
    }

    /// Creates, updates or deletes a group.
    pub(crate) async fn change(&self, change: GroupChange) -> Result<ConsumeResponse, Refusal> {
        self.ask_group(First::Change(self.admit_change(change)?)).await
    }

    pub(super) async fn ask_group(&self, request: First) -> Result<ConsumeResponse, Refusal> {
        self.check_token()?;
        self.check_coordinator(&request)?;
        let mut end = self.call_end();
        let audit = self.audit(&request);
        let response = tokio::select! {
            biased;
            response = Groups::of(&self.worker).ask(request) => response,
            refusal = poll_fn(|cx| end.check(cx).map_or_else(Poll::Ready, |()| Poll::Pending)) => Err(self.dismiss(refusal)),
        };
        if let Some(audit) = audit {
            audit.finish(outcome_of(response.as_ref()).as_deref());
        }
        response
    }

    /// Fails when the node is cut off, and the request would have to wait for the end of the cut.
    pub(super) fn check_coordinator(&self, request: &First) -> Result<(), Refusal> {
        let (group, is_count) = match request {
            First::Join(join) => (&join.group, false),
            First::Change(change) => (&change.group, false),
            First::Jobs(jobs) => (&jobs.group, jobs.action() == JobsAction::Count),
        };
        self.check_reach(group, is_count)
    }

    /// Fails when the node is cut off from the coordinator of a group. A call that this refuses has had no effect.
    pub(crate) fn check_reach(&self, group: &str, is_count: bool) -> Result<(), Refusal> {
        if !self.worker.clients.service.is_cut_off() {
            return Ok(());
        }
        let ShardConfig { me, vbuckets, .. } = *self.worker.shard.read().config();
        let id = vbucket_of(&group_name(group)?, vbuckets);
        let is_answered_here = is_count && self.worker.peers.map().vbucket(id).is_some_and(|it| it.leader == Some(me));
        if self.is_cut_from(id) && !is_answered_here { Err(self.dismiss(cut_off())) } else { Ok(()) }
    }

    /// Begins the log line of a request. `None` when the request removes and changes nothing, or is ordinary traffic.
    pub(super) fn audit(&self, request: &First) -> Option<Audit> {
        let call = match request {
            First::Join(_) => return None,
            First::Change(change) => {
                let verb = match change.action() {
                    GroupAction::Unspecified | GroupAction::Create => return None,
                    GroupAction::Update => "update",
                    GroupAction::SeekEarliest | GroupAction::SeekLive | GroupAction::SeekTime => "seek",
                    GroupAction::Delete => "delete",
                };
                format!("{verb} the group {}", change.group)
            }
            First::Jobs(jobs) => {
                let selection = || match jobs.job {
                    Some(job) => format!("the job {}:{}", job.vbucket, job.offset),
                    None => format!("the {:?} jobs", jobs.state()).to_lowercase(),
                };
                match jobs.action() {
                    JobsAction::Delete => format!("delete {} of {}", selection(), jobs.group),
                    JobsAction::Retry => format!("retry {} of {}", selection(), jobs.group),
                    JobsAction::Cancel => format!("cancel the job of {} with the name {}", jobs.group, jobs.name),
                    JobsAction::Unspecified
                    | JobsAction::Take
                    | JobsAction::Settle
                    | JobsAction::List
                    | JobsAction::Enqueue
                    | JobsAction::Get
                    | JobsAction::Count
                    | JobsAction::Trail => return None,
                }
            }
        };
        Some(Audit::new(self.user.full_name(), self.worker.clients.address(self.connection), &call))
    }

    /// Whether a request certainly has no responder.
    pub(crate) async fn lacks_responders(&self, request: RespondersRequest) -> Result<bool, Refusal> {
        let RespondersRequest { key, key_partition, age_ms, groups_only } = request;
        if key.len().max(key_partition.len()) > KEY_BYTES_MAX {
            return Err(Refusal::new(
                ErrorCode::LimitExceeded,
                format!("a key or key_partition has more than {KEY_BYTES_MAX} bytes"),
            ));
        }
        if !self.user.may_push(&key) {
            self.worker.clients.access.note_denied(&self.user, 1, "push");
            return Err(Refusal::new(
                ErrorCode::Denied,
                format!("{} may not push to \"{}\"", self.user.name, key.escape_ascii()),
            ));
        }
        let Some(begun) = Instant::now().checked_sub(Duration::from_millis(age_ms.into()) + JITTER) else {
            return Ok(false);
        };
        let sought = Sought { key: key.into(), key_partition: key_partition.into(), in_records: false, groups_only };
        let worker = &self.worker;
        let is_here = sought.time_without_responder(&worker.shard.read(), &worker.peers.map(), &worker.departed)
            <= begun.elapsed();
        Ok(!is_here && self.worker.errands.lacks_responders(sought, begun).await)
    }

    /// Checks the permission for the group, and adds the user's rights for the coordinator.
    pub(super) fn admit_change(&self, change: GroupChange) -> Result<GroupChange, Refusal> {
        group_name(&change.group)?;
        let GroupChange { group, patterns, options, .. } = change.clone();
        self.worker.clients.access.check_join(&self.user, &Join { group, patterns, options, ..Join::default() })?;
        Ok(GroupChange { rights: Some(self.user.rights()), ..change })
    }

    /// Checks the permission for the group, and adds the user's rights for the coordinator. Waits for the user's rate limit.
    pub(super) async fn admit(&self, mut request: JobsRequest) -> Result<JobsRequest, Refusal> {
        group_name(&request.group)?;
        if let Some(harness) = self.harness().filter(|_| !request.new_jobs.is_empty()) {
            harness.note(CallEvent::Traffic);
        }
        if let Some(meter) = self.user.meter.as_ref().filter(|meter| meter.has_rate() && !request.new_jobs.is_empty()) {
            tokio::time::sleep(meter.note_pushed(Instant::now(), 0)).await;
            meter.note_pushed(Instant::now(), request.encoded_len());
        }
        self.gauge.note_pushed(
            self.user.full_name(),
            || request.encoded_len(),
            &request.new_jobs,
            |job| {
                let key = job.message.as_ref().map(|message| &message.key[..]).filter(|key| !key.is_empty());
                (key.unwrap_or(request.group.as_bytes()), job.encoded_len())
            },
        );
        // A producer needs only the permission to push, which the coordinator checks. It can then create no group.
        let is_restored = |job: &NewJob| job.is_done || job.message.as_ref().is_some_and(|it| !it.restored.is_empty());
        let is_order = matches!(request.action(), JobsAction::Enqueue | JobsAction::Cancel);
        if is_order
            && request.patterns.is_empty()
            && request.options.is_empty()
            && !request.new_jobs.iter().any(is_restored)
        {
            request.is_queue &= self.user.may_join(&request.group);
            return Ok(JobsRequest { rights: self.user.limited_rights(), ..request });
        }
        let JobsRequest { group, patterns, options, .. } = &request;
        let join =
            Join { group: group.clone(), patterns: patterns.clone(), options: options.clone(), ..Join::default() };
        self.worker.clients.access.check_join(&self.user, &join)?;
        Ok(JobsRequest { rights: self.user.limited_rights(), ..request })
    }
}

/// The outcome for the log. `None` for a call that any user can make, and that has no effect.
pub(super) fn outcome_of(response: Result<&ConsumeResponse, &Refusal>) -> Option<String> {
    match response {
        Err(Refusal { code: ErrorCode::Denied | ErrorCode::Malformed, .. }) => None,
        Err(refusal) => Some(refusal.to_string()),
        Ok(ConsumeResponse { jobs: None, dropped, .. }) => Some(format!("done, {dropped} jobs dropped")),
        Ok(ConsumeResponse { jobs: Some(jobs), .. }) => Some(match jobs.outcomes.first() {
            Some(cancellation) => format!("{:?}", cancellation.outcome()).to_lowercase(),
            None => format!("done, {} jobs", jobs.count),
        }),
    }
}
