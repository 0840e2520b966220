//! The log, the retained values and the subscriptions of the stub.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use broky_mqtt::{Cluster, Figures, Node, Rights, Ticket, User};
use broky_proto::frame::prefix;
use broky_proto::id::{
    ClusterId, Epoch, Incarnation, Lineage, MapVersion, Member, NodeId, Offset, UserId, VBucketCount, VBucketId,
};
use broky_proto::time::Timestamp;
use broky_proto::v1::{Cursor, Delivery, Open, Outcome, OutcomeKind, PushResponse, start::Start};
use broky_proto::wire::{Fields, Stored, append_stored, delimited_fields};
use broky_records::{Lead, NodeRoom, Route, ShardView, Value, WorkerAddress};
use bytes::{Bytes, BytesMut};
use prost::Message as _;

pub(super) const ME: WorkerAddress =
    WorkerAddress { member: Member { node: NodeId(1), incarnation: Incarnation(1) }, worker: 0 };

#[derive(Default)]
pub(crate) struct Stub {
    /// The memory that other workers and groups use.
    pub(crate) used_bytes: usize,
    pub(crate) is_fenced: bool,
    /// The calls of [`Node::is_alive`].
    pub(crate) liveness_checks: Cell<usize>,

    pub(super) now: Timestamp,
    pub(crate) epoch: Epoch,
    /// The messages of clients, as fields of a `Delivery`.
    pub(crate) log: Vec<Bytes>,
    /// The retained values by key_partition and key, in the same form.
    values: BTreeMap<Vec<u8>, BTreeMap<Vec<u8>, Bytes>>,
    readers: BTreeMap<Ticket, Reader>,
}

struct Reader {
    /// The fields of the next `Delivery`.
    unsent: Vec<u8>,
    offset: usize,
    is_reading: bool,
}

/// A user with all permissions, except for names that begin with `x`.
pub(crate) struct Anyone;

impl Stub {
    pub(super) fn push(&mut self, route: Route, request: &[u8]) -> PushResponse {
        let mut response = PushResponse::default();

        for (_, message) in delimited_fields(request) {
            let fields = Fields::scan(message).unwrap();
            let offset = self.log_end(VBucketId(0));
            let ts_cluster = Some(self.cluster_ns());
            let stored =
                Stored { crc32: 0, ts_broker: 0, ts_cluster, epoch: self.epoch, vbucket: VBucketId(0), offset };
            let mut field = BytesMut::new();
            append_stored(&mut field, message, &stored);
            let field = field.freeze();
            self.log.extend(matches!(route, Route::Leaders(_)).then(|| field.clone()));
            let values = self.values.entry(fields.key_partition.of(message).into()).or_default();
            match (fields.retain, fields.payload.of(message)) {
                (true, []) => drop(values.remove(fields.key.of(message))),
                (true, _) => drop(values.insert(fields.key.of(message).into(), field)),
                (false, _) => {}
            }
            response.outcomes.push(Outcome { kind: OutcomeKind::Committed.into(), count: 1, ..Outcome::default() });
        }
        response
    }

    pub(super) fn open(&mut self, ticket: Ticket, open: Open) {
        let start = open.start.unwrap().start.unwrap();
        let offset = if let Start::Resume(resume) = &start { resume.cursors[0].offset } else { self.log.len() as u64 };
        let has_latest = matches!(start, Start::Latest(_));
        let cursors = vec![Cursor { offset, ..Cursor::default() }];
        let mut unsent = Delivery { cursors, has_latest, ..Delivery::default() }.encode_to_vec();
        unsent.extend(self.values_of(b"").filter(|_| has_latest).flatten());
        self.readers.insert(ticket, Reader { unsent, offset: offset.try_into().unwrap(), is_reading: false });
    }

    pub(super) fn read(&mut self, ticket: Ticket) {
        self.readers.get_mut(&ticket).unwrap().is_reading = true;
    }

    pub(super) fn close(&mut self, ticket: Ticket) {
        self.readers.remove(&ticket);
    }

    /// The next frame of each subscription that the broker reads.
    pub(super) fn deliveries(&mut self) -> Vec<(Ticket, Bytes)> {
        let mut frames = Vec::new();
        for (ticket, reader) in self.readers.iter_mut().filter(|(_, reader)| reader.is_reading) {
            let mut fields = std::mem::take(&mut reader.unsent);
            if fields.is_empty() {
                fields = self.log[std::mem::replace(&mut reader.offset, self.log.len())..].concat();
            }
            if !fields.is_empty() {
                reader.is_reading = false;
                frames.push((*ticket, [&prefix(fields.len()), &*fields].concat().into()));
            }
        }
        frames
    }

    fn values_of(&self, key_partition: &[u8]) -> impl Iterator<Item = &Bytes> {
        self.values.get(key_partition).into_iter().flat_map(BTreeMap::values)
    }
}

impl Node for Stub {
    fn now(&self) -> Timestamp {
        self.now
    }

    fn cluster_ns(&self) -> i64 {
        self.now.since(Timestamp(0)).as_nanos().try_into().unwrap()
    }

    fn shard(&self) -> &dyn ShardView {
        self
    }

    fn is_alive(&self, _: Member) -> bool {
        self.liveness_checks.set(self.liveness_checks.get() + 1);
        !self.is_fenced
    }

    fn user(&self, _: &Rights) -> Box<dyn User> {
        Box::new(Anyone)
    }

    fn cluster(&self) -> &dyn Cluster {
        self
    }
}

impl Cluster for Stub {
    fn figures(&self) -> Figures {
        Figures { uptime: self.now.since(Timestamp(0)), ..Figures::default() }
    }

    fn removed_for(&self, _: (UserId, &str)) -> Option<Duration> {
        None
    }
}

impl ShardView for Stub {
    fn cluster(&self) -> ClusterId {
        ClusterId([0; 16])
    }

    fn vbuckets(&self) -> VBucketCount {
        VBucketCount::new(1).unwrap()
    }

    fn map_version(&self) -> MapVersion {
        MapVersion(self.epoch.0)
    }

    fn me(&self) -> WorkerAddress {
        ME
    }

    fn leader(&self, _: VBucketId) -> Option<Lead> {
        Some(Lead { leader: ME, epoch: self.epoch, lineage: Lineage(1) })
    }

    fn log_end(&self, _: VBucketId) -> Offset {
        Offset(self.log.len() as u64)
    }

    fn readable_end(&self, vbucket: VBucketId) -> Offset {
        self.log_end(vbucket)
    }

    fn values<'a>(&'a self, _: VBucketId, key_partition: &'a [u8]) -> Box<dyn Iterator<Item = Value<'a>> + 'a> {
        let values = self.values.get(key_partition).into_iter().flatten();
        Box::new(values.map(move |(key, stored)| Value { key_partition, key, stored }))
    }

    fn value(&self, _: VBucketId, key_partition: Bytes, key: Bytes) -> Option<&Bytes> {
        self.values.get(&key_partition[..])?.get(&key[..])
    }

    fn room(&self) -> NodeRoom {
        NodeRoom { memory_bytes: 256 << 10, share_bytes: 64 << 10, used_bytes: self.used_bytes, backlogs: 0 }
    }
}

impl User for Anyone {
    fn identity(&self) -> (UserId, &str) {
        (UserId(0), "anyone")
    }

    fn may_push(&self, key: &[u8]) -> bool {
        !key.starts_with(b"x")
    }

    fn may_subscribe(&self, pattern: &[u8]) -> bool {
        self.may_push(pattern)
    }

    fn may_join(&self, group: &str) -> bool {
        self.may_push(group.as_bytes())
    }

    fn rights(&self) -> Rights {
        Rights::default()
    }
}
