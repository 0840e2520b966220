//! Defers the start and the end of a connection's subscriptions. Hundreds of them can open or close at once.

use tokio::sync::watch;

use crate::threads::{deferred_while, give_way, spawn};

/// The path of these calls.
pub(super) const SUBSCRIBE: &str = "/broky.v1.Broker/Subscribe";

/// The `Subscribe` calls of one connection. The channel changes when the connection ends.
#[derive(Default)]
pub(super) struct Crowd(watch::Sender<()>);

impl Crowd {
    /// Starts the task of a call.
    pub(super) fn spawn(&self, call: impl Future<Output = ()> + Send + 'static) {
        let end = self.0.subscribe();
        // Without the box, the task would have room for two copies of the call.
        let call = Box::pin(call);
        spawn(async move {
            give_way().await;
            deferred_while(|| end.has_changed().unwrap_or_default(), call).await;
        });
    }

    /// Drops the transport of an ended connection. Waits for the calls, because their subscriptions know the connection by a
    /// number that the next connection gets.
    pub(super) async fn close(self, transport: impl Send) {
        self.0.send_replace(());
        give_way().await;
        drop(transport);
        self.0.closed().await;
    }
}
