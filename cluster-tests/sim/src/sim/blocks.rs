//! Firewall rules and wrong MTUs. A *block* at one node stalls some of its connections, while its other ones work.
//!
//! A block selects connections by the side that has dialled them, and by their kind. It stalls them at once, or at their first
//! large frame. As with TCP, all later frames wait behind that one, and a new connection works until its own first large frame.
//!
//! The real control plane finds a block of the whole peer port by its echoes, which `cluster-tests/control-sim` tests.
//! Here a model cuts that node off from the control plane after a while, so that it is fenced. The model notices no other
//! block. There the real shards alone must remove a follower from the ISR, or give up the lead.

use std::time::Duration;

use super::links::patience;
use super::network::Place;
use super::options::Options;
use super::rng::Rng;
use super::streams::{Item, Kind, Side, Stream, StreamId};
use super::world::{Event, World};
use crate::history::FaultPhase;

/// The largest frame that passes a wrong MTU.
const SMALL_BYTES_MAX: usize = 600;
/// The longest time until the model of the control plane stops to hear a node whose peer port is blocked.
pub(super) const NOTICE_MAX: Duration = Duration::from_secs(3);

/// A rule that drops some packets of one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Block {
    pub(super) node: usize,
    /// The node's side of the blocked connections. `None` for both.
    pub(super) side: Option<Side>,
    pub(super) scope: Scope,
    pub(super) passes_small: bool,
}

/// The connections that a block concerns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Scope {
    /// All connections between nodes, with those of the control plane.
    PeerPort,
    /// The same, but the calls of the control plane pass.
    Data,
    Replication,
    /// Forwarded pushes, and the channels of MQTT.
    Forwarding,
    /// Relays and histories.
    Relays,
    ClientPort,
}

/// The items that pass a connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Passage {
    Nothing,
    Small,
    All,
}

/// The passage of each path of a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Passages {
    own: Passage,
    pub(super) shared: Passage,
}

impl Block {
    pub(super) fn draw(rng: &mut Rng, node: usize) -> Self {
        use Scope::{ClientPort, Data, Forwarding, PeerPort, Relays, Replication};
        let scopes = [PeerPort, PeerPort, PeerPort, Data, Data, Data, Replication, Replication];
        let scope = rng.pick(&[&scopes[..], &[Forwarding, Relays, ClientPort]].concat()).unwrap();
        let side = rng.pick(&[None, Some(Side::Dialler), Some(Side::Listener)]).unwrap();
        let passes_small = rng.chance(if side.is_none() { 800 } else { 300 });
        Self { node, side: side.filter(|_| scope != ClientPort), scope, passes_small }
    }

    /// Whether this block concerns a connection from `dialler` to `listener`. `kind` is the narrowest scope of that connection.
    pub(super) fn concerns(self, (dialler, listener): (Place, Place), kind: Scope) -> bool {
        let is_at = |side, place| place == Place::Node(self.node) && self.side.is_none_or(|it| it == side);
        let is_of_kind = match self.scope {
            Scope::PeerPort => kind != Scope::ClientPort,
            Scope::Data => !matches!(kind, Scope::ClientPort | Scope::PeerPort),
            Scope::Replication | Scope::Forwarding | Scope::Relays | Scope::ClientPort => kind == self.scope,
        };
        // Two workers of one node need no network.
        is_of_kind && dialler != listener && (is_at(Side::Dialler, dialler) || is_at(Side::Listener, listener))
    }

    /// Both directions between the node and the control plane, if the control plane notices this block.
    pub(super) fn ways_to_control(self) -> impl Iterator<Item = (Place, Place)> {
        let node = Place::Node(self.node);
        [(node, Place::Control), (Place::Control, node)].into_iter().filter(move |_| self.scope == Scope::PeerPort)
    }
}

impl Passages {
    pub(super) const OPEN: Self = Self { own: Passage::All, shared: Passage::All };

    pub(super) fn admit(self, item: &Item) -> bool {
        let (passage, bytes) = match item {
            Item::Frame(frame) => (self.own, frame.len()),
            Item::Shared(frame) => (self.shared, frame.len()),
            Item::Part(bytes) => (self.own, *bytes),
            Item::Hello | Item::Welcome | Item::Refused | Item::Room | Item::Cursors | Item::Done | Item::Closed => {
                (self.own, 0)
            }
        };
        passage == Passage::All || passage == Passage::Small && bytes <= SMALL_BYTES_MAX
    }
}

impl Options {
    /// These options with blocks among the faults. One or two lasting blocks precede the faults.
    #[must_use]
    pub fn with_blocks(self) -> Self {
        let mut rng = Rng::stream(self.seed, "block options");
        Self {
            block_every_ms: rng.between(1_000, 4_000),
            lasting_blocks: rng.between(1, 2),
            nodes: self.nodes.max(3),
            vbuckets: self.vbuckets.max(rng.pick(&[1, 2, 4]).unwrap()),
            // With the smaller sizes, only some frames are large.
            payload_bytes: rng.pick(&[0, 200, 700, 700, 5_000]).unwrap(),
            // Neither a narrow link nor a full group may delay the pushes that test for progress.
            link_bytes_per_ms: 0,
            reject_per_mille: 0,
            ..self
        }
    }
}

impl World {
    pub(super) fn begin_block(&mut self, block: Block) {
        self.say(|| format!("{block:?} begins"));
        self.record_fault("block", || format!("{block:?}"), FaultPhase::Start);
        self.checks.coverage.blocks += 1;
        self.network.blocks.push(block);
        for id in self.streams.ids() {
            self.watch_stall(id);
        }
    }

    pub(super) fn end_block(&mut self, block: Block) {
        self.say(|| format!("{block:?} ends"));
        self.record_fault("block", || format!("{block:?}"), FaultPhase::Stop);
        self.network.blocks.retain(|it| *it != block);
        block.ways_to_control().for_each(|(from, to)| self.network.mend(from, to));
        self.catch_up(|from, to| [from, to].contains(&Place::Node(block.node)));
    }

    /// Lets the model of the control plane notice a block, if that is still in force.
    pub(super) fn notice_block(&mut self, block: Block) {
        if self.network.blocks.contains(&block) {
            block.ways_to_control().for_each(|(from, to)| self.network.cut(from, to));
        }
    }

    /// The items that pass on the connection of a stream, and on the shared connection of its two nodes.
    pub(super) fn passages(&self, stream: &Stream) -> Passages {
        if self.network.blocks.is_empty() {
            return Passages::OPEN;
        }
        let way @ (dialler, listener) = stream.way_to(Side::Listener);
        let kind = match (dialler, &stream.kind) {
            (Place::Client(_), _) | (_, Kind::Push { .. } | Kind::Subscribe { .. } | Kind::Consume { .. }) => {
                Scope::ClientPort
            }
            (_, Kind::Replicate { .. }) => Scope::Replication,
            (_, Kind::Forward { .. } | Kind::Mqtt(_)) => Scope::Forwarding,
            (_, Kind::Relay { .. } | Kind::History { .. }) => Scope::Relays,
        };
        // The node with the lower id dials the shared connection.
        let id = |side| stream.end(side).worker.and_then(|at| self.nodes[at.node].member()).map(|it| it.node);
        let shared_way = if id(Side::Dialler) <= id(Side::Listener) { way } else { (listener, dialler) };
        Passages { own: self.network.passage(way, kind), shared: self.network.passage(shared_way, kind) }
    }

    /// Whether a block keeps the pings of a connection from an answer.
    fn is_stalled(&self, stream: &Stream) -> bool {
        let passages = self.passages(stream);
        let is_held = |side| stream.end(side).has_arrived(self.now(), |item| !passages.admit(item));
        passages.own == Passage::Nothing || is_held(Side::Dialler) || is_held(Side::Listener)
    }

    /// Schedules the time-outs of a connection that has stalled. A real replication link has none for a minute, so there
    /// the leader's shard must notice the stall.
    pub(super) fn watch_stall(&mut self, id: StreamId) {
        let is_new = |stream: &Stream| !stream.has_stalled && self.is_stalled(stream);
        if !self.streams.get(id).is_some_and(is_new) {
            return;
        }
        let stream = self.streams.get_mut(id).unwrap();
        stream.has_stalled = true;
        for side in [Side::Dialler, Side::Listener] {
            let is_replication = matches!(stream.kind, Kind::Replicate { .. });
            let wait = if is_replication { Duration::from_secs(60) } else { patience(side) };
            self.schedule.after(wait, Event::Stall(id, side));
        }
    }

    /// Closes one side of a connection that is still stalled.
    pub(super) fn time_out_stall(&mut self, id: StreamId, side: Side) {
        let Some(stream) = self.streams.get(id) else { return };
        if self.is_stalled(stream) {
            self.time_out(id, side, Event::Stall(id, side));
        } else {
            self.streams.get_mut(id).unwrap().has_stalled = false;
        }
    }
}
