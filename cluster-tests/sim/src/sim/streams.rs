//! Simulated connections between nodes, and between clients and nodes. Frames arrive in order in both directions. When
//! one side closes the connection, the opposite side notices this later.
//!
//! New connections and frames for a paused node wait, as in its kernel, until the node continues. A dead node refuses
//! connections. During a network partition nothing arrives, not even the notice that the other side has closed the
//! connection.

use std::collections::{BTreeMap, VecDeque};

use broky_delivery::RelayId;
use broky_proto::id::Member;
use broky_proto::time::Timestamp;
use broky_shard::{Arrivals, HistoryId, InboundId, ReaderId, SessionId, UpstreamId};
use bytes::Bytes;

use super::mqtt::Channel;
use super::network::Place;
use super::paths::Paths;
use super::worker::WorkerId;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct StreamId(pub(super) u64);

/// A side of a connection. The dialler opened the connection, and the listener accepted it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Side {
    Dialler,
    Listener,
}

impl Side {
    pub(super) fn other(self) -> Self {
        match self {
            Self::Dialler => Self::Listener,
            Self::Listener => Self::Dialler,
        }
    }
}

/// An item in flight on a connection.
#[derive(Clone, Debug)]
pub(super) enum Item {
    /// The dialler wants to open the connection.
    Hello,
    /// The listener accepts the connection.
    Welcome,
    /// The listener rejects the connection: the listener's process is dead, or the dialler wanted to reach another
    /// process.
    Refused,
    Frame(Bytes),
    /// A replication frame on the connection that the links of two nodes share.
    Shared(Bytes),
    /// This many bytes of the next frame have crossed a narrow link.
    Part(usize),
    /// The side that opened the connection took a frame, so the other side may send another frame.
    Room,
    /// A subscriber asks for its cursors.
    Cursors,
    /// Ends a connection on which a node fetches past messages for a subscriber. The serving node has sent all
    /// requested messages.
    Done,
    Closed,
}

/// The purpose of a connection, and the ids that both sides use for it.
#[derive(Clone, Debug)]
pub(super) enum Kind {
    Replicate {
        member: Member,
        session: SessionId,
        inbound: InboundId,
    },
    Forward {
        member: Member,
    },
    Relay {
        member: Member,
        upstream: UpstreamId,
        relay: Option<RelayId>,
    },
    History {
        member: Member,
        name: HistoryId,
        request: Bytes,
        subscription: Option<ReaderId>,
    },
    Push {
        producer: usize,
    },
    Subscribe {
        reader: usize,
        open: Bytes,
        subscription: Option<ReaderId>,
    },
    /// The `Consume` call through which a member of a consumer group talks to its coordinator.
    Consume {
        member: usize,
    },
    Mqtt(Channel),
}

/// The owner of one side of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) enum Party {
    Worker(WorkerId),
    /// A client, by its number.
    Client(usize),
}

impl Party {
    pub(super) fn place(self) -> Place {
        match self {
            Self::Worker(worker) => Place::Node(worker.node),
            Self::Client(number) => Place::Client(number),
        }
    }
}

/// The state of one side of a connection.
#[derive(Clone, Debug)]
pub(super) struct End {
    pub(super) place: Place,
    /// The worker that serves this side. `None` for a client.
    pub(super) worker: Option<WorkerId>,
    /// The value of `World::life_of` for this side when the connection opened. A restart of the node changes that
    /// value, so a mismatch shows that the connection is dead.
    pub(super) life: u64,
    pub(super) is_open: bool,
    /// The items in flight to this side, with their arrival times.
    inbox: VecDeque<(Timestamp, Item)>,
    /// The same for [`Item::Shared`], which has an order of its own.
    shared_inbox: VecDeque<(Timestamp, Item)>,
    pub(super) paths: Paths,
    /// The bytes of the complete frames that this side has received.
    pub(super) received_bytes: u64,
    pub(super) arrivals: Arrivals,
}

#[derive(Clone, Debug)]
pub(super) struct Stream {
    pub(super) kind: Kind,
    dialler: End,
    listener: End,
    /// Whether the dialler, which opened the connection, knows that the listener accepted it.
    pub(super) is_welcome: bool,
    /// Whether a block has stalled the connection, and its time-outs are scheduled.
    pub(super) has_stalled: bool,
    /// The number of frames that the listener has sent and the dialler has not read yet.
    pub(super) unread: u64,
    /// The credit of a subscription that has one.
    pub(super) credit: Option<Credit>,
}

/// The credit of a subscription. The subscriber returns the credit of each frame that it has read.
#[derive(Clone, Debug)]
pub(super) struct Credit {
    /// The number of messages that the node may still send.
    pub(super) left: u64,
    /// The number of messages in each unread frame, oldest first.
    pub(super) unread: VecDeque<u64>,
}

impl Credit {
    pub(super) fn new(left: u64) -> Self {
        Self { left, unread: VecDeque::new() }
    }
}

impl Stream {
    pub(super) fn end(&self, side: Side) -> &End {
        match side {
            Side::Dialler => &self.dialler,
            Side::Listener => &self.listener,
        }
    }

    pub(super) fn end_mut(&mut self, side: Side) -> &mut End {
        match side {
            Side::Dialler => &mut self.dialler,
            Side::Listener => &mut self.listener,
        }
    }

    /// The sender and the receiver of the items that travel to `side`.
    pub(super) fn way_to(&self, side: Side) -> (Place, Place) {
        (self.end(side.other()).place, self.end(side).place)
    }
}

impl End {
    fn new(party: Party, life: u64) -> Self {
        let worker = match party {
            Party::Worker(worker) => Some(worker),
            Party::Client(_) => None,
        };
        Self {
            place: party.place(),
            worker,
            life,
            is_open: true,
            inbox: VecDeque::new(),
            shared_inbox: VecDeque::new(),
            paths: Paths::default(),
            received_bytes: 0,
            arrivals: Arrivals::default(),
        }
    }

    /// Queues an item for this side behind all earlier items. The item arrives at `at` or later. Returns the arrival
    /// time.
    pub(super) fn put(&mut self, at: Timestamp, item: Item) -> Timestamp {
        let inbox = if matches!(item, Item::Shared(_)) { &mut self.shared_inbox } else { &mut self.inbox };
        let at = inbox.back().map_or(at, |(last, _)| at.max(*last));
        inbox.push_back((at, item));
        at
    }

    /// Removes and returns the next item, if it has arrived and `passes`.
    pub(super) fn take(&mut self, now: Timestamp, passes: impl Fn(&Item) -> bool) -> Option<Item> {
        let mut inboxes = [&mut self.shared_inbox, &mut self.inbox].into_iter();
        inboxes.find_map(|inbox| inbox.pop_front_if(|(at, item)| *at <= now && passes(item))).map(|(_, item)| item)
    }

    /// Whether the next item has arrived, and `is_meant`.
    pub(super) fn has_arrived(&self, now: Timestamp, is_meant: impl Fn(&Item) -> bool) -> bool {
        self.inbox.front().into_iter().chain(self.shared_inbox.front()).any(|(at, item)| *at <= now && is_meant(item))
    }

    /// Drops all frames in flight to this side, after a reset.
    pub(super) fn forget_frames(&mut self) {
        self.shared_inbox.clear();
        self.inbox.retain(|(_, item)| {
            !matches!(item, Item::Frame(_) | Item::Part(_) | Item::Room | Item::Cursors | Item::Done)
        });
    }
}

/// All connections between the parties of the simulation.
#[derive(Default)]
pub(super) struct Streams {
    all: BTreeMap<StreamId, Stream>,
    next: u64,
}

impl Streams {
    pub(super) fn open(&mut self, kind: Kind, dialler: (Party, u64), listener: (Party, u64)) -> StreamId {
        self.next += 1;
        let id = StreamId(self.next);
        let (dialler, listener) = (End::new(dialler.0, dialler.1), End::new(listener.0, listener.1));
        self.all.insert(
            id,
            Stream { kind, dialler, listener, is_welcome: false, has_stalled: false, unread: 0, credit: None },
        );
        id
    }

    pub(super) fn get(&self, id: StreamId) -> Option<&Stream> {
        self.all.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: StreamId) -> Option<&mut Stream> {
        self.all.get_mut(&id)
    }

    /// Removes a connection if both sides are closed.
    pub(super) fn forget(&mut self, id: StreamId) {
        if self.all.get(&id).is_some_and(|it| !it.dialler.is_open && !it.listener.is_open) {
            self.all.remove(&id);
        }
    }

    pub(super) fn ids(&self) -> Vec<StreamId> {
        self.all.keys().copied().collect()
    }

    /// The open connections of `place`. Each comes with the side that `place` is on.
    pub(super) fn at(&self, place: Place) -> Vec<(StreamId, Side)> {
        let ends = self
            .all
            .iter()
            .flat_map(|(id, it)| [(*id, Side::Dialler, &it.dialler), (*id, Side::Listener, &it.listener)]);
        ends.filter(|(_, _, end)| end.place == place && end.is_open).map(|(id, side, _)| (id, side)).collect()
    }
}
