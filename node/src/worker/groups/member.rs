//! Serves the requests of a group's member at the coordinator.

use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use broky_group::{Group, MemberId, Nack, Session};
use broky_proto::error::Refusal;
use broky_proto::id::{Epoch, Offset, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{ConsumeRequest, ErrorCode, Join, Settle, SettleKind, Settlement};
use bytes::Bytes;
use prost::Message as _;
use tokio::sync::mpsc;

use super::call::{MemberCall, ResponseSender};
use super::join::{Joining, refusal};
use super::running::{CallId, Running};
use crate::worker::Worker;

/// A member that has joined a group. Dropping this value removes the member from the group.
struct Seat {
    group: Rc<Running>,
    id: MemberId,
    call: CallId,
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.group.leave(self.id, self.call);
    }
}

impl Worker {
    /// Serves a member until it leaves or breaks the protocol.
    pub(super) async fn run_member(
        self: &Rc<Self>,
        mut requests: mpsc::Receiver<Bytes>,
        responses: ResponseSender,
    ) -> Result<(), Refusal> {
        let Some(first) = requests.recv().await else { return Ok(()) };
        let joining = Joining::parse(MemberCall::decode_join(first)?, self.shard.read().config().vbuckets.get())?;
        let group = self.group_of(&joining).await?;
        let (id, call) = group.join(self, joining, responses)?;
        let seat = Seat { group, id, call };
        while let Some(request) = requests.recv().await {
            self.spin.note_work();
            if seat.handle(self.peers.now(), request)?.is_break() {
                break;
            }
        }
        Ok(())
    }
}

impl Seat {
    /// Applies one request of the member to the group. Returns `Break` when the member's call must end.
    fn handle(&self, now: Timestamp, request: Bytes) -> Result<ControlFlow<()>, Refusal> {
        // When the member has reconnected, end this old call. Otherwise its late requests would change the credit and
        // settle the messages of the new call.
        if !self.group.is_current(self.id, self.call) {
            return Ok(ControlFlow::Break(()));
        }
        match decode(request)? {
            Some(Request::Settle(settle)) => self.group.change(|group| self.settle(group, now, settle)),
            Some(Request::Credit(credit)) => {
                self.group.change(|group| group.grant(self.id, credit));
                Ok(ControlFlow::Continue(()))
            }
            Some(Request::Join(_) | Request::Change(_)) => Err(self.violation("the member has joined already")),
            None => Err(self.violation("a request holds nothing")),
        }
    }

    fn settle(&self, group: &mut Group, now: Timestamp, settle: Settle) -> Result<ControlFlow<()>, Refusal> {
        let from = Session { member: self.id, epoch: Epoch(settle.epoch) };
        for gap in settle.gaps {
            let Ok(vbucket) = u16::try_from(gap.vbucket) else { continue };
            group.confirm_gap(from, VBucketId(vbucket), Offset(gap.from)..Offset(gap.to));
        }
        for settlement in settle.settlements {
            let Settlement { vbucket, offset, delay_ms, .. } = settlement;
            let kind = SettleKind::try_from(settlement.kind);
            let kind = kind.map_err(|_| self.violation(&format!("unknown settlement {}", settlement.kind)))?;
            // A vbucket number above `u16::MAX` becomes the placeholder `u16::MAX`. No cluster has this vbucket, so the
            // group ignores the settlement, as it does for any unknown message.
            let (vbucket, offset) = (VBucketId(u16::try_from(vbucket).unwrap_or(u16::MAX)), Offset(offset));
            let mut nack =
                |how| group.nack(now, from, vbucket, offset, how).map_err(|error| self.violation(&error.to_string()));
            match kind {
                SettleKind::Ack => group.ack(from, vbucket, offset),
                SettleKind::AckTo => group.ack_to(from, vbucket, offset),
                SettleKind::Extend => group.extend(now, from, vbucket, offset),
                SettleKind::Nack if delay_ms == 0 => nack(Nack::Now)?,
                SettleKind::Nack => nack(Nack::After(Duration::from_millis(delay_ms.into())))?,
                SettleKind::DeadLetter => nack(Nack::DeadLetter)?,
            }
        }
        if settle.leave {
            group.leave_unstarted(self.id);
            return Ok(ControlFlow::Break(()));
        }
        Ok(ControlFlow::Continue(()))
    }

    fn violation(&self, reason: &str) -> Refusal {
        refusal(ErrorCode::ProtocolViolation, &self.group.name, reason.to_owned())
    }
}

impl MemberCall {
    /// Decodes the first request of a member.
    pub(crate) fn decode_join(request: Bytes) -> Result<Join, Refusal> {
        match decode(request)? {
            Some(Request::Join(join)) => Ok(join),
            Some(Request::Settle(_) | Request::Credit(_) | Request::Change(_)) | None => {
                Err(Refusal::new(ErrorCode::ProtocolViolation, "the first request must be `join`"))
            }
        }
    }
}

fn decode(request: Bytes) -> Result<Option<Request>, Refusal> {
    let request = ConsumeRequest::decode(request);
    request.map(|request| request.request).map_err(|error| Refusal::new(ErrorCode::Malformed, error.to_string()))
}
