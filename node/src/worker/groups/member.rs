//! Serves the requests of a group's member at the coordinator.

use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use broky_group::{Group, MemberId, Nack, Session};
use broky_proto::error::Refusal;
use broky_proto::id::{Epoch, Offset, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{ConsumeRequest, ErrorCode, GroupChange, Join, Settle, SettleKind, Settlement};
use bytes::Bytes;
use prost::Message as _;
use tokio::sync::mpsc;

use super::call::{MemberCall, ResponseSender};
use super::join::{Joining, of_options, refusal};
use super::running::Running;
use super::seats::CallId;
use crate::worker::Worker;

/// No coordinator has this epoch. With it, a stopping node leaves for its members.
const NODE_STOPS: u64 = 0;

/// The first request of a `Consume` call.
pub(crate) enum First {
    Join(Join),
    Change(GroupChange),
}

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
        let joining = match MemberCall::decode_first(first)? {
            First::Join(join) => Joining::parse(join, self.shard.read().config().vbuckets.get())?,
            First::Change(change) => {
                responses.send(broky_proto::frame::encode(&self.change_group(change).await?)).await;
                return Ok(());
            }
        };
        let new = async || self.new_options(&joining.group, &joining.join.options, joining.rights.as_ref()).await;
        let group = self.group_of(&joining.group, new, joining.rejoin.is_some()).await?;
        self.check_patterns(&group, &joining).await?;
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

    /// A node of broky 0.2 checks the user's permission for the stated patterns only, and passes on any `rights` that the
    /// client has set. So while such a node may run, a member must state the patterns of its group.
    async fn check_patterns(&self, group: &Running, joining: &Joining) -> Result<(), Refusal> {
        let same = group.look(|state| state.group.options().check_same(&joining.interest));
        let is_stated = joining.interest.has_patterns();
        if is_stated && same.is_ok() || joining.rights.is_some() && self.groups.hub.await_upgraded().await {
            return Ok(());
        }
        same.map_err(|error| of_options(&group.name, &error))?;
        Err(refusal(ErrorCode::BadPattern, &group.name, "state the patterns until all nodes are upgraded".to_owned()))
    }
}

impl Seat {
    /// Applies one request of the member to the group. Returns `Break` when the member's call must end.
    fn handle(&self, now: Timestamp, request: Bytes) -> Result<ControlFlow<()>, Refusal> {
        // When the member has reconnected, end this old call. Otherwise its late requests would change the credit and
        // settle the messages of the new call.
        if !self.group.look(|state| state.seats.is_current(self.id, self.call)) {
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
        // A member that leaves returns all its open messages. It may not have begun them, so the group decides on the blame.
        let mut returned = Vec::new();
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
                SettleKind::Ack => group.ack(now, from, vbucket, offset),
                SettleKind::AckTo => group.ack_to(now, from, vbucket, offset),
                SettleKind::Extend => group.extend(now, from, vbucket, offset),
                SettleKind::Nack if delay_ms == 0 && settle.leave => returned.push((vbucket, offset)),
                SettleKind::Nack if delay_ms == 0 => nack(Nack::Now)?,
                SettleKind::Nack => nack(Nack::After(Duration::from_millis(delay_ms.into())))?,
                SettleKind::DeadLetter => nack(Nack::DeadLetter)?,
            }
        }
        if settle.leave {
            match settle.epoch {
                NODE_STOPS => group.disconnect(self.id),
                _ => group.leave_unstarted(self.id, &returned),
            }
            return Ok(ControlFlow::Break(()));
        }
        Ok(ControlFlow::Continue(()))
    }

    fn violation(&self, reason: &str) -> Refusal {
        refusal(ErrorCode::ProtocolViolation, &self.group.name, reason.to_owned())
    }
}

impl MemberCall {
    /// The last request of a member whose node stops.
    pub(crate) fn farewell() -> Bytes {
        let settle = Settle { epoch: NODE_STOPS, leave: true, ..Settle::default() };
        ConsumeRequest { request: Some(Request::Settle(settle)) }.encode_to_vec().into()
    }

    /// Decodes the first request of a call.
    pub(crate) fn decode_first(request: Bytes) -> Result<First, Refusal> {
        match decode(request)? {
            Some(Request::Join(join)) => Ok(First::Join(join)),
            Some(Request::Change(change)) => Ok(First::Change(change)),
            Some(Request::Settle(_) | Request::Credit(_)) | None => {
                Err(Refusal::new(ErrorCode::ProtocolViolation, "the first request must be `join` or `change`"))
            }
        }
    }
}

fn decode(request: Bytes) -> Result<Option<Request>, Refusal> {
    let request = ConsumeRequest::decode(request);
    request.map(|request| request.request).map_err(|error| Refusal::new(ErrorCode::Malformed, error.to_string()))
}
