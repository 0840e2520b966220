//! The surroundings of one group during an input or a turn: the time, the node, and the list of actions.

use std::time::Duration;

use broky_proto::error::{Cause, NO_SUCH_GROUP, Refusal};
use broky_proto::id::{Epoch, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::ErrorCode;
use broky_records::Writer;

use super::action::{Action, Note, Ticket};
use super::host::{Host, Step};
use super::settings::Settings;
use crate::clock::Clock;
use crate::group::Group;
use crate::options::GroupName;
use crate::rounds::Demands;

/// How often a group checks a condition of its node that no input announces.
const POLL_PERIOD: Duration = Duration::from_millis(2);
/// Error texts are cut at this length. They can quote long values from the request, and must fit into an HTTP/2 header.
const REASON_BYTES_MAX: usize = 2_000;

/// Identifies an instance of a group.
pub(crate) struct Site {
    pub(crate) name: GroupName,
    /// The vbucket with the group's records.
    pub(crate) vbucket: VBucketId,
    /// The epoch in which this worker leads `vbucket`.
    pub(crate) epoch: Epoch,
    pub(crate) last_id: Ticket,
}

pub(crate) struct Context<'a> {
    pub(crate) clock: Clock,
    pub(crate) host: &'a mut dyn Host,
    pub(crate) settings: &'a Settings,
    pub(crate) site: &'a mut Site,
    pub(crate) out: &'a mut Vec<Action>,
}

impl Context<'_> {
    pub(crate) fn now(&self) -> Timestamp {
        self.clock.now
    }

    /// When to check a condition of the node again.
    pub(crate) fn next_poll(&self) -> Timestamp {
        self.now().plus(POLL_PERIOD)
    }

    pub(crate) fn next_id(&mut self) -> Ticket {
        self.site.last_id.serial += 1;
        self.site.last_id
    }

    pub(crate) fn refusal(&self, code: ErrorCode, reason: impl Into<String>) -> Refusal {
        refusal(code, &self.site.name, reason.into())
    }

    pub(crate) fn no_such_group(&self) -> Refusal {
        self.refusal(ErrorCode::GroupMismatch, NO_SUCH_GROUP).with_cause(Cause::NoSuchGroup)
    }

    pub(crate) fn note(&mut self, note: Note) {
        self.out.push(Action::Note(self.site.name.clone(), note));
    }

    pub(crate) fn save_definition(&mut self) {
        self.out.push(Action::SaveDefinition(self.site.name.clone()));
    }

    pub(crate) fn observe(&mut self, step: Step<'_>, group: &Group) {
        self.host.observe(&self.site.name, step, group);
    }

    pub(crate) fn act(&mut self, action: broky_records::Action<Ticket>) {
        self.out.push(Action::Records(action));
    }

    /// Pushes the next request of a writer, if one is due.
    pub(crate) fn write(&mut self, writer: &mut Writer<Ticket>, is_limited: bool) {
        if let Some(push) = writer.next_push(self.now(), is_limited, || self.next_id()) {
            self.act(push);
        }
    }

    pub(crate) fn with_demands<T: Default>(&mut self, mut change: impl FnMut(&mut Demands, &Site) -> T) -> T {
        let mut result = T::default();
        self.host.change_demands(&mut |demands| result = change(demands, self.site));
        result
    }
}

pub(crate) fn refusal(code: ErrorCode, group: &GroupName, mut reason: String) -> Refusal {
    reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
    Refusal::new(code, format!("group {group}: {reason}"))
}
