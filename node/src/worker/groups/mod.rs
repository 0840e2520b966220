//! Drives the worker's [`Coordinator`], which makes all decisions about consumer groups. The driver moves bytes: it passes
//! the members' requests, the deliveries of subscriptions and the outcomes of pushes to the coordinator, and carries out the
//! coordinator's actions ([`actions`]).
//!
//! A member can connect to any worker of any node. That worker passes the member's call to the leader of the group's
//! vbucket ([`route`]).

mod actions;
mod ask;
mod call;
mod host;
mod route;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use atomic_refcell::AtomicRefCell;
use broky_group::{
    Action, CallId, Coordinator, Deletion, GroupName, GroupOffsets, GroupReport, Host, Options, Settings, ShareRoom,
    StoredGates, Ticket, Weighed, stored_definitions, stored_gates,
};
use broky_host::group::share_rooms;
use broky_host::shard_view::MappedShard;
use broky_host::worker::OwnerTicket;
use broky_proto::id::Lineage;
use broky_proto::time::Timestamp;
use broky_records::{NodeRoom, ShardView as _};
pub(crate) use call::{MemberCall, ResponseReceiver, ResponseSender};
use tokio::sync::{Notify, oneshot};

use self::actions::Call;
use self::host::WorkerHost;
pub(super) use self::route::CallKind;
use super::decoding::QUICK_TURN_MAX;
use super::records::Polls;
use super::{Worker, WorkerConfig, now_unix_ns};
use crate::helpers::words::shutting_down;
use crate::memory::account::Purpose;
use crate::threads::{Cell, spawn};

/// The coordinator of a worker, with its calls and subscriptions.
pub(super) struct Groups {
    coordinator: AtomicRefCell<Coordinator>,

    calls: AtomicRefCell<BTreeMap<CallId, Call>>,
    pub(super) polls: Polls<Ticket>,
    deletions: AtomicRefCell<BTreeMap<CallId, oneshot::Sender<Deletion>>>,
    /// The ids and latest sequences of this worker's callers that have no open request: see [`ask`].
    callers: AtomicRefCell<Vec<(u64, u64)>>,
    /// An empty list, whose memory the next input reuses.
    spare: Cell<Vec<Action>>,
    /// The timeout for which [`Driver::run`] waits. `None` while it does not wait.
    timeout: Cell<Option<Timestamp>>,
    /// Wakes [`Driver::run`] when the timeout has become earlier.
    hastened: Notify,
}

/// The access to a worker's groups.
#[derive(Clone)]
pub(super) struct Driver(Arc<Worker>);

impl Groups {
    pub(super) fn new(config: &WorkerConfig) -> Self {
        let memory = &config.shard.memory;
        let settings = Settings {
            message_bytes_max: config.message_bytes_max,
            ..Settings::new(memory.limit_bytes(), memory.share_bytes(), config.group_idle)
        };
        Self {
            coordinator: AtomicRefCell::new(Coordinator::new(settings)),

            calls: AtomicRefCell::default(),
            polls: Polls::new(),
            deletions: AtomicRefCell::default(),
            callers: AtomicRefCell::default(),
            spare: Cell::default(),
            timeout: Cell::default(),
            hastened: Notify::new(),
        }
    }

    pub(super) fn of(worker: &Arc<Worker>) -> Driver {
        Driver(worker.clone())
    }
}

impl Driver {
    /// Reads the groups' subscriptions, and fires the coordinator's timeouts. Never returns.
    pub(super) async fn run(self) {
        let groups = &self.0.groups;
        let _reading = groups.polls.start(self.clone());
        loop {
            groups.timeout.set(None);
            let begun = Instant::now();
            self.tell(Coordinator::handle_timeout);
            let length = begun.elapsed();
            let next = groups.coordinator.borrow().next_timeout();
            groups.timeout.set(next);
            match next.map(|next| next.since(self.0.peers.now())) {
                None => std::future::pending().await,
                // Each list of a crowd can take such a turn. Other clients would advance by only one step between two of them.
                Some(wait) if wait.is_zero() && length > QUICK_TURN_MAX => tokio::time::sleep(length / 2).await,
                Some(wait) if wait.is_zero() => tokio::task::yield_now().await,
                Some(wait) => drop(tokio::time::timeout(wait, groups.hastened.notified()).await),
            }
        }
    }

    pub(super) fn handle_map(&self) {
        self.tell(Coordinator::handle_map);
    }

    /// See [`Coordinator::handle_moved`].
    pub(super) fn handle_moved(&self, key: &[u8]) {
        self.look(|shard| self.0.groups.coordinator.borrow_mut().handle_moved(shard, key));
    }

    /// Ends all groups because the node stops.
    pub(super) fn stop(&self) {
        self.tell(|coordinator, host, out| coordinator.stop(host, shutting_down(), out));
    }

    /// Serves a call for a group that this worker coordinates.
    pub(super) fn serve(self, MemberCall { mut requests, responses }: MemberCall) {
        spawn(async move {
            let Some(first) = requests.recv().await else { return };
            let opened = Weighed::new(first).and_then(|first| {
                let _held = self.0.clients.account.take(Purpose::Decoding, first.decoded_bytes())?;
                self.tell(|coordinator, host, out| coordinator.open_call(host, first, out))
            });
            match opened {
                Ok(id) => drop(self.0.groups.calls.borrow_mut().insert(id, Call::new(requests, responses))),
                Err(refusal) => responses.end(refusal),
            }
        });
    }

    /// Deletes a group, unless it has members.
    pub(super) fn delete(&self, name: &GroupName, answer: oneshot::Sender<Deletion>) {
        match self.tell(|coordinator, host, out| coordinator.delete(host, name, out)) {
            Ok(id) => drop(self.0.groups.deletions.borrow_mut().insert(id, answer)),
            // The send fails only when the asking task has timed out.
            Err(result) => drop(answer.send(result)),
        }
    }

    /// Reports the groups that this worker coordinates. With `is_running`, omits those that exist only as records.
    pub(super) async fn report(self, is_running: bool) -> Vec<GroupReport> {
        let groups = &self.0.groups;
        let has_groups = groups.coordinator.borrow().has_groups();
        let unread = if has_groups { self.0.survey().unread_messages().await } else { BTreeMap::new() };
        let reader_of = |id| self.0.shard.core().reader_of(OwnerTicket::Group(id));
        let unread = |id| reader_of(id).and_then(|reader| unread.get(&reader)).copied().unwrap_or(0);
        let coordinator = groups.coordinator.borrow();
        let mut reports = coordinator.report_running(now_unix_ns(), unread);
        if !is_running {
            reports.extend(self.look(|shard| coordinator.report_stored(shard)));
        }
        reports
    }

    pub(super) fn stored_gates(&self) -> StoredGates {
        self.look(|shard| stored_gates(shard))
    }

    /// See [`Coordinator::floors`].
    pub(super) fn floors(&self, ends: &GroupOffsets, is_urgent: bool) -> GroupOffsets {
        self.tell(|coordinator, host, out| coordinator.floors(host, ends, is_urgent, out))
    }

    /// The node's memory for groups, and the shares of users.
    pub(super) fn room(&self) -> (NodeRoom, Vec<ShareRoom>) {
        self.look(|shard| (shard.room(), share_rooms(shard.0)))
    }

    /// The options of the groups whose records this worker holds, each with the lineage of their vbucket.
    pub(super) fn definitions(&self) -> Vec<(GroupName, Lineage, Options)> {
        self.look(|shard| {
            let with_lineage = |(name, vbucket, options)| Some((name, shard.0.log(vbucket)?.lineage(), options));
            stored_definitions(shard).into_iter().filter_map(with_lineage).collect()
        })
    }

    /// Passes an input to the coordinator, and carries out the resulting actions.
    fn tell<T>(&self, input: impl FnOnce(&mut Coordinator, &mut dyn Host, &mut Vec<Action>) -> T) -> T {
        let Worker { groups, peers, .. } = &*self.0;
        let mut out = groups.spare.take();
        let result = self.look(|shard| {
            let mut host = WorkerHost {
                shard,
                peers,
                cluster_time: &self.0.cluster_time,
                facts: &self.0.facts,
                allowances: &self.0.allowances,
                service: &self.0.clients.service,
                account: &self.0.clients.account,
            };
            input(&mut groups.coordinator.borrow_mut(), &mut host, &mut out)
        });
        out.drain(..).for_each(|action| self.carry_out(action));
        groups.spare.set(out);
        let next = groups.coordinator.borrow().next_timeout();
        if next.zip(groups.timeout.get()).is_some_and(|(next, awaited)| next < awaited) {
            groups.timeout.set(next);
            groups.hastened.notify_one();
        }
        result
    }

    fn look<T>(&self, look: impl FnOnce(&MappedShard<'_>) -> T) -> T {
        look(&MappedShard(&self.0.shard.read(), &self.0.peers.map()))
    }
}
