//! The simulated coordinator of a consumer group. A group stores its state as messages (its *records*) in one vbucket,
//! and the coordinator runs at that vbucket's leader. In a real node, the code in `node::worker::groups` does this
//! work.
//!
//! A *turn* is one run of the coordinator, after an input or a timeout. In a turn, the coordinator passes the messages
//! of its subscription to the group, and carries out the group's actions. The coordinator starts when its worker leads
//! the vbucket, and ends when the vbucket gets another leader or epoch.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use broky_group::{BacklogRecord, Group, MemberId, Nack, Progress, Session};
use broky_proto::frame;
use broky_proto::id::{Epoch, Offset, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{self, ConsumeRequest, ConsumeResponse, Joined, Settle, SettleKind, Settlement};
use broky_shard::{Gate, ReaderId};
use bytes::Bytes;
use prost::Message as _;

use super::pushes::Push;
use crate::sim::checks::View;
use crate::sim::metadata::CLUSTER;
use crate::sim::streams::StreamId;
use crate::sim::worker::WorkerId;
use crate::sim::world::{Event, World};

/// The pause before the group opens its subscription again.
pub(super) const REOPEN_PERIOD: Duration = Duration::from_millis(100);
/// Time limit for a coordinator to store the start positions of a new group.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a new coordinator checks whether the stored state of its group is readable yet.
const START_PERIOD: Duration = Duration::from_millis(2);

/// The simulator calls `Group::check_invariants` only while a group holds fewer messages than this limit, because the
/// check visits every message.
const CHECKED_MAX: usize = 256;

/// The groups that a node coordinates, by the number of the group.
#[derive(Default)]
pub(in crate::sim) struct Coordinators {
    pub(super) all: BTreeMap<usize, Coordinator>,
    /// For each subscription, the number of the consumer group that owns it.
    pub(super) sources: BTreeMap<ReaderId, usize>,
    /// The pushes that this node's coordinators have in progress, by request number. They carry a group's state or a
    /// dead letter.
    pub(super) pushes: BTreeMap<usize, Push>,
    /// The gates of the worker's process, by the number of their group.
    pub(super) gates: BTreeMap<usize, Arc<Gate>>,
    /// When each coordinator runs next.
    turns: BTreeMap<usize, Timestamp>,
}

pub(super) struct Coordinator {
    pub(super) epoch: Epoch,
    /// The log end offset of the vbucket that stores the group's state, taken when this coordinator started. The
    /// coordinator loads the state only once the log is readable up to this offset. An earlier read could return
    /// outdated progress.
    pub(super) log_end: Offset,
    /// Join requests that wait until the group has started.
    joining: Vec<(StreamId, v1::Join)>,
    running: Option<Running>,
}

/// A consumer group that its coordinator has loaded, with the group's subscription and member calls.
pub(super) struct Running {
    pub(super) group: Group,
    pub(super) view: View,
    pub(super) records: BTreeMap<VBucketId, Progress>,
    /// The removals of records that an earlier attempt to create the group has left.
    pub(super) remains: Vec<BacklogRecord>,
    /// The requests of the current batch of records that wait for the commit of an earlier one.
    pub(super) unsent: VecDeque<Bytes>,
    started_at: Timestamp,
    /// Whether the start positions of the group are stored. Before that, no member can join.
    pub(super) has_begun: bool,
    /// Whether the coordinator has received at least one delivery from the group's subscription. The first delivery
    /// carries the start offset of each vbucket, so a new group can store its start positions only after it.
    pub(super) has_read: bool,
    pub(super) source: Option<ReaderId>,
    pub(super) reopen_at: Timestamp,
    pub(super) members: BTreeMap<MemberId, StreamId>,
    /// Pushes that failed, with the time of the next attempt.
    pub(super) again: Vec<(Timestamp, Push)>,
    pub(super) heartbeat_at: Timestamp,
    /// When the operator changes the group next.
    pub(super) change_at: Option<Timestamp>,
    /// When the nodes get their next allowances. `None` unless the group rejects pushes.
    pub(super) grant_at: Option<Timestamp>,
}

impl Coordinators {
    /// The numbers of the consumer groups that own the subscriptions in `woken`.
    pub(in crate::sim) fn reading<'a>(&self, woken: impl Iterator<Item = &'a ReaderId>) -> Vec<usize> {
        woken.filter_map(|id| self.sources.get(id).copied()).collect()
    }

    /// Whether the push request with this number comes from a coordinator, and not from a client.
    pub(in crate::sim) fn has_pushed(&self, number: usize) -> bool {
        self.pushes.contains_key(&number)
    }
}

impl Running {
    pub(super) fn new(group: Group, view: View, records: BTreeMap<VBucketId, Progress>, now: Timestamp) -> Self {
        Self {
            group,
            view,
            records,
            remains: Vec::new(),
            unsent: VecDeque::new(),
            started_at: now,
            has_begun: true,
            has_read: false,
            source: None,
            reopen_at: now,
            members: BTreeMap::new(),
            again: Vec::new(),
            heartbeat_at: now,
            change_at: None,
            grant_at: None,
        }
    }

    fn leave(&mut self, id: StreamId) {
        let Some(member) = self.member_of(id) else { return };
        self.members.remove(&member);
        self.view.leave(member);
        self.group.leave(member);
    }

    fn member_of(&self, id: StreamId) -> Option<MemberId> {
        self.members.iter().find(|(_, stream)| **stream == id).map(|(member, _)| *member)
    }

    fn settle(&mut self, now: Timestamp, member: MemberId, settle: Settle) {
        let from = Session { member, epoch: Epoch(settle.epoch) };
        for gap in settle.gaps {
            let (vbucket, range) = (VBucketId(u16::try_from(gap.vbucket).unwrap()), Offset(gap.from)..Offset(gap.to));
            if from.epoch == self.group.epoch() {
                self.view.confirm_gap(vbucket, &range);
            }
            self.group.confirm_gap(from, vbucket, range);
        }
        for settlement in settle.settlements {
            let Settlement { vbucket, offset, delay_ms, .. } = settlement;
            let (vbucket, offset) = (VBucketId(u16::try_from(vbucket).unwrap()), Offset(offset));
            let has_effect = from.epoch == self.group.epoch() && self.view.note_work(now, member, vbucket, offset);
            let nack = match settlement.kind() {
                SettleKind::Ack => {
                    self.group.ack(now, from, vbucket, offset);
                    if has_effect {
                        self.view.settle(vbucket, offset);
                    }
                    continue;
                }
                SettleKind::Extend => {
                    self.group.extend(now, from, vbucket, offset);
                    continue;
                }
                SettleKind::AckTo => unreachable!("the client library settles each message on its own"),
                SettleKind::Nack if delay_ms == 0 => Nack::Now,
                SettleKind::Nack => Nack::After(Duration::from_millis(delay_ms.into())),
                SettleKind::DeadLetter => Nack::DeadLetter,
            };
            self.group.nack(now, from, vbucket, offset, nack).unwrap();
            if has_effect {
                self.view.nack(member, vbucket, offset);
            }
        }
    }

    /// The next time, by the node's clock, at which the coordinator has something to do.
    fn next_turn(&self) -> Timestamp {
        let again = self.again.iter().map(|(at, _)| *at);
        let reopen = self.source.is_none().then_some(self.reopen_at);
        let timers = [reopen, self.group.next_timeout(), self.change_at, self.grant_at];
        again.chain(timers.into_iter().flatten()).fold(self.heartbeat_at, Timestamp::min)
    }
}

impl World {
    /// Schedules a run of a coordinator after `wait`, unless an earlier run is already scheduled.
    pub(in crate::sim) fn give_turn(&mut self, at: WorkerId, group: usize, wait: Duration) {
        let (turn, life) = (self.now().plus(wait), self.nodes[at.node].life);
        let worker = self.worker_mut(at);
        if worker.coordinators.turns.get(&group).is_none_or(|known| turn < *known) {
            worker.coordinators.turns.insert(group, turn);
            self.schedule.at(turn, Event::Group(at, life, group));
        }
    }

    /// The epoch in which a node leads a vbucket, as far as the node knows.
    fn led_epoch(&self, at: WorkerId, vbucket: VBucketId) -> Option<Epoch> {
        let worker = self.worker(at);
        let known = worker.map.vbucket(vbucket)?;
        (known.leader == Some(worker.shard.config().me)).then_some(known.epoch)
    }

    /// The coordinator of a group at this worker, which this call starts if necessary. `None` when the worker does not lead
    /// the group's vbucket.
    fn coordinator(&mut self, at: WorkerId, group: usize) -> Option<&mut Coordinator> {
        let vbucket = self.groups.all[group].vbucket;
        let epoch = self.led_epoch(at, vbucket).filter(|_| self.worker(at).shard.config().owns(vbucket))?;
        let worker = self.worker_mut(at);
        let log_end = worker.shard.log(vbucket).map_or(Offset::ZERO, broky_replication::Log::end);
        let new = || Coordinator { epoch, log_end, joining: Vec::new(), running: None };
        Some(worker.coordinators.all.entry(group).or_insert_with(new))
    }

    /// Handles a request of a member. Returns false when this node does not coordinate the group.
    pub(super) fn take_consume(&mut self, at: WorkerId, id: StreamId, member: usize, message: Bytes) -> bool {
        let group = self.groups.members[member].group;
        let now = self.clock(at);
        let Some(coordinator) = self.coordinator(at, group) else { return false };
        let request = ConsumeRequest::decode(message).unwrap().request.unwrap();
        if let Request::Join(join) = request {
            coordinator.joining.push((id, join));
        } else if let Some(running) = &mut coordinator.running
            && let Some(member) = running.member_of(id)
        {
            match request {
                Request::Settle(settle) => running.settle(now, member, settle),
                Request::Credit(credit) => running.group.grant(member, credit),
                Request::Join(_) | Request::Change(_) => {}
            }
        }
        self.give_turn(at, group, Duration::ZERO);
        true
    }

    /// Handles the end of a member's call. The member leaves, unless it has already joined again on another call.
    pub(super) fn end_member(&mut self, at: WorkerId, member: usize, id: StreamId) {
        let group = self.groups.members[member].group;
        let worker = self.worker_mut(at);
        let Some(coordinator) = worker.coordinators.all.get_mut(&group) else { return };
        coordinator.joining.retain(|(joining, _)| *joining != id);
        coordinator.running.iter_mut().for_each(|running| running.leave(id));
        self.give_turn(at, group, Duration::ZERO);
    }

    /// Ends each group that a node no longer coordinates: its vbucket has another leader, or another epoch. Then starts
    /// the groups whose vbuckets the worker leads.
    pub(in crate::sim) fn follow_map_with_groups(&mut self, at: WorkerId) {
        let worker = self.worker(at);
        let epochs: Vec<_> = worker.coordinators.all.iter().map(|(group, it)| (*group, it.epoch)).collect();
        for (group, epoch) in epochs {
            if self.led_epoch(at, self.groups.all[group].vbucket) != Some(epoch) {
                let worker = self.worker_mut(at);
                let coordinator = worker.coordinators.all.remove(&group).unwrap();
                self.end_coordinator(at, coordinator);
            }
        }
        for group in 0..self.groups.all.len() {
            if self.coordinator(at, group).is_some() {
                self.give_turn(at, group, Duration::ZERO);
            }
        }
    }

    /// Closes the members' connections and the group's subscription. The group's stored state remains, for the next
    /// coordinator.
    fn end_coordinator(&mut self, at: WorkerId, coordinator: Coordinator) {
        let mut streams: Vec<_> = coordinator.joining.iter().map(|(id, _)| *id).collect();
        if let Some(mut running) = coordinator.running {
            streams.extend(running.members.values());
            self.close_source(at, &mut running);
        }
        streams.into_iter().for_each(|id| self.pass_to_member(at, id, None));
    }

    /// Runs a coordinator, after an input or a timeout.
    pub(in crate::sim) fn coordinate(&mut self, at: WorkerId, group: usize) {
        let now = self.now();
        let worker = self.worker_mut(at);
        // Ignore an outdated event. When `give_turn` moves a turn to an earlier time, the old event stays in the
        // schedule.
        if worker.coordinators.turns.get(&group).is_none_or(|turn| *turn > now) {
            return;
        }
        worker.coordinators.turns.remove(&group);
        let Some(mut coordinator) = worker.coordinators.all.remove(&group) else { return };
        match self.turn(at, group, &mut coordinator) {
            Some(next) => {
                let wait = self.nodes[at.node].clock.takes(next.since(self.clock(at)));
                self.worker_mut(at).coordinators.all.insert(group, coordinator);
                self.give_turn(at, group, wait.max(Duration::from_micros(10)));
            }
            None => self.end_coordinator(at, coordinator),
        }
    }

    /// Does everything that a coordinator can do now. Returns the time of its next run by the node's clock. `None` when
    /// the coordinator must end, because its group does not exist or has failed to start.
    fn turn(&mut self, at: WorkerId, group: usize, coordinator: &mut Coordinator) -> Option<Timestamp> {
        let now = self.clock(at);
        if coordinator.running.is_none() {
            if !self.are_records_readable(at, group, coordinator.log_end) {
                return Some(now.plus(START_PERIOD));
            }
            coordinator.running = self.start_group(at, group, coordinator.epoch, !coordinator.joining.is_empty());
        }
        let running = coordinator.running.as_mut()?;
        running.group.set_room(self.room());
        running.group.set_clock(self.group_clock(at));
        if !self.take_pushed(at, group, running) || !running.has_begun && now.since(running.started_at) > START_TIMEOUT
        {
            return None;
        }
        if running.has_begun {
            coordinator.joining.drain(..).for_each(|(id, join)| self.admit(at, running, id, join));
            self.change_group(at, group, running);
        }
        loop {
            running.group.handle_timeout(now);
            running.view.handle_timeout(now);
            if running.has_begun || running.has_read {
                self.flush_group(at, group, running);
            }
            if !self.read_next(at, group, running) {
                break;
            }
        }
        if self.output.is_ruled && running.group.stats().messages_held < CHECKED_MAX {
            running.group.check_invariants();
        }
        if !running.has_begun {
            return Some(now.plus(REOPEN_PERIOD));
        }
        self.grant_allowances(at, group, running);
        Some(running.next_turn())
    }

    /// Adds a member to its group, and confirms that to the member.
    fn admit(&mut self, at: WorkerId, running: &mut Running, id: StreamId, join: v1::Join) {
        let now = self.clock(at);
        let group = join.group.clone();
        let options = running.group.options().clone().into();
        let seeks = running.group.timeline().seeks;
        let held = join.held.iter().filter(|_| join.seeks == seeks).map(|held| broky_group::Held {
            vbucket: VBucketId(u16::try_from(held.vbucket).unwrap()),
            offset: Offset(held.offset),
            token: broky_proto::id::Token(held.token),
            attempt: held.attempt,
        });
        let (member, held) = (MemberId(join.member_id), held.collect::<Vec<_>>());
        self.say(|| format!("member {:x} joins group {group} with {} messages", member.0, held.len()));
        let (name, weight, credit) = (join.name, join.weight.unwrap_or(1), join.credit);
        let confirms_gaps = join.confirms_gaps;
        let join = broky_group::Join { id: member, name, weight, credit, options, held: held.clone(), confirms_gaps };
        running.group.join(now, join).unwrap();
        running.view.join(now, member, &held, &running.group);
        let joined =
            Some(Joined { epoch: running.group.epoch().0, cluster_id: CLUSTER.0.to_vec().into(), ..Joined::default() });
        let definition = Some(v1::GroupDefinition { seeks, ..v1::GroupDefinition::default() });
        let response = frame::encode(&ConsumeResponse { joined, definition, ..ConsumeResponse::default() });
        self.pass_to_member(at, id, Some(response));
        if let Some(earlier) = running.members.insert(member, id) {
            self.pass_to_member(at, earlier, None);
        }
    }
}
