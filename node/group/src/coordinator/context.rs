//! The surroundings of one group during an input or a turn: the time, the node, and the list of actions.

use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::id::{Epoch, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::ErrorCode;
use broky_records::Writer;

use super::action::{Action, Note, Ticket};
use super::request::{not_upgraded, refusal};
use super::{Host, Settings, Step};
use crate::clock::Clock;
use crate::group::Group;
use crate::options::GroupName;
use crate::rounds::{Demands, Support};

/// How often a group checks a condition of its node that no input announces.
const POLL_PERIOD: Duration = Duration::from_millis(2);
/// How long a request waits for the proof that all nodes are upgraded.
pub const UPGRADED_WAIT: Duration = Duration::from_secs(2);

/// Identifies one run of a group.
pub(super) struct Site {
    pub(super) name: GroupName,
    /// The vbucket with the group's records.
    pub(super) vbucket: VBucketId,
    /// The epoch in which this worker leads `vbucket`.
    pub(super) epoch: Epoch,
    pub(super) last_id: Ticket,
}

pub(super) struct Context<'a> {
    pub(super) clock: Clock,
    pub(super) host: &'a mut dyn Host,
    pub(super) settings: &'a Settings,
    pub(super) site: &'a mut Site,
    pub(super) out: &'a mut Vec<Action>,
}

impl Context<'_> {
    pub(super) fn now(&self) -> Timestamp {
        self.clock.now
    }

    /// When to check a condition of the node again.
    pub(super) fn next_poll(&self) -> Timestamp {
        self.now().plus(POLL_PERIOD)
    }

    pub(super) fn next_id(&mut self) -> Ticket {
        self.site.last_id.serial += 1;
        self.site.last_id
    }

    pub(super) fn refusal(&self, code: ErrorCode, reason: impl Into<String>) -> Refusal {
        refusal(code, &self.site.name, reason.into())
    }

    pub(super) fn note(&mut self, note: Note) {
        self.out.push(Action::Note(self.site.name.clone(), note));
    }

    pub(super) fn save_definition(&mut self) {
        self.out.push(Action::SaveDefinition(self.site.name.clone()));
    }

    pub(super) fn observe(&mut self, step: Step<'_>, group: &Group) {
        self.host.observe(&self.site.name, step, group);
    }

    pub(super) fn act(&mut self, action: broky_records::Action<Ticket>) {
        self.out.push(Action::Records(action));
    }

    /// Pushes the next request of a writer, if one is due.
    pub(super) fn write(&mut self, writer: &mut Writer<Ticket>, is_limited: bool) {
        if let Some(push) = writer.next_push(self.now(), is_limited, || self.next_id()) {
            self.act(push);
        }
    }

    /// Whether all nodes are upgraded, for a request that has arrived at `since`. `None` while the nodes have time to answer.
    pub(super) fn is_upgraded(&self, since: Timestamp) -> Option<bool> {
        let is_upgraded = self.host.is_upgraded();
        (is_upgraded || self.now().since(since) >= UPGRADED_WAIT).then_some(is_upgraded)
    }

    /// Checks that all nodes know leases, and dead letters that stay.
    pub(super) fn check_jobs(&self) -> Result<(), Refusal> {
        self.host.knows_jobs().check().map_err(|it| self.refusal(it.code, it.reason))
    }

    /// Like [`Context::check_jobs`], for a request that has arrived at `since`. `None` while the nodes have time to answer.
    pub(super) fn await_jobs(&self, since: Timestamp) -> Option<Result<(), Refusal>> {
        (self.host.knows_jobs() != Support::Unknown || self.now().since(since) >= UPGRADED_WAIT)
            .then(|| self.check_jobs())
    }

    /// Checks that all nodes know enqueued jobs and rates, for a request that has arrived at `since`. `None` while the nodes have
    /// time to answer.
    pub(super) fn await_queues(&self, since: Timestamp) -> Option<Result<(), Refusal>> {
        let support = self.host.knows_queues();
        let checked = || support.check_queues().map_err(|it| self.refusal(it.code, it.reason));
        (support != Support::Unknown || self.now().since(since) >= UPGRADED_WAIT).then(checked)
    }

    /// Like [`Context::await_queues`], for the identities of takers and for time limits.
    pub(super) fn await_workers(&self, since: Timestamp) -> Option<Result<(), Refusal>> {
        self.await_level(self.host.knows_workers(), since)
    }

    /// Like [`Context::await_queues`], for the option `fair`.
    pub(super) fn await_fair(&self, since: Timestamp) -> Option<Result<(), Refusal>> {
        self.await_level(self.host.knows_fair(), since)
    }

    fn await_level(&self, is_reached: bool, since: Timestamp) -> Option<Result<(), Refusal>> {
        if is_reached {
            return Some(Ok(()));
        }
        (self.now().since(since) >= UPGRADED_WAIT).then(|| Err(not_upgraded(&self.site.name)))
    }

    pub(super) fn with_demands<T: Default>(&mut self, mut change: impl FnMut(&mut Demands, &Site) -> T) -> T {
        let mut result = T::default();
        self.host.change_demands(&mut |demands| result = change(demands, self.site));
        result
    }
}
