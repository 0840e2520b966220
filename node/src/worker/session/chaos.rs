//! The faults that [`Harness`] aims at calls.
//!
//! **Invariant:** a real failure could have the same effect, so a correct program passes. A repeat can follow the confirmation of
//! its acknowledgement, as when the job had reached another worker before.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use broky_group::First;
use broky_proto::error::Refusal;
use broky_proto::frame::{self, PREFIX_LEN};
use broky_proto::request::INBOX_PREFIX;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{
    ConsumeRequest, ConsumeResponse, JobsRequest, MessagePlace, ReceiptResult, SettleKind, Settlement,
};
use broky_proto::wire::Push;
use bytes::Bytes;
use prost::Message as _;
use tokio::sync::mpsc;

use super::Session;
use crate::chaos::{CallEvent, Harness};
use crate::worker::groups::ResponseSender;

/// A refused call waits so long, so that later calls can overtake it. Its whole deadline would leave a run few calls.
const REFUSAL_WAIT: Duration = Duration::from_millis(300);

/// Breaks the call of a member that stays connected.
pub(super) struct MemberChaos {
    harness: Arc<Harness>,
    /// A real failure would repeat all later jobs of a key_partition too. So such a member keeps its acknowledgements.
    is_ordered: AtomicBool,
}

impl Session {
    pub(crate) fn harness(&self) -> Option<&Arc<Harness>> {
        self.worker.clients.harness.as_ref()
    }

    /// Serves a single push, enqueue or request. Returns `None` when the call must time out.
    pub(crate) async fn write_under_chaos<T>(
        &self,
        write: impl Future<Output = T>,
        is_stored: impl FnOnce(&T) -> bool,
    ) -> Option<T> {
        let Some(harness) = self.harness() else { return Some(write.await) };
        if harness.is_fault(CallEvent::Write).await {
            tokio::time::sleep(REFUSAL_WAIT).await;
            return None;
        }
        let answer = write.await;
        let is_lost = is_stored(&answer) && harness.is_fault(CallEvent::Stored).await;
        (!is_lost).then_some(answer)
    }

    /// Whether the answer to a take must be lost. Without a sequence, each such job would wait for its deadline.
    pub(crate) async fn loses_take(&self, sequence: u64, response: &ConsumeResponse) -> bool {
        let Some(harness) = self.harness() else { return false };
        let has_jobs = response.jobs.iter().any(|it| it.jobs.iter().any(|job| !job.receipt.is_empty()));
        sequence > 0 && has_jobs && harness.is_fault(CallEvent::Taken).await
    }

    /// Makes an admitted call on jobs. A lost acknowledgement returns its job at once, and is no failure.
    pub(super) async fn jobs_under_chaos(
        &self,
        harness: &Harness,
        request: JobsRequest,
    ) -> Result<ConsumeResponse, Refusal> {
        let ack = request.receipts.iter().position(|it| it.kind() == SettleKind::Ack);
        let mut response = None;
        if let Some(ack) = ack
            && harness.is_fault(CallEvent::Ack).await
        {
            let mut changed = request.clone();
            changed.receipts.get_mut(ack).into_iter().for_each(|receipt| receipt.set_kind(SettleKind::Repeat));
            // Unlike a repeat, a late or repeated acknowledgement succeeds.
            let is_applied =
                |it: &ConsumeResponse| it.jobs.iter().any(|it| it.results().nth(ack) == Some(ReceiptResult::Ok));
            response = Some(self.ask_group(First::Jobs(changed)).await?).filter(is_applied);
        }
        let response = match response {
            Some(response) => response,
            None => self.ask_group(First::Jobs(request)).await?,
        };
        note_redeliveries(harness, &response);
        if ack.is_some() {
            harness.is_fault(CallEvent::Acked).await;
        }
        Ok(response)
    }
}

impl MemberChaos {
    pub(super) fn new(harness: Arc<Harness>) -> Self {
        Self { harness, is_ordered: AtomicBool::new(false) }
    }

    pub(super) fn note_response(&self, framed: &Bytes) {
        let Ok(response) = ConsumeResponse::decode(framed.slice(PREFIX_LEN..)) else { return };
        if let Some(mode) = response.definition.as_ref().and_then(|definition| definition.options.get("mode")) {
            self.is_ordered.store(mode != "round_robin", Ordering::Relaxed);
        }
        note_redeliveries(&self.harness, &response);
    }

    /// Passes a request of the member to its coordinator. A failed send means that the coordinator has ended the call.
    pub(super) async fn pass(&self, request: Bytes, coordinator: &mpsc::Sender<Bytes>, member: &ResponseSender) {
        let is_ack = |it: &Settlement| it.kind() == SettleKind::Ack;
        let mut settle = match ConsumeRequest::decode(request.clone()).ok().and_then(|it| it.request) {
            Some(Request::Settle(settle)) if settle.settlements.iter().any(is_ack) => settle,
            Some(_) | None => return drop(coordinator.send(request).await),
        };
        if let Some(ack) = settle.settlements.iter_mut().find(|it| is_ack(it))
            && !self.is_ordered.load(Ordering::Relaxed)
            && self.harness.is_fault(CallEvent::Ack).await
        {
            ack.set_kind(SettleKind::Repeat);
            // A library hides the repeat of a job that it has acknowledged. In reality, another worker would get that job.
            let unacked = vec![MessagePlace { vbucket: ack.vbucket, offset: ack.offset }];
            member.send(frame::encode(&ConsumeResponse { unacked, ..ConsumeResponse::default() })).await;
        }
        let request = ConsumeRequest { request: Some(Request::Settle(settle)) };
        drop(coordinator.send(request.encode_to_vec().into()).await);
        self.harness.is_fault(CallEvent::Acked).await;
    }
}

/// The load of the harness itself goes to an inbox.
#[cold]
pub(in crate::worker) fn note_push(harness: &Harness, request: &[u8], push: &Push) {
    let mut keys = push.entries.iter().map(|entry| entry.key.of(entry.message.of(request)));
    if !push.is_read && keys.any(|key| !key.starts_with(INBOX_PREFIX.as_bytes())) {
        harness.note(CallEvent::Traffic);
    }
}

fn note_redeliveries(harness: &Harness, response: &ConsumeResponse) {
    let taken = response.jobs.iter().flat_map(|it| &it.jobs).filter(|job| !job.receipt.is_empty());
    let attempts = response.attempts.iter().copied().chain(taken.map(|job| job.attempts));
    attempts.filter(|attempt| *attempt > 1).for_each(|_| harness.note(CallEvent::Redelivery));
}
