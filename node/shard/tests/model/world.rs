//! A node without sockets: its shards, the posts that they exchange, waiting requests, and readers.

use std::collections::{BTreeMap, VecDeque};

use broky_delivery::Poll;
use broky_proto::id::{ClusterId, VBucketCount, VBucketId};
use broky_proto::time::PushTime;
use broky_proto::v1::{self, Acks, ErrorCode, OutcomeKind};
use broky_proto::wire::{Push, scan_push};
use broky_shard::{Budget, Collector, Outbox, Post, ReaderId, Shard, ShardConfig, ShardId, Ticket, Waits, divide};
use bytes::Bytes;
use prost::Message as _;

use crate::cluster::Cluster;
use crate::log::{BASE, EPOCH, Expected, LINEAGE, Logs, Place};
use crate::reader::{Bounds, Reader, State};

pub(crate) const CLUSTER: ClusterId = ClusterId([5; 16]);
/// The memory of the node, for each of its shards.
pub(crate) const MEMORY_BYTES: usize = Budget::SHARD_BYTES_MIN;

thread_local! {
    /// The sum of the copies that the shards of this test have reported.
    pub(crate) static COPIED_BYTES: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}
/// Size of the largest valid message. The scan of a push rejects larger ones.
pub(crate) const MESSAGE_BYTES_MAX: usize = 400 << 10;
/// Minimum history that the node has to keep for slow readers, in bytes per shard. It is less than the budget, because arenas are
/// not filled to the last byte.
const HISTORY_BYTES_MIN: usize = MEMORY_BYTES / 3;

/// A request that was pushed.
pub(crate) struct Pushed {
    pub(crate) bytes: Bytes,
    request: v1::PushRequest,
    scanned: Push,
    expected: Vec<Expected>,
    collector: Option<Collector>,
    pub(crate) response: Option<v1::PushResponse>,
}

impl Pushed {
    pub(crate) fn request(&self) -> &v1::PushRequest {
        &self.request
    }
}

pub(crate) struct World {
    pub(crate) shards: Vec<Shard>,
    vbuckets: VBucketCount,
    /// Per shard: numbers of requests, each with the messages that the shard has not stored yet.
    parts: Vec<VecDeque<(u64, Push)>>,
    /// Per shard: posts from other shards that the shard has not taken yet.
    inboxes: Vec<VecDeque<Post>>,
    pub(crate) logs: Logs,
    pub(crate) readers: Vec<Reader>,
    pub(crate) pushed: BTreeMap<u64, Pushed>,
    /// Whether shards take the posts of other shards at once.
    pub(crate) is_lockstep: bool,
    /// Frames that transports hold, each with the index of its reader.
    pub(crate) held: Vec<(usize, Bytes)>,
    /// Readers that shards disconnected to free memory, in this order.
    pub(crate) cut: Vec<usize>,
    now: i64,
    request_bytes_max: usize,
}

impl World {
    pub(crate) fn new(shards: u16, vbuckets: u32, block_bytes_max: usize) -> Self {
        Self::with_memory(shards, vbuckets, block_bytes_max, MEMORY_BYTES)
    }

    pub(crate) fn with_memory(shards: u16, vbuckets: u32, block_bytes_max: usize, shard_bytes: usize) -> Self {
        let vbuckets = VBucketCount::new(vbuckets).unwrap();
        let mut cluster = Cluster::new(vbuckets, 1, 1);
        let me = cluster.register("alone");
        cluster.place(EPOCH, vbuckets.iter(), &[me.node]);
        let memory = Budget::new(shard_bytes * usize::from(shards), shards).unwrap();
        let memory = memory.with_copy_report(|bytes| COPIED_BYTES.set(COPIED_BYTES.get() + bytes));
        let shard = |shard| {
            let (shard, cluster) = (ShardId(shard), CLUSTER);
            let memory = memory.clone();
            Shard::new(ShardConfig { shard, shards, me, cluster, vbuckets, memory, block_bytes_max })
        };
        let mut world = Self {
            shards: (0..shards).map(shard).collect(),
            vbuckets,
            parts: vec![VecDeque::new(); usize::from(shards)],
            inboxes: (0..shards).map(|_| VecDeque::new()).collect(),
            logs: Logs::new(vbuckets),
            readers: Vec::new(),
            pushed: BTreeMap::new(),
            is_lockstep: true,
            held: Vec::new(),
            cut: Vec::new(),
            now: 1_000,
            request_bytes_max: 0,
        };
        for shard in 0..world.shards.len() {
            let mut out = Outbox::default();
            world.shards[shard].handle_map(cluster.map(), &mut out);
            world.carry_out(shard, out);
        }
        (0..world.shards.len()).for_each(|shard| world.hear(shard, usize::MAX));
        world
    }

    /// Scans a request, and hands its parts to the shards. Returns the number of the request.
    pub(crate) fn push(&mut self, request: v1::PushRequest) -> u64 {
        let bytes = Bytes::from(request.encode_to_vec());
        let scanned = scan_push(&bytes, MESSAGE_BYTES_MAX).unwrap();
        let mut parts = Vec::new();
        divide(scanned.clone(), self.vbuckets, self.shards(), |owner, part| parts.push((owner, part)));
        let mut expected = vec![Expected::Waiting; request.messages.len()];
        for rejected in &scanned.rejected {
            expected[rejected.index as usize] = Expected::Rejected(rejected.code);
        }
        let collector = Collector::new(&scanned);
        let ticket = self.pushed.len() as u64;
        self.request_bytes_max = self.request_bytes_max.max(bytes.len());
        let collector = Some(collector);
        self.pushed.insert(ticket, Pushed { bytes, request, scanned, expected, collector, response: None });
        if parts.is_empty() {
            self.answer(ticket);
        }
        for (owner, part) in parts {
            self.parts[usize::from(owner.0)].push_back((ticket, part));
        }
        ticket
    }

    /// Makes a shard handle the requests that wait for it.
    pub(crate) fn store(&mut self, shard: usize) {
        while let Some((ticket, part)) = self.parts[shard].pop_front() {
            self.now += 1;
            let Some(pushed) = self.pushed.get_mut(&ticket) else { panic!("{ticket} was never pushed") };
            for entry in &part.entries {
                let producer = pushed.request.producer_id;
                let producer = (producer != 0).then(|| (producer, pushed.request.sequence + u64::from(entry.index)));
                let message = &pushed.request.messages[entry.index as usize];
                pushed.expected[entry.index as usize] = self.logs.offer(producer, message, self.now);
            }
            let mut out = Outbox::default();
            let ticket = Ticket { home: self.shards[shard].config().shard, ..ticket_of(ticket) };
            self.shards[shard].push(push_time(self.now), &pushed.bytes, &part, ticket, &mut out);
            self.carry_out(shard, out);
        }
    }

    /// Flushes a shard, and checks the memory that it reports.
    pub(crate) fn flush(&mut self, shard: usize) {
        let mut out = Outbox::default();
        self.shards[shard].flush(&mut out);
        self.carry_out(shard, out);
        assert!(!self.shards[shard].needs_flush());
        for vbucket in (shard..self.vbuckets.len()).step_by(self.shards.len()) {
            assert_eq!(self.bounds(vbucket).1, self.logs.end(vbucket), "a flush commits vbucket {vbucket}");
        }
        if self.shards.len() == 1 || (self.is_lockstep && self.held.is_empty()) {
            // The limit is above the budget, because arenas are not filled to the last byte and one request may need
            // its own arena.
            let batch = (2 * self.request_bytes_max).max(MEMORY_BYTES / 64);
            let (used, limit) = (self.memory_used(), self.shards[0].config().memory.limit_bytes());
            assert!(used <= limit + batch, "{used} bytes used of {limit} and {batch}");
        }
        self.read_on();
    }

    pub(crate) fn memory_used(&self) -> usize {
        self.shards.iter().map(Shard::memory_used).sum()
    }

    /// Bytes of the messages of a vbucket that readers can still get.
    pub(crate) fn kept_bytes(&self, vbucket: usize) -> usize {
        let (start, end) = self.bounds(vbucket);
        self.bytes_between(vbucket, start, end)
    }

    fn bytes_between(&self, vbucket: usize, from: u64, to: u64) -> usize {
        self.logs.range(vbucket, from, to).iter().map(v1::Message::encoded_len).sum()
    }

    /// Fails when the node keeps much less history than its memory can hold.
    pub(crate) fn check_history(&self) {
        let vbuckets = 0..self.vbuckets.len();
        let kept: usize = vbuckets.clone().map(|vbucket| self.kept_bytes(vbucket)).sum();
        let total: usize = vbuckets.map(|vbucket| self.bytes_between(vbucket, BASE, self.bounds(vbucket).1)).sum();
        assert!(kept >= total.min(HISTORY_BYTES_MIN * self.shards.len()), "{kept} bytes kept of {total}");
    }

    /// Lets the shards take posts until none is left.
    pub(crate) fn hear_all(&mut self) {
        while let Some(shard) = self.inboxes.iter().position(|inbox| !inbox.is_empty()) {
            self.hear(shard, usize::MAX);
        }
    }

    /// Runs a step of a shard, and carries out its effects.
    pub(crate) fn act<T>(&mut self, shard: usize, act: impl FnOnce(&mut Shard, &mut Outbox) -> T) -> T {
        let mut out = Outbox::default();
        let done = act(&mut self.shards[shard], &mut out);
        self.carry_out(shard, out);
        done
    }

    /// Makes a shard take up to `count` posts from other shards.
    pub(crate) fn hear(&mut self, shard: usize, count: usize) {
        for _ in 0..count {
            let Some(post) = self.inboxes[shard].pop_front() else { return };
            let mut out = Outbox::default();
            self.shards[shard].handle_post(&|| 0, post, &mut out);
            self.carry_out(shard, out);
        }
    }

    /// Opens a subscription. All shards hear of it at once, so that the model knows where it begins.
    pub(crate) fn open(&mut self, shard: usize, open: v1::Open) -> usize {
        self.hear_all();
        let mut out = Outbox::default();
        let id = self.shards[shard].open_subscription(open.clone(), &mut out).unwrap();
        self.readers.push(Reader::new(open, (shard, self.shards.len()), id, self.all_bounds()));
        self.carry_out(shard, out);
        self.hear_all();
        self.readers.len() - 1
    }

    /// Closes a reader's subscription. The reader may resume later.
    pub(crate) fn close(&mut self, reader: usize) {
        let reader = &mut self.readers[reader];
        if let Some(id) = reader.id.take() {
            reader.state = State::Closed;
            let shard = reader.shard;
            self.act(shard, |shard, out| shard.close_subscription(id, out));
        }
    }

    /// Closes a reader's subscription, and resumes it at another shard.
    pub(crate) fn resume(&mut self, reader: usize, shard: usize) {
        self.close(reader);
        self.hear_all();
        let opened = self.all_bounds();
        let reader = &mut self.readers[reader];
        let resume =
            v1::Resume { cluster_id: CLUSTER.0.to_vec().into(), cursors: reader.cursors(), ..v1::Resume::default() };
        let start = Some(v1::Start { start: Some(v1::start::Start::Resume(resume)) });
        let (open, mut out) = (v1::Open { start, ..reader.open.clone() }, Outbox::default());
        let id = self.shards[shard].open_subscription(open.clone(), &mut out).unwrap();
        reader.resumed(open, shard, id, opened);
        self.carry_out(shard, out);
        self.hear_all();
    }

    /// Gives a reader more credit, if it uses flow control.
    pub(crate) fn give_credit(&mut self, reader: usize, messages: u64) {
        let reader = &mut self.readers[reader];
        if let (Some(id), Some(credit)) = (reader.id, &mut reader.credit) {
            *credit += messages;
            self.shards[reader.shard].add_credit(id, messages);
            reader.is_asleep = false;
        }
    }

    /// Polls a reader up to `times` times. Returns whether the reader may have more to read.
    pub(crate) fn poll(&mut self, reader: usize, times: usize) -> bool {
        (0..times).all(|_| self.poll_once(reader).is_some())
    }

    /// Reads one frame, which the reader's transport then holds.
    pub(crate) fn hold(&mut self, reader: usize) {
        if let Some(Some(frame)) = self.poll_once(reader) {
            self.held.push((reader, frame));
        }
    }

    /// Makes the heartbeats to all readers of a shard due.
    pub(crate) fn heartbeat(&mut self, shard: usize) {
        for _ in 0..broky_delivery::HEARTBEAT_SLOTS {
            let mut out = Outbox::default();
            self.shards[shard].handle_heartbeat(&mut out);
            self.carry_out(shard, out);
        }
    }

    /// Completes all requests, and makes every reader read to the end.
    pub(crate) fn settle(&mut self) {
        for shard in 0..self.shards.len() {
            self.store(shard);
            self.flush(shard);
        }
        self.hear_all();
        assert!(self.pushed.values().all(|pushed| pushed.response.is_some()), "every request is answered");
        for reader in 0..self.readers.len() {
            self.check_woken(reader);
            self.give_credit(reader, u64::MAX / 2);
            self.readers[reader].is_asleep = false;
            while self.readers[reader].id.is_some() && !self.readers[reader].is_asleep {
                self.poll(reader, 1);
                self.hear_all();
            }
            if self.readers[reader].id.is_some() {
                self.readers[reader].check_drained(&self.logs, |vbucket| self.bounds(vbucket));
            }
        }
    }

    pub(crate) fn check_invariants(&self) {
        self.shards.iter().for_each(Shard::check_invariants);
    }

    /// Start and end of the offsets of a vbucket that readers can see.
    pub(crate) fn bounds(&self, vbucket: usize) -> Bounds {
        bounds(&self.shards, vbucket)
    }

    fn all_bounds(&self) -> Vec<Bounds> {
        (0..self.vbuckets.len()).map(|vbucket| self.bounds(vbucket)).collect()
    }

    fn shards(&self) -> u16 {
        u16::try_from(self.shards.len()).unwrap()
    }

    /// Carries out the effects of a shard, as a worker does.
    fn carry_out(&mut self, shard: usize, mut out: Outbox) {
        for (to, post) in self.shards[shard].take_posts(&|| 0, &mut out).collect::<Vec<_>>() {
            self.inboxes[usize::from(to.0)].push_back(post);
        }
        for id in out.wake {
            let reader = self.readers.iter_mut().find(|reader| (reader.shard, reader.id) == (shard, Some(id)));
            reader.into_iter().for_each(|reader| reader.is_asleep = false);
        }
        for id in out.cut {
            self.cut_off(shard, id);
        }
        for reply in out.replies {
            let ticket = number_of(reply.ticket);
            self.check_committed(shard, ticket);
            let collector = self.pushed.get_mut(&ticket).and_then(|pushed| pushed.collector.as_mut());
            if collector.expect("one answer for each part").take(reply.outcome) {
                self.answer(ticket);
            }
        }
        self.check_invariants();
        if self.is_lockstep {
            for other in (0..self.shards.len()).filter(|other| *other != shard) {
                self.hear(other, usize::MAX);
            }
        }
    }

    /// Disconnects a reader, and drops the frames that its transport holds.
    fn cut_off(&mut self, shard: usize, id: ReaderId) {
        // With several shards, frames also wait in the queues of subscriptions.
        let may_pin = !self.held.is_empty() || self.shards.len() > 1;
        assert!(may_pin, "a reader is cut off although no frame is held");
        let reader = self.readers.iter().position(|reader| (reader.shard, reader.id) == (shard, Some(id)));
        let reader = reader.expect("only open subscriptions are cut, and once");
        self.held.retain(|(holder, _)| *holder != reader);
        self.close(reader);
        self.cut.push(reader);
    }

    /// Checks that readers can see all messages that a shard reported as committed.
    fn check_committed(&self, shard: usize, ticket: u64) {
        let pushed = &self.pushed[&ticket];
        if pushed.scanned.acks != Acks::Committed {
            return;
        }
        for expected in &pushed.expected {
            if let Expected::Stored(Place { vbucket, offset }) | Expected::Duplicate(Place { vbucket, offset }) =
                expected
                && vbucket % self.shards.len() == shard
            {
                assert!(*offset < self.bounds(*vbucket).1, "{vbucket}/{offset} was answered before its time");
            }
        }
    }

    /// Completes a request, and checks the outcome of each message.
    fn answer(&mut self, ticket: u64) {
        let pushed = self.pushed.get_mut(&ticket).unwrap();
        let response = pushed.collector.take().unwrap().into_response();
        let mut reported = Vec::new();
        for outcome in &response.outcomes {
            assert_eq!(outcome.first as usize, reported.len(), "outcomes are dense");
            assert!(outcome.count > 0);
            reported.extend((0..outcome.count).map(|_| (outcome.kind(), outcome.code(), outcome.duplicate)));
        }
        let expected = pushed.expected.iter().map(|expected| match expected {
            Expected::Waiting => panic!("answered before every part was handled"),
            Expected::Rejected(code) => (OutcomeKind::Rejected, *code, false),
            Expected::Stored(_) => (OutcomeKind::Committed, ErrorCode::Unspecified, false),
            Expected::Duplicate(_) => (OutcomeKind::Committed, ErrorCode::Unspecified, true),
        });
        assert_eq!(reported, expected.collect::<Vec<_>>());
        check_positions(pushed, &response);
        pushed.response = Some(response);
    }

    fn poll_once(&mut self, index: usize) -> Option<Option<Bytes>> {
        let (reader, mut out) = (&mut self.readers[index], Outbox::default());
        let shard = reader.shard;
        let poll = self.shards[shard].poll_subscription(&|| 0, reader.id?, &mut out);
        match &poll {
            Poll::Frame(frame) => reader.take(frame, &self.logs, |vbucket| bounds(&self.shards, vbucket)),
            Poll::Ended(refusal) => reader.end(refusal),
            Poll::Done => panic!("a subscription has no end"),
            Poll::Yield | Poll::Pending => {}
        }
        reader.is_asleep = matches!(poll, Poll::Pending);
        self.carry_out(shard, out);
        match poll {
            Poll::Frame(frame) => Some(Some(frame)),
            Poll::Yield | Poll::Pending => (!self.readers[index].is_asleep).then_some(None),
            Poll::Done | Poll::Ended(_) => {
                self.close(index);
                None
            }
        }
    }

    /// Makes each reader with `keeps_up` read to the end.
    fn read_on(&mut self) {
        for reader in 0..self.readers.len() {
            if self.readers[reader].keeps_up {
                while self.poll(reader, 1) {}
            }
        }
    }

    /// Checks that no message waits for a reader that the shard has not woken.
    fn check_woken(&self, reader: usize) {
        let reader = &self.readers[reader];
        if reader.id.is_some() && reader.is_asleep && reader.credit != Some(0) {
            reader.check_drained(&self.logs, |vbucket| self.bounds(vbucket));
        }
    }
}

/// Checks that the response has the position of every stored message. The position of an old duplicate may be missing.
fn check_positions(pushed: &Pushed, response: &v1::PushResponse) {
    let mut reported: BTreeMap<u32, Place> = BTreeMap::new();
    for position in &response.positions {
        assert_eq!((position.lineage, position.epoch), (LINEAGE, EPOCH));
        for at in 0..position.count {
            let place = Place { vbucket: position.vbucket as usize, offset: position.offset + u64::from(at) };
            assert_eq!(reported.insert(position.first + at, place), None, "one position for each message");
        }
    }
    for (index, expected) in (0..).zip(&pushed.expected) {
        let reported = reported.remove(&index);
        match expected {
            Expected::Stored(place) if pushed.request.want_positions => assert_eq!(reported, Some(*place)),
            Expected::Duplicate(place) if pushed.request.want_positions => {
                assert!(reported.is_none_or(|reported| reported == *place))
            }
            Expected::Stored(_) | Expected::Duplicate(_) | Expected::Rejected(_) | Expected::Waiting => {
                assert_eq!(reported, None, "a position nobody asked for");
            }
        }
    }
    assert!(reported.is_empty(), "positions of messages that are not in the request");
}

fn bounds(shards: &[Shard], vbucket: usize) -> Bounds {
    let log = shards[vbucket % shards.len()].delivery().feed().view(VBucketId(u16::try_from(vbucket).unwrap())).log();
    (log.start().0, log.end().0)
}

/// The ticket of the request with this number.
pub(crate) fn ticket_of(number: u64) -> Ticket {
    Ticket { home: ShardId(0), waits: Waits::Request(usize::try_from(number).unwrap()) }
}

fn number_of(ticket: Ticket) -> u64 {
    let Waits::Request(number) = ticket.waits else { panic!("{ticket:?} was never used") };
    number as u64
}

/// The wall clock and the cluster clock of the tests are equal.
pub(crate) fn push_time(ns: i64) -> PushTime {
    PushTime { unix_ns: ns, cluster_ns: ns }
}
