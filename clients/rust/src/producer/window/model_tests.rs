//! Tests the window against a model of a broker, with random broken streams, rejections, lost answers and late
//! requests.
//!
//! The test checks these properties:
//!
//! - Each message has one outcome.
//! - A committed message is stored once.
//! - A rejected message is not stored.
//! - Messages of one vbucket are stored in the order they were pushed.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use broky_proto::frame::PREFIX_LEN;
use broky_proto::id::{Numbered, Offset, ProducerEpoch, ProducerId, Sequence};
use broky_proto::v1::{self, ErrorCode, Outcome, OutcomeKind, PushRequest, PushResponse};
use broky_replication::{Dedup, Verdict};
use proptest::prelude::*;
use prost::Message as _;

use super::*;
use crate::message::MessageRef;
use crate::producer::numbering::Numbering;
use crate::producer::{OnBacklogFull, PushError, Ticket};

/// A batch of this size holds about ninety messages. So the test also covers long runs of rejected messages.
const BATCH_BYTES_MAX: usize = 1_200;
const IN_FLIGHT_BYTES_MAX: usize = 8_000;
const CHOICES: [OnBacklogFull; 4] =
    [OnBacklogFull::Wait, OnBacklogFull::WaitForever, OnBacklogFull::FailAll, OnBacklogFull::FailOne];

#[derive(Clone, Debug)]
enum Step {
    /// Pushes this many messages to a vbucket.
    Push(u8, usize),
    Send,
    /// The broker handles the oldest request, and rejects messages of the vbuckets in the bit mask `refuse`.
    Store {
        refuse: u8,
    },
    /// The broker handles the oldest request while a backlog has room for this many messages.
    Fill(usize),
    /// The application chooses what happens at a full backlog.
    Choose(OnBacklogFull),
    /// The broker is overloaded, and rejects the oldest request.
    Overload,
    /// The broker stores the messages of the oldest request, but answers that their outcomes are unknown.
    StoreUnknown,
    /// The producer receives the oldest answer.
    Answer,
    Retry,
    /// The stream breaks. The broker first handles this many pending requests, but their answers are lost. The other
    /// requests stay in transit, and can arrive later (`Step::Stray`).
    Break(usize),
    /// The broker handles the oldest request of a broken stream. The first field selects the stream. The second is a
    /// bit mask of vbuckets: the broker rejects their messages.
    Stray(usize, u8),
    Connect,
    Pass(u64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0..3_u8, prop_oneof![3 => Just(1_usize), 1 => 1..90_usize]).prop_map(|(at, count)| Step::Push(at, count)),
        4 => Just(Step::Send),
        4 => prop_oneof![4 => Just(0_u8), 1 => 1..8_u8].prop_map(|refuse| Step::Store { refuse }),
        3 => prop_oneof![0..3_usize, 0..60_usize].prop_map(Step::Fill),
        1 => prop::sample::select(&CHOICES[..]).prop_map(Step::Choose),
        1 => Just(Step::Overload),
        1 => Just(Step::StoreUnknown),
        4 => Just(Step::Answer),
        2 => Just(Step::Retry),
        1 => (0..3_usize).prop_map(Step::Break),
        2 => ((0..3_usize), prop_oneof![4 => Just(0_u8), 1 => 1..8_u8]).prop_map(|(at, refuse)| Step::Stray(at, refuse)),
        2 => Just(Step::Connect),
        1 => (0..20_u64).prop_map(Step::Pass),
    ]
}

/// A model of a broker with one leader. Its deduplication never forgets a message.
#[derive(Default)]
struct Model {
    stored: Vec<(u8, u64)>,
    dedup: HashMap<u8, Dedup>,
    /// The number of messages that a backlog admits. `None` without a limit.
    room: Option<usize>,
}

impl Model {
    fn store(&mut self, request: &PushRequest, refuse: u8) -> PushResponse {
        let outcomes = request.messages.iter().zip(0_u32..).map(|(message, index)| {
            if is_too_large(message) {
                return rejected(index, ErrorCode::MessageTooLarge);
            }
            let vbucket = message.key[0];
            let (dedup, name) = (self.dedup.entry(vbucket).or_default(), name(request, index));
            let end = Offset(self.stored.len() as u64);
            let duplicate = match dedup.check(name) {
                Verdict::Forgotten => panic!("no producer is forgotten here"),
                Verdict::TooLow => return rejected(index, ErrorCode::SequenceTooLow),
                Verdict::OutOfSequence => {
                    dedup.refused(name);
                    return rejected(index, ErrorCode::OutOfSequence);
                }
                Verdict::New if refuse >> vbucket & 1 == 1 => {
                    dedup.refused(name);
                    return rejected(index, ErrorCode::NotEnoughReplicas);
                }
                Verdict::New if self.room == Some(0) => {
                    dedup.refused(name);
                    return rejected(index, ErrorCode::BacklogFull);
                }
                Verdict::New => {
                    self.room = self.room.map(|room| room - 1);
                    dedup.stored(name, 1, end, end);
                    self.stored.push((vbucket, number_of(message)));
                    false
                }
                Verdict::Duplicate(_) => true,
            };
            let kind = OutcomeKind::Committed.into();
            Outcome { first: index, count: 1, kind, duplicate, ..Outcome::default() }
        });
        let outcomes = outcomes.collect();
        PushResponse { outcomes, ..PushResponse::default() }
    }

    /// Rejects every message of a request.
    fn refuse(&mut self, request: &PushRequest) -> PushResponse {
        let outcomes = request.messages.iter().zip(0_u32..).map(|(message, index)| {
            if is_too_large(message) {
                return rejected(index, ErrorCode::MessageTooLarge);
            }
            let (dedup, name) = (self.dedup.entry(message.key[0]).or_default(), name(request, index));
            if !matches!(dedup.check(name), Verdict::Duplicate(_)) {
                dedup.refused(name);
            }
            rejected(index, ErrorCode::Overloaded)
        });
        let outcomes = outcomes.collect();
        PushResponse { outcomes, ..PushResponse::default() }
    }
}

fn name(request: &PushRequest, index: u32) -> Numbered {
    Numbered {
        producer: ProducerId(request.producer_id),
        epoch: ProducerEpoch(request.producer_epoch),
        sequence: Sequence(request.sequence + u64::from(index)),
    }
}

fn number_of(message: &v1::Message) -> u64 {
    u64::from_le_bytes(message.payload[..].try_into().unwrap())
}

/// Whether the broker rejects a message as too large. It checks the size at every attempt, before the sequence.
fn is_too_large(message: &v1::Message) -> bool {
    number_of(message) % 7 == 3
}

fn rejected(index: u32, code: ErrorCode) -> Outcome {
    let (kind, retry) = (OutcomeKind::Rejected.into(), code.is_retryable());
    Outcome { first: index, count: 1, kind, code: code.into(), retry, ..Outcome::default() }
}

struct World {
    window: Window,
    numbering: Numbering,
    model: Model,
    requests: VecDeque<PushRequest>,
    /// Requests of broken streams that are still on their way to the broker.
    strays: Vec<VecDeque<PushRequest>>,
    answers: VecDeque<PushResponse>,
    /// The answers to silent requests. Unlike a node, the model has no timer that releases them.
    kept: Vec<PushResponse>,
    tickets: Vec<Ticket>,
    now: Instant,
    is_connected: bool,
    wants_retry: bool,
    choice: OnBacklogFull,
}

impl World {
    fn new() -> Self {
        let options = ProducerOptions {
            batch_bytes_max: BATCH_BYTES_MAX,
            delivery_timeout: Duration::from_secs(30),
            ..ProducerOptions::default()
        };
        Self {
            window: Window::new(options),
            numbering: Numbering::new(ProducerId(1)),
            model: Model::default(),
            requests: VecDeque::new(),
            strays: Vec::new(),
            answers: VecDeque::new(),
            kept: Vec::new(),
            tickets: Vec::new(),
            now: Instant::now(),
            is_connected: false,
            wants_retry: false,
            choice: OnBacklogFull::Wait,
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Push(vbucket, count) => (0..count).for_each(|_| self.push(vbucket)),
            Step::Send => self.send(),
            Step::Store { refuse } => self.store(refuse, false),
            Step::Fill(room) => {
                self.model.room = Some(room);
                self.store(0, false);
                self.model.room = None;
            }
            Step::Choose(choice) => self.choice = choice,
            Step::Overload => {
                let request = self.requests.pop_front();
                self.answers.extend(request.iter().flat_map(|_| std::mem::take(&mut self.kept)));
                self.answers.extend(request.map(|request| self.model.refuse(&request)));
            }
            Step::StoreUnknown => self.store(0, true),
            Step::Answer => self.answer(),
            Step::Retry => {
                if std::mem::take(&mut self.wants_retry) {
                    self.window.handle_retry();
                }
            }
            Step::Break(stored) => self.disconnect(stored),
            Step::Stray(at, refuse) => self.take_stray(at, refuse),
            Step::Connect => self.connect(),
            Step::Pass(seconds) => {
                self.now += Duration::from_secs(seconds);
                if self.window.handle_timeout(self.now, "the test") {
                    self.disconnect(1);
                }
            }
        }
        self.window.check_invariants();
    }

    fn push(&mut self, vbucket: u8) {
        let number = (self.tickets.len() as u64).to_le_bytes();
        let key = [vbucket];
        let message = Encoder::new(MessageRef::new(&key, &number));
        if self.window.charge() + message.field_len() <= IN_FLIGHT_BYTES_MAX {
            let now = self.now;
            let ticket = if vbucket == 0 { Ticket::new } else { Ticket::unhurried };
            self.tickets.push(self.window.append(&message, || now, ticket).0);
        }
    }

    fn send(&mut self) {
        let request = self.window.next_request(&mut self.numbering);
        self.requests.extend(request.map(|framed| PushRequest::decode(&framed[PREFIX_LEN..]).unwrap()));
    }

    fn store(&mut self, refuse: u8, is_unknown: bool) {
        let Some(request) = self.requests.pop_front() else { return };
        let mut response = self.model.store(&request, refuse);
        if is_unknown && !request.messages.is_empty() {
            let kind = OutcomeKind::Unknown.into();
            let count = u32::try_from(request.messages.len()).unwrap();
            response.outcomes = vec![Outcome { first: 0, count, kind, retry: true, ..Outcome::default() }];
        }
        let is_stored = response.outcomes.iter().all(|outcome| outcome.kind() == OutcomeKind::Committed);
        self.kept.push(response);
        if !request.silent || !is_stored {
            self.answers.extend(self.kept.drain(..));
        }
    }

    fn answer(&mut self) {
        let Some(response) = self.answers.pop_front() else { return };
        match self.window.handle_response(response).unwrap() {
            Next::Continue | Next::Drained => {}
            Next::Wait => self.wants_retry = true,
            Next::Throttled => {
                self.window.handle_backlog_full(self.choice);
                self.wants_retry = true;
            }
            Next::Leave => self.disconnect(0),
        }
    }

    fn disconnect(&mut self, stored: usize) {
        for _ in 0..stored {
            self.store(0, false);
        }
        self.strays.push(std::mem::take(&mut self.requests));
        self.answers.clear();
        self.kept.clear();
        self.window.handle_disconnect();
        self.is_connected = false;
        self.wants_retry = false;
    }

    fn take_stray(&mut self, at: usize, refuse: u8) {
        self.strays.retain(|stray| !stray.is_empty());
        let count = self.strays.len();
        if let Some(request) = self.strays.get_mut(at % count.max(1)).and_then(VecDeque::pop_front) {
            self.model.store(&request, refuse);
        }
    }

    fn connect(&mut self) {
        if !self.is_connected {
            self.is_connected = true;
            self.window.handle_connect();
        }
    }

    /// Runs without faults until every message is settled.
    fn settle(&mut self) {
        self.window.send_open();
        for _ in 0..400 {
            if self.window.is_empty() {
                return (0..100).for_each(|at| self.take_stray(at, 0));
            }
            for step in [Step::Connect, Step::Retry, Step::Send, Step::Store { refuse: 0 }, Step::Answer] {
                self.step(step);
            }
        }
        panic!("not settled: {:?}", self.window);
    }

    fn check(&self) {
        let mut last = HashMap::new();
        for (vbucket, number) in &self.model.stored {
            let before = last.insert(vbucket, number);
            assert!(before.is_none_or(|before| before < number), "vbucket {vbucket}: {number} behind {before:?}");
        }
        for (ticket, number) in self.tickets.iter().zip(0_u64..) {
            let is_stored = self.model.stored.iter().any(|(_, stored)| *stored == number);
            match ticket.outcome().expect("an outcome") {
                Ok(_) => assert!(is_stored, "{number} is committed"),
                Err(PushError::Unknown { .. }) => {}
                Err(_) => assert!(!is_stored, "{number} is rejected"),
            }
        }
        let summary = self.window.summary();
        assert_eq!(summary.committed + summary.rejected + summary.unknown, self.tickets.len() as u64);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn every_message_is_settled_once_and_truly(steps in prop::collection::vec(step(), 0..120)) {
        let mut world = World::new();
        steps.into_iter().for_each(|step| world.step(step));
        world.settle();
        world.check();
    }
}

#[test]
fn throttled_window_resends_little_and_times_out_only_without_progress() {
    let mut world = World::new();
    (0..400).for_each(|_| world.push(0));
    world.step(Step::Connect);
    (0..10).for_each(|_| world.step(Step::Send));
    (0..10).for_each(|_| [Step::Fill(0), Step::Answer].into_iter().for_each(|step| world.step(step)));
    let mut resent = 0;
    // One message is admitted each 10 s, so the last one waits for a hundred delivery timeouts.
    while world.model.stored.len() < 300 {
        [Step::Retry, Step::Send, Step::Send].into_iter().for_each(|step| world.step(step));
        assert_eq!(world.requests.len(), 1);
        resent += world.requests[0].messages.len();
        [Step::Fill(1), Step::Answer, Step::Pass(10)].into_iter().for_each(|step| world.step(step));
    }
    assert!(resent < 1_000, "{resent}");
    let failures = |world: &World| {
        let errors = world.tickets.iter().filter_map(|ticket| ticket.outcome()?.err());
        errors.filter(PushError::is_retryable).collect::<Vec<_>>()
    };
    assert_eq!(failures(&world), []);
    for step in [Step::Retry, Step::Send, Step::Pass(31), Step::Fill(0), Step::Answer, Step::Pass(31)] {
        world.step(step);
    }
    assert!(world.window.is_empty());
    assert!(failures(&world).iter().all(PushError::is_backlog_full), "{:?}", failures(&world));
    world.check();
}
