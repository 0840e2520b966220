//! Carries out the [`Action`]s of the owners of records: a worker's coordinator of groups, and its MQTT broker. In a real
//! node, `node::worker::records` does this work.
//!
//! The owners differ only in their timing. A coordinator gets its inputs in its next turn, and a broker gets them at once.

use std::time::Duration;

use broky_host::worker::{OwnerTicket, SourcePoll, scan_for_owner};
use broky_proto::v1::{Message, PushRequest, PushResponse};
use broky_records::{Action, Route};
use bytes::Bytes;
use prost::Message as _;

use super::reader::show_frame;
use super::requests::Caller;
use super::worker::WorkerId;
use super::world::World;

impl World {
    /// `tag` names the owner of the action's ticket. `count_heap` is the method of the shard that counts this owner's memory.
    pub(super) fn carry_out_for_records<T>(
        &mut self,
        at: WorkerId,
        action: Action<T>,
        tag: fn(T) -> OwnerTicket,
        count_heap: fn(&mut broky_shard::Shard, usize, &mut broky_shard::Outbox),
    ) {
        match action {
            Action::Push(ticket, route, request) => self.push_for_owner(at, tag(ticket), route, request),
            Action::Open(ticket, open) => {
                let ticket = tag(ticket);
                self.say(|| format!("{at}: {ticket:?} opens {open:?}"));
                self.drive(at, |core, node, out| core.open_source(node, ticket, *open, out));
            }
            Action::Read(ticket) => {
                let ticket = tag(ticket);
                if self.worker_mut(at).core.read_source(ticket) {
                    match ticket {
                        OwnerTicket::Group(_) => self.wake_owner(at, ticket),
                        OwnerTicket::Mqtt(_) => self.read_for_owner(at, ticket),
                    }
                }
            }
            Action::AskCursors(ticket) => self.drive(at, |core, node, out| core.ask_cursors(node, tag(ticket), out)),
            Action::Close(ticket) => _ = self.drive(at, |core, node, out| core.close_source(node, tag(ticket), out)),
            Action::CountHeap(bytes) => self.act(at, |shard, out, _| count_heap(shard, bytes, out)),
        }
    }

    /// Passes the next frame of a subscription to its owner, if there is one.
    pub(super) fn read_for_owner(&mut self, at: WorkerId, ticket: OwnerTicket) {
        let frame = match self.poll_core(at, |core, node| core.poll_source(node, ticket)) {
            SourcePoll::Ready(frame) => frame,
            SourcePoll::Pending => return,
            SourcePoll::Yield => return self.wake_owner(at, ticket),
        };
        self.say(|| format!("{at}: {ticket:?} reads {:?}", frame.as_ref().map(show_frame)));
        match ticket {
            OwnerTicket::Group(ticket) => {
                self.tell(at, |coordinator, host, out| coordinator.handle_delivery(host, ticket, frame, out));
            }
            OwnerTicket::Mqtt(ticket) => {
                self.tell_broker(at, |broker, node| broker.handle_delivery(node, ticket, &frame))
            }
        }
    }

    /// Polls a subscription in the next turn of its owner.
    pub(super) fn wake_owner(&mut self, at: WorkerId, ticket: OwnerTicket) {
        match ticket {
            OwnerTicket::Group(_) => {
                self.worker_mut(at).groups.woken.insert(ticket);
                self.give_turn(at, Duration::ZERO);
            }
            OwnerTicket::Mqtt(_) => {
                self.worker_mut(at).mqtt.as_mut().unwrap().woken.push(ticket);
                self.tell_broker(at, |_, _| ());
            }
        }
    }

    fn push_for_owner(&mut self, at: WorkerId, ticket: OwnerTicket, route: Route, request: Bytes) {
        let PushRequest { messages, producer_epoch, sequence, .. } = PushRequest::decode(request.clone()).unwrap();
        messages.iter().for_each(|message| self.checks.note_pushed_for_group(&message.key, &message.payload));
        self.say(|| {
            let keys: Vec<_> = messages.iter().map(|it| (&it.key, it.payload.len())).collect();
            format!("{at}: {ticket:?} pushes {keys:?} as {producer_epoch}:{sequence}")
        });
        let mut push = scan_for_owner(&request, route).unwrap();
        // The judge of groups needs the offsets of their records.
        push.want_positions |= matches!((ticket, route), (OwnerTicket::Group(_), Route::InEpoch { .. }));
        let is_overloaded = self.draw_overload();
        self.drive(at, |core, node, out| {
            node.is_overloaded = is_overloaded;
            core.push_for_owner(node, route, request, push, Caller::Owner(ticket, messages), out);
        });
    }

    /// Passes the response for a push to its owner.
    pub(super) fn take_owner_outcome(
        &mut self,
        at: WorkerId,
        ticket: OwnerTicket,
        messages: &[Message],
        response: PushResponse,
    ) {
        self.say(|| {
            let outcomes: Vec<_> = response.outcomes.iter().map(|it| (it.count, it.kind(), it.code())).collect();
            format!("{at}: {ticket:?} has {outcomes:?}")
        });
        match ticket {
            OwnerTicket::Group(ticket) => {
                let sound = self.checks.see_confirmed_records(messages, &response);
                self.judge(sound);
                self.worker_mut(at).groups.pushed.push((ticket, response));
                self.give_turn(at, Duration::ZERO);
            }
            OwnerTicket::Mqtt(ticket) => {
                self.tell_broker(at, |broker, node| broker.handle_pushed(node, ticket, &Ok(response)))
            }
        }
    }
}
