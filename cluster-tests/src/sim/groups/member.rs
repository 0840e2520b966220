//! The members of consumer groups. Each member simulates an application (the *program*) that uses the client library's
//! `Ledger`. The ledger filters out redelivered messages that the program has already settled. When the member joins
//! again, the ledger lists the messages that the member still holds.

use std::time::Duration;

use broky_proto::frame;
use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{ConsumeRequest, ConsumeResponse, Gap, Join, Settle};
use bytes::Bytes;
use prost::Message as _;
use rustc_hash::FxHashSet;

use super::Groups;
use super::ledger::{Decision, Delivery, Ledger, MessageId};
use super::recent::Unstored;
use crate::sim::rng::Rng;
use crate::sim::streams::{Item, Kind, Party, Side, StreamId};
use crate::sim::world::{Event, World};

/// The client number of the first member. Producers and readers have lower client numbers.
const FIRST_CLIENT: usize = 800;
/// After this time without a response, a member joins again on another connection.
const SILENCE: Duration = Duration::from_secs(3);

pub(super) struct Member {
    pub(super) group: usize,
    /// The member id under which the program joins the group. A restart of the program changes the id.
    id: u64,
    credit: u64,
    ledger: Ledger,
    stream: Option<StreamId>,
    /// The epoch of the coordinator that confirmed the join. `None` while the member has not joined.
    epoch: Option<u64>,
    /// The number of the group's seeks when the member last joined. `None` before the first join of the program.
    seeks: Option<u64>,
    /// When the latest response arrived, or when the current connection began.
    heard: Timestamp,
    /// Tracks which acks and nacks the coordinator may not have stored yet. The member resends these when it joins
    /// again.
    unstored: Unstored,
    /// The messages that the program is processing, each with the time at which the processing ends.
    work: Vec<(Delivery, Timestamp)>,
    /// The messages that the simulated application has acknowledged. The run fails if the application gets one of them
    /// again.
    acked: FxHashSet<MessageId>,
    /// The gap notices that the member has received, but the simulated application has not read yet.
    gaps: Vec<Gap>,
    /// The gap notices that the simulated application has read. The member confirms them in its next request to the
    /// coordinator.
    taken_gaps: Vec<Gap>,
    /// The mean time between two turns of the member. In a turn, the member connects or settles messages.
    period: Duration,
    /// The member neither connects nor settles messages before this time. This simulates an application that hangs or
    /// waits for its restart.
    idle_until: Timestamp,
}

/// An event that interrupts a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Incident {
    /// The program hangs. Its connection stays.
    Hang,
    /// The connection breaks.
    Break,
    /// The program sends its settlements and leaves the group.
    Leave,
    /// The program dies.
    Die,
}

impl Member {
    pub(super) fn new(group: usize, rng: &mut Rng, now: Timestamp) -> Self {
        let credit = rng.pick(&[4, 16, 64, 256]).unwrap();
        Self {
            group,
            id: rng.next().max(1),
            credit,
            ledger: Ledger::new(credit),
            stream: None,
            epoch: None,
            seeks: None,
            heard: now,
            unstored: Unstored::default(),
            work: Vec::new(),
            acked: FxHashSet::default(),
            gaps: Vec::new(),
            taken_gaps: Vec::new(),
            period: Duration::from_millis(rng.between(20, 300)),
            idle_until: now,
        }
    }

    /// Restarts the simulated application. The application forgets all messages that it has received, and gets a new
    /// member id.
    fn restart(&mut self, rng: &mut Rng) {
        self.id = rng.next().max(1);
        self.forget();
    }

    /// Forgets all messages and settlements.
    fn forget(&mut self) {
        (self.ledger, self.seeks) = (Ledger::new(self.credit), None);
        (self.epoch, self.unstored) = (None, Unstored::default());
        self.work.clear();
        self.acked.clear();
        self.gaps.clear();
        self.taken_gaps.clear();
    }

    /// The next request to the coordinator. Settlements come before credit.
    fn next_request(&mut self) -> Option<Request> {
        let epoch = self.epoch?;
        let settlements = self.ledger.take_settlements();
        let gaps = std::mem::take(&mut self.taken_gaps);
        if !settlements.is_empty() || !gaps.is_empty() {
            return Some(Request::Settle(Settle { epoch, settlements, gaps, leave: false }));
        }
        let credit = self.ledger.take_credit();
        (credit > 0).then_some(Request::Credit(credit))
    }
}

impl World {
    /// Runs a member's periodic step, in which it connects or settles messages.
    pub(in crate::sim) fn take_part(&mut self, at: usize) {
        let now = self.now();
        let wait = self.groups.rng.around(self.groups.members[at].period);
        self.schedule.after(wait, Event::Member(at));
        let this = &self.groups.members[at];
        if let Some(stream) = this.stream.filter(|_| now.since(this.heard) > SILENCE) {
            self.close(stream, Side::Dialler, true);
        }
        if self.groups.members[at].idle_until > now && !self.nemesis.is_calm {
            return;
        }
        if self.groups.members[at].stream.is_none() {
            return self.call_coordinator(at);
        }
        let incident = match self.groups.rng.below(1_000) {
            _ if self.nemesis.is_calm => None,
            0..6 => Some(Incident::Hang),
            6..12 => Some(Incident::Break),
            12..16 => Some(Incident::Leave),
            16..20 => Some(Incident::Die),
            _ => None,
        };
        match incident {
            Some(incident) => self.interrupt(at, incident),
            None => self.work_on(at),
        }
    }

    fn interrupt(&mut self, at: usize, incident: Incident) {
        let held = self.groups.members[at].ledger.held();
        self.say(|| format!("member {at}: {incident:?}, with {held} messages"));
        if incident == Incident::Leave {
            self.send_requests(at);
        }
        let is_reset = matches!(incident, Incident::Break | Incident::Die);
        if let Some(stream) = self.groups.members[at].stream.filter(|_| incident != Incident::Hang) {
            self.close(stream, Side::Dialler, is_reset);
        }
        let now = self.now();
        let this = &mut self.groups.members[at];
        let deadline = self.groups.all[this.group].ack_deadline;
        let mean = match incident {
            Incident::Hang => 2 * deadline,
            Incident::Break => return,
            Incident::Leave | Incident::Die => Duration::from_millis(self.options.member_restart_ms),
        };
        this.idle_until = now.plus(self.groups.rng.around(mean));
        if incident != Incident::Hang {
            this.restart(&mut self.groups.rng);
        }
    }

    /// Connects a member to its coordinator. Sometimes connects to a random node instead, which may be the wrong node.
    fn call_coordinator(&mut self, at: usize) {
        let group = self.groups.members[at].group;
        let leader = self.metadata.map().vbucket(self.groups.all[group].vbucket).and_then(|vbucket| vbucket.leader);
        let known = leader.and_then(|leader| self.node_of(leader)).filter(|_| self.groups.rng.chance(950));
        let any = self.groups.rng.below(self.nodes.len() as u64);
        let to = known.unwrap_or(usize::try_from(any).unwrap());
        let to = self.any_worker(to);
        let id = self.dial(Kind::Consume { member: at }, Party::Client(FIRST_CLIENT + at), to);
        let now = self.now();
        let this = &mut self.groups.members[at];
        (this.stream, this.heard) = (Some(id), now);
    }

    /// Sends a member's join request, which lists the messages that the member still holds. Runs once the node has
    /// accepted the connection.
    pub(in crate::sim) fn join_group(&mut self, at: usize, id: StreamId) {
        let this = &self.groups.members[at];
        if this.stream != Some(id) {
            return;
        }
        let group = self.groups.all[this.group].name.to_string();
        let instant = self.groups.instant(self.now());
        let this = &mut self.groups.members[at];
        let (held, credit) = this.ledger.rejoin(this.unstored.since(), instant);
        let (member_id, seeks) = (this.id, this.seeks.unwrap_or_default());
        let join =
            Request::Join(Join { group, member_id, credit, held, seeks, confirms_gaps: true, ..Join::default() });
        let request = frame::encode(&ConsumeRequest { request: Some(join) });
        self.send(id, Side::Listener, Item::Frame(request));
    }

    /// Handles the end of a member's connection. The program keeps the messages that it is processing.
    pub(in crate::sim) fn lose_group(&mut self, at: usize, id: StreamId) {
        let this = &mut self.groups.members[at];
        if this.stream == Some(id) {
            (this.stream, this.epoch) = (None, None);
        }
    }

    /// Handles a response of the coordinator.
    pub(in crate::sim) fn take_consumed(&mut self, at: usize, id: StreamId, bytes: Bytes) {
        let now = self.now();
        if self.groups.members[at].stream != Some(id) {
            return;
        }
        let response = ConsumeResponse::decode(crate::sim::frames::deframed(bytes)).unwrap();
        let instant = self.groups.instant(now);
        let this = &mut self.groups.members[at];
        this.heard = now;
        this.unstored.handle_response(instant, response.joined.is_some());
        if let Some(joined) = response.joined {
            let seeks = response.definition.unwrap().seeks;
            if this.seeks.replace(seeks).is_some_and(|known| known != seeks) {
                this.forget();
                return self.close(id, Side::Dialler, false);
            }
            this.epoch = Some(joined.epoch);
        }
        self.checks.coverage.groups.gaps_received += response.gaps.len() as u64;
        this.gaps.extend(response.gaps);
        for (message, attempt) in response.messages.iter().zip(response.attempts) {
            let vbucket = VBucketId(u16::try_from(message.vbucket).unwrap());
            let sound = self.checks.show_member(vbucket, message.offset, &message.payload);
            self.judge(sound);
            let (id, token) = (MessageId { vbucket, offset: Offset(message.offset) }, Token::of(b"", &message.key));
            let Groups { members, all, rng, .. } = &mut self.groups;
            let this = &mut members[at];
            let Some(delivery) = this.ledger.handle_message(id, token, attempt, instant) else { continue };
            if this.acked.contains(&id) && !all[this.group].has_sought {
                let words = format!("member {at} gets {id:?} again, which it has acknowledged");
                self.fail("settled once", words);
                continue;
            }
            // Some messages take longer to process than the group's `ack_deadline`.
            let work = if rng.chance(20) { rng.around(2 * all[this.group].ack_deadline) } else { Duration::ZERO };
            this.work.push((delivery, now.plus(work)));
        }
        if self.nemesis.is_calm {
            self.work_on(at);
        }
    }

    /// Confirms a member's gap notices, and settles the messages that its simulated application has processed.
    fn work_on(&mut self, at: usize) {
        let now = self.now();
        let instant = self.groups.instant(now);
        let this = &mut self.groups.members[at];
        let spec = &self.groups.all[this.group];
        for gap in this.gaps.drain(..) {
            let vbucket = VBucketId(u16::try_from(gap.vbucket).unwrap());
            self.checks.groups.note_notified(this.group, vbucket, gap.from..gap.to);
            this.taken_gaps.push(gap);
        }
        for (delivery, end) in std::mem::take(&mut this.work) {
            if end > now && !self.nemesis.is_calm {
                this.work.push((delivery, end));
                continue;
            }
            let rng = &mut self.groups.rng;
            let decision = match rng.below(1_000) {
                _ if self.nemesis.is_calm => Decision::Ack,
                0..30 => Decision::Nack(Duration::ZERO),
                30..50 => Decision::Nack(rng.around(Duration::from_millis(300))),
                50..60 if spec.dead_letter_key.is_some() => Decision::DeadLetter,
                60..80 => {
                    this.ledger.extend(delivery);
                    this.work.push((delivery, now.plus(rng.around(spec.ack_deadline))));
                    continue;
                }
                _ => Decision::Ack,
            };
            if decision == Decision::Ack {
                self.checks.coverage.groups.processed += 1;
                self.checks.groups.note_processed(this.group, delivery.id.vbucket, delivery.id.offset.0);
                // Record that this message must never reach the application again. Do so only if the ack is for the
                // latest delivery of the message. Otherwise the application may already have nacked a newer delivery,
                // and a redelivery would be correct.
                if this.ledger.is_current(delivery) {
                    this.acked.insert(delivery.id);
                }
            }
            this.ledger.settle(delivery, decision, instant);
        }
        self.send_requests(at);
    }

    /// Sends settlements and credit to the coordinator.
    fn send_requests(&mut self, at: usize) {
        while let Some(stream) = self.groups.members[at].stream
            && let Some(request) = self.groups.members[at].next_request()
        {
            let request = frame::encode(&ConsumeRequest { request: Some(request) });
            self.send(stream, Side::Listener, Item::Frame(request));
        }
    }
}
