//! `PubSub.Take` and `PubSub.Settle`: the long poll and the receipts of HTTP's workers.

use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::pubsub_v1::settle_request::Outcome;
use broky_proto::pubsub_v1::{Job, Jobs, SettleRequest, SettleResponse, TakeRequest};
use broky_proto::v1::{self, ErrorCode, JobsAction, JobsRequest, ReceiptResult, SettleKind};
use bytes::Bytes;
use tonic::Status;

use super::message::{self, add_gap};
use super::requests::reply;
use super::{fault_of_chaos, status_of};
use crate::gateway::taker::{WAIT_MS_DEFAULT, id_of, milliseconds, name_of, receipts_of};
use crate::worker::Session;

/// Waits for three quarters of the call's `timeout`, so that the answer arrives in time.
pub(super) async fn take(session: &Session, request: TakeRequest, timeout: Option<Duration>) -> Result<Jobs, Status> {
    let TakeRequest { group, patterns, options, member, sequence, max, create_queue } = request;
    if sequence > 0 && member.is_empty() {
        return Err(status_of(&Refusal::new(ErrorCode::Malformed, "a sequence needs a member")));
    }
    let wait_ms = timeout.and_then(|timeout| u32::try_from(timeout.as_millis() * 3 / 4).ok());
    let request = JobsRequest {
        group,
        patterns: patterns.into_iter().map(Bytes::from).collect(),
        options,
        action: JobsAction::Take.into(),
        max: max.max(1),
        wait_ms: wait_ms.map_or(WAIT_MS_DEFAULT, |wait_ms| wait_ms.min(WAIT_MS_DEFAULT)),
        member_id: member_id(&member),
        member_name: name_of(member.as_bytes()),
        sequence,
        confirms_gaps: true,
        is_queue: create_queue,
        ..JobsRequest::default()
    };
    let response = session.jobs_with_definition(request).await.map_err(|refusal| status_of(&refusal))?;
    if session.loses_take(sequence, &response).await {
        return Err(fault_of_chaos(timeout));
    }
    let deadline_ms = response.definition.map_or(0, |definition| milliseconds(&definition, "ack_deadline_ms"));
    let taken = response.jobs.unwrap_or_default();
    let job = |it: v1::Job| Job {
        message: it.message.map(message::of),
        receipt: it.receipt,
        attempt: it.attempts,
        name: it.name,
    };
    let mut gaps = Vec::new();
    taken.gaps.iter().for_each(|gap| add_gap(&mut gaps, gap, gap.to.saturating_sub(gap.from)));
    Ok(Jobs {
        jobs: taken.jobs.into_iter().map(job).collect(),
        gaps,
        ack_deadline_ms: deadline_ms.try_into().unwrap_or(u32::MAX),
    })
}

pub(super) async fn settle(session: &Session, request: SettleRequest) -> Result<SettleResponse, Refusal> {
    let SettleRequest { group, member, receipts, outcome, delay_ms, error, replies } = request;
    let malformed = |reason| Err(Refusal::new(ErrorCode::Malformed, reason));
    let (kind, has_delay, has_error) = match Outcome::try_from(outcome) {
        Ok(Outcome::Ack) => (SettleKind::Ack, false, false),
        Ok(Outcome::Nack) => (SettleKind::Nack, true, true),
        Ok(Outcome::Extend) => (SettleKind::Extend, false, false),
        Ok(Outcome::Postpone) => (SettleKind::Postpone, true, false),
        Ok(Outcome::DeadLetter) => (SettleKind::DeadLetter, false, true),
        Err(_) => return malformed("outcome must be ACK, NACK, EXTEND, POSTPONE or DEAD_LETTER"),
    };
    // ACK is the default. So a worker that forgets the outcome of a failure would lose its job.
    if delay_ms > 0 && !has_delay || !error.is_empty() && !has_error {
        return malformed("delay_ms needs the outcome NACK or POSTPONE, and error needs NACK or DEAD_LETTER");
    }
    let request = JobsRequest {
        group,
        action: JobsAction::Settle.into(),
        receipts: receipts_of(receipts.clone(), kind, delay_ms, error)?,
        member_id: member_id(&member),
        is_sure: true,
        ..JobsRequest::default()
    };
    // After a failure between the two steps, the job must still be there to get its reply.
    reply(session, replies).await?;
    if receipts.is_empty() {
        return Ok(SettleResponse::default());
    }
    let response = session.jobs(request).await?;
    let stale = receipts.into_iter().zip(response.results()).filter(|(_, result)| *result != ReceiptResult::Ok);
    Ok(SettleResponse { stale: stale.map(|(receipt, _)| receipt).collect() })
}

fn member_id(member: &str) -> u64 {
    if member.is_empty() { 0 } else { id_of(member.as_bytes()) }
}
