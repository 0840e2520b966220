//! The protocol between fronts and hosts, and between [holders and stores](crate::bodies). One link joins a pair of workers, and a message crosses it once per frame.
//!
//! A front *attaches* each connection to its host, and again when the link breaks or the host moves. It then repeats its
//! unanswered requests, so each request is idempotent. Frames are in postcard's format: add only variants, at the end.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use broky_proto::frame::{PREFIX_LEN, prefix};
use broky_proto::time::Timestamp;
use broky_records::{Lead, WorkerAddress};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::bodies::{Cache, Channel, SINGLE_BYTES_MAX, ToHolder, ToStore};
use crate::codec::{Header, Options, PacketId, Reason, Reply, Step, Version};
use crate::driver::{Action, Outbox, Rights};
use crate::front::ConnectionId;
use crate::message::{Blob, Message, Pushed};
use crate::records::{ClientName, HostId, Origin, Will};
use crate::table::{Key, Table, serialize, trim};

/// A frame ends after this many bytes.
const FRAME_BYTES: usize = 64 << 10;
/// Further messages wait in the queues of their sessions.
const QUEUED_BYTES_MAX: usize = 8 << 20;
/// More items than the first audit of all stores and holders has.
const CROWDED_ITEMS: usize = 8_192;

/// Identifies one end of a link.
pub type LinkId = Key<'l'>;

/// One attachment of a connection. A later one has a higher serial.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Seat {
    pub(crate) connection: ConnectionId,
    pub(crate) serial: u64,
}

/// The way from a hub to a connection. The worker's own hub needs no link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Address {
    pub(crate) link: Option<LinkId>,
    pub(crate) seat: Seat,
}

/// From a front to a host.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Up {
    Attach(Box<Attach>),
    Request(u64, Request),
    /// The socket has taken messages of this cost.
    Written(usize),
    /// The connection has ended, and none of its pushes is open.
    Close(Ending),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Attach {
    pub(crate) name: ClientName,
    pub(crate) origin: Origin,
    /// The front attaches again when this changes, so no other host may accept it.
    pub(crate) lead: Lead,
    pub(crate) terms: Terms,
    pub(crate) rights: Rights,
    /// The number of the last delivery that this connection has had.
    pub(crate) received: u64,
    /// `None` when the host must know the connection already.
    pub(crate) opening: Option<Opening>,
}

/// The limits of a client.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Terms {
    pub(crate) version: Version,
    pub(crate) receive_max: u32,
    pub(crate) packet_bytes_max: u32,
    pub(crate) session_expiry_s: u32,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Opening {
    pub(crate) clean_start: bool,
    pub(crate) will: Option<Will>,
}

/// The default describes a connection that broke.
#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Ending {
    pub(crate) drops_will: bool,
    pub(crate) session_expiry_s: Option<u32>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    Ack(Ack),
    Change(Change),
    /// A PUBLISH with QoS 2. A denied one has no message, but may repeat one that was allowed.
    Publish(PacketId, Option<Pushed>),
    /// Its PUBREL.
    Release(PacketId),
}

/// A client's PUBACK, PUBREC or PUBCOMP.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Ack {
    pub(crate) step: Step,
    pub(crate) id: PacketId,
    pub(crate) reason: Reason,
    /// As in [`Attach`]. So a repeated request cannot settle a later delivery with the same packet id.
    pub(crate) received: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Change {
    /// The front has refused the filters with a reason.
    Subscribe(PacketId, Vec<Result<(String, Options), Reason>>),
    Unsubscribe(PacketId, Vec<String>),
}

/// From a host or a hub to a front.
#[derive(Debug)]
pub(crate) enum Down {
    /// The number of the delivery is 0 for QoS 0.
    Publish(u64, Header, Arc<Message>),
    Signal(Signal),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Signal {
    /// Unless `is_hosted`, the front's worker keeps the session.
    Attached { is_present: bool, is_hosted: bool },
    /// The attachment has had no effect. Try again.
    Elsewhere,
    /// End the connection, and answer with [`Up::Close`].
    End(Reason),
    /// The host does not have this connection.
    Closed(Reason),
    /// The answer to a request.
    Done(u64, Option<Reply>),
    /// Repeat the PUBREL of this delivery.
    Release(u64, PacketId),
}

#[derive(Debug)]
pub(crate) enum Item {
    Up(HostId, Seat, Up),
    Down(Seat, Down),
    /// The accepting end begins with this. The dialling end sends nothing before it, so a failed dial has had no effect.
    Greeting,
    ToStore(Channel, ToStore),
    ToHolder(Channel, ToHolder),
}

#[derive(Serialize, Deserialize)]
enum Encoded {
    Greeting,
    Up(HostId, Seat, Up),
    Signal(Seat, Signal),
    Message(Blob),
    /// The last field counts the messages of the frame.
    Publish(Seat, u64, Header, usize),
    ToStore(Channel, ToStore),
    ToHolder(Channel, ToHolder),
}

#[derive(Default)]
pub(crate) struct Links {
    table: Table<'l', Link>,
    dialled: BTreeMap<WorkerAddress, LinkId>,
}

struct Link {
    is_open: bool,
    queue: VecDeque<Item>,
    /// The cost of the messages in `queue`.
    queued_bytes: usize,
}

impl Outbox {
    pub(crate) fn link_to(&mut self, place: WorkerAddress) -> LinkId {
        *self.links.dialled.entry(place).or_insert_with(|| {
            let id = self.links.table.insert(|_| Link { is_open: false, queue: VecDeque::new(), queued_bytes: 0 });
            self.actions.push(Action::Dial(id, place));
            id
        })
    }

    pub(crate) fn accept_link(&mut self) -> LinkId {
        let id = self.links.table.insert(|_| Link { is_open: true, queue: VecDeque::new(), queued_bytes: 0 });
        self.send(id, Item::Greeting);
        id
    }

    pub(crate) fn handle_greeting(&mut self, id: LinkId) {
        self.links.table[id].is_open = true;
        self.actions.push(Action::Flush(id));
    }

    /// Drops the item if the link has ended.
    pub(crate) fn send(&mut self, id: LinkId, item: Item) {
        let Some(link) = self.links.table.find(id) else { return };
        if link.queue.is_empty() {
            self.actions.push(Action::Flush(id));
        }
        if let Item::Down(_, Down::Publish(.., message)) = &item {
            link.queued_bytes += message.cost();
        }
        link.queue.push_back(item);
    }

    pub(crate) fn send_down(&mut self, address: Address, down: Down) {
        let Some(link) = address.link else { unreachable!("hosts reach all fronts by links") };
        self.send(link, Item::Down(address.seat, down));
    }
}

impl Links {
    /// Whether the other end may have received items. `None` after the end of the link.
    pub(crate) fn is_open(&mut self, id: LinkId) -> Option<bool> {
        self.table.find(id).map(|link| link.is_open)
    }

    pub(crate) fn is_full(&mut self, id: LinkId) -> bool {
        self.table.find(id).is_some_and(|link| link.queued_bytes > QUEUED_BYTES_MAX)
    }

    pub(crate) fn is_crowded(&mut self, id: LinkId) -> bool {
        self.table.find(id).is_some_and(|link| link.queue.len() > CROWDED_ITEMS)
    }

    pub(crate) fn dialled(&self) -> impl Iterator<Item = (WorkerAddress, LinkId)> {
        self.dialled.iter().map(|(place, id)| (*place, *id))
    }

    pub(crate) fn remove(&mut self, id: LinkId) {
        self.dialled.retain(|_, dialled| *dialled != id);
        self.table.remove(id);
    }

    pub(crate) fn next_frame(&mut self, id: LinkId) -> Option<Bytes> {
        let Link { queue, queued_bytes, .. } =
            self.table.find(id).filter(|link| link.is_open && !link.queue.is_empty())?;
        let mut frame = vec![0; PREFIX_LEN];
        // The map holds each message, so that no other gets its address.
        let mut included = BTreeMap::new();
        let mut message_bytes = 0;
        while let Some(item) = queue.front() {
            let is_included =
                matches!(item, Item::Down(_, Down::Publish(.., it)) if included.contains_key(&Arc::as_ptr(it)));
            if frame.len() - if is_included { message_bytes } else { 0 } >= FRAME_BYTES {
                break;
            }
            let encoded = match queue.pop_front()? {
                Item::Greeting => Encoded::Greeting,
                Item::ToStore(channel, request) => Encoded::ToStore(channel, request),
                Item::ToHolder(channel, answer) => Encoded::ToHolder(channel, answer),
                Item::Up(host, seat, up) => Encoded::Up(host, seat, up),
                Item::Down(seat, Down::Signal(signal)) => Encoded::Signal(seat, signal),
                Item::Down(seat, Down::Publish(number, header, message)) => {
                    *queued_bytes -= message.cost();
                    if !is_included {
                        message_bytes += message.stored.len();
                        frame = serialize(&Encoded::Message(Blob(message.stored.clone())), frame);
                    }
                    let next = included.len();
                    Encoded::Publish(
                        seat,
                        number,
                        header,
                        included.entry(Arc::as_ptr(&message)).or_insert((next, message)).0,
                    )
                }
            };
            frame = serialize(&encoded, frame);
        }
        trim(queue);
        *frame.first_chunk_mut()? = prefix(frame.len() - PREFIX_LEN);
        Some(frame.into())
    }
}

/// `None` for an invalid frame. Connections that get a large message in different frames share it through the cache.
pub(crate) fn decode_frame(now: Timestamp, frame: &[u8], cache: &mut Cache) -> Option<Vec<Item>> {
    let (_, mut rest) = frame.split_first_chunk().filter(|(head, rest)| **head == prefix(rest.len()))?;
    let mut messages = Vec::new();
    let mut items = Vec::new();
    while !rest.is_empty() {
        let encoded;
        (encoded, rest) = postcard::take_from_bytes(rest).ok()?;
        match encoded {
            Encoded::Greeting => items.push(Item::Greeting),
            Encoded::Up(host, seat, up) => items.push(Item::Up(host, seat, up)),
            Encoded::Signal(seat, signal) => items.push(Item::Down(seat, Down::Signal(signal))),
            Encoded::ToStore(channel, request) => items.push(Item::ToStore(channel, request)),
            Encoded::ToHolder(channel, answer) => items.push(Item::ToHolder(channel, answer)),
            Encoded::Message(stored) => {
                let message = Message::parse(stored.0)?;
                let is_large = message.stored.len() > SINGLE_BYTES_MAX;
                messages.push(if is_large { cache.share(now, message) } else { Arc::new(message) });
            }
            Encoded::Publish(seat, number, header, at) => {
                items.push(Item::Down(seat, Down::Publish(number, header, messages.get(at)?.clone())));
            }
        }
    }
    Some(items)
}
