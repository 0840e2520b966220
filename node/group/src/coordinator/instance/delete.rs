//! Deletes a consumer group that has no members: stops the group, and then removes its records.

use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::system::ROSTER;
use broky_proto::time::Timestamp;
use broky_proto::v1::{ConsumeResponse, ErrorCode, PushResponse};
use broky_records::{Loader, Writer};

use super::running::Running;
use crate::coordinator::driver::{Action, CallId, Context, Deletion, Host, Site, Step, Ticket};
use crate::coordinator::storage::{Batch, Records, backoff, records_of, removal_of};
use crate::group::Group;

/// The timeout for each of the two waits before a group is deleted. The coordinator waits until the group's latest state is
/// committed, and then until it can read that state. The timeout is short, because members cannot join in the meantime.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The cause of a deletion.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Asker {
    /// An operator, through the admin port.
    Operator,
    /// A client, which gets the result as the response of its call.
    Client,
    /// The coordinator itself, because a temporary group has had no members for its own time.
    Temporary,
}

/// The first step: waits until the state of a running group is committed. So its records precede their removal in the log.
pub(crate) struct Deleting {
    call: CallId,
    asker: Asker,
    /// The time without members that the group will have at `until`. A member that comes and goes during the wait shortens it.
    idle_for: Option<Duration>,
    batch: Batch,
    pub(crate) until: Timestamp,
}

/// The second step: removes the records of a group that does not run.
pub(crate) struct Removal {
    call: CallId,
    asker: Asker,
    /// The size of the backlog.
    jobs: usize,
    /// Whether the group is about to start, and then finds out whether its stored members still live.
    may_start: bool,
    loader: Loader,
    until: Timestamp,
    /// Has the removal, once the records are known. A removal that fails is not repeated.
    writer: Option<Writer<Ticket>>,
    result: Option<Deletion>,
}

impl Deletion {
    pub(crate) fn failed(reason: impl Into<String>) -> Self {
        Self::Failed { reason: reason.into() }
    }

    fn awaits_members() -> Self {
        Self::failed("the members may join again after a change of the coordinator; retry in some seconds")
    }

    fn not_stored() -> Self {
        Self::failed("the progress of the group cannot be stored at present")
    }
}

impl Asker {
    fn answer(self, cx: &mut Context<'_>, call: CallId, result: Deletion, jobs: usize) {
        if self != Self::Client {
            return cx.out.push(Action::Deleted(call, result));
        }
        let refusal = match result {
            Deletion::Deleted => {
                let response = ConsumeResponse { dropped: jobs as u64, ..ConsumeResponse::default() };
                cx.out.push(Action::Respond(call, frame::encode(&response)));
                None
            }
            Deletion::Unknown => Some(cx.no_such_group()),
            Deletion::InUse { members } => Some(cx.refusal(
                ErrorCode::GroupMismatch,
                format!("the group has members; stop them first: {}", members.join(", ")),
            )),
            Deletion::Failed { reason } => Some(cx.refusal(ErrorCode::NotReady, reason)),
        };
        cx.out.push(Action::End(call, refusal));
    }
}

impl Deleting {
    pub(crate) fn new(now: Timestamp, call: CallId, asker: Asker, group: &Group) -> Self {
        let until = now.plus(WAIT_MAX);
        Self { call, asker, idle_for: group.idle_for(until), batch: Batch::next_of(group), until }
    }

    pub(crate) fn is_due(&self, now: Timestamp, group: &Group) -> bool {
        self.until <= now || self.batch.is_stored(group)
    }

    /// Returns the next step, after which the caller must end the group. `None` when the group runs on.
    pub(crate) fn stop_group(self, cx: &mut Context<'_>, running: &mut Running) -> Option<Removal> {
        let group = &running.group;
        let members: Vec<_> = group.members().map(|member| member.name).collect();
        let refused = if !members.is_empty() {
            Deletion::InUse { members }
        } else if !self.batch.is_stored(group) {
            Deletion::not_stored()
        } else if group.timeline().idle_since == 0 || group.idle_for(self.until) < self.idle_for {
            Deletion::awaits_members()
        } else {
            running.room.close_gates(cx);
            cx.observe(Step::Ended, group);
            let removal = Removal::new(cx.host, cx.site, self.call, self.asker);
            return Some(Removal { jobs: group.stats().messages_held, ..removal });
        };
        self.asker.answer(cx, self.call, refused, 0);
        None
    }

    pub(crate) fn abandon(self, cx: &mut Context<'_>) {
        self.asker.answer(cx, self.call, Deletion::not_stored(), 0);
    }
}

impl Removal {
    /// The removal of a group that does not run. `may_start` says whether the coordinator has room to start it.
    pub(crate) fn of_stored(host: &dyn Host, site: &Site, call: CallId, asker: Asker, may_start: bool) -> Self {
        Self { may_start, ..Self::new(host, site, call, asker) }
    }

    fn new(host: &dyn Host, site: &Site, call: CallId, asker: Asker) -> Self {
        let loader = Loader::new(host.shard(), site.vbucket);
        let until = host.clock().now.plus(WAIT_MAX);
        Self { call, asker, jobs: 0, may_start: false, loader, until, writer: None, result: None }
    }

    pub(crate) fn is_pushed(&self) -> bool {
        self.writer.is_some()
    }

    pub(crate) fn handle_pushed(&mut self, now: Timestamp, id: Ticket, outcome: &Result<PushResponse, Refusal>) {
        if let Some(committed) = self.writer.as_mut().and_then(|writer| writer.handle_pushed(now, id, outcome)) {
            self.result = Some(committed.map_or_else(|it| Deletion::failed(it.reason), |()| Deletion::Deleted));
        }
    }

    /// Returns the time of the next turn, or an error when the instance must end.
    pub(crate) fn turn(&mut self, cx: &mut Context<'_>) -> Result<Timestamp, Refusal> {
        if !self.is_pushed() {
            if self.loader.is_ready(cx.host.shard()) {
                self.result = self.push_removal(cx).err();
            } else if cx.now() < self.until {
                return Ok(cx.next_poll());
            }
        }
        if self.is_pushed() && self.result.is_none() {
            return Ok(cx.now().plus(WAIT_MAX));
        }
        Err(cx.refusal(ErrorCode::NotReady, "the group was deleted"))
    }

    /// Reports the result when the instance ends.
    pub(crate) fn report(self, cx: &mut Context<'_>) {
        let result =
            self.result.unwrap_or_else(|| Deletion::failed("the records of the group cannot be read at present"));
        if result == Deletion::Deleted {
            cx.save_definition();
        }
        self.asker.answer(cx, self.call, result, self.jobs);
    }

    fn push_removal(&mut self, cx: &mut Context<'_>) -> Result<(), Deletion> {
        let found = records_of(cx.host.shard(), &cx.site.name);
        if !found.iter().any(|record| record.name == ROSTER) {
            return Err(Deletion::Unknown);
        }
        // A group with unreadable records never starts, so nothing would end the wait for its members.
        let records = Records::decode(&cx.site.name, cx.host.shard().vbuckets(), &found).ok().flatten();
        if self.may_start && records.is_some_and(|records| !records.roster.members.is_empty()) {
            return Err(Deletion::awaits_members());
        }
        let names: Vec<_> = found.into_iter().map(|record| record.name).collect();
        let writer = self.writer.insert(Writer::new(cx.site.epoch, backoff()));
        writer.add(removal_of(&cx.site.name, &names), usize::MAX);
        cx.write(writer, false);
        Ok(())
    }
}
