//! MQTT: each worker runs the real [`broky_mqtt::Broker`] ([`driver`]), and the model clients of [`crate::mqtt`] connect to
//! any worker. Sockets, links and the calls of shared subscriptions cross the simulated network ([`channels`]).

mod channels;
mod driver;
mod node;

use std::collections::BTreeMap;
use std::time::Duration;

use broky_mqtt::{Selection, Stats};
use broky_proto::time::Timestamp;

pub(super) use self::channels::Channel;
pub(super) use self::driver::Driver;
use super::How;
use super::checks::Broken;
use super::options::Options;
use super::rng::Rng;
use super::streams::{Item, Kind, Party, Side, StreamId};
use super::world::{Event, World};
use crate::mqtt::{Action, Fleet, FleetSetup, SocketId};

/// Readers treat the keys with this beginning like dead letters.
const ROOT: &str = "device";
const PARTY: Party = Party::Client(2_000);

pub(super) struct Mqtt {
    pub(super) fleet: Fleet,
    sockets: BTreeMap<SocketId, StreamId>,
    rng: Rng,
}

impl Mqtt {
    pub(super) fn new(options: &Options, how: How) -> Self {
        let seed = options.seed;
        let clients = usize::try_from(options.mqtt_clients).unwrap();
        let has_jobs = options.mqtt_shared > 0;
        let is_varied = options.mqtt_varied > 0;
        let mut fleet = Fleet::new(FleetSetup {
            seed,
            clients,
            root: ROOT,
            has_jobs,
            is_varied,
            has_permissions: is_varied,
            is_traced: how.words > 0,
        });
        if options.mqtt_room_bytes > 0 {
            fleet.note_full_memory();
        }
        // These options can delay a frame or a map beyond the broker's time limits.
        if options.stalls_per_mille + options.link_bytes_per_ms + options.lost_per_mille > 0 {
            fleet.note_fault();
        }
        Self { fleet, sockets: BTreeMap::new(), rng: Rng::stream(seed, "mqtt") }
    }
}

impl World {
    pub(super) fn step_fleet(&mut self) {
        if self.options.mqtt_clients == 0 {
            return;
        }
        let wait = self.mqtt.rng.around(Duration::from_millis(self.options.mqtt_step_ms.max(1)));
        self.schedule.after(wait, Event::Fleet);
        let is_calm = self.nemesis.is_calm;
        self.tell_fleet(|fleet, now| fleet.step(now, is_calm));
    }

    /// One reason why the run cannot end yet.
    pub(super) fn unrest_of_mqtt(&self) -> Option<Broken> {
        let workers = self.nodes.iter().flat_map(|node| &node.process).flat_map(|process| &process.workers);
        let brokers = workers.flat_map(|worker| &worker.mqtt).map(|driver| &driver.broker);
        self.mqtt.fleet.unrest().or_else(|| {
            let mut sessions = brokers.clone().flat_map(|broker| broker.sessions(0, &Selection::default()));
            if let Some(busy) = sessions.find(|it| it.is_connected && it.queued_messages + it.in_flight_messages > 0) {
                return Some(("mqtt rest", format!("{busy:?}")));
            }
            let mut all = Stats::default();
            brokers.for_each(|broker| all += broker.stats());
            (all.stored_bodies > all.body_references)
                .then(|| ("mqtt rest", format!("a body has no reference: {all:?}")))
        })
    }

    fn tell_fleet(&mut self, input: impl FnOnce(&mut Fleet, Timestamp)) {
        input(&mut self.mqtt.fleet, self.schedule.now());
        self.checks.coverage.mqtt = self.mqtt.fleet.coverage();
        for action in self.mqtt.fleet.take_actions() {
            match action {
                Action::Dial(socket) => {
                    let node = usize::try_from(self.mqtt.rng.below(self.nodes.len() as u64)).unwrap();
                    let to = self.any_worker(node);
                    let id = self.dial(Kind::Mqtt(Channel::Socket(socket)), PARTY, to);
                    self.say(|| format!("mqtt: {socket:?} is {id:?} to {to}"));
                    self.mqtt.sockets.insert(socket, id);
                }
                Action::Send(socket, bytes) => {
                    self.send(self.mqtt.sockets[&socket], Side::Listener, Item::Frame(bytes.into()))
                }
                Action::Close(socket) => {
                    let is_reset = self.mqtt.rng.chance(300);
                    self.close(self.mqtt.sockets[&socket], Side::Dialler, is_reset);
                }
                Action::Say(words) => self.say(|| format!("mqtt: {words}")),
                Action::Fail((rule, words)) => self.fail(rule, words),
            }
        }
    }
}
