//! The fake broker's side of consumer groups. It runs the state machine of the real coordinator.

use std::collections::HashMap;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use broky_group::{
    BacklogRecord, Group, GroupName, Held, Incoming, Join, MemberId, Nack, Options, Outbox, Progress, Roster, Session,
    Start,
};
use broky_proto::frame::encode;
use broky_proto::id::{Epoch, Lineage, Offset, Token, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::{self, ConsumeRequest, ConsumeResponse, ErrorCode, SettleKind, consume_request::Request};
use broky_proto::wire::stored_messages;
use bytes::{Bytes, BytesMut};
use prost::Message as _;
use tokio::sync::mpsc;

use super::log::VBUCKETS;
use super::serve::{Requests, Sender};
use super::subscribe::matches;
use super::{Broker, LINEAGE, State};

/// How often the group's timers are checked.
const TICK: Duration = Duration::from_millis(5);
/// A heartbeat follows after this many ticks.
const HEARTBEAT_TICKS: u32 = 40;

/// One group: its state, the records that it has stored, and the streams of its members.
pub(crate) struct Coordinator {
    pub(crate) group: Group,
    patterns: Vec<Bytes>,
    /// Number of messages of the log that the group has read.
    read: usize,
    /// For each member: the serial number of its current gRPC call, and the sender of its responses.
    members: HashMap<MemberId, (usize, mpsc::UnboundedSender<ConsumeResponse>)>,
    roster: Roster,
    progress: HashMap<VBucketId, Progress>,
    backlog: Vec<BacklogRecord>,
    /// Whether new records are lost. A later coordinator then lacks the last settlements.
    pub(crate) loses_records: bool,
    /// The value of `Joined.lineage`.
    pub(crate) lineage: Option<u64>,
    /// Offsets of the messages that were pushed to the dead letter key.
    pub(crate) dead_letters: Vec<u64>,
}

pub(crate) fn clock() -> broky_group::Clock {
    broky_group::Clock { now: now(), unix_ns: 0, cluster_ns: 0, calendar_ns: 0 }
}

fn now() -> Timestamp {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    Timestamp(1).plus(START.elapsed())
}

impl Coordinator {
    fn new(options: Options, patterns: Vec<Bytes>, state: &State) -> Self {
        let is_live = options.start() == Start::Live;
        let mut group = Group::new(clock(), Epoch(1), options);
        for vbucket in 0..u16::try_from(VBUCKETS).unwrap() {
            let start = if is_live { state.log.next(vbucket) } else { 0 };
            group.handle_cursor(VBucketId(vbucket), Lineage(LINEAGE), Offset(start));
        }
        Self {
            group,
            patterns,
            read: 0,
            members: HashMap::new(),
            roster: Roster::default(),
            progress: HashMap::new(),
            backlog: Vec::new(),
            loses_records: false,
            lineage: Some(0),
            dead_letters: Vec::new(),
        }
    }

    /// Replaces the coordinator by one that knows only the stored records. The streams of the members end.
    pub(crate) fn fail_over(&mut self) {
        let epoch = Epoch(self.group.epoch().0 + 1);
        self.group =
            Group::take_over(clock(), epoch, self.roster.clone(), self.progress.clone(), &self.backlog).unwrap();
        self.members.clear();
        self.read = 0;
        self.loses_records = false;
    }

    /// A coordinator with the same options that has settled nothing, and has no members.
    pub(crate) fn rewound(&self, state: &State) -> Self {
        Self::new(self.group.options().clone(), self.patterns.clone(), state)
    }

    /// Sends a changed definition to the members.
    pub(crate) fn announce(&self, definition: &v1::GroupDefinition) {
        for (_, stream) in self.members.values() {
            stream
                .send(ConsumeResponse { definition: Some(definition.clone()), ..ConsumeResponse::default() })
                .unwrap();
        }
    }

    /// Reads new messages, and carries out everything that the group requests.
    fn run(&mut self, log: &super::log::Log) {
        let now = now();
        self.group.handle_timeout(now);
        for stored in log.all().get(self.read..).unwrap_or_default() {
            if self.patterns.iter().any(|pattern| matches(pattern, &stored.key)) {
                let mut block = BytesMut::new();
                stored.append(&mut block, false);
                let (_, body) = stored_messages(&block).next().unwrap().unwrap();
                let message = v1::Message::decode(body).unwrap();
                self.group.handle_message(Incoming {
                    has_terms: false,
                    stored_at: 0,
                    vbucket: VBucketId(stored.vbucket),
                    offset: Offset(stored.offset),
                    token: Token::of(&message.key_partition, &message.key),
                    body: Bytes::copy_from_slice(body),
                });
            }
        }
        self.read = log.all().len();
        let mut out = Outbox::default();
        self.group.flush(now, &mut out);
        self.carry_out(out);
    }

    fn carry_out(&mut self, out: Outbox) {
        let is_stored = out.has_records();
        let mut responses: HashMap<MemberId, ConsumeResponse> = HashMap::new();
        for assignment in out.assignments {
            let response = responses.entry(assignment.member).or_default();
            response.messages.push(v1::Message::decode(assignment.body).unwrap());
            response.attempts.push(assignment.attempt);
        }
        for (member, vbucket, gap) in out.gaps {
            responses.entry(member).or_default().gaps.push(v1::Gap {
                vbucket: vbucket.0.into(),
                lineage: LINEAGE,
                from: gap.from.0,
                to: gap.to.0,
                reason: v1::GapReason::Slow.into(),
            });
        }
        for (member, response) in responses {
            if let Some((_, stream)) = self.members.get(&member) {
                // An error means that the stream broke. Then the member leaves.
                let _ = stream.send(response);
            }
        }
        if !self.loses_records {
            for record in out.saved.into_iter().chain(out.settled) {
                self.backlog.retain(|stored| stored.name != record.name);
                if !record.payload.is_empty() {
                    self.backlog.push(record);
                }
            }
            self.progress.extend(out.progress);
            self.roster = out.roster.unwrap_or_else(|| self.roster.clone());
        }
        if is_stored {
            self.group.handle_stored();
        }
        for letter in out.dead_letters {
            self.dead_letters.push(letter.offset.0);
            self.group.handle_dead_letter(letter.vbucket, letter.offset);
        }
    }

    /// Removes a member, unless it has joined again with a later call.
    fn leave(&mut self, member: MemberId, call: usize) {
        if self.members.get(&member).is_some_and(|(current, _)| *current == call) {
            self.members.remove(&member);
            self.group.leave(member);
        }
    }

    fn handle_request(&mut self, member: MemberId, request: Request) {
        match request {
            Request::Join(_) | Request::Change(_) | Request::Jobs(_) => panic!("{request:?} after the join"),
            Request::Credit(credit) => self.group.grant(member, credit),
            Request::Settle(settle) => {
                let from = Session { member, epoch: Epoch(settle.epoch) };
                for gap in settle.gaps {
                    let vbucket = VBucketId(u16::try_from(gap.vbucket).unwrap());
                    self.group.confirm_gap(from, vbucket, Offset(gap.from)..Offset(gap.to));
                }
                for settlement in settle.settlements {
                    self.settle(from, settlement);
                }
                if settle.leave {
                    self.group.leave_unstarted(member, &[]);
                }
            }
        }
    }

    fn settle(&mut self, from: Session, settlement: v1::Settlement) {
        let (vbucket, offset) = (VBucketId(u16::try_from(settlement.vbucket).unwrap()), Offset(settlement.offset));
        let delay = Duration::from_millis(settlement.delay_ms.into());
        let nack = match settlement.kind() {
            SettleKind::Ack => return self.group.ack(now(), from, vbucket, offset),
            SettleKind::AckTo => return self.group.ack_to(now(), from, vbucket, offset),
            SettleKind::Extend => return self.group.extend(now(), from, vbucket, offset),
            SettleKind::Nack if delay.is_zero() => Nack::Now,
            SettleKind::Nack => Nack::After(delay),
            SettleKind::Postpone => Nack::Postpone(delay),
            SettleKind::Repeat => Nack::Repeat,
            SettleKind::DeadLetter => Nack::DeadLetter,
        };
        self.group.nack(now(), from, (vbucket, offset), nack, &settlement.error);
    }
}

impl State {
    /// Adds a member. Returns its stream, and the confirmation.
    fn join(&mut self, join: v1::Join) -> Result<(mpsc::UnboundedReceiver<ConsumeResponse>, ConsumeResponse), String> {
        let v1::Join { patterns, key_partitions, options, .. } = join.clone();
        let stated = v1::GroupDefinition { patterns, key_partitions, options, seeks: 0 };
        let name = GroupName::new(&join.group).map_err(|error| error.to_string())?;
        let options = join.options.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let options = Options::parse(options).map_err(|error| error.to_string())?;
        let mut coordinator = match self.groups.remove(&name.to_string()) {
            Some(known) => known,
            None => Coordinator::new(options.clone(), join.patterns.clone(), self),
        };
        let held = join.held.iter().map(|held| Held {
            vbucket: VBucketId(u16::try_from(held.vbucket).unwrap()),
            offset: Offset(held.offset),
            token: Token(held.token),
            attempt: held.attempt,
        });
        let id = MemberId(join.member_id);
        let joined = coordinator.group.join(
            now(),
            Join {
                id,
                name: join.name,
                weight: join.weight.unwrap_or(1),
                credit: join.credit,
                options: options.into(),
                held: held.collect(),
                confirms_gaps: join.confirms_gaps,
            },
        );
        let (sender, stream) = mpsc::unbounded_channel();
        let epoch = coordinator.group.epoch().0;
        let confirmation = joined.map(|()| {
            coordinator.members.insert(id, (self.joins.len(), sender));
            let seeks = self.definition.as_ref().map_or(0, |definition| definition.seeks);
            let lineage = coordinator.lineage.map(|lineage| lineage.wrapping_add(seeks));
            let joined = v1::Joined {
                knows_jobs: true,
                epoch,
                cluster_id: self.map.cluster_id.to_vec().into(),
                lineage,
                sends_recalls: false,
            };
            (
                stream,
                ConsumeResponse {
                    joined: Some(joined),
                    definition: Some(self.definition.clone().unwrap_or(stated)),
                    ..ConsumeResponse::default()
                },
            )
        });
        self.groups.insert(name.to_string(), coordinator);
        confirmation.map_err(|error| error.to_string())
    }

    /// Applies `act` to a group, then runs the group's state machine.
    fn run_group(&mut self, name: &str, act: impl FnOnce(&mut Coordinator)) {
        let Self { groups, log, .. } = self;
        let coordinator = groups.get_mut(name).unwrap();
        act(coordinator);
        coordinator.run(log);
    }
}

pub(crate) async fn serve(broker: Broker, mut requests: Requests, answer: Sender) {
    let Some(first) = requests.next().await else { return };
    let join = match ConsumeRequest::decode(first).unwrap().request {
        Some(Request::Join(join)) => join,
        Some(Request::Change(change)) => return serve_change(&broker, change, answer).await,
        Some(Request::Settle(_) | Request::Credit(_) | Request::Jobs(_)) | None => {
            return answer.end(ErrorCode::ProtocolViolation, "join comes first").await;
        }
    };
    let (name, id) = (join.group.clone(), MemberId(join.member_id));
    let joined = {
        let mut state = broker.lock();
        state.joins.push((broker.place, join.clone()));
        state.join(join).map(|joined| (state.joins.len(), joined))
    };
    broker.touch();
    let (call, (mut stream, confirmation)) = match joined {
        Ok(joined) => joined,
        Err(reason) => return answer.end(ErrorCode::GroupMismatch, &reason).await,
    };
    answer.send(encode(&confirmation)).await;
    let mut changed = broker.changed.subscribe();
    let mut ticks = 0_u32;
    loop {
        broker.gate().await;
        let mut act: Option<Request> = None;
        tokio::select! {
            response = stream.recv() => match response {
                Some(response) => drop(answer.send(encode(&response)).await),
                None => return answer.end(ErrorCode::NotLeader, "the coordinator has changed").await,
            },
            request = requests.next() => match request {
                Some(request) => act = ConsumeRequest::decode(request).unwrap().request,
                None => {
                    broker.lock().run_group(&name, |coordinator| coordinator.leave(id, call));
                    broker.touch();
                    return answer.end_well().await;
                }
            },
            changed = changed.changed() => changed.unwrap(),
            () = tokio::time::sleep(TICK) => ticks += 1,
        }
        if ticks == HEARTBEAT_TICKS {
            ticks = 0;
            let heartbeat = Some(v1::Heartbeat { map_version: 1 });
            answer.send(encode(&ConsumeResponse { heartbeat, ..ConsumeResponse::default() })).await;
        }
        let has_acted = act.is_some();
        broker.lock().run_group(&name, |coordinator| {
            act.into_iter().for_each(|request| coordinator.handle_request(id, request));
        });
        if has_acted {
            broker.touch();
        }
    }
}

/// Records a change, and answers with a definition that repeats the request.
async fn serve_change(broker: &Broker, change: v1::GroupChange, answer: Sender) {
    let refusal = {
        let mut state = broker.lock();
        state.changes.push(change.clone());
        state.refuse_changes.pop_front()
    };
    if let Some(code) = refusal {
        return answer.end(code, "as the test asks").await;
    }
    let change_time = broker.lock().change_time;
    tokio::time::sleep(change_time).await;
    let v1::GroupChange { patterns, key_partitions, options, .. } = change;
    let definition = Some(v1::GroupDefinition { patterns, key_partitions, options, seeks: 0 });
    answer.send(encode(&ConsumeResponse { definition, note: "a note".to_owned(), ..ConsumeResponse::default() })).await;
    answer.end_well().await;
}
