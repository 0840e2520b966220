//! Plays scripts of clients against one [`Broker`], for the tests of the codec and for its fuzz target.
//!
//! The node is a stub with one vbucket. It commits each push at once, ignores patterns, and never answers a group's member.

mod node;

use std::collections::BTreeMap;
use std::time::Duration;

use broky_mqtt::codec::{Fault, Version, decode, decode_connect, refusal};
use broky_mqtt::{Action, Broker, ConnectionId, LinkId, Note, Selection, Settings};
use broky_records::Action::{AskCursors, Close, CountHeap, Open, Push, Read};
use broky_records::{Route, ShardView as _};

pub(crate) use self::node::Anyone;
use self::node::{ME, Stub};

pub(crate) const PACKET_BYTES_MAX: usize = 1 << 10;
const STEPS_MAX: usize = 64;
/// A broker that still has work after this many rounds without an input is in a loop.
const ROUNDS_MAX: usize = 10_000;

pub(crate) struct World {
    pub(crate) broker: Broker,
    pub(crate) node: Stub,
    pub(crate) notes: Vec<Note>,
    clients: [Client; 4],
    /// The other end of each link.
    links: BTreeMap<LinkId, LinkId>,
    connects: u128,
}

#[derive(Default)]
struct Client {
    id: Option<ConnectionId>,
    unread: Vec<u8>,
    received: Vec<u8>,
}

/// Returns the bytes that each of four clients has received. A step of the script has two bytes: its kind, and a number N.
///
/// | kind | step |
/// |---|---|
/// | 0 to 3 | this client sends the next N bytes of the script, if necessary on a new socket |
/// | 4 to 7 | the socket of client 0 to 3 closes |
/// | 8 to 11 | N seconds pass |
/// | 12 to 15 | a new epoch begins, so the hosts start again from their records |
pub(crate) fn play(script: &[u8]) -> [Vec<u8>; 4] {
    let mut world = World::new(b"");
    run(&mut world, script);
    end(world)
}

pub(crate) fn run(world: &mut World, mut script: &[u8]) {
    for _ in 0..STEPS_MAX {
        let Some(&[kind, number]) = script.split_off(..2) else { break };
        let client = &mut world.clients[usize::from(kind % 4)];
        match kind % 16 {
            0..4 => {
                let bytes = script.split_off(..script.len().min(number.into())).unwrap();
                check_lengths(bytes);
                client.unread.extend(bytes);
            }
            4..8 => client.close(&mut world.broker, &world.node),
            8..12 => world.node.now = world.node.now.plus(Duration::from_secs(number.into())),
            _ => {
                world.node.epoch.0 += 1;
                world.broker.handle_map(&world.node);
            }
        }
        world.settle();
    }
}

/// Lets all sessions expire, and returns the bytes that each client has received.
pub(crate) fn end(mut world: World) -> [Vec<u8>; 4] {
    world.clients.iter_mut().for_each(|client| client.close(&mut world.broker, &world.node));
    for _ in 0..3 {
        world.settle();
        world.node.now = world.node.now.plus(Duration::from_secs(3_600));
    }
    assert!(!world.broker.has_connections(), "a connection outlives its socket by hours");
    assert_eq!(world.broker.sessions(0, &Selection::default()), [], "a session outlives its expiry");
    assert_eq!(world.broker.stats().heap_bytes, 0, "memory still counts after the last session");
    world.clients.map(|client| client.received)
}

/// The length of the first packet. `version` is `None` before the CONNECT.
pub(crate) fn length_of(input: &[u8], version: Option<Version>) -> Result<Option<usize>, Fault> {
    Ok(match version {
        None => decode_connect(input).map_err(|(_, fault)| fault)?.map(|(_, length)| length),
        Some(version) => decode(input, version, PACKET_BYTES_MAX)?.map(|(_, length)| length),
    })
}

/// A valid packet needs all its bytes, and no others.
pub(crate) fn check_lengths(input: &[u8]) {
    for version in [None, Some(Version::V3), Some(Version::V5)] {
        let Ok(Some(length)) = length_of(input, version) else { continue };
        assert_eq!(length_of(&input[..length], version), Ok(Some(length)));
        (0..length).for_each(|cut| assert_eq!(length_of(&input[..cut], version), Ok(None)));
    }
}

impl World {
    /// `records` is a `PushRequest` with the records that the hosts find.
    pub(crate) fn new(records: &[u8]) -> Self {
        Self::with_queue_max(records, 2 << 10)
    }

    pub(crate) fn with_queue_max(records: &[u8], queue_bytes_max: usize) -> Self {
        let mut node = Stub::default();
        node.push(Route::InEpoch { epoch: node.epoch, is_limited: false }, records);
        let mut broker = Broker::new(Settings {
            cluster: node.cluster(),
            vbuckets: node.vbuckets(),
            me: ME,
            workers: 1,
            packet_bytes_max: PACKET_BYTES_MAX,
            queue_bytes_max,
            session_expiry_max: Duration::from_secs(200),
            order: Vec::new(),
        });
        broker.handle_map(&node);
        Self { broker, node, notes: Vec::new(), clients: Default::default(), links: BTreeMap::new(), connects: 0 }
    }

    /// Runs the broker until it only waits.
    fn settle(&mut self) {
        for _ in 0..ROUNDS_MAX {
            self.node.now = self.node.now.plus(Duration::from_millis(1));
            self.broker.turn(&self.node);
            for client in &mut self.clients {
                self.connects += 1;
                client.connect(&mut self.broker, &self.node, self.connects);
                client.exchange(&mut self.broker, &self.node);
            }
            if self.broker.actions().is_empty() && !self.broker.has_work() {
                return self.broker.check_invariants();
            }
            std::mem::take(self.broker.actions()).into_iter().for_each(|action| self.act(action));
            for (ticket, frame) in self.node.deliveries() {
                self.broker.handle_delivery(&self.node, ticket, &Ok(frame));
            }
        }
        panic!("the broker never rests");
    }

    fn act(&mut self, action: Action) {
        let Self { broker, node, links, .. } = self;
        match action {
            Action::Records(Push(ticket, route, request)) => {
                let response = node.push(route, &request);
                broker.handle_pushed(node, ticket, &Ok(response));
            }
            Action::Records(Open(ticket, open)) => node.open(ticket, *open),
            Action::Records(Read(ticket)) => node.read(ticket),
            Action::Records(Close(ticket)) => node.close(ticket),
            Action::Dial(near, _) => {
                let far = broker.accept_link();
                links.extend([(near, far), (far, near)]);
            }
            Action::Flush(link) => {
                while let Some(frame) = broker.next_frame(link) {
                    broker.handle_frame(node, links[&link], &frame);
                }
            }
            Action::EndLink(link) => broker.handle_link_end(node, links[&link]),
            Action::Call(..) | Action::Request(..) | Action::EndCall(_) => {}
            Action::Note(note) => self.notes.push(note),
            Action::Wake(_) | Action::Records(AskCursors(_) | CountHeap(_)) => {}
        }
    }
}

impl Client {
    fn connect(&mut self, broker: &mut Broker, node: &Stub, random: u128) {
        if self.id.is_some() {
            return;
        }
        match decode_connect(&self.unread) {
            Ok(None) => {}
            Ok(Some((connect, length))) => {
                self.id = Some(broker.connect(node, &connect, Box::new(Anyone), [random << 64 | random; 2]));
                self.unread.drain(..length);
            }
            Err((version, fault)) => {
                self.received.extend(refusal(version, fault.reason));
                self.close(broker, node);
            }
        }
    }

    fn exchange(&mut self, broker: &mut Broker, node: &Stub) {
        let Some(id) = self.id else { return };
        if !self.unread.is_empty() {
            self.unread.drain(..broker.handle_bytes(node, id, &self.unread).taken_bytes);
        }
        while broker.has_output(id) {
            let mut buffer = Vec::new();
            let output = broker.write(node, id, &mut buffer);
            self.received.extend(buffer.iter().chain(&output.payload));
        }
        if broker.is_ending(id) {
            self.close(broker, node);
        }
    }

    fn close(&mut self, broker: &mut Broker, node: &Stub) {
        self.unread.clear();
        self.id.take().into_iter().for_each(|id| broker.handle_socket_end(node, id));
    }
}
