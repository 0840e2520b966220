//! Carries out the [`Action`]s of the owners of records: a worker's coordinator of groups, and its MQTT broker. In a real
//! node, `node::worker::records` does this work.
//!
//! The owners differ only in their timing. A coordinator gets its inputs in its next turn, and a broker gets them at once.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_delivery::Poll;
use broky_proto::error::Refusal;
use broky_proto::limits::MESSAGE_BYTES_HARD_MAX;
use broky_proto::v1::{ErrorCode, Message, PushRequest};
use broky_proto::wire::scan_push;
use broky_records::{Action, Route};
use broky_shard::{Collector, Handling, PartOutcome, ReaderId, ShardId, ValueLimit, Waits};
use bytes::Bytes;
use prost::Message as _;

use super::reader::show_frame;
use super::worker::WorkerId;
use super::world::World;

/// Identifies a push or a subscription, and its owner.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Ticket {
    Group(broky_group::Ticket),
    Mqtt(broky_mqtt::Ticket),
}

/// The subscriptions and pushes of one worker's owners.
#[derive(Default)]
pub(super) struct RecordsDriver {
    subscriptions: BTreeMap<Ticket, Subscription>,
    /// The pushes that wait for their outcome, by request number.
    pushes: BTreeMap<usize, (Ticket, Collector, Vec<Message>)>,
}

struct Subscription {
    /// An error is the answer to the first read.
    reader: Result<ReaderId, Refusal>,
    /// Whether an [`Action::Read`] waits for its frame.
    is_wanted: bool,
}

impl RecordsDriver {
    /// Whether the push request with this number comes from an owner, and not from a client.
    pub(super) fn has_pushed(&self, number: usize) -> bool {
        self.pushes.contains_key(&number)
    }

    /// The subscriptions whose owners wait for a frame.
    pub(super) fn wanted(&self) -> Vec<Ticket> {
        self.subscriptions.iter().filter(|(_, it)| it.is_wanted).map(|(ticket, _)| *ticket).collect()
    }

    pub(super) fn ticket_of(&self, reader: ReaderId) -> Option<Ticket> {
        self.subscriptions.iter().find(|(_, it)| it.reader == Ok(reader)).map(|(ticket, _)| *ticket)
    }

    /// Notes whether the owner waits for a frame of a subscription. Returns whether it has waited before.
    pub(super) fn set_wanted(&mut self, ticket: Ticket, is_wanted: bool) -> bool {
        self.subscriptions.get_mut(&ticket).is_some_and(|it| std::mem::replace(&mut it.is_wanted, is_wanted))
    }
}

impl World {
    /// `tag` names the owner of the action's ticket. `count_heap` is the method of the shard that counts this owner's memory.
    pub(super) fn carry_out_for_records<T>(
        &mut self,
        at: WorkerId,
        action: Action<T>,
        tag: fn(T) -> Ticket,
        count_heap: fn(&mut broky_shard::Shard, usize, &mut broky_shard::Outbox),
    ) {
        let driver = &mut self.worker_mut(at).records;
        match action {
            Action::Push(ticket, route, request) => self.push_for_owner(at, tag(ticket), route, request),
            Action::Open(ticket, open) => {
                let ticket = tag(ticket);
                self.say(|| format!("{at}: {ticket:?} opens {open:?}"));
                let reader = self.act(at, |shard, out, _| shard.open_group_source(*open, out));
                self.worker_mut(at).records.subscriptions.insert(ticket, Subscription { reader, is_wanted: false });
            }
            Action::Read(ticket) => {
                let ticket = tag(ticket);
                driver.set_wanted(ticket, true);
                match ticket {
                    Ticket::Group(_) => self.give_turn(at, Duration::ZERO),
                    Ticket::Mqtt(_) => self.read_for_owner(at, ticket),
                }
            }
            Action::AskCursors(ticket) => {
                if let Some(&Subscription { reader: Ok(reader), .. }) = driver.subscriptions.get(&tag(ticket)) {
                    self.act(at, |shard, out, _| shard.ask_cursors(reader, out));
                }
            }
            Action::Close(ticket) => {
                if let Some(Subscription { reader: Ok(reader), .. }) = driver.subscriptions.remove(&tag(ticket)) {
                    self.act(at, |shard, out, _| shard.close_subscription(reader, out));
                }
            }
            Action::CountHeap(bytes) => self.act(at, |shard, out, _| count_heap(shard, bytes, out)),
        }
    }

    /// Passes the next frame of a subscription to its owner, if there is one.
    pub(super) fn read_for_owner(&mut self, at: WorkerId, ticket: Ticket) {
        let Some(Subscription { reader, .. }) = self.worker(at).records.subscriptions.get(&ticket) else { return };
        let frame = match reader.clone().map(|reader| self.poll_subscription(at, reader)) {
            Ok(Poll::Frame(frame)) => Ok(frame),
            Ok(Poll::Pending) => return,
            Ok(Poll::Yield) => return self.wake_owner(at, ticket),
            Ok(Poll::Done) => Err(Refusal::new(ErrorCode::Unspecified, "the subscription has ended")),
            Ok(Poll::Ended(refusal)) | Err(refusal) => Err(refusal),
        };
        self.worker_mut(at).records.set_wanted(ticket, false);
        self.say(|| format!("{at}: {ticket:?} reads {:?}", frame.as_ref().map(show_frame)));
        match ticket {
            Ticket::Group(ticket) => {
                self.tell(at, |coordinator, host, out| coordinator.handle_delivery(host, ticket, frame, out));
            }
            Ticket::Mqtt(ticket) => self.deliver_to_broker(at, ticket, &frame),
        }
    }

    /// Lets the owner of a subscription poll it again.
    pub(super) fn wake_owner(&mut self, at: WorkerId, ticket: Ticket) {
        match ticket {
            Ticket::Group(_) => self.give_turn(at, Duration::ZERO),
            Ticket::Mqtt(own) => {
                if self.worker_mut(at).records.set_wanted(ticket, false) {
                    let read = broky_mqtt::Action::Records(Action::Read(own));
                    self.tell_broker(at, |broker, _| broker.actions().push(read));
                }
            }
        }
    }

    fn push_for_owner(&mut self, at: WorkerId, ticket: Ticket, route: Route, request: Bytes) {
        let PushRequest { messages, producer_epoch, sequence, .. } = PushRequest::decode(request.clone()).unwrap();
        messages.iter().for_each(|message| self.checks.note_pushed_for_group(&message.key, &message.payload));
        self.say(|| {
            let keys: Vec<_> = messages.iter().map(|it| (&it.key, it.payload.len())).collect();
            format!("{at}: {ticket:?} pushes {keys:?} as {producer_epoch}:{sequence}")
        });
        let mut scanned = scan_push(&request, MESSAGE_BYTES_HARD_MAX).unwrap();
        let worker = self.worker_mut(at);
        let number = usize::try_from(worker.next()).unwrap();
        worker.records.pushes.insert(number, (ticket, Collector::new(&scanned), messages));
        let Route::InEpoch { epoch, is_limited } = route else {
            return self.hand_out(at, request, scanned, (Waits::Request(number), Handling::Route));
        };
        scanned.epochs = vec![epoch; scanned.entries.len()];
        // The judge of groups needs the offsets of their records.
        scanned.want_positions |= matches!(ticket, Ticket::Group(_));
        let limit = if is_limited { ValueLimit::Enforced } else { ValueLimit::Ignored };
        let time = self.push_time(at);
        let ticket = broky_shard::Ticket { home: ShardId(at.shard), waits: Waits::Request(number) };
        self.act(at, |shard, out, now| {
            shard.handle_time(now);
            shard.push_with(limit, time, &request, &scanned, ticket, out);
        });
    }

    /// Adds an outcome to an owner's push. When all outcomes are known, the owner gets them.
    pub(super) fn take_owner_outcome(&mut self, at: WorkerId, number: usize, outcome: PartOutcome) {
        let pushes = &mut self.worker_mut(at).records.pushes;
        if !pushes.get_mut(&number).unwrap().1.take(outcome) {
            return;
        }
        let (ticket, collector, messages) = pushes.remove(&number).unwrap();
        let response = collector.into_response();
        self.say(|| {
            let outcomes: Vec<_> = response.outcomes.iter().map(|it| (it.count, it.kind(), it.code())).collect();
            format!("{at}: {ticket:?} has {outcomes:?}")
        });
        match ticket {
            Ticket::Group(ticket) => {
                let sound = self.checks.see_confirmed_records(&messages, &response);
                self.judge(sound);
                self.worker_mut(at).groups.pushed.push((ticket, response));
                self.give_turn(at, Duration::ZERO);
            }
            Ticket::Mqtt(ticket) => {
                self.tell_broker(at, |broker, node| broker.handle_pushed(node, ticket, &Ok(response)))
            }
        }
    }
}
