//! Serves the requests of a group's member: its join, its settlements, its credit, and the end of its call.

use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::id::{Epoch, Offset, VBucketId};
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{
    ConsumeRequest, ConsumeResponse, ErrorCode, Joined, MessagePlace, Settle, SettleKind, Settlement,
};
use bytes::Bytes;
use prost::Message as _;

use super::seats::Seats;
use crate::coordinator::driver::{Action, CallId, Context, Step};
use crate::coordinator::requests::{Joining, Weighed, check_group_access, definition, of_join, of_options, place};
use crate::coordinator::storage::Batch;
use crate::group::Group;
use crate::jobs::Nack;
use crate::members::{MemberId, Session};
use crate::options::{Mode, Stated};

/// No coordinator has this epoch. With it, a stopping node leaves for its members.
const NODE_STOPS: u64 = 0;

/// The state of a member after one of its requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum After {
    Stays,
    HasLeft,
    /// The node that serves the member stops. The member may return through another one.
    NodeStops,
}

/// The last request of a member whose node stops or fails, encoded.
#[must_use]
pub fn farewell() -> Bytes {
    let settle = Settle { epoch: NODE_STOPS, leave: true, ..Settle::default() };
    ConsumeRequest { request: Some(Request::Settle(settle)) }.encode_to_vec().into()
}

/// Applies the shared subscription of a join. Returns whether the join must wait until that is stored. Otherwise a failover
/// could end the group while the session is offline.
pub(crate) fn subscribe(group: &mut Group, joining: &mut Joining, creates_group: bool) -> bool {
    let Some(subscription) = &joining.subscription else { return false };
    if let Some(batch) = joining.subscribed_in {
        return !batch.is_stored(group);
    }
    joining.subscribed_in = Some(Batch::next_of(group));
    group.subscribe(subscription, &joining.join.options, creates_group)
}

/// Adds a member, and sends it the `Joined` response.
pub(crate) fn join(
    cx: &mut Context<'_>,
    group: &mut Group,
    seats: &mut Seats,
    call: CallId,
    Joining { mut join, rejoin, rights, takes_recalls, is_taker, subscription, .. }: Joining,
) -> Result<(), Refusal> {
    check_group_access(cx, rights.as_ref(), group)?;
    if rights.is_none() {
        check_stated_patterns(cx, group, &join.options)?;
    }
    let id = join.id;
    let seeks = group.timeline().seeks;
    if let Some(seen_seeks) = rejoin {
        join.options = Stated::default();
        join.held.retain(|_| seen_seeks == seeks);
    }
    if is_taker {
        check_takers(cx, group)?;
        group.join_taker(cx.now(), &join).map_err(|error| of_join(&cx.site.name, &error))?;
        cx.observe(Step::TakerHeard(id), group);
    } else {
        let held = join.held.clone();
        group.join(cx.now(), join).map_err(|error| of_join(&cx.site.name, &error))?;
        if subscription.is_none() {
            group.note_other_member();
        }
        if takes_recalls {
            group.allow_recalls(id, &held);
        }
        cx.observe(Step::Joined(id, &held), group);
    }
    let shard = cx.host.shard();
    // A client that does not know seeks takes one for a lost position, and so forgets its settlements too.
    let lineage = shard.lead(cx.site.vbucket).map(|lead| lead.lineage.0.wrapping_add(seeks));
    let joined = Some(Joined {
        epoch: cx.site.epoch.0,
        cluster_id: shard.cluster().0.to_vec().into(),
        lineage,
        sends_recalls: takes_recalls,
        knows_jobs: true,
    });
    let response = ConsumeResponse { joined, definition: Some(definition(group)), ..ConsumeResponse::default() };
    cx.out.extend([Action::Respond(call, frame::encode(&response)), Action::Listen(call)]);
    seats.add(cx, id, call, rights);
    Ok(())
}

/// Checks that a member without rights has stated the group's present patterns. Its broker has permitted only the stated ones.
fn check_stated_patterns(cx: &Context<'_>, group: &Group, stated: &Stated) -> Result<(), Refusal> {
    if !stated.has_patterns() {
        return Err(cx.refusal(ErrorCode::BadPattern, "a member without rights must state the patterns"));
    }
    group.options().check_same(&stated.interest()).map_err(|error| of_options(&cx.site.name, &error))
}

/// Checks that a group can have takers.
pub(crate) fn check_takers(cx: &Context<'_>, group: &Group) -> Result<(), Refusal> {
    if group.options().mode == Mode::Exclusive {
        return Err(cx.refusal(ErrorCode::GroupMismatch, "an exclusive group needs a member that stays connected"));
    }
    Ok(())
}

/// Applies one request of a member. Ignores a replaced call, whose late requests would change the credit and settle the
/// messages of the new one.
pub(crate) fn handle_request(
    cx: &mut Context<'_>,
    group: &mut Group,
    seats: &mut Seats,
    call: CallId,
    request: Bytes,
) -> After {
    let Some(id) = seats.member_of(call) else { return After::HasLeft };
    let is_taker = group.membership().find_taker(id).is_some();
    if is_taker && request == farewell() {
        return After::NodeStops;
    }
    let handled = Weighed::new(request).and_then(Weighed::decode).and_then(|request| match request {
        _ if is_taker => Err(violation(cx, "a taker sends nothing after its join")),
        Some(Request::Settle(settlements)) => settle(cx, group, id, settlements),
        Some(Request::Credit(credit)) => {
            group.grant(id, credit);
            Ok(After::Stays)
        }
        Some(Request::Join(_) | Request::Change(_) | Request::Jobs(_)) => {
            Err(violation(cx, "the member has joined already"))
        }
        None => Err(violation(cx, "a request holds nothing")),
    });
    match handled {
        Ok(after @ (After::Stays | After::NodeStops)) => return after,
        Ok(After::HasLeft) => seats.remove(cx, id, None),
        Err(refusal) => lose(cx, group, seats, call, Some(refusal)),
    }
    After::HasLeft
}

/// Removes a member that has not said that it leaves.
pub(crate) fn lose(cx: &mut Context<'_>, group: &mut Group, seats: &mut Seats, call: CallId, refusal: Option<Refusal>) {
    let Some(id) = seats.member_of(call) else { return };
    seats.remove(cx, id, refusal);
    group.leave(id);
    cx.observe(Step::Left(id, None), group);
}

fn settle(cx: &mut Context<'_>, group: &mut Group, id: MemberId, settle: Settle) -> Result<After, Refusal> {
    let from = Session { member: id, epoch: Epoch(settle.epoch) };
    for gap in settle.gaps {
        let Ok(vbucket) = u16::try_from(gap.vbucket).map(VBucketId) else { continue };
        group.confirm_gap(from, vbucket, Offset(gap.from)..Offset(gap.to));
        cx.observe(Step::GapConfirmed(from, vbucket, Offset(gap.from)..Offset(gap.to)), group);
    }
    for (vbucket, offset) in settle.returned.iter().map(place) {
        if group.handle_returned(from, vbucket, offset) {
            cx.observe(Step::Returned(id, vbucket, offset), group);
        }
    }
    settle.kept.iter().map(place).for_each(|(vbucket, offset)| group.handle_kept(from, vbucket, offset));
    for (vbucket, offset) in settle.expired.iter().map(place) {
        group.handle_expired(cx.now(), from, vbucket, offset);
        cx.observe(Step::Expired(from, vbucket, offset), group);
    }
    // A member that leaves returns all its open messages. It may not have begun them, so the group decides on the blame.
    let mut returned = Vec::new();
    for Settlement { vbucket, offset, kind, delay_ms, error } in settle.settlements {
        let kind = SettleKind::try_from(kind).map_err(|_| violation(cx, format!("unknown settlement {kind}")))?;
        let (vbucket, offset) = place(&MessagePlace { vbucket, offset });
        let now = cx.now();
        match nack_of(kind, delay_ms) {
            Some(Nack::Now) if settle.leave && error.is_empty() => {
                returned.push((vbucket, offset));
                continue;
            }
            Some(nack) => group.nack(now, from, (vbucket, offset), nack, &error),
            None if kind == SettleKind::Extend => group.extend(now, from, vbucket, offset),
            None if kind == SettleKind::AckTo => group.ack_to(now, from, vbucket, offset),
            None => group.ack(now, from, vbucket, offset),
        }
        cx.observe(Step::Settled(from, kind, vbucket, offset), group);
    }
    if settle.drain {
        group.drain(id);
    }
    if !settle.leave {
        return Ok(After::Stays);
    }
    if settle.epoch == NODE_STOPS {
        return Ok(After::NodeStops);
    }
    group.leave_unstarted(id, &returned);
    cx.observe(Step::Left(id, Some(&returned)), group);
    Ok(After::HasLeft)
}

/// `None` for a settlement that does not return its message.
pub(crate) fn nack_of(kind: SettleKind, delay_ms: u32) -> Option<Nack> {
    let delay = || Duration::from_millis(delay_ms.into());
    match kind {
        SettleKind::Ack | SettleKind::AckTo | SettleKind::Extend => None,
        SettleKind::Nack if delay_ms == 0 => Some(Nack::Now),
        SettleKind::Nack => Some(Nack::After(delay())),
        SettleKind::Postpone => Some(Nack::Postpone(delay())),
        SettleKind::Repeat => Some(Nack::Repeat),
        SettleKind::DeadLetter => Some(Nack::DeadLetter),
    }
}

fn violation(cx: &Context<'_>, reason: impl Into<String>) -> Refusal {
    cx.refusal(ErrorCode::ProtocolViolation, reason)
}
