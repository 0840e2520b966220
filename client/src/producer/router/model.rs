//! A model of a cluster: any node can lead a vbucket, and nodes forward messages to the leaders.
//!
//! The leader of a vbucket accepts or rejects messages by the rules of `replication::Dedup`. That alone does not keep
//! the order, because rejections are not replicated. If a leader rejects message 1, its successor could still accept
//! message 2.
//!
//! So the node that serves a producer's stream also remembers each message that was not committed ([`Stream::rows`]).
//! It rejects all later messages of that vbucket, until the producer resends the message or raises its epoch.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use broky_proto::id::{Numbered, Offset, ProducerEpoch, ProducerId, Sequence, Token, VBucketCount};
use broky_proto::v1::{self, ErrorCode, Outcome, OutcomeKind, PushRequest, PushResponse};
use broky_replication::{Dedup, ProducerOrder, SequenceRun, Verdict};

pub(super) const VBUCKETS: u8 = 4;

/// The fault that the model injects when a node handles a request. `Fine` injects none, but the node can still reject
/// messages, for example when they are out of sequence.
#[derive(Clone, Debug)]
pub(super) enum Fate {
    Fine,
    /// The vbuckets in this bit mask have too few replicas, so their leaders reject messages.
    Refused(u8),
    /// The node forwarded the message, and the answer got lost. `is_stored` says whether the message reached the
    /// leader.
    Unknown {
        is_stored: bool,
    },
}

/// One vbucket. All replicas are equal, so the model has only one log.
#[derive(Default)]
pub(super) struct VBucket {
    pub(super) leader: usize,
    pub(super) log: Vec<(ProducerId, Sequence, u64)>,
    dedup: Dedup,
}

impl VBucket {
    pub(super) fn lead(&mut self, leader: usize) {
        self.leader = leader;
        self.dedup = Dedup::default();
        for (at, (producer, sequence, _)) in self.log.iter().enumerate() {
            let at = Offset(at as u64);
            self.dedup.replicated(*producer, SequenceRun { first: *sequence, count: 1, offset: at }, at);
        }
    }

    fn store(&mut self, message: Numbered, number: u64, is_refused: bool) -> Result<bool, ErrorCode> {
        let end = Offset(self.log.len() as u64);
        match self.dedup.check(message) {
            Verdict::OutOfSequence => {
                self.dedup.refused(message, end);
                Err(ErrorCode::OutOfSequence)
            }
            Verdict::TooLow => Err(ErrorCode::SequenceTooLow),
            Verdict::Forgotten => unreachable!("no producer is forgotten here"),
            Verdict::Duplicate(_) => Ok(true),
            Verdict::New if is_refused => {
                self.dedup.refused(message, end);
                Err(ErrorCode::NotEnoughReplicas)
            }
            Verdict::New => {
                self.dedup.stored(message, 1, end, end);
                self.log.push((message.producer, message.sequence, number));
                Ok(false)
            }
        }
    }
}

/// A producer's stream to one node of the model.
pub(super) struct Stream {
    pub(super) node: usize,
    pub(super) requests: VecDeque<PushRequest>,
    pub(super) answers: VecDeque<PushResponse>,
    /// The rejected messages, by producer id and vbucket. Messages with an unknown outcome count as rejected. The node
    /// rejects later messages of the vbucket until the producer resends the rejected ones or raises its epoch.
    orders: HashMap<(u64, u8), ProducerOrder>,
    pub(super) wants_retry: bool,
}

impl Stream {
    pub(super) fn new(node: usize) -> Self {
        Self { node, requests: VecDeque::new(), answers: VecDeque::new(), orders: HashMap::new(), wants_retry: false }
    }

    /// Lets the node handle a request, and returns the answer.
    pub(super) fn answer(
        &mut self,
        vbuckets: &mut [VBucket],
        is_up: &[bool],
        request: &PushRequest,
        fate: &Fate,
    ) -> PushResponse {
        let answers = (0_u32..).zip(&request.messages).map(|(index, message)| {
            let name = Numbered {
                producer: ProducerId(request.producer_id),
                epoch: ProducerEpoch(request.producer_epoch),
                sequence: Sequence(request.sequence + u64::from(index)),
            };
            if is_too_large(message) {
                return Outcome { first: index, count: 1, ..rejected(ErrorCode::MessageTooLarge, false) };
            }
            let outcome = store_one(self, vbuckets, is_up, message, name, fate);
            Outcome { first: index, count: 1, ..outcome }
        });
        PushResponse { outcomes: answers.collect(), ..PushResponse::default() }
    }
}

pub(super) fn address(node: usize) -> Arc<str> {
    Arc::from(format!("node{node}:1"))
}

/// Finds a key that belongs to this vbucket.
pub(super) fn key_in(vbucket: u8) -> String {
    let count = VBucketCount::new(VBUCKETS.into()).unwrap();
    let is_there = |key: &String| count.vbucket_of(Token::of(b"", key.as_bytes())).0 == u16::from(vbucket);
    (0..).map(|n| format!("{vbucket}{n}")).find(is_there).unwrap()
}

fn vbucket_of(message: &v1::Message) -> u8 {
    let count = VBucketCount::new(VBUCKETS.into()).unwrap();
    u8::try_from(count.vbucket_of(Token::of(b"", &message.key)).0).unwrap()
}

fn number_of(message: &v1::Message) -> u64 {
    u64::from_le_bytes(message.payload[..].try_into().unwrap())
}

/// The model treats every eleventh message as too large. Nodes check the size at every attempt, before they check the
/// sequence.
fn is_too_large(message: &v1::Message) -> bool {
    number_of(message) % 11 == 5
}

fn rejected(code: ErrorCode, retry: bool) -> Outcome {
    Outcome { kind: OutcomeKind::Rejected.into(), code: code.into(), retry, ..Outcome::default() }
}

/// Handles one message at the node that serves the stream, and returns the outcome.
fn store_one(
    stream: &mut Stream,
    vbuckets: &mut [VBucket],
    is_up: &[bool],
    message: &v1::Message,
    name: Numbered,
    fate: &Fate,
) -> Outcome {
    let at = vbucket_of(message);
    let vbucket = &mut vbuckets[usize::from(at)];
    let row = stream.orders.entry((name.producer.0, at)).or_default();
    if !row.admits(name.epoch, name.sequence) {
        row.refuse(name.epoch, name.sequence);
        return rejected(ErrorCode::OutOfSequence, true);
    }
    let mut store = |is_refused| match is_up[vbucket.leader] {
        true => vbucket.store(name, number_of(message), is_refused),
        false => Err(ErrorCode::NotLeader),
    };
    let outcome = match fate {
        Fate::Fine => store(false),
        Fate::Refused(mask) => store(mask >> at & 1 == 1),
        Fate::Unknown { is_stored } => {
            if *is_stored {
                let _ = store(false);
            }
            row.refuse(name.epoch, name.sequence);
            return Outcome { kind: OutcomeKind::Unknown.into(), ..Outcome::default() };
        }
    };
    match outcome {
        Ok(duplicate) => {
            row.pass(name.epoch, name.sequence);
            Outcome { kind: OutcomeKind::Committed.into(), duplicate, ..Outcome::default() }
        }
        Err(code) => {
            row.refuse(name.epoch, name.sequence);
            rejected(code, true)
        }
    }
}
