//! Carries out the actions of a coordinator. A task waits for each answer, and passes it back.

use std::future::poll_fn;

use broky_group::{Action, CallId, GroupName, Note, Push, PushId};
use broky_proto::id::VBucketId;
use broky_proto::limits::MESSAGE_BYTES_HARD_MAX;
use broky_shard::ValueLimit;
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use super::Driver;
use super::call::ResponseSender;
use crate::backlogs::Errand;
use crate::threads::{OwnedTask, spawn};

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
            Action::Open(id, open) => self.open(id, *open),
            Action::Read(id) => groups.sources.borrow().get(&id).into_iter().for_each(|it| it.waker.wake_by_ref()),
            Action::Close(id) => {
                let closed = groups.sources.borrow_mut().remove(&id);
                closed.into_iter().for_each(|source| self.0.close_subscription(source.reader));
            }
            Action::Push(id, content, request) => self.push(id, content, request),
            Action::AskStarts(id) => drop(spawn(self.clone().ask_starts(id))),
            Action::AskEnds(id, vbuckets) => drop(spawn(self.clone().ask_ends(id, vbuckets))),
            Action::AskCursors(id) => {
                let reader = groups.sources.borrow().get(&id).map(|source| source.reader);
                reader.into_iter().for_each(|reader| self.0.act(|shard, out| shard.ask_cursors(reader, out)));
            }
            Action::RequestRound => self.0.hub.request_round(),
            Action::CountHeap { bytes } => self.0.act_quickly(|shard, out| shard.set_group_bytes(bytes, out)),
            Action::SaveDefinition(name) => self.0.hub.definitions.note_changed(&name),
            Action::Note(name, note) => self.report_note(name, note),
        }
    }

    async fn listen(self, id: CallId, mut requests: mpsc::Receiver<Bytes>) {
        while let Some(request) = requests.recv().await {
            self.tell(|coordinator, host, out| coordinator.handle_request(host, id, request, out));
        }
        self.tell(|coordinator, host, out| coordinator.handle_call_end(host, id, out));
    }

    fn push(&self, id: PushId, content: Push, request: Bytes) {
        let ticket = match content {
            Push::Records { epoch, is_limited } => self.0.push_in_epoch(
                request,
                epoch,
                if is_limited { ValueLimit::Enforced } else { ValueLimit::Ignored },
            ),
            Push::DeadLetters => self.0.push_up_to(request, MESSAGE_BYTES_HARD_MAX),
        };
        let driver = self.clone();
        spawn(async move {
            let outcome = match ticket {
                Ok(mut ticket) => Ok(poll_fn(|cx| ticket.poll(cx)).await),
                Err(refusal) => Err(refusal),
            };
            driver.tell(|coordinator, host, out| coordinator.handle_pushed(host, id, outcome, out));
        });
    }

    async fn ask_starts(self, id: CallId) {
        let (answer, answered) = oneshot::channel();
        self.0.hub.send(Errand::Starts(answer));
        let starts = answered.await.ok().flatten();
        self.tell(|coordinator, host, out| coordinator.handle_starts(host, id, starts, out));
    }

    async fn ask_ends(self, id: CallId, vbuckets: Vec<VBucketId>) {
        let ends = self.0.ends(&vbuckets).await;
        self.tell(|coordinator, host, out| coordinator.handle_ends(host, id, ends, out));
    }

    fn report_note(&self, name: GroupName, note: Note) {
        match note {
            Note::Updated => tracing::info!(group = %name, "a group was updated"),
            Note::Sought => tracing::info!(group = %name, "a group has a new position"),
            Note::PositionLost => {
                tracing::warn!(group = %name, "a group has lost its position and its backlog, and starts with the oldest messages");
            }
            Note::ReadsAgain(refusal) => {
                tracing::info!(group = %name, %refusal, "a group reads again from its position")
            }
            Note::NoSource(refusal) => tracing::debug!(group = %name, %refusal, "a group cannot read yet"),
            Note::NotStored(refusal) => {
                tracing::warn!(group = %name, %refusal, "the progress of a group is not stored yet")
            }
            Note::Problem(problem) => tracing::warn!(group = %name, problem, "a group has a problem"),
            Note::Rests => {
                tracing::warn!(group = %name, "an unused group stops, because too many groups run; delete unused groups");
            }
            Note::EndedIdle { jobs } => {
                tracing::warn!(group = %name, jobs, "a group had no members for --group-idle, and has ended with its backlog");
                self.0.hub.send(Errand::Ended(name, jobs as u64));
            }
        }
    }
}
