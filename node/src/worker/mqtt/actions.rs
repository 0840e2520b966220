//! Carries out the actions of a broker. A task waits for each answer, and passes it back.

use std::future::poll_fn;
use std::sync::Arc;

use broky_group::group_name;
use broky_mqtt::{Action, Route, Ticket};
use broky_proto::error::Refusal;
use broky_proto::v1::{ErrorCode, Open};
use broky_shard::{ReaderId, ValueLimit};
use bytes::Bytes;
use tokio::sync::{Notify, mpsc};

use super::{Driver, Served, notes};
use crate::threads::spawn;
use crate::worker::Groups;

/// After this many bytes from a subscription, the broker and the connections get their turns.
const READ_BYTES_MAX: usize = 1 << 20;

impl Driver {
    pub(super) fn carry_out(&self, action: Action) {
        let worker = &self.0;
        let mqtt = &worker.mqtt;
        match action {
            Action::Wake(id) => {
                mqtt.wakers.borrow().get(id.index()).into_iter().flatten().for_each(|it| it.wake_by_ref())
            }
            Action::Push(ticket, route, request) => self.push(ticket, route, request),
            Action::Open(ticket, open) => self.open(ticket, *open),
            Action::Read(ticket) => {
                mqtt.sources.borrow().get(&ticket).into_iter().for_each(|(_, it)| it.is_asked.notify_one())
            }
            Action::AskCursors(ticket) => {
                let reader = mqtt.sources.borrow().get(&ticket).map(|(reader, _)| *reader);
                reader.into_iter().for_each(|reader| worker.act(|shard, out| shard.ask_cursors(reader, out)));
            }
            Action::Close(ticket) => {
                let closed = mqtt.sources.borrow_mut().remove(&ticket);
                closed.into_iter().for_each(|(reader, _)| worker.close_subscription(reader));
            }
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
            Action::CountHeap(bytes) => worker.act_quickly(|shard, out| shard.set_session_bytes(bytes, out)),
            Action::Note(note) => notes::log(note),
        }
    }

    fn push(&self, ticket: Ticket, route: Route, request: Bytes) {
        let pushed = match route {
            Route::Leaders(user) => self.0.push_checked(user, request),
            Route::InEpoch(epoch) => self.0.push_in_epoch(request, epoch, ValueLimit::Ignored),
        };
        let driver = self.clone();
        spawn(async move {
            let response = match pushed {
                Ok(mut pushed) => Ok(poll_fn(|cx| pushed.poll(cx)).await),
                Err(refusal) => Err(refusal),
            };
            driver.tell(|broker, node| broker.handle_pushed(node, ticket, &response));
        });
    }

    fn open(&self, ticket: Ticket, open: Open) {
        match self.0.open_subscription(None, open, Vec::new(), "") {
            Ok(reader) => {
                let served = Served::start(|is_asked| self.clone().keep_reading(ticket, reader, is_asked));
                self.0.mqtt.sources.borrow_mut().insert(ticket, (reader, served));
            }
            Err(refusal) => self.tell_only(|broker, node| broker.handle_delivery(node, ticket, &Err(refusal))),
        }
    }

    async fn keep_reading(self, ticket: Ticket, reader: ReaderId, is_asked: Arc<Notify>) {
        let mut bytes = 0;
        loop {
            is_asked.notified().await;
            let frame = poll_fn(|cx| self.0.poll_subscription(reader, cx)).await.unwrap_or_else(|| Err(ended()));
            bytes += frame.as_ref().map_or(0, Bytes::len);
            self.tell(move |broker, node| broker.handle_delivery(node, ticket, &frame));
            if bytes >= READ_BYTES_MAX {
                bytes = 0;
                tokio::task::yield_now().await;
            }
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
                groups.pass_call(&group_name(&group)?, call)?;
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
