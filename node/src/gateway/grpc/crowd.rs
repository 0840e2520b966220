//! Defers the start and the end of a connection's subscriptions. Hundreds of them can open or close at once.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use broky_proto::error::{Cause, Refusal};
use broky_proto::v1::ErrorCode;
use tokio::sync::watch;

use crate::threads::{give_way, spawn};
use crate::worker::Connection;

/// The path of these calls.
pub(super) const SUBSCRIBE: &str = "/broky.v1.Broker/Subscribe";
const SUBSCRIPTIONS_MAX: usize = 4 << 10;

/// The `Subscribe` calls of one connection.
pub(super) struct Crowd {
    connection: Arc<Connection>,
    /// Changes when the connection ends. The drop of the transport then wakes the calls.
    end: watch::Sender<()>,
}

impl Crowd {
    pub(super) fn new(connection: Arc<Connection>) -> Self {
        Self { connection, end: watch::Sender::new(()) }
    }

    /// Fails when the connection has no room for another subscription.
    pub(super) fn check_room(&self) -> Result<(), Refusal> {
        if self.end.receiver_count() < SUBSCRIPTIONS_MAX {
            return Ok(());
        }
        let reason = format!("a connection holds at most {SUBSCRIPTIONS_MAX} subscriptions: open another channel");
        Err(Refusal::new(ErrorCode::Overloaded, reason).with_cause(Cause::ConnectionLimit))
    }

    /// Starts the task of a call.
    pub(super) fn spawn(&self, call: impl Future<Output = ()> + Send + 'static) {
        let end = self.end.subscribe();
        let connection = self.connection.clone();
        // Without the box, the task would have room for two copies of the call.
        let mut call = Box::pin(call);
        spawn(async move {
            give_way().await;
            let is_cut = poll_fn(|cx| match end.has_changed() {
                Ok(true) => Poll::Ready(true),
                Ok(false) | Err(_) => call.as_mut().poll(cx).map(|()| false),
            });
            if is_cut.await {
                connection.pace_closing().await;
            }
            drop(call);
        });
    }

    /// Drops the transport of an ended connection. Waits for the calls, because their subscriptions know the connection by a
    /// number that the next connection gets.
    pub(super) async fn close(self, transport: impl Send) {
        self.end.send_replace(());
        give_way().await;
        drop(transport);
        self.end.closed().await;
    }
}
