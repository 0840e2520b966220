//! Simulated producers. Like the client library, each producer retries its messages until their outcomes are known.
//!
//! A producer resends uncommitted messages under their old sequences, in order, and before any new message. Before it
//! resends them, it waits for the answers to all its open requests, and then raises its producer epoch. The resend may
//! batch the messages differently.
//!
//! After a timeout, the producer gives up a message. It reports `unknown` if the broker may have stored the message,
//! and otherwise a rejection. If the message reaches the broker late, the broker must not store it after newer messages
//! of the producer.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use broky_proto::frame;
use broky_proto::id::{Token, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::{self, Acks, OutcomeKind, PushResponse};
use bytes::Bytes;
use prost::Message as _;

use super::checks::Place as Position;
use super::message::{KEYS_PER_VBUCKET, MessageId, key_of};
use super::streams::{Item, Kind, Party, Side, StreamId};
use super::world::{Event, World};

/// Maximum number of unanswered requests on one connection.
const PIPELINE: usize = 4;
/// Maximum number of messages without an outcome. A producer that has reached this number creates no new messages.
const OPEN_MAX: usize = 64;
/// If a request has no answer after this time, the producer closes the connection.
const SILENCE: Duration = Duration::from_secs(3);
/// The producer gives up a message after this time.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(12);
/// A producer waits for this time before it resends a message that was rejected, or whose outcome is unknown.
const RETRY: Duration = Duration::from_millis(20);
const RECONNECT: Duration = Duration::from_millis(50);

/// A message without an outcome.
#[derive(Clone, Debug)]
struct Message {
    id: MessageId,
    key: Bytes,
    begun: Timestamp,
    /// Whether the broker may have stored the message: an earlier push of it got no answer, or the outcome `unknown`.
    is_in_doubt: bool,
}

/// A request that has no answer.
#[derive(Debug)]
struct Sent {
    messages: Vec<Message>,
    at: Timestamp,
}

#[derive(Debug)]
pub(super) struct Producer {
    id: u64,
    sequence: u64,
    /// The producer epoch. The producer raises it before each resend of messages.
    pub(super) epoch: u32,
    stream: Option<StreamId>,
    is_connected: bool,
    /// Messages that the producer still has to send, sorted by sequence number.
    queue: VecDeque<Message>,
    /// Requests without an answer, in order.
    sent: VecDeque<Sent>,
    /// Whether sending is paused, after a failed push or a new connection. The pause lasts until all requests are
    /// answered and the time `resumes` is reached. The producer then raises its epoch, and resends failed messages
    /// first.
    is_holding: bool,
    /// The earliest moment for the next resend.
    resumes: Timestamp,
    /// For each vbucket: when the producer sent the latest request that the vbucket has acknowledged.
    pub(super) served: BTreeMap<VBucketId, Timestamp>,
}

impl Producer {
    /// Whether every message has an outcome.
    pub(super) fn is_done(&self) -> bool {
        self.queue.is_empty() && self.sent.is_empty()
    }

    fn push_again(&mut self, message: Message) {
        self.is_holding = true;
        let at = self.queue.partition_point(|other| other.id < message.id);
        self.queue.insert(at, message);
    }
}

impl World {
    pub(super) fn add_producer(&mut self) {
        let at = self.producers.len();
        let (id, now) = (at as u64 + 1, self.now());
        let (queue, sent) = (VecDeque::new(), VecDeque::new());
        self.producers.push(Producer {
            id,
            sequence: 0,
            epoch: 0,
            stream: None,
            is_connected: false,
            queue,
            sent,
            is_holding: false,
            resumes: now,
            served: BTreeMap::new(),
        });
        self.schedule.after(Duration::from_millis(at as u64), Event::Producer(at));
    }

    /// Runs a producer's periodic step. The producer checks its timeouts, creates new messages, and sends them.
    pub(super) fn produce(&mut self, at: usize) {
        let every = Duration::from_millis(self.options.push_every_ms);
        let wait = self.rngs.clients.around(every);
        self.schedule.after(wait.max(Duration::from_micros(100)), Event::Producer(at));
        let now = self.now();
        let this = &self.producers[at];
        let oldest = this.sent.front().map(|sent| sent.at);
        let begun = this.sent.iter().flat_map(|sent| &sent.messages).chain(&this.queue).map(|it| it.begun).min();
        let is_late = begun.is_some_and(|begun| now.since(begun) > DELIVERY_TIMEOUT);
        if let Some(stream) = this.stream.filter(|_| oldest.is_some_and(|sent| now.since(sent) > SILENCE)) {
            self.close(stream, Side::Dialler, true);
        }
        if is_late && !self.nemesis.is_calm {
            return self.give_up(at);
        }
        let open =
            self.producers[at].queue.len() + self.producers[at].sent.iter().map(|it| it.messages.len()).sum::<usize>();
        if !self.nemesis.is_calm && open < OPEN_MAX {
            for _ in 0..=self.rngs.clients.below(self.options.batch_max) {
                self.add_message(at);
            }
        }
        self.push_on(at);
    }

    pub(super) fn add_message(&mut self, at: usize) {
        let all: Vec<VBucketId> = self.vbuckets.iter().collect();
        let vbucket = self.rngs.clients.pick(&all).unwrap();
        let which = self.rngs.clients.below(KEYS_PER_VBUCKET);
        let (now, vbuckets) = (self.now(), self.vbuckets);
        let this = &mut self.producers[at];
        this.sequence += 1;
        let id = MessageId { producer: this.id, sequence: this.sequence };
        let key = key_of(id.tag(), vbuckets, vbucket, which);
        this.queue.push_back(Message { id, key: key.clone(), begun: now, is_in_doubt: false });
        self.record_push(id, &key);
        self.checks.note_pushed(id, vbucket);
    }

    /// Sends all messages that the producer may send now.
    pub(super) fn push_on(&mut self, at: usize) {
        let now = self.now();
        let this = &mut self.producers[at];
        if !this.is_connected {
            if this.stream.is_none() && !this.queue.is_empty() {
                self.connect(at);
            }
            return;
        }
        if this.is_holding && (!this.sent.is_empty() || now < this.resumes) {
            return;
        }
        this.epoch += u32::from(std::mem::take(&mut this.is_holding));
        while self.producers[at].sent.len() < PIPELINE && !self.producers[at].queue.is_empty() {
            let count = 1 + self.rngs.clients.below(self.options.batch_max);
            let this = &mut self.producers[at];
            let first = this.queue[0].id.sequence;
            let is_next = |(message, sequence): &(&Message, u64)| message.id.sequence == *sequence;
            let run = this.queue.iter().zip(first..).take(usize::try_from(count).unwrap()).take_while(is_next).count();
            let messages: Vec<Message> = this.queue.drain(..run).collect();
            let padding = usize::try_from(self.options.payload_bytes).unwrap();
            let ttl_ms = u32::try_from(self.options.ttl_ms).unwrap();
            let encoded = messages.iter().map(|message| v1::Message {
                key: message.key.clone(),
                payload: message.id.payload(padding),
                ttl_ms: if message.id.sequence.is_multiple_of(4) { ttl_ms } else { 0 },
                ..v1::Message::default()
            });
            let request = v1::PushRequest {
                messages: encoded.collect(),
                acks: Acks::Committed.into(),
                producer_id: this.id,
                sequence: first,
                want_positions: true,
                producer_epoch: this.epoch,
                silent: false,
            };
            this.sent.push_back(Sent { messages, at: now });
            let stream = this.stream.unwrap();
            self.send(stream, Side::Listener, Item::Frame(frame::encode(&request)));
        }
    }

    /// Connects to the leader of the next message's vbucket, or to a random node.
    fn connect(&mut self, at: usize) {
        let token = Token::of(b"", &self.producers[at].queue[0].key);
        let leader = self.metadata.map().vbucket(self.vbuckets.vbucket_of(token)).and_then(|vbucket| vbucket.leader);
        let known = leader.and_then(|leader| self.node_of(leader)).filter(|_| self.rngs.clients.chance(700));
        let any = self.rngs.clients.below(self.nodes.len() as u64);
        let to = known.unwrap_or(usize::try_from(any).unwrap());
        let to = self.any_worker(to);
        let id = self.dial(Kind::Push { producer: at }, Party::Client(at), to);
        self.producers[at].stream = Some(id);
    }

    pub(super) fn connected(&mut self, at: usize, id: StreamId) {
        let this = &mut self.producers[at];
        if this.stream == Some(id) {
            (this.is_connected, this.is_holding) = (true, true);
            self.push_on(at);
        }
    }

    /// Handles a broken connection. The outcomes of all messages on it are in doubt.
    pub(super) fn disconnected(&mut self, at: usize, id: StreamId) {
        let this = &mut self.producers[at];
        if this.stream != Some(id) {
            return;
        }
        (this.stream, this.is_connected) = (None, false);
        for message in std::mem::take(&mut this.sent).into_iter().flat_map(|sent| sent.messages) {
            this.push_again(Message { is_in_doubt: true, ..message });
        }
        self.schedule.after(RECONNECT, Event::PushOn(at));
    }

    pub(super) fn take_response(&mut self, at: usize, id: StreamId, bytes: Bytes) {
        let response = PushResponse::decode(super::frames::deframed(bytes)).unwrap();
        let this = &mut self.producers[at];
        if this.stream != Some(id) {
            return;
        }
        let Some(Sent { messages, at: sent }) = this.sent.pop_front() else {
            return self.fail("outcomes", "an answer to nothing");
        };
        let mut outcomes = vec![None; messages.len()];
        for outcome in &response.outcomes {
            for index in outcome.first..outcome.first + outcome.count {
                let place = outcomes.get_mut(index as usize);
                if place.is_none_or(|place| place.replace((outcome.kind(), outcome)).is_some()) {
                    return self.fail("outcomes", format!("message {index} of {} has two outcomes", messages.len()));
                }
            }
        }
        for (index, (message, outcome)) in (0..).zip(messages.into_iter().zip(outcomes)) {
            let position = response.positions.iter().find(|it| (it.first..it.first + it.count).contains(&index));
            let position = position.map(|it| Position {
                vbucket: VBucketId(u16::try_from(it.vbucket).unwrap()),
                lineage: it.lineage,
                epoch: it.epoch,
                offset: it.offset + u64::from(index - it.first),
            });
            match outcome {
                Some((OutcomeKind::Committed, _)) => {
                    self.producers[at].served.extend(position.map(|position| (position.vbucket, sent)));
                    self.acknowledged(message.id, position);
                }
                Some((OutcomeKind::Rejected, told)) => {
                    self.say(|| {
                        format!("producer {at}: {:?} is rejected, {:?}: {}", message.id, told.code(), told.reason)
                    });
                    self.checks.coverage.groups.rejected += u64::from(told.code() == v1::ErrorCode::BacklogFull);
                    self.retry_or_end(at, message, told.retry);
                }
                Some((OutcomeKind::Unknown, told)) => {
                    self.say(|| {
                        format!("producer {at}: {:?} is unknown, {:?}: {}", message.id, told.code(), told.reason)
                    });
                    self.retry_or_end(at, Message { is_in_doubt: true, ..message }, told.retry);
                }
                Some((OutcomeKind::Unspecified, _)) | None => {
                    return self.fail("outcomes", format!("{:?} has no outcome", message.id));
                }
            }
        }
        self.push_on(at);
    }

    /// Schedules another push of a message that is not committed. If `may_retry` is false, no retry can succeed, and
    /// the producer gives up the message instead.
    fn retry_or_end(&mut self, at: usize, message: Message, may_retry: bool) {
        if !may_retry {
            return self.end_message(&message);
        }
        let this = &mut self.producers[at];
        this.resumes = self.schedule.now().plus(RETRY);
        this.push_again(message);
        self.schedule.after(RETRY, Event::PushOn(at));
    }

    /// Gives up messages after the timeout. If the broker may have stored a message, its outcome is unknown. Otherwise
    /// the message counts as rejected.
    fn give_up(&mut self, at: usize) {
        if let Some(stream) = self.producers[at].stream {
            self.close(stream, Side::Dialler, true);
        }
        let now = self.now();
        let this = &mut self.producers[at];
        let late = this.queue.iter().take_while(|message| now.since(message.begun) > DELIVERY_TIMEOUT).count();
        let messages: Vec<Message> = this.queue.drain(..late).collect();
        self.say(|| format!("producer {at} gives up {} messages", messages.len()));
        messages.iter().for_each(|message| self.end_message(message));
    }

    fn end_message(&mut self, message: &Message) {
        self.checks.note_end(message.id, message.is_in_doubt);
        self.record_given_up(message.id, message.is_in_doubt);
    }
}
