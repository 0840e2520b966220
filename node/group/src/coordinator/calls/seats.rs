//! The calls of a group's members at the coordinator, and the responses to them.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::time::Timestamp;
use broky_proto::v1::{ConsumeResponse, ErrorCode, Heartbeat, Rights};

use super::response::Response;
use crate::clock::Pause;
use crate::coordinator::driver::{Action, CallId, Context, Step};
use crate::coordinator::requests::{check_access, definition};
use crate::coordinator::storage::Batch;
use crate::group::Group;
use crate::members::MemberId;
use crate::outbox::Outbox;

/// The open `Consume` calls of a group's members. When a member connects again, its new call replaces the old one.
#[derive(Default)]
pub(crate) struct Seats {
    by_member: BTreeMap<MemberId, Seat>,
    by_call: BTreeMap<CallId, MemberId>,
    /// The responses that wait for a commit, and those behind them.
    fenced: VecDeque<Fenced>,
}

/// The responses of one flush.
struct Fenced {
    /// `None` when they only keep their order.
    batch: Option<Batch>,
    since: Timestamp,
    responses: Vec<Action>,
}

struct Seat {
    call: CallId,
    rights: Option<Rights>,
    /// The messages and gaps for the next response to the member.
    next: Response,
}

impl Seats {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_member.is_empty()
    }

    /// The member of a call. `None` when the call has ended, or the member has joined again on another one.
    pub(crate) fn member_of(&self, call: CallId) -> Option<MemberId> {
        self.by_call.get(&call).copied()
    }

    /// Adds the call of a member, and ends its earlier call.
    pub(crate) fn add(&mut self, cx: &mut Context<'_>, id: MemberId, call: CallId, rights: Option<Rights>) {
        if self.by_member.contains_key(&id) {
            // The code must allow a retry. A join that the member has given up can arrive late through another node, and
            // then replaces the call that the member uses.
            self.remove(cx, id, Some(cx.refusal(ErrorCode::NotReady, "the member has joined again on another call")));
        }
        self.by_member.insert(id, Seat { call, rights, next: Response::default() });
        self.by_call.insert(call, id);
    }

    /// Ends the call of a member.
    pub(crate) fn remove(&mut self, cx: &mut Context<'_>, id: MemberId, refusal: Option<Refusal>) {
        if let Some(Seat { call, .. }) = self.by_member.remove(&id) {
            self.by_call.remove(&call);
            cx.out.push(Action::End(call, refusal));
        }
    }

    /// Ends all calls.
    pub(crate) fn end(&mut self, cx: &mut Context<'_>, refusal: &Refusal) {
        cx.out.extend(std::mem::take(self).by_call.into_keys().map(|call| Action::End(call, Some(refusal.clone()))));
    }

    /// Sends the definition to the members after an update. Removes the members whose users may not read the group now.
    pub(crate) fn announce(&mut self, cx: &mut Context<'_>, group: &mut Group) {
        let check = |(id, seat): (&MemberId, &Seat)| {
            Some((*id, check_access(cx, seat.rights.as_ref(), group.options()).err()?))
        };
        for (id, refusal) in self.by_member.iter().filter_map(check).collect::<Vec<_>>() {
            self.remove(cx, id, Some(refusal));
            group.dismiss(id);
            cx.observe(Step::Left(id, Some(&[])), group);
        }
        let framed = frame::encode(&ConsumeResponse { definition: Some(definition(group)), ..Default::default() });
        cx.out.extend(self.by_call.keys().map(|call| Action::Respond(*call, framed.clone())));
    }

    /// Sends the recalls, the assigned messages and the gaps to the members. If the flush is fenced, they wait for the commit of
    /// `batch`.
    pub(crate) fn respond(&mut self, cx: &mut Context<'_>, group: &Group, batch: Batch, out: &mut Outbox) {
        while let Some(Fenced { responses, .. }) =
            self.fenced.pop_front_if(|it| it.batch.is_none_or(|batch| batch.is_committed(group)))
        {
            let is_open =
                |action: &Action| matches!(action, Action::Respond(call, _) if self.by_call.contains_key(call));
            cx.out.extend(responses.into_iter().filter(is_open));
        }
        let first = cx.out.len();
        self.encode(cx, group, out);
        let batch = std::mem::take(&mut out.is_fenced).then_some(batch);
        if first < cx.out.len() && (batch.is_some() || !self.fenced.is_empty()) {
            self.fenced.push_back(Fenced { batch, since: cx.now(), responses: cx.out.split_off(first) });
        }
    }

    /// Restarts the deadlines while a slow commit keeps jobs from their members.
    pub(crate) fn excuse_wait(&self, cx: &mut Context<'_>, group: &mut Group) {
        let deadline = group.options().ack_deadline;
        if self.fenced.front().is_some_and(|it| cx.now().since(it.since) >= deadline / 8) {
            let pause = Pause { length: Duration::ZERO, catch_up: deadline };
            group.postpone_deadlines(cx.now(), pause);
            cx.observe(Step::Paused(pause), group);
        }
    }

    fn encode(&mut self, cx: &mut Context<'_>, group: &Group, out: &mut Outbox) {
        if out.assignments.is_empty() && out.gaps.is_empty() && out.recalls.is_empty() {
            return;
        }
        let time = group.has_expiries().then_some(cx.clock.cluster_ns);
        out.recalls.drain(..).for_each(|(id, vbucket, offset)| self.seat(id).next.push_recall(vbucket, offset));
        for message in out.assignments.drain(..) {
            let seat = self.seat(message.member);
            if !seat.next.has_room(message.body.len()) {
                cx.out.push(Action::Respond(seat.call, seat.next.take(time)));
            }
            seat.next.push(message);
        }
        for (id, vbucket, gap) in out.gaps.drain(..) {
            let lineage = group.progress().position(vbucket).unwrap_or_default().0;
            self.seat(id).next.push_gap(vbucket, lineage, gap);
        }
        let filled = self.by_member.values_mut().filter(|seat| !seat.next.is_empty());
        cx.out.extend(filled.map(|seat| Action::Respond(seat.call, seat.next.take(time))));
    }

    pub(crate) fn send_heartbeats(&self, cx: &mut Context<'_>) {
        if self.is_empty() {
            return;
        }
        let heartbeat = Some(Heartbeat { map_version: cx.host.shard().map_version().0 });
        let framed = frame::encode(&ConsumeResponse { heartbeat, ..ConsumeResponse::default() });
        cx.out.extend(self.by_call.keys().map(|call| Action::Heartbeat(*call, framed.clone())));
    }

    fn seat(&mut self, id: MemberId) -> &mut Seat {
        self.by_member.get_mut(&id).unwrap_or_else(|| unreachable!("{id:?} is in the group, and has no call"))
    }
}
