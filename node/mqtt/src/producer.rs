//! Pushes the messages of many clients as one producer, because each producer takes memory in each of its vbuckets.
//!
//! Each vbucket has at most one request in flight, and its next one begins with its first message without an outcome. So a
//! new producer epoch is always safe, and a vbucket that fails delays no other. One request has all ready vbuckets of a
//! leader. No timer delays it.
//!
//! A topic that a full backlog rejects is *parked*, so that the other topics of its vbucket go on.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::id::{Token, UserId, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::{ErrorCode, Outcome, OutcomeKind, PushRequest, PushResponse};
use broky_records::{Action, Route, WorkerAddress};
use prost::Message as _;

use crate::codec::Reason;
use crate::driver::{Context, Ticket};
use crate::message::{Pushed, put_field};
use crate::records::HostId;
use crate::table::Timers;

const RETRY_TIME: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// A request takes no further message after this many bytes.
const REQUEST_BYTES: usize = 256 << 10;
/// With more open bytes, a message for a full backlog gets no retry, because it would take the room of other publishers.
const PARKED_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Failure {
    Rejected(Reason),
    /// The message has `retain`, and the retained values are full.
    ValuesFull,
    Unknown,
}

pub(crate) type Settled<O> = Vec<(O, Result<(), Failure>)>;

/// `O` identifies a message to the caller.
pub(crate) struct Producer<O> {
    id: u64,
    /// A host numbers its messages itself. It gives up only on those that are certainly not stored.
    host: Option<HostId>,
    pub(crate) epoch: u32,
    next_sequence: u64,
    lanes: BTreeMap<VBucketId, Lane<O>>,
    /// The lanes that may be able to send.
    ready: Vec<VBucketId>,
    requests: BTreeMap<Ticket, Vec<VBucketId>>,
    timers: Timers<VBucketId>,
    /// The size of all messages without an outcome.
    pub(crate) bytes: usize,
}

struct Lane<O> {
    /// Those with a sequence come first.
    queue: VecDeque<Entry<O>>,
    /// This many entries are in flight.
    sent: usize,
    parked: Vec<Entry<O>>,
    parked_topics: BTreeSet<Token>,
    is_paused: bool,
    retry_at: Option<Timestamp>,
}

struct Entry<O> {
    owner: O,
    message: Pushed,
    sequence: Option<u64>,
    may_be_stored: bool,
    deadline: Timestamp,
}

/// Vbuckets with equal values can share a request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Way {
    leader: Option<WorkerAddress>,
    user: u64,
    /// The vbucket, if its first message has a sequence already.
    alone: Option<VBucketId>,
}

#[derive(Default)]
struct Draft {
    messages: Vec<u8>,
    vbuckets: Vec<VBucketId>,
    sequence: Option<u64>,
}

impl<O> Producer<O> {
    pub(crate) fn new(id: u64, host: Option<HostId>, epoch: u32) -> Self {
        Self {
            id,
            host,
            epoch,
            next_sequence: 1,
            lanes: BTreeMap::new(),
            ready: Vec::new(),
            requests: BTreeMap::new(),
            timers: Timers::default(),
            bytes: 0,
        }
    }

    pub(crate) fn push(&mut self, cx: &Context<'_>, owner: O, message: Pushed, sequence: Option<u64>) {
        let vbucket = cx.settings.vbuckets.vbucket_of(message.token);
        self.bytes += message.len();
        let entry = Entry { owner, message, sequence, may_be_stored: false, deadline: cx.now.plus(RETRY_TIME) };
        let lane = self.lanes.entry(vbucket).or_insert_with(Lane::new);
        if lane.parked_topics.contains(&entry.message.token) {
            return lane.parked.push(entry);
        }
        self.ready.extend(lane.queue.is_empty().then_some(vbucket));
        lane.queue.push_back(entry);
    }

    /// Ends the retries of some messages. Drops those that are not in flight, and returns their number.
    pub(crate) fn abandon(&mut self, is_meant: impl Fn(&O) -> bool) -> usize {
        let mut dropped = 0;
        let mut is_kept = |entry: &Entry<O>| {
            if is_meant(&entry.owner) {
                dropped += 1;
                self.bytes -= entry.message.len();
            }
            !is_meant(&entry.owner)
        };
        for lane in self.lanes.values_mut() {
            let unsent = lane.queue.split_off(lane.sent);
            lane.queue
                .iter_mut()
                .filter(|entry| is_meant(&entry.owner))
                .for_each(|entry| entry.deadline = Timestamp(0));
            lane.queue.extend(unsent.into_iter().filter(&mut is_kept));
            lane.parked.retain(&mut is_kept);
        }
        dropped
    }

    pub(crate) fn next_timeout(&self) -> Option<Timestamp> {
        self.timers.next()
    }

    pub(crate) fn turn(&mut self, cx: &mut Context<'_>) {
        for vbucket in self.timers.take_due(cx.now) {
            lane_of(&mut self.lanes, vbucket).resume();
            self.ready.push(vbucket);
        }
        let mut ways = Vec::new();
        for vbucket in self.ready.drain(..) {
            let Some(lane) = self.lanes.get(&vbucket).filter(|lane| lane.sent == 0 && !lane.is_paused) else {
                continue;
            };
            if let Some(first) = lane.queue.front() {
                let leader = cx.node.shard().leader(vbucket).map(|lead| lead.leader);
                ways.push((Way { leader, user: first.message.user, alone: first.sequence.map(|_| vbucket) }, vbucket));
            } else if lane.retry_at.is_none() {
                self.lanes.remove(&vbucket);
            }
        }
        ways.sort_unstable();
        ways.dedup();
        let mut draft = Draft::default();
        let mut ways = ways.into_iter().peekable();
        while let Some((way, vbucket)) = ways.next() {
            self.fill(&mut draft, way, vbucket);
            if draft.messages.len() >= REQUEST_BYTES || ways.peek().is_none_or(|(next, _)| *next != way) {
                self.send(cx, std::mem::take(&mut draft), way);
            }
        }
    }

    fn fill(&mut self, draft: &mut Draft, way: Way, vbucket: VBucketId) {
        let lane = lane_of(&mut self.lanes, vbucket);
        let mut expected = lane.queue.front().and_then(|first| first.sequence);
        draft.sequence.get_or_insert(expected.unwrap_or(self.next_sequence));
        draft.vbuckets.push(vbucket);
        for entry in &mut lane.queue {
            if entry.sequence != expected
                || ![0, way.user].contains(&entry.message.user)
                || draft.messages.len() >= REQUEST_BYTES
            {
                break;
            }
            let counter = expected.as_mut().unwrap_or(&mut self.next_sequence);
            entry.sequence = Some(*counter);
            *counter += 1;
            put_field(1, &entry.message.encoded.0, &mut draft.messages);
            lane.sent += 1;
        }
    }

    fn send(&mut self, cx: &mut Context<'_>, Draft { mut messages, vbuckets, sequence }: Draft, way: Way) {
        let Some(sequence) = sequence else { unreachable!("a request has no vbucket") };
        let rest = PushRequest { producer_id: self.id, producer_epoch: self.epoch, sequence, ..PushRequest::default() };
        messages.extend(rest.encode_to_vec());
        let ticket = cx.ticket(self.host, None);
        self.requests.insert(ticket, vbuckets);
        cx.act(Action::Push(ticket, Route::Leaders(UserId(way.user)), messages.into()));
    }

    /// Returns the messages that have their final outcome now. Ignores the tickets of others.
    pub(crate) fn handle_pushed(
        &mut self,
        cx: &Context<'_>,
        ticket: Ticket,
        response: &Result<PushResponse, Refusal>,
    ) -> Settled<O> {
        let mut settled = Vec::new();
        let Some(vbuckets) = self.requests.remove(&ticket) else { return settled };
        let code = response.as_ref().map_or_else(|refusal| refusal.code, |_| ErrorCode::Unspecified);
        let refused = Outcome { kind: OutcomeKind::Rejected.into(), code: code.into(), ..Outcome::default() };
        let outcomes = response.iter().flat_map(|response| &response.outcomes);
        if response.is_err() || outcomes.clone().any(|outcome| outcome.kind() != OutcomeKind::Committed) {
            self.epoch = self.epoch.saturating_add(1);
        }
        let mut outcomes =
            outcomes.flat_map(|it| std::iter::repeat_n(it, it.count as usize)).chain(std::iter::repeat(&refused));
        for vbucket in vbuckets {
            self.settle(cx, vbucket, &mut outcomes, &mut settled);
            self.ready.push(vbucket);
        }
        settled
    }

    fn settle<'a>(
        &mut self,
        cx: &Context<'_>,
        vbucket: VBucketId,
        outcomes: impl Iterator<Item = &'a Outcome>,
        settled: &mut Settled<O>,
    ) {
        let lane = lane_of(&mut self.lanes, vbucket);
        let is_host = self.host.is_some();
        let is_crowded = self.bytes > PARKED_BYTES_MAX;
        let mut again = VecDeque::new();
        // Messages behind one that leaves the lane were rejected only for their order, and need no pause.
        let mut has_cause = false;
        for (mut entry, outcome) in lane.queue.drain(..std::mem::take(&mut lane.sent)).zip(outcomes) {
            if is_crowded && outcome.code() == ErrorCode::BacklogFull {
                entry.deadline = cx.now;
            }
            if let Some(result) = entry.judge(cx.now, outcome, is_host) {
                has_cause |= result.is_err();
                self.bytes -= entry.message.len();
                settled.push((entry.owner, result));
                continue;
            }
            if outcome.code() == ErrorCode::BacklogFull && !is_host {
                has_cause = true;
                lane.parked_topics.insert(entry.message.token);
            }
            again.push_back(entry);
        }
        if again.is_empty() {
            return;
        }
        again.append(&mut lane.queue);
        let keeps_sequences = is_host || again.iter().any(|entry| entry.may_be_stored);
        for entry in again {
            match !entry.may_be_stored && lane.parked_topics.contains(&entry.message.token) {
                true => lane.parked.push(Entry { sequence: None, ..entry }),
                false => lane.queue.push_back(Entry { sequence: entry.sequence.filter(|_| keeps_sequences), ..entry }),
            }
        }
        lane.is_paused = !has_cause;
        let at = lane.retry_at.unwrap_or(cx.now.plus(RETRY_PAUSE));
        self.timers.set(vbucket, &mut lane.retry_at, Some(at));
    }
}

impl<O> Lane<O> {
    fn new() -> Self {
        Self {
            queue: VecDeque::new(),
            sent: 0,
            parked: Vec::new(),
            parked_topics: BTreeSet::new(),
            is_paused: false,
            retry_at: None,
        }
    }

    fn resume(&mut self) {
        self.retry_at = None;
        self.is_paused = false;
        self.parked_topics.clear();
        self.queue.extend(self.parked.drain(..));
    }
}

impl<O> Entry<O> {
    /// `None` for a message that gets another attempt.
    fn judge(&mut self, now: Timestamp, outcome: &Outcome, is_host: bool) -> Option<Result<(), Failure>> {
        if outcome.kind() == OutcomeKind::Committed {
            return Some(Ok(()));
        }
        // A leader never gives these codes to a message that it has.
        let is_full = matches!(outcome.code(), ErrorCode::BacklogFull | ErrorCode::RetainedFull);
        self.may_be_stored = (self.may_be_stored || outcome.kind() == OutcomeKind::Unknown) && !is_full;
        if (outcome.retry || outcome.code().is_retryable()) && (now < self.deadline || is_host && !is_full) {
            return None;
        }
        if outcome.code() == ErrorCode::RetainedFull {
            return Some(Err(Failure::ValuesFull));
        }
        let reason = if is_full || outcome.code() == ErrorCode::Overloaded {
            Reason::QUOTA_EXCEEDED
        } else {
            Reason::UNSPECIFIED
        };
        Some(Err(if self.may_be_stored { Failure::Unknown } else { Failure::Rejected(reason) }))
    }
}

fn lane_of<O>(lanes: &mut BTreeMap<VBucketId, Lane<O>>, vbucket: VBucketId) -> &mut Lane<O> {
    lanes.get_mut(&vbucket).unwrap_or_else(|| unreachable!("vbucket {vbucket} has no lane"))
}
