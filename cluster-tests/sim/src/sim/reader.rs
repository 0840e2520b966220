//! Subscribers. Each subscriber reconnects to any running node, and resumes at its position, which must never go back.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::id::{Incarnation, MapVersion, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::{self, Delivery, Earliest, Live, OnSlow, Open, Resume, Start, start};
use bytes::Bytes;
use prost::Message as _;

use super::checks::{Broken, Place as Position, Sight};
use super::message::{KEYS_PER_VBUCKET, key_of};
use super::metadata::CLUSTER;
use super::streams::{Item, Kind, Party, Side, StreamId};
use super::worker::WorkerId;
use super::world::{Event, World};
use crate::history::{CloseReason, ReaderRole};

/// The client number of the first reader. Producers have lower client numbers.
const FIRST_CLIENT: usize = 500;
/// The interval at which a reader checks its connection.
const PERIOD: Duration = Duration::from_millis(100);
/// After this time without a delivery, a reader connects to another node.
const SILENCE: Duration = Duration::from_secs(4);

/// A reader's position in a vbucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Cursor {
    pub(super) lineage: u64,
    pub(super) epoch: u64,
    pub(super) next: u64,
}

#[derive(Debug)]
pub(super) struct Reader {
    stream: Option<StreamId>,
    /// The node that serves the reader.
    pub(super) node: usize,
    start: start::Start,
    /// The first byte of the keys that the reader wants. `None` means all keys.
    pub(super) tag: Option<u8>,
    /// The only vbucket that the reader wants. The reader then subscribes to its key_partitions.
    only: Option<VBucketId>,
    on_slow: OnSlow,
    pub(super) cursors: BTreeMap<u16, Cursor>,
    role: ReaderRole,
    /// The reader takes no delivery before this moment. A slow reader uses this to pause after each delivery.
    pub(super) busy_until: Timestamp,
    heard: Timestamp,
    /// When the current subscription began.
    subscribed_at: Timestamp,
    version: MapVersion,
    /// The process that has confirmed the current subscription.
    confirmed_by: Incarnation,
    pub(super) received: u64,
    pub(super) missed: u64,
}

/// Every fourth reader is a client that does not share positions.
fn shares_positions(reader: usize) -> bool {
    reader % 4 != 1
}

impl World {
    pub(super) fn add_reader(&mut self) -> usize {
        let is_earliest = self.rngs.clients.chance(500);
        let start = if is_earliest { start::Start::Earliest(Earliest {}) } else { start::Start::Live(Live {}) };
        let tag = self.rngs.clients.chance(300).then_some(b'a');
        let is_slow = self.rngs.clients.chance(self.options.slow_per_mille);
        let on_slow = if self.rngs.clients.chance(800) { OnSlow::DropOldest } else { OnSlow::Disconnect };
        let at = self.open_reader(start, tag, if is_slow { ReaderRole::Slow } else { ReaderRole::Plain }, on_slow);
        let vbuckets: Vec<VBucketId> = self.vbuckets.iter().collect();
        self.readers[at].only =
            self.rngs.clients.pick(&vbuckets).filter(|_| tag.is_some() && self.rngs.clients.chance(400));
        at
    }

    /// Adds a reader of some keys in all vbuckets. Many such readers share their searches after a failover.
    pub(super) fn add_quiet_reader(&mut self) {
        self.open_reader(start::Start::Live(Live {}), Some(b'a'), ReaderRole::Plain, OnSlow::DropOldest);
    }

    /// Adds a reader that reads the whole log, from the oldest message on.
    pub(super) fn add_final_reader(&mut self) -> usize {
        self.open_reader(start::Start::Earliest(Earliest {}), None, ReaderRole::Final, OnSlow::DropOldest)
    }

    /// Like [`World::add_final_reader`], but the reader first subscribes at this worker.
    pub(super) fn add_reader_at(&mut self, worker: WorkerId) -> usize {
        let at = self.add_final_reader();
        self.subscribe_at(at, worker);
        at
    }

    fn open_reader(&mut self, start: start::Start, tag: Option<u8>, role: ReaderRole, on_slow: OnSlow) -> usize {
        let at = self.readers.len();
        let now = self.now();
        self.readers.push(Reader {
            stream: None,
            node: usize::MAX,
            start,
            tag,
            only: None,
            on_slow,
            cursors: BTreeMap::new(),
            role,
            busy_until: now,
            heard: now,
            subscribed_at: now,
            version: MapVersion(0),
            confirmed_by: Incarnation(0),
            received: 0,
            missed: 0,
        });
        self.schedule.after(Duration::ZERO, Event::Reader(at));
        at
    }

    /// Runs a reader's periodic step. The reader checks its connection, and subscribes again if necessary.
    pub(super) fn read(&mut self, at: usize) {
        let now = self.now();
        let wait = self.rngs.clients.around(PERIOD);
        self.schedule.after(wait, Event::Reader(at));
        let is_restless = !self.nemesis.is_calm && self.rngs.clients.chance(self.options.resubscribe_per_mille);
        let this = &self.readers[at];
        let is_deaf = now.since(this.heard.max(this.busy_until)) > SILENCE;
        if let Some(stream) = this.stream.filter(|_| is_restless || is_deaf) {
            self.record_close(at, CloseReason::Stopped);
            self.close(stream, Side::Dialler, false);
        }
        if self.readers[at].stream.is_none() {
            self.subscribe(at);
        }
    }

    fn subscribe(&mut self, at: usize) {
        let running: Vec<usize> = (0..self.nodes.len()).filter(|node| self.nodes[*node].process.is_some()).collect();
        let Some(node) = self.rngs.clients.pick(&running) else { return };
        let to = self.any_worker(node);
        self.subscribe_at(at, to);
    }

    fn subscribe_at(&mut self, at: usize, to: WorkerId) {
        let (now, vbuckets, node) = (self.now(), self.vbuckets, to.node);
        let has_credit = self.rngs.workers.chance(self.options.credit_per_mille);
        let credit = if has_credit { self.rngs.workers.between(1, 30) } else { 0 };
        let this = &mut self.readers[at];
        let cursors = this.cursors.iter().map(|(vbucket, cursor)| v1::Cursor {
            vbucket: u32::from(*vbucket),
            lineage: cursor.lineage,
            epoch: cursor.epoch,
            offset: cursor.next,
        });
        let resume = Resume { cluster_id: CLUSTER.0.to_vec().into(), cursors: cursors.collect(), ..Resume::default() };
        let start = if this.cursors.is_empty() { this.start.clone() } else { start::Start::Resume(resume) };
        let keys = |(tag, only)| (0..KEYS_PER_VBUCKET).map(move |which| key_of(tag, vbuckets, only, which));
        let mut open = Open {
            key_partitions: this.tag.zip(this.only).into_iter().flat_map(keys).collect(),
            patterns: vec![this.tag.map_or(vec![b'*'], |tag| vec![tag, b'*']).into()],
            start: Some(Start { start: Some(start) }),
            on_slow: this.on_slow.into(),
            credit,
            ..Open::default()
        };
        (this.node, this.heard, this.version) = (node, now, MapVersion(0));
        this.subscribed_at = now;
        let role = this.role;
        self.record_subscribe(at, node, &open, role);
        if shares_positions(at) {
            open.client_id = 1;
            if let Some(Start { start: Some(start::Start::Resume(resume)) }) = &mut open.start {
                resume.pack();
            }
        }
        let kind = Kind::Subscribe { reader: at, open: open.encode_to_vec().into(), subscription: None };
        self.say(|| format!("reader {at} subscribes at {to}"));
        let id = self.dial(kind, Party::Client(FIRST_CLIENT + at), to);
        self.readers[at].stream = Some(id);
    }

    pub(super) fn unsubscribed(&mut self, at: usize, id: StreamId) {
        let this = &mut self.readers[at];
        if this.stream == Some(id) {
            this.stream = None;
            self.record_close(at, CloseReason::Broken);
        }
    }

    pub(super) fn take_delivery(&mut self, at: usize, id: StreamId, bytes: Bytes) {
        let now = self.now();
        if self.readers[at].stream != Some(id) {
            return;
        }
        self.send(id, Side::Listener, Item::Room);
        let pause = if self.readers[at].role == ReaderRole::Slow && !self.nemesis.is_calm {
            self.rngs.clients.around(Duration::from_millis(300))
        } else {
            Duration::ZERO
        };
        let this = &mut self.readers[at];
        (this.heard, this.busy_until) = (now, now.plus(pause));
        let mut delivery = Delivery::decode(super::frames::deframed(bytes)).unwrap();
        if shares_positions(at) {
            self.add_omitted_cursors(at, id, &mut delivery);
        }
        self.say(|| format!("reader {at} is sent {}", show(&delivery)));
        self.record_delivery(at, &delivery);
        self.checks.coverage.expired += delivery.expired;
        if let Err((rule, words)) = self.follow(at, &delivery) {
            let words = format!("reader {at} at node {}: {words}", self.readers[at].node);
            self.fail(rule, words);
        }
    }

    /// Adds the cursors that a confirmation omits, or that a checkpoint stands for.
    fn add_omitted_cursors(&mut self, at: usize, id: StreamId, delivery: &mut Delivery) {
        let this = &mut self.readers[at];
        if let Some(confirmed) = &delivery.confirmed {
            this.confirmed_by = Incarnation(confirmed.node_incarnation);
            for (vbucket, &Cursor { lineage, epoch, next }) in &this.cursors {
                let vbucket = u32::from(*vbucket);
                if let Err(place) = delivery.cursors.binary_search_by_key(&vbucket, |it| it.vbucket) {
                    delivery.cursors.insert(place, v1::Cursor { vbucket, lineage, epoch, offset: next });
                }
            }
        }
        let Some(checkpoint) = &delivery.checkpoint else { return };
        // Some readers know no checkpoint, like those of a program whose other subscriptions are not read.
        let is_readable = checkpoint.cursors.is_some() || at % 4 != 2;
        let Some(cursors) = self.checkpoints.resolve((CLUSTER, this.confirmed_by), checkpoint).filter(|_| is_readable)
        else {
            return self.send(id, Side::Listener, Item::Cursors);
        };
        delivery.cursors.extend(cursors.iter().filter(|cursor| {
            let known = this.cursors[&u16::try_from(cursor.vbucket).unwrap()];
            (cursor.offset, cursor.lineage, cursor.epoch) > (known.next, known.lineage, known.epoch)
        }));
    }

    /// Applies a delivery to a reader's positions. If the delivery violates invariants, still applies all of it, and
    /// returns the first violation.
    fn follow(&mut self, at: usize, delivery: &Delivery) -> Result<(), Broken> {
        let mut sound = self.see_version(at, delivery);
        delivery.gaps.iter().for_each(|gap| self.take_gap(at, gap));
        // The first delivery of a subscription confirms it. The cursors in this delivery are the start positions, so
        // they apply before the messages. In other deliveries, the cursors apply after the messages.
        if delivery.confirmed.is_some() {
            for cursor in &delivery.cursors {
                let vbucket = u16::try_from(cursor.vbucket).unwrap();
                let fresh = Cursor { lineage: cursor.lineage, epoch: cursor.epoch, next: cursor.offset };
                self.readers[at].cursors.entry(vbucket).or_insert(fresh);
            }
        }
        for message in &delivery.messages {
            sound = sound.and(self.take_message(at, message));
        }
        for cursor in &delivery.cursors {
            sound = sound.and(self.take_cursor(at, cursor));
        }
        sound
    }

    fn see_version(&mut self, at: usize, delivery: &Delivery) -> Result<(), Broken> {
        let this = &mut self.readers[at];
        let confirmed = delivery.confirmed.as_ref().map(|it| it.map_version);
        let version =
            delivery.heartbeat.as_ref().map(|it| it.map_version).or(confirmed).map_or(this.version, MapVersion);
        let before = std::mem::replace(&mut this.version, version);
        if version < before {
            return Err(("monotonic views", format!("map {version} after {before}")));
        }
        Ok(())
    }

    fn take_gap(&mut self, at: usize, gap: &v1::Gap) {
        let this = &mut self.readers[at];
        let vbucket = u16::try_from(gap.vbucket).unwrap();
        let fresh = Cursor { lineage: gap.lineage, epoch: 0, next: gap.from };
        let cursor = this.cursors.entry(vbucket).or_insert(fresh);
        let sight = Sight { reader: at, tag: this.tag, vbucket: VBucketId(vbucket) };
        self.checks.note_passed(sight, cursor.next, gap.from);
        this.missed += gap.to.saturating_sub(cursor.next);
        cursor.next = cursor.next.max(gap.to);
        self.checks.coverage.gaps += 1;
    }

    fn take_message(&mut self, at: usize, message: &v1::Message) -> Result<(), Broken> {
        let this = &mut self.readers[at];
        let vbucket = u16::try_from(message.vbucket).unwrap();
        let Some(cursor) = this.cursors.get_mut(&vbucket) else {
            return Err(("no silent skip", format!("a message of vbucket {vbucket}, of which nothing was said")));
        };
        let sight = Sight { reader: at, tag: this.tag, vbucket: VBucketId(vbucket) };
        let (next, lineage) = (cursor.next, cursor.lineage);
        (cursor.next, cursor.epoch) = (next.max(message.offset + 1), cursor.epoch.max(message.epoch));
        this.received += 1;
        if message.offset < next {
            return Err(("order", format!("vbucket {vbucket}: offset {} after {next}", message.offset)));
        }
        // With times to live, the end of the run checks the skipped offsets.
        let has_ttls = self.options.ttl_ms > 0 || self.options.mqtt_clients > 0 && self.options.mqtt_varied > 0;
        let is_skip = this.tag.is_none() && message.offset > next && !has_ttls;
        if is_skip && !self.checks.are_records(VBucketId(vbucket), next, message.offset) {
            let words = format!("vbucket {vbucket}: offset {} after {next}", message.offset);
            return Err(("no silent skip", words));
        }
        self.checks.note_passed(sight, next, message.offset);
        let place = Position { vbucket: VBucketId(vbucket), lineage, epoch: message.epoch, offset: message.offset };
        self.checks.show(sight, place, &message.key, &message.payload)?;
        // A delivery can wait for a slow reader for any time, but no node prepares it before the subscription.
        self.checks.check_fresh(place.vbucket, place.offset, this.subscribed_at)
    }

    fn take_cursor(&mut self, at: usize, cursor: &v1::Cursor) -> Result<(), Broken> {
        let this = &mut self.readers[at];
        let vbucket = u16::try_from(cursor.vbucket).unwrap();
        let fresh = Cursor { lineage: cursor.lineage, epoch: cursor.epoch, next: cursor.offset };
        let known = this.cursors.entry(vbucket).or_insert(fresh);
        if (cursor.lineage, cursor.offset) < (known.lineage, known.next) {
            return Err(("monotonic views", format!("vbucket {vbucket} went back: {cursor:?} after {known:?}")));
        }
        let sight = Sight { reader: at, tag: this.tag, vbucket: VBucketId(vbucket) };
        self.checks.note_passed(sight, known.next, cursor.offset);
        *known = Cursor { epoch: cursor.epoch.max(known.epoch), ..fresh };
        Ok(())
    }

    /// Whether a reader has read a vbucket up to the offset `end`.
    pub(super) fn has_read_all(&self, at: usize, vbucket: VBucketId, end: u64) -> bool {
        let this = &self.readers[at];
        if this.only.is_some_and(|only| only != vbucket) {
            return true;
        }
        // A reader below `end` has also read everything, if no remaining message is meant for it. A reader gets neither
        // the messages outside its filter nor the stored state of consumer groups.
        let may_skip = this.tag.is_some() || self.options.has_records();
        this.cursors.get(&vbucket.0).is_some_and(|cursor| {
            let sight = Sight { reader: at, tag: this.tag, vbucket };
            cursor.next >= end || may_skip && !self.checks.has_wanted(sight, cursor.next, end)
        })
    }
}

pub(super) fn show_frame(frame: &Bytes) -> String {
    show(&Delivery::decode(super::frames::deframed(frame.clone())).unwrap())
}

fn show(delivery: &Delivery) -> String {
    let messages: Vec<_> = delivery.messages.iter().map(|it| format!("{}:{}", it.vbucket, it.offset)).collect();
    let gap = |it: &v1::Gap| format!("{}:{}..{} {}", it.vbucket, it.from, it.to, it.reason().as_str_name());
    let gaps: Vec<_> = delivery.gaps.iter().map(gap).collect();
    let cursors: Vec<_> = delivery.cursors.iter().map(|it| format!("{}:{}", it.vbucket, it.offset)).collect();
    let confirmed = if delivery.confirmed.is_some() { "confirmed, " } else { "" };
    format!("{confirmed}messages {messages:?}, gaps {gaps:?}, cursors {cursors:?}")
}
