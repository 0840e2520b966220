//! Accepts the connections of clients.

use std::sync::Arc;

use broky_net::port::Port;
use tokio::net::TcpListener;

use crate::worker::{Inbox, ToWorker};

/// Accepts client connections for ever, and passes them to the workers in turn.
pub(crate) async fn keep_accepting(listener: TcpListener, inboxes: Vec<Inbox>, port: Arc<Port>) {
    for inbox in inboxes.iter().cycle() {
        let (stream, permit) = loop {
            // At the port's limit of connections, `accept` returns no permit. Dropping the connection then closes it.
            if let (stream, Some(permit)) = port.accept(&listener).await {
                break (stream, permit);
            }
        };
        match stream.into_std() {
            // The send fails only when the worker has ended. The connection then closes.
            Ok(stream) => drop(inbox.send(ToWorker::Connection { stream, permit })),
            Err(error) => tracing::debug!(%error, "a connection cannot be handed to its worker"),
        }
    }
}
