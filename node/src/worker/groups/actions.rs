//! Carries out the actions of a coordinator. A task waits for each answer, and passes it back.

use std::sync::Arc;

use broky_group::{Action, CallId, GroupName, Note, Ticket};
use broky_host::worker::OwnerTicket;
use broky_proto::error::Refusal;
use broky_proto::id::VBucketId;
use broky_proto::v1::PushResponse;
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use super::Driver;
use super::call::ResponseSender;
use crate::facts::shortages::Cause;
use crate::memory::account::Purpose;
use crate::threads::{OwnedTask, spawn};
use crate::worker::Errand;
use crate::worker::Worker;
use crate::worker::records::{self, Owner, Polls};

/// A call at the coordinator. Dropping it ends the call.
pub(super) struct Call {
    responses: ResponseSender,
    /// The further requests, until the task `listener` takes them.
    requests: Option<mpsc::Receiver<Bytes>>,
    listener: Option<OwnedTask>,
}

impl Call {
    pub(super) fn new(requests: mpsc::Receiver<Bytes>, responses: ResponseSender) -> Self {
        Self { responses, requests: Some(requests), listener: None }
    }
}

impl Owner for Driver {
    type Ticket = Ticket;
    /// The tasks of members and other connections run before a group gets its next delivery.
    const READ_BYTES_MAX: usize = 0;

    fn tag(ticket: Ticket) -> OwnerTicket {
        OwnerTicket::Group(ticket)
    }

    fn worker(&self) -> &Arc<Worker> {
        &self.0
    }

    fn polls(&self) -> &Polls<Ticket> {
        &self.0.groups.polls
    }

    fn handle_pushed(&self, ticket: Ticket, outcome: Result<PushResponse, Refusal>) {
        self.tell(|coordinator, host, out| coordinator.handle_pushed(host, ticket, outcome, out));
    }

    fn handle_delivery(&self, ticket: Ticket, frame: Result<Bytes, Refusal>) {
        // The turn follows at once, so that the messages reach the members without a further wake-up.
        self.tell(|coordinator, host, out| {
            coordinator.handle_delivery(host, ticket, frame, out);
            coordinator.handle_timeout(host, out);
        });
    }

    fn count_heap(&self, bytes: usize) {
        self.0.act_quickly(|shard, out| shard.set_group_bytes(bytes, out));
    }
}

impl Driver {
    pub(super) fn carry_out(&self, action: Action) {
        let groups = &self.0.groups;
        match action {
            Action::Listen(id) => {
                if let Some(call) = groups.calls.borrow_mut().get_mut(&id) {
                    call.listener = call.requests.take().map(|it| OwnedTask(spawn(self.clone().listen(id, it))));
                }
            }
            Action::Respond(id, response) => {
                let is_full = groups.calls.borrow().get(&id).is_some_and(|it| it.responses.try_send(response).is_err());
                if is_full {
                    self.tell(|coordinator, host, out| coordinator.handle_call_full(host, id, out));
                }
            }
            Action::Show(id, response) => match self.0.clients.account.check(Purpose::Answer, response.len()) {
                Ok(()) => self.carry_out(Action::Respond(id, response)),
                Err(refusal) => self.carry_out(Action::End(id, Some(refusal))),
            },
            Action::Heartbeat(id, response) => {
                if let Some(call) = groups.calls.borrow().get(&id).filter(|call| call.responses.is_empty()) {
                    // This send cannot fail, because the queue is empty.
                    let _ = call.responses.try_send(response);
                }
            }
            Action::End(id, refusal) => {
                if let Some((call, refusal)) = groups.calls.borrow_mut().remove(&id).zip(refusal) {
                    call.responses.end(refusal);
                }
            }
            // The send fails only when the asking task has timed out.
            Action::Deleted(id, result) => drop(groups.deletions.borrow_mut().remove(&id).map(|it| it.send(result))),
            Action::Records(action) => records::carry_out(self, action),
            Action::AskStarts(id) => drop(spawn(self.clone().ask_starts(id))),
            Action::AskEnds(id, vbuckets) => drop(spawn(self.clone().ask_ends(id, vbuckets))),
            Action::Claim(group, bytes) => self.0.act_quickly(|shard, _| shard.claim(group.as_str(), bytes)),
            Action::CountSaving(bytes) => {
                let shard = self.0.shard.read();
                shard.config().memory.set_saving_bytes(shard.config().shard, bytes);
            }
            Action::RequestRound => self.0.allowances.request_round(),
            Action::SaveDefinition(name) => self.0.facts.definitions.note_changed(&name),
            Action::Note(name, note) => self.report_note(name, note),
        }
    }

    async fn listen(self, id: CallId, mut requests: mpsc::Receiver<Bytes>) {
        while let Some(request) = requests.recv().await {
            self.tell(|coordinator, host, out| coordinator.handle_request(host, id, request, out));
        }
        self.tell(|coordinator, host, out| coordinator.handle_call_end(host, id, out));
    }

    async fn ask_starts(self, id: CallId) {
        let (answer, answered) = oneshot::channel();
        self.0.errands.send(Errand::Starts(answer));
        let starts = answered.await.ok().flatten();
        self.tell(|coordinator, host, out| coordinator.handle_starts(host, id, starts, out));
    }

    async fn ask_ends(self, id: CallId, vbuckets: Vec<VBucketId>) {
        let ends = self.0.ends(&vbuckets).await;
        self.tell(|coordinator, host, out| coordinator.handle_ends(host, id, ends, out));
    }

    fn report_note(&self, name: GroupName, note: Note) {
        let note_shortage = |cause, cure| self.0.facts.shortages.note_for(cause, name.as_str(), cure);
        match note {
            Note::Updated => tracing::debug!(group = %name, "a group was updated"),
            Note::Sought => tracing::debug!(group = %name, "a group has a new position"),
            Note::PositionLost => {
                tracing::warn!(group = %name, "a group has lost its position and its backlog, and starts with the oldest messages");
                note_shortage(Cause::QueueLost, None);
                self.0.facts.losses.news.notify_one();
            }
            Note::MayBeLost => {
                tracing::warn!(group = %name, "a group is created after a loss of all copies: any earlier jobs of it are lost");
                note_shortage(Cause::QueueLost, None);
                self.0.facts.losses.news.notify_one();
            }
            Note::ReadsAgain(refusal) => {
                tracing::info!(group = %name, %refusal, "a group reads again from its position")
            }
            Note::NoSource(refusal) => tracing::debug!(group = %name, %refusal, "a group cannot read yet"),
            Note::NotStored(refusal) => {
                tracing::warn!(group = %name, %refusal, "the progress of a group is not stored yet")
            }
            Note::Problem(problem) => tracing::warn!(group = %name, problem, "a group has a problem"),
            Note::Rejects { cure } => note_shortage(Cause::QueueFull, Some(cure)),
            Note::Drops { cure } => note_shortage(Cause::QueueDrops, Some(cure)),
            Note::CannotStart => note_shortage(Cause::Groups, None),
            Note::Rests => {
                tracing::warn!(group = %name, "an unused group stops, because too many groups run; delete unused groups");
            }
            Note::Abandoned { cure } => note_shortage(Cause::QueueAbandoned, Some(cure)),
        }
    }
}
