//! Drives the real [`Broker`] of a simulated worker. In a real node, `node::worker::mqtt` does this work.
//!
//! The driver polls a subscription and gives the broker a turn only on request, so a missing wake-up stops the run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broky_delivery::Poll;
use broky_mqtt::{Action, Broker, LinkId, Node, Note, Place, Route, Settings, Ticket};
use broky_node::mqtt_host::ShardNode;
use broky_proto::error::Refusal;
use broky_proto::limits::MESSAGE_BYTES_HARD_MAX;
use broky_proto::time::Timestamp;
use broky_proto::v1::{ErrorCode, PushRequest};
use broky_proto::wire::scan_push;
use broky_shard::{Collector, Handling, PartOutcome, ReaderId, ShardId, ValueLimit, Waits};
use bytes::Bytes;
use prost::Message as _;

use super::channels::Socket;
use crate::sim::metadata::CLUSTER;
use crate::sim::streams::{Item, Side, StreamId};
use crate::sim::worker::WorkerId;
use crate::sim::world::{Event, World};

/// The shortest wait for a turn. Other inputs can arrive meanwhile.
const TURN_MIN: Duration = Duration::from_micros(20);

pub(in crate::sim) struct Driver {
    pub(super) broker: Broker,
    pub(super) sockets: BTreeMap<StreamId, Socket>,
    pub(super) links: BTreeMap<LinkId, (StreamId, Side)>,
    pub(super) calls: BTreeMap<Ticket, StreamId>,
    sources: BTreeMap<Ticket, ReaderId>,
    /// The subscriptions whose [`Action::Read`] waits for the shard.
    pending: BTreeSet<Ticket>,
    /// By request number.
    pub(in crate::sim) pushes: BTreeMap<usize, (Ticket, Collector)>,
    turn_at: Option<Timestamp>,
}

impl World {
    /// A worker gets its broker with its first map.
    pub(in crate::sim) fn follow_map_with_broker(&mut self, at: WorkerId) {
        if self.options.mqtt_clients == 0 {
            return;
        }
        let settings = Settings {
            cluster: CLUSTER,
            vbuckets: self.vbuckets,
            me: Place { member: self.worker(at).shard.config().me, worker: at.shard },
            workers: self.workers_of(at.node).count(),
            packet_bytes_max: 1 << 20,
            queue_bytes_max: usize::try_from(self.options.mqtt_queue_bytes).unwrap(),
            session_expiry_max: Duration::from_secs(7 * 86_400),
        };
        self.worker_mut(at).mqtt.get_or_insert_with(|| Driver {
            broker: Broker::new(settings),
            sockets: BTreeMap::new(),
            links: BTreeMap::new(),
            calls: BTreeMap::new(),
            sources: BTreeMap::new(),
            pending: BTreeSet::new(),
            pushes: BTreeMap::new(),
            turn_at: None,
        });
        self.tell_broker(at, Broker::handle_map);
    }

    pub(super) fn driver(&mut self, at: WorkerId) -> &mut Driver {
        self.worker_mut(at).mqtt.as_mut().unwrap()
    }

    /// Passes an input to a worker's broker. Its actions wait for the next turn, so that they keep their order.
    pub(super) fn tell_broker<T>(&mut self, at: WorkerId, input: impl FnOnce(&mut Broker, &dyn Node) -> T) -> T {
        let now = self.clock(at);
        let cluster_ns = self.cluster_clock(at);
        let node = &mut self.nodes[at.node];
        let worker = &mut node.process.as_mut().unwrap().workers[usize::from(at.shard)];
        let Driver { broker, turn_at, .. } = worker.mqtt.as_mut().unwrap();
        let result =
            input(broker, &ShardNode { shard: &worker.shard, map: &worker.map, now, cluster_ns: &|| cluster_ns });
        let next = if broker.has_work() || !broker.actions().is_empty() { Some(now) } else { broker.next_timeout() };
        let next = next.map(|next| self.schedule.now().plus(node.clock.takes(next.since(now)).max(TURN_MIN)));
        if let Some(next) = next.filter(|next| turn_at.is_none_or(|known| *next < known)) {
            *turn_at = Some(next);
            self.schedule.at(next, Event::Broker(at, node.life));
        }
        result
    }

    pub(in crate::sim) fn turn_broker(&mut self, at: WorkerId) {
        let now = self.now();
        if self.driver(at).turn_at.is_none_or(|turn| now < turn) {
            return;
        }
        let actions = self.tell_broker(at, |broker, node| {
            if broker.has_work() || broker.next_timeout().is_some_and(|at| at <= node.now()) {
                broker.turn(node);
                broker.check_invariants();
            }
            std::mem::take(broker.actions())
        });
        actions.into_iter().for_each(|action| self.carry_out_for_broker(at, action));
        self.driver(at).turn_at = None;
        self.tell_broker(at, |_, _| ());
    }

    fn carry_out_for_broker(&mut self, at: WorkerId, action: Action) {
        if matches!(action, Action::Open(..) | Action::Close(_) | Action::Note(_)) {
            self.say(|| format!("mqtt: {at}: {action:?}"));
        }
        let driver = self.driver(at);
        match action {
            Action::Wake(connection) => self.wake_socket(at, connection),
            Action::Push(ticket, route, request) => self.push_for_broker(at, ticket, route, request),
            Action::Open(ticket, open) => match self.act(at, |shard, out, _| shard.open_group_source(*open, out)) {
                Ok(reader) => drop(self.driver(at).sources.insert(ticket, reader)),
                Err(refusal) => {
                    self.tell_broker(at, |broker, node| broker.handle_delivery(node, ticket, &Err(refusal)))
                }
            },
            Action::Read(ticket) => self.read_for_broker(at, ticket),
            Action::AskCursors(ticket) => {
                let Some(&reader) = driver.sources.get(&ticket) else { return };
                self.act(at, |shard, out, _| shard.ask_cursors(reader, out));
            }
            Action::Close(ticket) => {
                driver.pending.remove(&ticket);
                let Some(reader) = driver.sources.remove(&ticket) else { return };
                self.act(at, |shard, out, _| shard.close_subscription(reader, out));
            }
            Action::Call(ticket, group) => self.dial_coordinator(at, ticket, &group),
            Action::Request(ticket, request) => {
                let id = driver.calls[&ticket];
                self.send(id, Side::Listener, Item::Frame(request));
            }
            Action::EndCall(ticket) => {
                driver.calls.remove(&ticket).into_iter().for_each(|id| self.close(id, Side::Dialler, false))
            }
            Action::Dial(link, place) => self.dial_host(at, link, place),
            Action::Flush(link) => {
                let Some(&(id, side)) = driver.links.get(&link) else { return };
                while let Some(frame) = self.driver(at).broker.next_frame(link) {
                    self.send(id, side.other(), Item::Frame(frame));
                }
            }
            Action::EndLink(link) => {
                driver.links.remove(&link).into_iter().for_each(|(id, side)| self.close(id, side, false))
            }
            Action::CountHeap(bytes) => self.act(at, |shard, out, _| shard.set_session_bytes(bytes, out)),
            Action::Note(Note::Lost(client_id, loss)) => self.mqtt.fleet.note_loss(&client_id, loss),
            Action::Note(note @ (Note::Unreadable(..) | Note::WillRejected(..))) => {
                self.fail("mqtt loss", format!("{at}: {note:?}"))
            }
            Action::Note(Note::Closed(..) | Note::SameId(_) | Note::Retries(_)) => {}
        }
    }

    fn read_for_broker(&mut self, at: WorkerId, ticket: Ticket) {
        let Some(&reader) = self.driver(at).sources.get(&ticket) else { return };
        self.driver(at).pending.insert(ticket);
        let frame = match self.poll_subscription(at, reader) {
            Poll::Frame(frame) => Ok(frame),
            Poll::Pending => return,
            Poll::Yield => return self.wake_broker(at, reader),
            Poll::Done => Err(Refusal::new(ErrorCode::Unspecified, "the subscription has ended")),
            Poll::Ended(refusal) => Err(refusal),
        };
        let driver = self.driver(at);
        driver.pending.remove(&ticket);
        // The poll itself can have woken the subscription.
        driver.broker.actions().retain(|action| !matches!(action, Action::Read(read) if *read == ticket));
        self.say(|| format!("mqtt: {at}: {ticket:?} reads {:?}", frame.as_ref().map(crate::sim::reader::show_frame)));
        self.tell_broker(at, |broker, node| broker.handle_delivery(node, ticket, &frame));
    }

    /// Repeats the [`Action::Read`] that waits for this subscription, if there is one.
    pub(in crate::sim) fn wake_broker(&mut self, at: WorkerId, reader: ReaderId) {
        let Some(Driver { pending, sources, .. }) = &mut self.worker_mut(at).mqtt else { return };
        let Some(&ticket) = pending.iter().find(|ticket| sources[ticket] == reader) else { return };
        pending.remove(&ticket);
        self.tell_broker(at, |broker, _| broker.actions().push(Action::Read(ticket)));
    }

    fn push_for_broker(&mut self, at: WorkerId, ticket: Ticket, route: Route, request: Bytes) {
        let PushRequest { messages, producer_epoch, sequence, .. } = PushRequest::decode(request.clone()).unwrap();
        messages.iter().for_each(|message| self.checks.note_pushed_for_group(&message.key, &message.payload));
        self.say(|| {
            let keys: Vec<_> = messages.iter().map(|it| (&it.key, it.payload.len())).collect();
            format!("mqtt: {at}: {ticket:?} pushes {keys:?} as {producer_epoch}:{sequence}")
        });
        let mut scanned = scan_push(&request, MESSAGE_BYTES_HARD_MAX).unwrap();
        let number = usize::try_from(self.worker_mut(at).next()).unwrap();
        self.driver(at).pushes.insert(number, (ticket, Collector::new(&scanned)));
        let Route::InEpoch(epoch) = route else {
            return self.hand_out(at, request, scanned, (Waits::Request(number), Handling::Route));
        };
        scanned.epochs = vec![epoch; scanned.entries.len()];
        let time = self.push_time(at);
        let ticket = broky_shard::Ticket { home: ShardId(at.shard), waits: Waits::Request(number) };
        self.act(at, |shard, out, now| {
            shard.handle_time(now);
            shard.push_with(ValueLimit::Ignored, time, &request, &scanned, ticket, out);
        });
    }

    pub(in crate::sim) fn take_broker_outcome(&mut self, at: WorkerId, number: usize, outcome: PartOutcome) {
        let pushes = &mut self.driver(at).pushes;
        if pushes.get_mut(&number).unwrap().1.take(outcome) {
            let (ticket, collector) = pushes.remove(&number).unwrap();
            let response = collector.into_response();
            self.say(|| {
                let outcomes: Vec<_> = response.outcomes.iter().map(|it| (it.count, it.kind(), it.code())).collect();
                format!("mqtt: {at}: {ticket:?} has {outcomes:?}")
            });
            self.tell_broker(at, |broker, node| broker.handle_pushed(node, ticket, &Ok(response)));
        }
    }
}
