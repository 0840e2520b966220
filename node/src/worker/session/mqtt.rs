//! The connection of an MQTT client, after its CONNECT. The session passes its bytes to the worker's broker.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;

use broky_mqtt::codec::{Connect, Fault, Reason};
use broky_mqtt::{ConnectionId, Input, Output};
use broky_proto::error::CUT_OFF_REASON;
use broky_proto::v1::ErrorCode;
use ring::rand::{SystemRandom, generate};
use tokio::time::{Sleep, sleep};

use super::{CallEnd, Session};
use crate::access::{Credential, MqttUser};
use crate::worker::mqtt::{Driver, Mqtt};

/// Dropping this value ends the connection, as if its socket had broken.
pub(crate) struct MqttCall {
    session: Session,
    driver: Driver,
    id: ConnectionId,
    end: CallEnd,
    /// Expires when the user's rate limit allows the next read.
    pause: Option<Pin<Box<Sleep>>>,
}

impl Session {
    /// Begins a connection. The broker wakes the calling task whenever the connection has work.
    pub(crate) async fn mqtt(self, connect: &Connect<'_>, credential: Credential) -> Result<MqttCall, Fault> {
        if self.worker.clients.service.is_cut_off() {
            return Err(Reason::UNAVAILABLE.because(CUT_OFF_REASON));
        }
        let end = self.call_end();
        let random = || generate(&SystemRandom::new()).map(|bytes| u128::from_le_bytes(bytes.expose()));
        let (Ok(one), Ok(other)) = (random(), random()) else {
            return Err(Reason::UNAVAILABLE.because("the system gives no random numbers"));
        };
        let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
        let user = MqttUser::new(self.worker.clients.access.clone(), credential, &self.user, connect.client_id);
        let gauge = self.gauge.clone();
        let user = user.observed_by(move |user, topic, bytes| {
            gauge.note_pushed(user, || bytes, &[topic], |topic| (topic.as_bytes(), bytes))
        });
        let driver = Mqtt::of(&self.worker);
        let id = driver.tell(|broker, node| broker.connect(node, connect, Box::new(user), [one, other]));
        self.worker.mqtt.set_waker(id, Some(waker));
        let mut call = MqttCall { end, session: self, driver, id, pause: None };
        // A new connection also waits, so that a user cannot evade the rate limit by connecting again.
        call.pace(connect.will.as_ref().map_or(0, |will| will.payload.len()));
        Ok(call)
    }
}

impl MqttCall {
    /// Whether the gateway may offer bytes now. Also ends the connection when its token expires, or the node cannot serve.
    pub(crate) fn poll_ready(&mut self, cx: &mut Context<'_>) -> bool {
        if let Err(refusal) = self.end.check(cx) {
            self.fail(match refusal.code == ErrorCode::Unauthenticated {
                true => Reason::MAXIMUM_CONNECT_TIME.because("the token has expired"),
                false if self.end.is_cut() => Reason::UNAVAILABLE.because(CUT_OFF_REASON),
                false => Reason::SHUTTING_DOWN.because("the node stops"),
            });
        }
        self.pause.take_if(|pause| pause.as_mut().poll(cx).is_ready());
        self.pause.is_none() && !self.is_ending()
    }

    pub(crate) fn offer(&mut self, bytes: &[u8]) -> Input {
        let input = self.driver.tell(|broker, node| broker.handle_bytes(node, self.id, bytes));
        if input.taken_bytes > 0 {
            self.pace(input.taken_bytes);
        }
        input
    }

    fn pace(&mut self, bytes: usize) {
        let wait = self.session.user.meter.as_ref().map(|meter| meter.note_pushed(Instant::now(), bytes));
        if let Some(wait) = wait.filter(|wait| !wait.is_zero()) {
            self.pause = Some(Box::pin(sleep(wait)));
            self.driver.tell(|broker, node| broker.handle_delay(self.id, node.now().plus(wait)));
        }
    }

    /// Fills an empty buffer. `None` when the client has nothing to get.
    pub(crate) fn write(&self, buffer: &mut Vec<u8>) -> Option<Output> {
        let has_output = self.driver.0.mqtt.broker().has_output(self.id);
        has_output.then(|| self.driver.tell(|broker, node| broker.write(node, self.id, buffer)))
    }

    pub(crate) fn is_ending(&self) -> bool {
        self.driver.0.mqtt.broker().is_ending(self.id)
    }

    pub(crate) fn fail(&self, fault: Fault) {
        self.driver.tell(|broker, node| broker.fail(node, self.id, fault));
    }
}

impl Drop for MqttCall {
    fn drop(&mut self) {
        self.driver.0.mqtt.set_waker(self.id, None);
        self.driver.tell_only(|broker, node| broker.handle_socket_end(node, self.id));
    }
}
