//! Makes the calls with one request and one response, for callers that speak HTTP.

use std::future::poll_fn;
use std::time::{Duration, Instant};

use broky_group::{First, GroupName, group_name, vbucket_of};
use broky_proto::error::Refusal;
use broky_proto::frame::PREFIX_LEN;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{ConsumeRequest, ConsumeResponse, ErrorCode, JobsAction, JobsRequest};
use prost::Message as _;
use ring::rand::{SystemRandom, generate};

use super::{CallKind, Driver};
use crate::memory::account::Purpose;
use crate::worker::is_costly;

/// The wait for a response, besides the wait that the request asks for. The coordinator gives up earlier.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// A request for jobs looks for a coordinator for this long, with these pauses.
const FAILOVER_MAX: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(25);
/// A worker keeps at most this many callers for later requests.
const CALLERS_MAX: usize = 16_384;

impl Driver {
    /// Passes a change or a request for jobs to the group's coordinator, and returns its response.
    pub(in crate::worker) async fn ask(self, request: First) -> Result<ConsumeResponse, Refusal> {
        match request {
            First::Change(change) => {
                self.exchange(&group_name(&change.group)?, Request::Change(change), Duration::ZERO).await
            }
            First::Jobs(jobs)
                if jobs.caller_id == 0 && matches!(jobs.action(), JobsAction::Enqueue | JobsAction::Cancel) =>
            {
                self.ask_as_caller(jobs).await
            }
            First::Jobs(jobs) => self.ask_jobs(jobs).await,
            First::Join(_) => unreachable!("a member needs a stream"),
        }
    }

    /// Gives a request a caller's id, so that it takes effect once. A group keeps a response for each id, so the ids are reused.
    async fn ask_as_caller(&self, request: JobsRequest) -> Result<ConsumeResponse, Refusal> {
        let idle = self.0.groups.callers.borrow_mut().pop();
        let (caller_id, previous) = idle.map_or_else(new_caller, Ok)?;
        let sequence = previous + 1;
        let response = self.ask_jobs(JobsRequest { caller_id, sequence, ..request }).await;
        let mut callers = self.0.groups.callers.borrow_mut();
        if callers.len() < CALLERS_MAX {
            callers.push((caller_id, sequence));
        }
        response
    }

    /// Repeats the request while the coordinator changes. That is safe, if an enqueue or a cancellation has a caller's id.
    async fn ask_jobs(&self, request: JobsRequest) -> Result<ConsumeResponse, Refusal> {
        let name = group_name(&request.group)?;
        let begun = Instant::now();
        let mut failed_at = None;
        loop {
            let waited_ms = failed_at.map_or(0, |_| begun.elapsed().as_millis().try_into().unwrap_or(u32::MAX));
            let wait_ms = request.wait_ms.saturating_sub(waited_ms);
            let attempt = Request::Jobs(JobsRequest { wait_ms, ..request.clone() });
            match self.exchange(&name, attempt, Duration::from_millis(wait_ms.into())).await {
                Err(Refusal { code: ErrorCode::NotLeader | ErrorCode::NotReady | ErrorCode::ShuttingDown, .. })
                    if failed_at.get_or_insert_with(Instant::now).elapsed() < FAILOVER_MAX || wait_ms > 0 => {}
                result => return result,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn exchange(&self, name: &GroupName, request: Request, wait: Duration) -> Result<ConsumeResponse, Refusal> {
        let (call, requests, mut responses) = self.new_call();
        // The send cannot fail, because the queue is new. Its end tells the coordinator that the caller has gone.
        let _ = requests.try_send(ConsumeRequest { request: Some(request) }.encode_to_vec().into());
        let vbucket = vbucket_of(name, self.0.shard.read().config().vbuckets);
        let epoch = self.0.peers.map().vbucket(vbucket).map(|it| it.epoch.0);
        let mut topology = self.0.clients.topology.clone();
        self.pass_call(name, CallKind::Single, call)?;
        let response = tokio::select! {
            biased;
            response = poll_fn(|cx| responses.poll_next(cx)) => response,
            // A paused coordinator does not end the call.
            Ok(_) = topology.wait_for(|it| it.epochs.get(usize::from(vbucket.0)).copied() > epoch) => None,
            () = tokio::time::sleep(wait + RESPONSE_TIMEOUT) => None,
        };
        let unknown = || {
            Refusal::new(
                ErrorCode::NotReady,
                format!("group {name}: the coordinator has not confirmed the change; retry"),
            )
        };
        let mut encoded = response.ok_or_else(unknown)??.slice(PREFIX_LEN..);
        // The headers are in the messages of the jobs of the response.
        if is_costly(&encoded, 3) {
            let _charge = self.0.clients.account.force(Purpose::Answer, encoded.len());
            encoded = self.0.clients.decoding.turn_for(encoded).await;
        }
        ConsumeResponse::decode(encoded).map_err(|_| unknown())
    }
}

fn new_caller() -> Result<(u64, u64), Refusal> {
    let random = generate(&SystemRandom::new());
    let random = random.map_err(|_| Refusal::new(ErrorCode::Unspecified, "the system has no random numbers"))?;
    Ok((u64::from_le_bytes(random.expose()).max(1), 0))
}
