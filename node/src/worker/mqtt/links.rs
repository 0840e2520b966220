//! Carries the frames between the brokers of two workers. A link uses the queues of a member's call, so it works inside a
//! node and between nodes. A frame is encoded only when its queue has room.

use std::future::poll_fn;
use std::sync::Arc;

use broky_mqtt::LinkId;
use broky_records::WorkerAddress;
use broky_shard::ShardId;
use bytes::Bytes;
use tokio::sync::Notify;

use super::{Driver, Served};
use crate::threads::{OwnedTask, spawn};
use crate::worker::groups::CallKind;
use crate::worker::{Groups, MemberCall, ToWorker};

/// The frames that may wait for the dialling end.
const WAITING_BYTES_MAX: usize = 256 << 10;

impl Driver {
    pub(super) fn dial(&self, link: LinkId, place: WorkerAddress) {
        let served = Served::start(|is_asked| self.clone().serve_dialled(link, place, is_asked));
        self.0.mqtt.links.borrow_mut().insert(link, served);
    }

    pub(in crate::worker) fn accept(&self, call: MemberCall) {
        let link = self.tell(|broker, _| broker.accept_link());
        let served = Served::start(|is_asked| self.clone().serve_accepted(link, call, is_asked));
        self.0.mqtt.links.borrow_mut().insert(link, served);
    }

    async fn serve_dialled(self, link: LinkId, place: WorkerAddress, is_asked: Arc<Notify>) {
        let (call, requests, mut responses) = Groups::of(&self.0).new_call();
        let is_here = place.member == self.0.shard.read().config().me;
        let _relay = match self.0.inboxes.get(usize::from(place.worker)).filter(|_| is_here) {
            Some(inbox) => {
                // A failed send drops the call, which ends the link.
                let _ = inbox.send(ToWorker::MqttLink(call));
                None
            }
            None => Some(OwnedTask(spawn(Groups::of(&self.0).relay(
                None,
                CallKind::Lasting,
                call,
                place.member,
                ShardId(place.worker),
            )))),
        };
        let receiving = async {
            while let Some(Ok(frame)) = poll_fn(|cx| responses.poll_next(cx)).await {
                self.tell(|broker, node| broker.handle_frame(node, link, &frame));
            }
        };
        let sending = async { while requests.send(self.next_frame(link, &is_asked).await).await.is_ok() {} };
        self.run_link(link, receiving, sending).await;
    }

    async fn serve_accepted(
        self,
        link: LinkId,
        MemberCall { mut requests, responses }: MemberCall,
        is_asked: Arc<Notify>,
    ) {
        let responses = responses.with_room(WAITING_BYTES_MAX);
        let receiving = async {
            // A broken stream ends with a member's farewell. That is no frame, and so ends the link.
            while let Some(frame) = requests.recv().await {
                self.tell(|broker, node| broker.handle_frame(node, link, &frame));
            }
        };
        let sending = async {
            loop {
                responses.until_room().await;
                responses.send(self.next_frame(link, &is_asked).await).await;
            }
        };
        self.run_link(link, receiving, sending).await;
    }

    async fn run_link(&self, link: LinkId, receiving: impl Future<Output = ()>, sending: impl Future<Output = ()>) {
        tokio::select! {
            () = receiving => {}
            () = sending => {}
        }
        self.tell(|broker, node| broker.handle_link_end(node, link));
    }

    async fn next_frame(&self, link: LinkId, is_asked: &Notify) -> Bytes {
        loop {
            if let Some(frame) = self.0.mqtt.broker.borrow_mut().next_frame(link) {
                return frame;
            }
            is_asked.notified().await;
        }
    }
}
