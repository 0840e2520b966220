//! The [`Coordinator`], which owns the instances of a worker's groups. It passes each input to its instance, and gives the turns.

mod floors;
mod keeper;
mod report;

use std::collections::{BTreeMap, BTreeSet};

use broky_proto::error::Refusal;
use broky_proto::time::Timestamp;
use broky_proto::v1::{ErrorCode, PushResponse};
use broky_records::{Lead, ShardView};
use bytes::Bytes;

pub use self::floors::{GroupOffsets, stored_gates};
use self::keeper::Keeper;
pub use self::report::{GroupReport, MemberReport};
use crate::clock::Clock;
use crate::coordinator::driver::{
    Action, CallId, Context, Deletion, Ends, Host, InstanceKey, Note, Settings, Site, Starts, Ticket, refusal,
};
use crate::coordinator::instance::{Asker, Instance, InstanceState, Removal, Running};
use crate::coordinator::limits::{Heap, can_run};
use crate::coordinator::reading::{Admission, Need};
use crate::coordinator::requests::{Asked, First, Weighed};
use crate::coordinator::storage::{record_with_key, vbucket_of};
use crate::group::EndedJobs;
use crate::options::GroupName;

/// One timeout fires at most this many timers, the oldest first. The heartbeats of many groups are due at the same time.
const TIMERS_MAX: usize = 32;

/// The groups that one worker coordinates. `coordinator/mod.rs` says how to drive it.
pub struct Coordinator {
    settings: Settings,
    instances: BTreeMap<InstanceKey, Instance>,
    by_name: BTreeMap<GroupName, InstanceKey>,
    next_key: InstanceKey,
    /// The time of each instance's next turn, if no input comes first.
    timers: BTreeSet<(Timestamp, InstanceKey)>,
    /// The instances that have had an input since their last turn.
    changed: BTreeSet<InstanceKey>,
    /// The instances whose turns come before those of `changed`. A timeout leaves some here only after an [`Action::Claim`].
    due: BTreeSet<InstanceKey>,
    keeper: Keeper,
    admission: Admission,
    heap: Heap,
    /// Each timeout frees a part of these jobs. `heap` still counts them.
    ended: Vec<EndedJobs>,
    /// Why the coordinator takes no more calls. `None` until its node stops.
    stop: Option<Refusal>,
}

impl Coordinator {
    /// Creates a coordinator without groups. Its first timeout starts the stored ones.
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        Self {
            settings,
            instances: BTreeMap::new(),
            by_name: BTreeMap::new(),
            next_key: InstanceKey::default(),
            timers: BTreeSet::new(),
            changed: BTreeSet::new(),
            due: BTreeSet::new(),
            keeper: Keeper::default(),
            admission: Admission::new(settings.catching_up_max),
            heap: Heap::default(),
            ended: Vec::new(),
            stop: None,
        }
    }

    /// Opens a `Consume` call with its first request: a join, a change, or a request for jobs. Pass on further requests
    /// only after [`Action::Listen`].
    ///
    /// # Errors
    /// The request is invalid, or this worker cannot run the group. End the call with the refusal.
    pub fn open_call(&mut self, host: &mut dyn Host, first: Weighed, out: &mut Vec<Action>) -> Result<CallId, Refusal> {
        let (name, asked) = Asked::parse(First::decode(first)?, host)?;
        let key = self.instance_for_call(host, &name, out)?;
        let call = self.input(host, key, out, |instance, cx| instance.open_call(cx, asked));
        call.unwrap_or_else(|| unreachable!("group {name} has an instance"))
    }

    /// Handles an encoded `ConsumeRequest` of a member.
    pub fn handle_request(&mut self, host: &mut dyn Host, call: CallId, request: Bytes, out: &mut Vec<Action>) {
        self.input(host, call.0.instance, out, |instance, cx| instance.handle_request(cx, call, request));
    }

    /// Handles the end of a member's requests. The member leaves, unless it has joined again on another call.
    pub fn handle_call_end(&mut self, host: &mut dyn Host, call: CallId, out: &mut Vec<Action>) {
        self.input(host, call.0.instance, out, |instance, cx| instance.end_call(cx, call, None));
    }

    /// Removes a member whose queue had no room for an [`Action::Respond`].
    pub fn handle_call_full(&mut self, host: &mut dyn Host, call: CallId, out: &mut Vec<Action>) {
        self.input(host, call.0.instance, out, |instance, cx| {
            let refusal = cx.refusal(ErrorCode::SlowSubscriber, "the member does not read its messages");
            instance.end_call(cx, call, Some(refusal));
        });
    }

    /// Handles the answer to [`broky_records::Action::Read`]: a framed `Delivery`, or the reason why the subscription has ended.
    pub fn handle_delivery(
        &mut self,
        host: &mut dyn Host,
        subscription: Ticket,
        delivery: Result<Bytes, Refusal>,
        out: &mut Vec<Action>,
    ) {
        self.input(host, subscription.instance, out, |instance, cx| {
            instance.handle_delivery(cx, subscription, delivery)
        });
    }

    /// Handles the outcome of a [`broky_records::Action::Push`].
    pub fn handle_pushed(
        &mut self,
        host: &mut dyn Host,
        push: Ticket,
        outcome: Result<PushResponse, Refusal>,
        out: &mut Vec<Action>,
    ) {
        self.input(host, push.instance, out, |instance, cx| instance.handle_pushed(cx, push, &outcome));
    }

    /// Handles the answer to [`Action::AskStarts`]. `None` says that a vbucket has no leader that answers.
    pub fn handle_starts(&mut self, host: &mut dyn Host, call: CallId, starts: Option<Starts>, out: &mut Vec<Action>) {
        self.input(host, call.0.instance, out, |instance, cx| instance.handle_starts(cx, call, starts));
    }

    /// Handles the answer to [`Action::AskEnds`], or the reason why a leader has not confirmed it.
    pub fn handle_ends(
        &mut self,
        host: &mut dyn Host,
        call: CallId,
        ends: Result<Ends, Refusal>,
        out: &mut Vec<Action>,
    ) {
        self.input(host, call.0.instance, out, |instance, cx| instance.handle_ends(cx, call, ends));
    }

    /// Begins to delete a group with its records. [`Action::Deleted`] reports the result.
    ///
    /// # Errors
    /// The result is known at once.
    pub fn delete(&mut self, host: &mut dyn Host, name: &GroupName, out: &mut Vec<Action>) -> Result<CallId, Deletion> {
        self.begin_deletion(host, name, Asker::Operator, out)
    }

    /// Handles a record with jobs that the shard has copied to new memory. The jobs then release the old memory.
    pub fn handle_moved(&mut self, shard: &dyn ShardView, key: &[u8]) {
        if let Some((name, record)) = record_with_key(shard, key)
            && let Some(instance) = self.by_name.get(&name).and_then(|key| self.instances.get_mut(key))
        {
            instance.share_record(&record);
        }
    }

    /// Ends each group that this worker no longer coordinates: its vbucket has another leader, or another epoch. The next
    /// timeout starts the groups that the worker coordinates now.
    pub fn handle_map(&mut self, host: &mut dyn Host, out: &mut Vec<Action>) {
        self.keeper.hasten();
        let lost = self.instances.iter().filter(|(_, instance)| instance.is_deposed(host.shard()));
        for (key, name) in lost.map(|(key, instance)| (*key, instance.site.name.clone())).collect::<Vec<_>>() {
            let reason = format!("another node coordinates group {name}");
            self.end(host, key, &Refusal::new(ErrorCode::NotLeader, reason), out);
        }
    }

    /// Ends all groups, and refuses later calls, because the node stops.
    pub fn stop(&mut self, host: &mut dyn Host, refusal: Refusal, out: &mut Vec<Action>) {
        while let Some((&key, instance)) = self.instances.iter_mut().next() {
            if instance.hasten_records() {
                let clock = host.clock();
                self.turn(host, clock, key, out);
            }
            self.end(host, key, &refusal, out);
        }
        self.stop = Some(refusal);
    }

    /// When to call [`Coordinator::handle_timeout`]. Ask again after each other call. `None` after [`Coordinator::stop`].
    #[must_use]
    pub fn next_timeout(&self) -> Option<Timestamp> {
        if self.stop.is_some() {
            return None;
        }
        let has_work = !self.changed.is_empty()
            || !self.due.is_empty()
            || self.keeper.has_queue()
            || self.admission.has_batch()
            || !self.ended.is_empty();
        has_work
            .then(Timestamp::default)
            .into_iter()
            .chain(self.timers.first().map(|(at, _)| *at))
            .chain([self.keeper.next_at])
            .min()
    }

    /// Gives a turn to each group that has had an input, and to some whose timers have expired.
    pub fn handle_timeout(&mut self, host: &mut dyn Host, out: &mut Vec<Action>) {
        let clock = host.clock();
        if self.stop.is_none() && self.keeper.next_at <= clock.now {
            self.keep_groups(host, clock, out);
        }
        if self.stop.is_none() {
            self.start_queued(host);
        }
        if let Some(mut freed) = self.ended.pop_if(|ended| ended.free(self.settings.step_jobs)) {
            self.heap.replace(&mut freed.heap_bytes, 0, out);
        }
        if self.due.is_empty() {
            std::mem::swap(&mut self.due, &mut self.changed);
            self.due.extend(
                self.timers.iter().take_while(|(at, _)| *at <= clock.now).take(TIMERS_MAX).map(|(_, key)| *key),
            );
        }
        while let Some(key) = self.due.pop_first() {
            let earlier = out.len();
            self.turn(host, clock, key, out);
            // The share must count a claim first, or the next group would take the same room.
            if out.iter().skip(earlier).any(|action| matches!(action, Action::Claim(..))) {
                break;
            }
        }
        for key in self.admission.take_batch() {
            self.instances.get_mut(&key).into_iter().for_each(Instance::grant_permit);
            self.turn(host, clock, key, out);
        }
    }

    /// Asserts that the counters of the groups with at most `messages_max` messages are right. Meant for tests.
    ///
    /// # Panics
    /// When a counter is wrong.
    pub fn check_invariants(&self, messages_max: usize) {
        assert_eq!(self.instances.len(), self.by_name.len(), "each instance has a name");
        let ended = self.ended.iter().map(|ended| ended.heap_bytes);
        assert_eq!(
            self.instances.values().map(|instance| instance.heap_bytes).chain(ended).sum::<usize>(),
            self.heap.bytes,
            "the heap"
        );
        let groups = self.instances.values().filter_map(Instance::running).map(|running| &running.group);
        groups.filter(|group| group.jobs().len() <= messages_max).for_each(|group| group.check_invariants());
    }

    fn begin_deletion(
        &mut self,
        host: &mut dyn Host,
        name: &GroupName,
        asker: Asker,
        out: &mut Vec<Action>,
    ) -> Result<CallId, Deletion> {
        if let Some(key) = self.by_name.get(name).copied() {
            let call = self.input(host, key, out, |instance, cx| instance.delete(cx, asker));
            return call.unwrap_or_else(|| unreachable!("group {name} has an instance"));
        }
        let site = self.site_of(host.shard(), name).map_err(Deletion::failed)?;
        let call = CallId(site.last_id);
        let removal = Removal::of_stored(host, &site, call, asker, !self.is_full());
        self.insert(Instance::removing(removal, site));
        Ok(call)
    }

    /// Passes an input to an instance, and makes its turn due. `None` when the instance has ended.
    fn input<T>(
        &mut self,
        host: &mut dyn Host,
        key: InstanceKey,
        out: &mut Vec<Action>,
        handle: impl FnOnce(&mut InstanceState, &mut Context<'_>) -> T,
    ) -> Option<T> {
        let Instance { site, state, .. } = self.instances.get_mut(&key)?;
        self.changed.insert(key);
        Some(handle(state, &mut Context { clock: host.clock(), host, settings: &self.settings, site, out }))
    }

    fn turn(&mut self, host: &mut dyn Host, clock: Clock, key: InstanceKey, out: &mut Vec<Action>) {
        let Some(instance) = self.instances.get_mut(&key) else { return };
        let mut cx = Context { clock, host, settings: &self.settings, site: &mut instance.site, out };
        let next = match instance.state.turn(&mut cx) {
            // A group that is due again at once follows the other overdue ones.
            Ok(next) => next.max(clock.now),
            Err(refusal) => return self.end(host, key, &refusal, out),
        };
        self.timers.remove(&(std::mem::replace(&mut instance.turn_at, next), key));
        self.timers.insert((next, key));
        self.admission.note(key, instance.running().map_or(Need::None, Running::need));
        if let Some(left) = instance.running().and_then(|running| running.group.time_left(clock.now)) {
            self.keeper.look_at(clock.now.plus(left.max(keeper::OWN_IDLE_PAUSE)));
        }
        // Other workers must see these bytes before they see the smaller heap.
        let saving_bytes = instance.running().map_or(0, |running| running.room.saving_bytes);
        self.heap.replace_saving(&mut instance.saving_bytes, saving_bytes, out);
        let heap_bytes = instance.state.heap_bytes(&self.settings);
        self.heap.replace(&mut instance.heap_bytes, heap_bytes, out);
    }

    /// The instance of a group. Creates it when the group does not run yet.
    fn instance_for_call(
        &mut self,
        host: &mut dyn Host,
        name: &GroupName,
        out: &mut Vec<Action>,
    ) -> Result<InstanceKey, Refusal> {
        self.stop.clone().map_or(Ok(()), Err)?;
        if let Some(key) = self.by_name.get(name) {
            return Ok(*key);
        }
        let site = self.site_of(host.shard(), name).map_err(|reason| refusal(ErrorCode::NotLeader, name, reason))?;
        if !self.has_room_for(host, name) {
            self.make_room(host, name, out)?;
        }
        Ok(self.insert(Instance::loading(host, site)))
    }

    /// Stops a group without members and messages. Such a group can rest until a member joins, and loses only evicted messages.
    fn make_room(&mut self, host: &mut dyn Host, name: &GroupName, out: &mut Vec<Action>) -> Result<(), Refusal> {
        let now = host.clock().now;
        let unused =
            self.instances.values().filter_map(|instance| Some((instance.running()?.unused_for(now)?, &instance.site)));
        let Some((_, site)) = unused.max_by_key(|(idle, _)| *idle) else {
            out.push(Action::Note(name.clone(), Note::CannotStart));
            let reason = format!("group {name} cannot start: {}", self.why_full());
            return Err(Refusal::new(ErrorCode::Overloaded, reason));
        };
        out.push(Action::Note(site.name.clone(), Note::Rests));
        let refusal = Refusal::new(ErrorCode::NotReady, format!("group {} has stopped; join again", site.name));
        self.end(host, site.last_id.instance, &refusal, out);
        Ok(())
    }

    /// A share pays for its groups, so these also start at a full coordinator. Twice the limit bounds the groups that still load.
    fn has_room_for(&self, host: &dyn Host, name: &GroupName) -> bool {
        !self.is_full()
            || self.instances.len() / 2 < self.settings.groups_max && host.share_of(name).is_some_and(can_run)
    }

    fn is_full(&self) -> bool {
        self.instances.len() >= self.settings.groups_max
    }

    fn why_full(&self) -> String {
        format!(
            "{} groups fill the memory of its worker; delete unused groups, or raise --memory",
            self.instances.len()
        )
    }

    fn find(&self, name: &GroupName) -> Option<&Instance> {
        self.instances.get(self.by_name.get(name)?)
    }

    /// The site of a new instance. The error says that this worker does not coordinate the group.
    fn site_of(&mut self, shard: &dyn ShardView, name: &GroupName) -> Result<Site, String> {
        let vbucket = vbucket_of(name, shard.vbuckets());
        let not_leader = || format!("this node does not lead vbucket {vbucket}, which has the group's records");
        let Lead { epoch, .. } = shard.lead(vbucket).ok_or_else(not_leader)?;
        self.next_key.0 += 1;
        Ok(Site { name: name.clone(), vbucket, epoch, last_id: Ticket { instance: self.next_key, serial: 0 } })
    }

    fn insert(&mut self, instance: Instance) -> InstanceKey {
        let key = instance.site.last_id.instance;
        self.by_name.insert(instance.site.name.clone(), key);
        self.instances.insert(key, instance);
        self.changed.insert(key);
        key
    }

    /// Stops a group, and fails its calls with `refusal`. The stored state remains, so the group can start again.
    fn end(&mut self, host: &mut dyn Host, key: InstanceKey, refusal: &Refusal, out: &mut Vec<Action>) {
        let Some(Instance { mut site, state, turn_at, mut heap_bytes, mut saving_bytes }) = self.instances.remove(&key)
        else {
            return;
        };
        self.by_name.remove(&site.name);
        self.timers.remove(&(turn_at, key));
        self.admission.note(key, Need::None);
        if state.is_removing() {
            // If the deletion has failed, the group must start again.
            self.keeper.hasten();
        }
        let mut cx = Context { clock: host.clock(), host, settings: &self.settings, site: &mut site, out };
        let ended = state.end(&mut cx, refusal);
        self.heap.replace(&mut heap_bytes, ended.as_ref().map_or(0, |ended| ended.heap_bytes), out);
        self.heap.replace_saving(&mut saving_bytes, 0, out);
        self.ended.extend(ended);
    }
}
