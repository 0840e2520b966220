//! The calls of a group's members at the coordinator, and the responses to them.

use std::collections::BTreeMap;

use broky_group::{Group, GroupName, MemberId, Outbox};
use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::id::{Lineage, VBucketId};
use broky_proto::v1::{ConsumeResponse, ErrorCode, GroupDefinition, Rights};

use super::call::{Full, ResponseSender};
use super::deliveries::Response;
use super::join::{check_access, refusal};

/// Identifies a call of a member. When a member connects again, its new call replaces the old one.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct CallId(u64);

/// The open `Consume` calls of a group's members.
#[derive(Default)]
pub(super) struct Seats {
    calls: BTreeMap<MemberId, Connected>,
    next_call: CallId,
}

/// The call of a member. `next` collects the messages and gaps for the next response to the member.
struct Connected {
    call: CallId,
    responses: ResponseSender,
    rights: Option<Rights>,
    next: Response,
}

/// A group's definition, as clients receive it.
pub(super) fn definition(group: &Group) -> GroupDefinition {
    let options = group.options();
    GroupDefinition {
        patterns: options.patterns().to_vec(),
        key_partitions: options.key_partitions().to_vec(),
        options: options.values().into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
        seeks: group.timeline().seeks,
    }
}

impl Seats {
    pub(super) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// Adds the call of a member, and ends its earlier call.
    pub(super) fn add(
        &mut self,
        name: &GroupName,
        id: MemberId,
        responses: ResponseSender,
        rights: Option<Rights>,
    ) -> CallId {
        let call = self.next_call;
        self.next_call = CallId(call.0 + 1);
        if let Some(earlier) = self.calls.insert(id, Connected { call, responses, rights, next: Response::default() }) {
            // The code must allow a retry. A join that the member has given up can arrive late through another node, and
            // then replaces the call that the member uses.
            let reason = "the member has joined again on another call".to_owned();
            earlier.responses.end(refusal(ErrorCode::NotReady, name, reason));
        }
        call
    }

    pub(super) fn remove(&mut self, id: MemberId) {
        self.calls.remove(&id);
    }

    /// Whether the member is still connected with this call.
    pub(super) fn is_current(&self, id: MemberId, call: CallId) -> bool {
        self.calls.get(&id).is_some_and(|member| member.call == call)
    }

    /// Ends all calls.
    pub(super) fn end(&mut self, refusal: &Refusal) {
        std::mem::take(&mut self.calls).into_values().for_each(|member| member.responses.end(refusal.clone()));
    }

    /// Sends the definition to the members after an update. Removes the members whose users may not read the group now.
    pub(super) fn announce(&mut self, name: &GroupName, group: &mut Group) {
        let framed = frame::encode(&ConsumeResponse { definition: Some(definition(group)), ..Default::default() });
        self.calls.retain(|id, member| {
            let sent = check_access(name, member.rights.as_ref(), group.options())
                .and_then(|()| member.responses.try_send(framed.clone()).map_err(|Full| too_slow(name)));
            let Err(refusal) = sent else { return true };
            member.responses.end(refusal);
            group.leave_unstarted(*id, &[]);
            false
        });
    }

    /// Sends the assigned messages and the gaps to the members. Removes each member that has a full response queue.
    /// Returns true if a member was removed: the group can then reassign that member's messages.
    pub(super) fn respond(&mut self, name: &GroupName, group: &mut Group, out: &mut Outbox) -> bool {
        let mut slow = Vec::new();
        for message in out.assignments.drain(..) {
            // The lookup should always succeed, because the group assigns messages only to connected members.
            let Some(member) = self.calls.get_mut(&message.member) else { continue };
            if !member.next.has_room(message.body.len()) && member.send().is_err() {
                slow.push(message.member);
            }
            member.next.push(message.body, message.attempt);
        }
        if !out.gaps.is_empty() {
            let lineages: BTreeMap<VBucketId, Lineage> =
                group.positions().map(|(vbucket, lineage, _)| (vbucket, lineage)).collect();
            for (id, vbucket, gap) in out.gaps.drain(..) {
                if let Some(member) = self.calls.get_mut(&id) {
                    member.next.push_gap(vbucket, lineages.get(&vbucket).copied().unwrap_or_default(), gap);
                }
            }
        }
        for (id, member) in &mut self.calls {
            if !member.next.is_empty() && member.send().is_err() {
                slow.push(*id);
            }
        }
        let has_removed = !slow.is_empty();
        for id in slow {
            if let Some(member) = self.calls.remove(&id) {
                member.responses.end(too_slow(name));
                group.leave(id);
            }
        }
        has_removed
    }

    /// Sends a heartbeat to each member that has no unread responses.
    pub(super) fn send_heartbeat(&self, heartbeat: &ConsumeResponse) {
        let framed = frame::encode(heartbeat);
        for member in self.calls.values().filter(|member| member.responses.is_empty()) {
            // This send cannot fail, because the queue is empty.
            let _ = member.responses.try_send(framed.clone());
        }
    }
}

impl Connected {
    fn send(&mut self) -> Result<(), Full> {
        self.responses.try_send(self.next.take())
    }
}

fn too_slow(name: &GroupName) -> Refusal {
    refusal(ErrorCode::SlowSubscriber, name, "the member does not read its messages".to_owned())
}
