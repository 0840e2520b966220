//! Drives the real [`Broker`] of a simulated worker. In a real node, `node::worker::mqtt` does this work.
//!
//! The driver polls a subscription and gives the broker a turn only on request, so a missing wake-up stops the run.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_host::mqtt::ShardNode;
use broky_host::shard_view::MappedShard;
use broky_host::worker::OwnerTicket;
use broky_mqtt::{Action, Broker, LinkId, Node, Note, Settings, Ticket};
use broky_proto::time::Timestamp;
use broky_records::WorkerAddress;
use broky_shard::Shard;

use super::channels::Socket;
use super::node::{Crowded, QuietCluster};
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
    /// The subscriptions that the next turn polls.
    pub(in crate::sim) woken: Vec<OwnerTicket>,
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
            me: WorkerAddress { member: self.worker(at).core.shard.config().me, worker: at.shard },
            workers: self.workers_of(at.node).count(),
            packet_bytes_max: 1 << 20,
            queue_bytes_max: usize::try_from(self.options.mqtt_queue_bytes).unwrap(),
            session_expiry_max: Duration::from_secs(7 * 86_400),
            order: Vec::new(),
        };
        self.worker_mut(at).mqtt.get_or_insert_with(|| Driver {
            broker: Broker::new(settings),
            sockets: BTreeMap::new(),
            links: BTreeMap::new(),
            calls: BTreeMap::new(),
            woken: Vec::new(),
            turn_at: None,
        });
        self.tell_broker(at, Broker::handle_map);
    }

    pub(super) fn driver(&mut self, at: WorkerId) -> &mut Driver {
        self.worker_mut(at).mqtt.as_mut().unwrap()
    }

    /// Passes an input to a worker's broker. Its actions wait for the next turn, so that they keep their order.
    pub(in crate::sim) fn tell_broker<T>(
        &mut self,
        at: WorkerId,
        input: impl FnOnce(&mut Broker, &dyn Node) -> T,
    ) -> T {
        let now = self.clock(at);
        let cluster_ns = self.cluster_clock(at);
        // Full memory is a fault like others, and ends with them.
        let share_bytes =
            usize::try_from(self.options.mqtt_room_bytes).ok().filter(|it| *it > 0 && !self.nemesis.is_calm);
        let node = &mut self.nodes[at.node];
        let worker = &mut node.process.as_mut().unwrap().workers[usize::from(at.shard)];
        let Driver { broker, woken, turn_at, .. } = worker.mqtt.as_mut().unwrap();
        let shard = &Crowded { shard: MappedShard(&worker.core.shard, &worker.map), share_bytes };
        let cluster = &QuietCluster;
        let result = input(broker, &ShardNode { shard, map: &worker.map, cluster, now, cluster_ns: &|| cluster_ns });
        let has_work = broker.has_work() || !broker.actions().is_empty() || !woken.is_empty();
        let next = if has_work { Some(now) } else { broker.next_timeout() };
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
        let woken = std::mem::take(&mut self.driver(at).woken);
        let actions = self.tell_broker(at, |broker, node| {
            if broker.has_work() || broker.next_timeout().is_some_and(|at| at <= node.now()) {
                broker.turn(node);
                broker.check_invariants();
            }
            std::mem::take(broker.actions())
        });
        actions.into_iter().for_each(|action| self.carry_out_for_broker(at, action));
        woken.into_iter().for_each(|ticket| self.read_for_owner(at, ticket));
        self.driver(at).turn_at = None;
        self.tell_broker(at, |_, _| ());
    }

    fn carry_out_for_broker(&mut self, at: WorkerId, action: Action) {
        if matches!(action, Action::Note(_)) {
            self.say(|| format!("mqtt: {at}: {action:?}"));
        }
        let driver = self.driver(at);
        match action {
            Action::Wake(connection) => self.wake_socket(at, connection),
            Action::Records(action) => {
                self.carry_out_for_records(at, action, OwnerTicket::Mqtt, Shard::set_session_bytes)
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
            Action::Note(Note::Lost(client_id, loss)) => self.mqtt.fleet.note_loss(&client_id, loss),
            Action::Note(note @ (Note::Unreadable(..) | Note::WillRejected(..) | Note::WillNotRetained(_))) => {
                self.fail("mqtt loss", format!("{at}: {note:?}"))
            }
            Action::Note(Note::Closed(..) | Note::SameId(_) | Note::Retries(_)) => {}
        }
    }
}
