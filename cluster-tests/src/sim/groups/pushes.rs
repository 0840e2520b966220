//! The pushes of a coordinator: the records of its group, and dead letters. A push that fails is repeated until it is
//! committed, or until the group ends.

use std::collections::VecDeque;
use std::time::Duration;

use broky_group::{DeadLetter, Outbox, Progress};
use broky_proto::id::{Epoch, Offset, VBucketId};
use broky_proto::limits::MESSAGE_BYTES_HARD_MAX;
use broky_proto::v1::{Message, OutcomeKind, PushRequest};
use broky_proto::wire::{scan_push, stored_messages};
use broky_shard::{Collector, Handling, PartOutcome, ShardId, Ticket, ValueLimit, Waits};
use bytes::Bytes;
use prost::Message as _;

use super::coordinator::Running;
use crate::sim::worker::WorkerId;
use crate::sim::world::World;

/// How long a coordinator waits before it repeats a push that failed.
const RETRY: Duration = Duration::from_millis(50);

/// The content of a push.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Content {
    /// Records that the group produced in one flush: all of them, or the next part.
    Records,
    /// The dead letter of the message at this offset.
    DeadLetter(VBucketId, Offset),
}

pub(super) struct Push {
    group: usize,
    /// The epoch of the coordinator.
    epoch: Epoch,
    content: Content,
    request: Bytes,
    collector: Option<Collector>,
    /// Whether all messages are committed. `None` until their outcomes are known.
    is_committed: Option<bool>,
}

impl Push {
    pub(super) fn new(group: usize, epoch: Epoch, content: Content, request: Bytes) -> Self {
        Self { group, epoch, content, request, collector: None, is_committed: None }
    }
}

impl World {
    /// Takes the group's records out of `out`, and encodes them as push requests, in this order:
    /// 1. New chunks of the backlog.
    /// 2. The progress in all vbuckets.
    /// 3. The options and members. A new coordinator takes this record as proof that the group exists. It follows the
    ///    progress, so that an existing group always has stored progress.
    /// 4. The states and removals of older chunks.
    ///
    /// The requests end at random records, so that failovers find each part of a batch.
    pub(super) fn records_of(&mut self, group: usize, running: &mut Running, out: &mut Outbox) -> VecDeque<Bytes> {
        let records = &mut running.records;
        let partition = &self.groups.all[group].records;
        let record = |name: &str, payload: Bytes| Message {
            key_partition: partition.clone().into(),
            key: format!("{partition}/{name}").into(),
            payload,
            retain: true,
            ..Message::default()
        };
        let saved = running.remains.drain(..).chain(out.saved.drain(..));
        let mut messages: Vec<_> = saved.map(|it| record(&it.name, it.payload)).collect();
        if !out.progress.is_empty() {
            records.extend(out.progress.drain(..));
            let all = Progress::encode_all(records.iter().map(|(vbucket, progress)| (*vbucket, progress)));
            messages.push(record("progress/0", all.into()));
        }
        messages.extend(out.roster.take().map(|roster| record("roster", roster.encode().into())));
        messages.extend(out.settled.drain(..).map(|it| record(&it.name, it.payload)));
        let mut requests = VecDeque::new();
        while !messages.is_empty() {
            let (rng, all) = (&mut self.groups.rng, messages.len() as u64);
            let count = usize::try_from(if rng.chance(500) { all } else { rng.between(1, all) }).unwrap();
            requests.push_back(self.encode_push(messages.drain(..count).collect()));
        }
        requests
    }

    /// Pushes the next part of the records that the group has requested. Returns false when all parts are committed.
    pub(super) fn push_next_records(&mut self, at: WorkerId, group: usize, running: &mut Running) -> bool {
        let Some(request) = running.unsent.pop_front() else { return false };
        self.push_for_group(at, Push::new(group, running.group.epoch(), Content::Records, request));
        true
    }

    /// The request that pushes a dead letter. Its headers identify the original message.
    pub(super) fn dead_letter_of(&mut self, group: usize, letter: &DeadLetter) -> Bytes {
        let (_, original) = stored_messages(&letter.body).next().unwrap().unwrap();
        let original = Message::decode(original).unwrap();
        let mut headers = original.headers;
        headers.insert("broky-vbucket".to_owned(), letter.vbucket.to_string().into());
        headers.insert("broky-offset".to_owned(), letter.offset.to_string().into());
        let key = self.groups.all[group].dead_letter_key.clone().unwrap().into();
        self.encode_push(vec![Message { key, payload: original.payload, headers, ..Message::default() }])
    }

    fn encode_push(&mut self, messages: Vec<Message>) -> Bytes {
        messages.iter().for_each(|message| self.checks.note_pushed_for_group(&message.key, &message.payload));
        PushRequest { messages, ..PushRequest::default() }.encode_to_vec().into()
    }

    /// Pushes a consumer group's records, or one of its dead letters. Records go directly to the local shard, which
    /// rejects them if the vbucket's leader epoch has changed. Dead letters pass through the router, like the messages
    /// of clients.
    pub(super) fn push_for_group(&mut self, at: WorkerId, push: Push) {
        let (request, content, epoch) = (push.request.clone(), push.content, push.epoch);
        let mut scanned = scan_push(&request, MESSAGE_BYTES_HARD_MAX).unwrap();
        let worker = self.worker_mut(at);
        let number = usize::try_from(worker.next()).unwrap();
        let push = Push { collector: Some(Collector::new(&scanned)), is_committed: None, ..push };
        worker.coordinators.pushes.insert(number, push);
        if let Content::DeadLetter(..) = content {
            return self.hand_out(at, request, scanned, (Waits::Request(number), Handling::Route));
        }
        scanned.epochs = vec![epoch; scanned.entries.len()];
        let wall = self.wall_clock();
        let ticket = Ticket { home: ShardId(at.shard), waits: Waits::Request(number) };
        self.act(at, |shard, out, _| shard.push_with(ValueLimit::Ignored, wall, &request, &scanned, ticket, out));
    }

    /// Adds an outcome to a group's push. When all outcomes are known, schedules a run of the coordinator.
    pub(in crate::sim) fn take_group_outcome(&mut self, at: WorkerId, number: usize, outcome: PartOutcome) {
        let worker = self.worker_mut(at);
        let push = worker.coordinators.pushes.get_mut(&number).unwrap();
        if !push.collector.as_mut().is_some_and(|collector| collector.take(outcome)) {
            return;
        }
        let response = push.collector.take().unwrap().into_response();
        let is_committed = response.outcomes.iter().all(|outcome| outcome.kind() == OutcomeKind::Committed);
        push.is_committed = Some(is_committed);
        let group = push.group;
        self.give_turn(at, group, Duration::ZERO);
    }

    /// Passes the outcomes of finished pushes to the group, and retries failed pushes. Returns false if a new group
    /// failed to store its start positions.
    pub(super) fn take_pushed(&mut self, at: WorkerId, group: usize, running: &mut Running) -> bool {
        let now = self.clock(at);
        let pushes = &mut self.worker_mut(at).coordinators.pushes;
        let finished = pushes.extract_if(.., |_, push| push.group == group && push.is_committed.is_some());
        let epoch = running.group.epoch();
        let finished: Vec<_> = finished.map(|(_, push)| push).filter(|push| push.epoch == epoch).collect();
        for push in finished {
            match push.content {
                _ if push.is_committed == Some(false) => {
                    if !running.has_begun {
                        return false;
                    }
                    running.again.push((now.plus(RETRY), push));
                }
                Content::Records if self.push_next_records(at, group, running) => {}
                Content::Records => {
                    running.group.handle_stored();
                    running.has_begun = true;
                }
                Content::DeadLetter(vbucket, offset) => {
                    self.checks.coverage.groups.dead_letters += 1;
                    running.group.handle_dead_letter(vbucket, offset);
                    if running.view.is_dying(vbucket, offset) {
                        running.view.settle(vbucket, offset);
                    }
                }
            }
        }
        for (_, push) in running.again.extract_if(.., |(at, _)| *at <= now).collect::<Vec<_>>() {
            self.push_for_group(at, push);
        }
        true
    }
}
