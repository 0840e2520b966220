//! The records of a host: retained values with the keys `!system/mqtt/HOST/KIND/NUMBER`.
//!
//! A host writes its changes in *batches*. After a failover, any prefix of the last batch can exist. So a batch has its new
//! values in the order of [`Kind`], and then its removals. The [`Head`] in its middle decides: records with numbers that
//! it does not cover count as never written, and the new host reads their messages from the log again.
//!
//! A payload is the byte [`VERSION`], and then a type of this module in postcard's format.

use std::collections::BTreeMap;
use std::fmt;

use broky_proto::id::{Offset, UserId, VBucketCount, VBucketId};
use broky_proto::system::{MQTT_RECORDS, PROGRESS};
use broky_records::{Partition, ShardView, WorkerAddress};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::bodies::{BodyId, Reference, Stub};
use crate::codec::{Header, Options, PacketId, QoS};
use crate::front::ConnectionId;
use crate::message::{Blob, Pushed};
use crate::table::{serialize, stable_hash};

const VERSION: u8 = 1;
/// The number is fixed, because each client id must keep its host.
const HOSTS: u8 = 64;
/// Up to this many messages of up to this size share a record. A record costs far more than a small message.
const RUN_MAX: usize = 32;
const SMALL_BYTES: usize = 1 << 10;

/// Identifies one of the cluster's 64 hosts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct HostId(u8);

/// The vbucket of each host.
#[derive(Default)]
pub(crate) struct HostVBuckets(Vec<VBucketId>);

/// Identifies a client, a filter, a message or a push at its hub. Later ones have higher numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Number(pub(crate) u64);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Kind {
    /// [`Queued`] messages. The record has the number of the first one.
    Message,
    /// The same with [`Stub`]s.
    Stubs,
    /// A [`BodyId`], and the bytes of its message.
    Body,
    /// A [`Promised`] push.
    Push,
    /// The unreported losses of a client, each with its count. They precede the positions that skip the messages.
    Losses,
    /// A [`Head`]. Number 0 has all positions, and number 1 those that have moved since.
    Head,
    /// A [`Client`].
    Client,
    /// The [`Rights`](crate::Rights) of a client whose user has rules for topics.
    Rights,
    /// A [`Filter`].
    Filter,
    /// The deliveries that a client was [`Sent`].
    Sent,
    /// The packet ids of a client's stored publishes that wait for their PUBREL.
    Received,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct ClientName {
    pub(crate) id: Box<str>,
    pub(crate) user: Box<str>,
    pub(crate) user_id: u64,
}

/// Identifies a connection in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub(crate) place: WorkerAddress,
    pub(crate) connection: ConnectionId,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Will {
    pub(crate) message: Pushed,
    pub(crate) delay_s: u32,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Head {
    pub(crate) next: Number,
    pub(crate) producer_epoch: u32,
    pub(crate) positions: Vec<(VBucketId, Offset)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Client {
    pub(crate) name: ClientName,
    /// The latest connection, and the Session Present of its CONNACK.
    pub(crate) origin: Origin,
    pub(crate) was_present: bool,
    /// When that connection has ended, on the cluster clock.
    pub(crate) closed_ns: Option<i64>,
    pub(crate) session_expiry_s: u32,
    pub(crate) is_hosted: bool,
    pub(crate) will: Option<Box<Will>>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Filter {
    pub(crate) client: Number,
    pub(crate) text: Box<str>,
    pub(crate) options: Options,
    /// Whether the session has yet to send retained values for it.
    pub(crate) lacks_values: bool,
}

/// Messages with consecutive numbers. They have the same receivers, so an absent client keeps no messages of others alive.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Queued<T> {
    pub(crate) messages: Vec<T>,
    pub(crate) lane: Lane,
    pub(crate) receivers: Vec<(Number, Header)>,
}

/// A message in a record. All messages of a record have the same variant, which its kind names.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum Recorded {
    Whole(Blob),
    Stub(Stub),
}

/// The two queues of a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Lane {
    /// Retained values and notices. They go first.
    Values,
    Live,
}

#[derive(Default, Debug, Serialize, Deserialize)]
pub(crate) struct Sent {
    /// The messages below these numbers have left their lanes.
    pub(crate) values: Number,
    pub(crate) live: Number,
    /// The number and the packet id of the latest delivery.
    pub(crate) delivery: u64,
    pub(crate) id: PacketId,
    /// Each with its message, while the host needs that.
    pub(crate) flights: Vec<(Flight, Option<Number>)>,
}

/// A delivery that waits for the client.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Flight {
    pub(crate) delivery: u64,
    pub(crate) id: PacketId,
    pub(crate) qos: QoS,
    /// Whether PUBREL replaces the PUBLISH.
    pub(crate) is_released: bool,
    /// Whether the hub has dropped its copy for lack of memory. That is a loss only when a resend is due.
    pub(crate) is_shed: bool,
}

/// A message that the host stores exactly once. Its successor repeats the push with the same sequence.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Promised {
    pub(crate) message: Pushed,
    pub(crate) sequence: u64,
    pub(crate) cause: Cause,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Cause {
    Publish(Number, PacketId),
    Will(ClientName, Origin),
}

/// The next batch. The hub of a worker has no records, and uses only the numbers.
pub(crate) struct Changes {
    pub(crate) host: Option<HostId>,
    pub(crate) next: Number,
    /// An empty payload removes a record.
    records: BTreeMap<(Kind, Number), Vec<u8>>,
    /// The newest record of messages, which can still grow.
    run: Option<(Kind, Number, Queued<Recorded>)>,
    /// For each record of messages, also of earlier batches: how many of them the hub still needs.
    needed: BTreeMap<Number, (Kind, usize)>,
    /// The references that no record needs after this batch.
    pub(crate) released: Vec<Reference>,
    pub(crate) bytes: usize,
}

/// The records that a new host has found.
#[derive(Default)]
pub(crate) struct Found {
    records: BTreeMap<(Kind, Number), Bytes>,
    pub(crate) unreadable: Vec<String>,
}

impl HostId {
    /// All hosts.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..HOSTS).map(Self)
    }

    /// The host of a client id, for a user with this [identity](crate::User::identity).
    #[must_use]
    pub fn of_client((user_id, user): (UserId, &str), id: &str) -> Self {
        Self::of(&ClientName { id: id.into(), user: user.into(), user_id: user_id.0 })
    }

    pub(crate) fn of(name: &ClientName) -> Self {
        Self(stable_hash(name).to_le_bytes()[0] % HOSTS)
    }

    /// The usual store of a body.
    pub(crate) fn of_body(id: BodyId) -> Self {
        Self(stable_hash(&id).to_le_bytes()[0] % HOSTS)
    }

    /// The first host follows the last one.
    pub(crate) fn next(self) -> Self {
        Self(self.0.wrapping_add(1) % HOSTS)
    }

    /// This host in a set of hosts.
    pub(crate) fn bit(self) -> u64 {
        1 << (self.0 % HOSTS)
    }

    pub(crate) fn partition(self) -> Partition {
        Partition::new(format!("{MQTT_RECORDS}{self}"))
    }

    /// The vbucket with the host's records. The host runs at its leader.
    #[must_use]
    pub fn vbucket(self, vbuckets: VBucketCount) -> VBucketId {
        self.partition().vbucket(vbuckets)
    }
}

impl HostVBuckets {
    pub(crate) fn new(vbuckets: VBucketCount) -> Self {
        Self(HostId::all().map(|host| host.vbucket(vbuckets)).collect())
    }

    pub(crate) fn of(&self, host: HostId) -> VBucketId {
        *self.0.get(usize::from(host.0 % HOSTS)).unwrap_or_else(|| unreachable!("the broker has no vbuckets"))
    }
}

impl fmt::Display for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Kind {
    const ALL: [Self; 11] = [
        Self::Message,
        Self::Stubs,
        Self::Body,
        Self::Push,
        Self::Losses,
        Self::Head,
        Self::Client,
        Self::Rights,
        Self::Filter,
        Self::Sent,
        Self::Received,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Message => "message",
            Self::Stubs => "stubs",
            Self::Body => "body",
            Self::Push => "push",
            Self::Losses => "losses",
            Self::Head => PROGRESS.trim_end_matches('/'),
            Self::Client => "client",
            Self::Rights => "rights",
            Self::Filter => "filter",
            Self::Sent => "sent",
            Self::Received => "received",
        }
    }
}

impl Changes {
    pub(crate) fn new(host: Option<HostId>) -> Self {
        Self {
            host,
            next: Number(0),
            records: BTreeMap::new(),
            run: None,
            needed: BTreeMap::new(),
            released: Vec::new(),
            bytes: 0,
        }
    }

    pub(crate) fn number(&mut self) -> Number {
        self.next.0 += 1;
        Number(self.next.0 - 1)
    }

    pub(crate) fn put(&mut self, kind: Kind, number: Number, record: &impl Serialize) {
        if self.host.is_some() {
            let mut head = Vec::with_capacity(64);
            head.push(VERSION);
            let payload = serialize(record, head);
            self.bytes += payload.len();
            self.records.insert((kind, number), payload);
        }
    }

    pub(crate) fn remove(&mut self, kind: Kind, number: Number) {
        if self.host.is_some() {
            self.records.insert((kind, number), Vec::new());
        }
    }

    /// Stores a message until [`Changes::remove_message`].
    pub(crate) fn put_message(
        &mut self,
        number: Number,
        message: Recorded,
        lane: Lane,
        receivers: Vec<(Number, Header)>,
    ) {
        let (kind, is_large) = match &message {
            Recorded::Whole(stored) => (Kind::Message, stored.0.len() > SMALL_BYTES),
            Recorded::Stub(_) => (Kind::Stubs, false),
        };
        let continues = |(of_run, first, run): &(Kind, Number, Queued<Recorded>)| {
            first.0 + run.messages.len() as u64 == number.0
                && (*of_run, run.lane) == (kind, lane)
                && run.receivers == receivers
        };
        if is_large || !self.run.as_ref().is_some_and(continues) {
            self.end_run();
        }
        let (_, first, run) = self.run.get_or_insert((kind, number, Queued { messages: Vec::new(), lane, receivers }));
        run.messages.push(message);
        self.needed.entry(*first).or_insert((kind, 0)).1 += 1;
        if is_large || run.messages.len() == RUN_MAX {
            self.end_run();
        }
    }

    /// Keeps a record of an earlier host, of whose messages the hub needs `count`.
    pub(crate) fn adopt_messages(&mut self, kind: Kind, first: Number, count: usize) {
        if count == 0 { self.remove(kind, first) } else { _ = self.needed.insert(first, (kind, count)) }
    }

    pub(crate) fn remove_message(&mut self, number: Number) {
        let Some((&first, &mut (kind, ref mut count))) = self.needed.range_mut(..=number).next_back() else {
            unreachable!("message {number:?} has no record")
        };
        *count -= 1;
        if *count == 0 {
            self.needed.remove(&first);
            self.run.take_if(|(_, open, _)| *open == first);
            self.remove(kind, first);
        }
    }

    fn end_run(&mut self) {
        if let Some((kind, first, run)) = self.run.take() {
            self.put(kind, first, &run);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.records.is_empty() && self.run.is_none()
    }

    /// Removals begin with the clients, so that no session survives without a part of its records.
    pub(crate) fn take(&mut self) -> Vec<((Kind, Number), Vec<u8>)> {
        self.end_run();
        self.bytes = 0;
        let mut batch: Vec<_> = std::mem::take(&mut self.records).into_iter().collect();
        batch.sort_by_key(|((kind, _), payload)| payload.is_empty().then_some(*kind != Kind::Client));
        batch
    }
}

impl Found {
    pub(crate) fn new<'a>(records: impl Iterator<Item = (&'a [u8], Bytes)>) -> Self {
        let mut found = Self::default();
        for (name, payload) in records {
            let key = String::from_utf8_lossy(name);
            let mut levels = key.rsplit('/');
            let number = levels.next().and_then(|number| number.parse().ok()).map(Number);
            let kind = levels.next().and_then(|name| Kind::ALL.into_iter().find(|kind| kind.name() == name));
            match kind.zip(number) {
                Some(name) => drop(found.records.insert(name, payload)),
                None => found.unreadable.push(key.into_owned()),
            }
        }
        found
    }

    /// Takes the records of one kind, by rising numbers.
    pub(crate) fn take<T: DeserializeOwned>(&mut self, kind: Kind) -> Vec<(Number, T)> {
        let mut taken = Vec::new();
        for ((_, number), payload) in self.records.extract_if((kind, Number(0))..=(kind, Number(u64::MAX)), |_, _| true)
        {
            match payload.strip_prefix(&[VERSION]).and_then(|encoded| postcard::from_bytes(encoded).ok()) {
                Some(record) => taken.push((number, record)),
                None => self.unreadable.push(format!("{}/{}", kind.name(), number.0)),
            }
        }
        taken
    }

    /// Removes the records of an incomplete batch.
    pub(crate) fn discard_uncovered(&mut self, changes: &mut Changes) {
        let next = changes.next;
        for ((kind, number), _) in self.records.extract_if(.., |(_, number), _| *number >= next) {
            changes.remove(kind, number);
        }
    }
}

/// The bytes in a committed record of the kind [`Kind::Body`], without a copy.
pub(crate) fn read_body(shard: &dyn ShardView, host: HostId, number: Number) -> Option<Blob> {
    let payload = host.partition().read(shard, &format!("{}/{}", Kind::Body.name(), number.0))?;
    let (_, bytes): (BodyId, &[u8]) = postcard::from_bytes(payload.strip_prefix(&[VERSION])?).ok()?;
    Some(Blob(payload.slice_ref(bytes)))
}
