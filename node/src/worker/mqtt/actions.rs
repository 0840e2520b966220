//! Carries out the actions of a broker. A task waits for each answer, and passes it back.

use std::future::poll_fn;
use std::sync::Arc;

use broky_group::group_name;
use broky_host::worker::OwnerTicket;
use broky_mqtt::{Action, Ticket};
use broky_proto::error::Refusal;
use broky_proto::v1::{ErrorCode, PushResponse};
use bytes::Bytes;
use tokio::sync::mpsc;

use super::{Driver, notes};
use crate::threads::spawn;
use crate::worker::groups::CallKind;
use crate::worker::records::{self, Owner, Polls};
use crate::worker::{Groups, Worker};

impl Owner for Driver {
    type Ticket = Ticket;
    /// The deliveries up to this size share one turn of the broker, and so one batch of records.
    const READ_BYTES_MAX: usize = 1 << 20;

    fn tag(ticket: Ticket) -> OwnerTicket {
        OwnerTicket::Mqtt(ticket)
    }

    fn worker(&self) -> &Arc<Worker> {
        &self.0
    }

    fn polls(&self) -> &Polls<Ticket> {
        &self.0.mqtt.polls
    }

    fn handle_pushed(&self, ticket: Ticket, outcome: Result<PushResponse, Refusal>) {
        self.tell(|broker, node| broker.handle_pushed(node, ticket, &outcome));
    }

    fn handle_delivery(&self, ticket: Ticket, frame: Result<Bytes, Refusal>) {
        self.tell(|broker, node| broker.handle_delivery(node, ticket, &frame));
    }

    fn count_heap(&self, bytes: usize) {
        self.0.act_quickly(|shard, out| shard.set_session_bytes(bytes, out));
    }
}

impl Driver {
    pub(super) fn carry_out(&self, action: Action) {
        let mqtt = &self.0.mqtt;
        match action {
            Action::Wake(id) => {
                mqtt.wakers.borrow().get(id.index()).into_iter().flatten().for_each(|it| it.wake_by_ref())
            }
            Action::Records(action) => records::carry_out(self, action),
            Action::Call(ticket, group) => {
                let (sender, requests) = mpsc::unbounded_channel();
                mqtt.calls.borrow_mut().insert(ticket, sender);
                spawn(self.clone().call(ticket, group, requests));
            }
            // The send fails when the call has ended, and the broker knows that.
            Action::Request(ticket, request) => drop(mqtt.calls.borrow().get(&ticket).map(|it| it.send(request))),
            Action::EndCall(ticket) => drop(mqtt.calls.borrow_mut().remove(&ticket)),
            Action::Dial(link, place) => self.dial(link, place),
            Action::Flush(link) => mqtt.links.borrow().get(&link).into_iter().for_each(|it| it.is_asked.notify_one()),
            Action::EndLink(link) => drop(mqtt.links.borrow_mut().remove(&link)),
            Action::Note(note) => notes::log(note),
        }
    }

    async fn call(self, ticket: Ticket, group: String, mut requests: mpsc::UnboundedReceiver<Bytes>) {
        let groups = Groups::of(&self.0);
        let (call, to_coordinator, mut responses) = groups.new_call();
        let sending = async move {
            while let Some(request) = requests.recv().await
                && to_coordinator.send(request).await.is_ok()
            {}
        };
        let receiving = async {
            let passed = async {
                groups.pass_call(&group_name(&group)?, CallKind::Lasting, call)?;
                loop {
                    let frame = poll_fn(|cx| responses.poll_next(cx)).await.ok_or_else(ended)??;
                    self.tell(|broker, node| broker.handle_response(node, ticket, &Ok(frame)));
                }
            };
            let end = passed.await;
            self.tell(|broker, node| broker.handle_response(node, ticket, &end));
        };
        tokio::join!(sending, receiving);
    }
}

fn ended() -> Refusal {
    Refusal::new(ErrorCode::NotReady, "the stream has ended")
}
