//! The inbox of a client: one subscription, which receives the replies to all requests of the client.
//!
//! A background task reads the subscription, because several requests wait at the same time. The task ends when the
//! inbox is dropped. The subscription reconnects by itself. When the subscription fails permanently, all waiting
//! requests get the error, and the next request opens another inbox.

use std::future::poll_fn;
use std::hash::{BuildHasher as _, RandomState};
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use broky_net::tls::short_hash;
use broky_proto::request::{CORRELATION_ID, ERROR, INBOX_PREFIX, SEALED_INBOX_PREFIX};
use bytes::Bytes;
use futures_core::Stream as _;
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use super::error::RequestError;
use crate::backoff::random;
use crate::client::Client;
use crate::subscription::{Event, Received, SubscribeError, SubscribeOptions, Subscription};
use crate::sync::lock;
use crate::transport::{ConnectError, Dialing};

/// The subscription that receives the replies to all requests of one client.
pub(super) struct Inbox {
    /// The key to which responders push their replies.
    pub(super) key: Bytes,
    waiting: Arc<Waiting>,
    task: AbortHandle,
}

impl Inbox {
    /// Subscribes to a new inbox key. Returns once a node has confirmed the subscription.
    pub(super) async fn open(client: &Client) -> Result<Self, SubscribeError> {
        let secret = Bytes::from(format!("{INBOX_PREFIX}{:016x}{:016x}", random(), random()));
        let key = Bytes::from(format!("{SEALED_INBOX_PREFIX}{}", short_hash(&secret)));
        // Restrict the subscription to the one vbucket that receives the replies. Replies have no key_partition, so
        // their key is hashed in its place. A filter with the key as the key_partition therefore selects that vbucket.
        let options = SubscribeOptions::new([key.clone(), secret]).key_partitions([key.clone()]);
        let mut subscription = client.subscription(options).dialing(Dialing::Requests).await?;
        subscription.follow_new_clusters();
        let waiting = Arc::new(Waiting::default());
        let task = tokio::spawn(receive(subscription, Arc::clone(&waiting))).abort_handle();
        Ok(Self { key, waiting, task })
    }

    /// Whether the inbox receives no more replies.
    pub(super) fn has_ended(&self) -> bool {
        self.task.is_finished()
    }

    /// Prepares to receive the reply to a new request.
    ///
    /// # Errors
    /// When the subscription has failed.
    pub(super) fn expect_reply(&self) -> Result<Expected, RequestError> {
        let mut state = lock(&self.waiting.0);
        if let Some(error) = &state.failure {
            return Err(RequestError::Inbox(error.clone()));
        }
        let (sender, reply) = oneshot::channel();
        state.count += 1;
        let id = state.ids.hash_one(state.count);
        state.requests.insert(id, sender);
        Ok(Expected { id, reply, waiting: Arc::clone(&self.waiting) })
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The reply that a request waits for. Dropping this value makes the inbox ignore the reply.
pub(super) struct Expected {
    /// The id of the request.
    pub(super) id: u64,
    reply: oneshot::Receiver<Result<Received, RequestError>>,
    waiting: Arc<Waiting>,
}

impl Expected {
    /// Waits for the reply. Cancel safe: dropping the future does not lose the reply.
    pub(super) async fn reply(&mut self) -> Result<Received, RequestError> {
        // The channel closes without a reply when the inbox's subscription has failed. Report that subscription's
        // error.
        let failure = || lock(&self.waiting.0).failure.clone().unwrap_or(SubscribeError::Connect(ConnectError::Closed));
        (&mut self.reply).await.map_err(|_| RequestError::Inbox(failure()))?
    }
}

impl Drop for Expected {
    fn drop(&mut self) {
        lock(&self.waiting.0).requests.remove(&self.id);
    }
}

/// The requests that wait for a reply.
#[derive(Default)]
struct Waiting(Mutex<State>);

#[derive(Default)]
struct State {
    /// The number of requests so far.
    count: u64,
    /// Turns that number into an id. The responder of one request must not guess the ids of others, or it could answer them.
    ids: RandomState,
    requests: FxHashMap<u64, oneshot::Sender<Result<Received, RequestError>>>,
    /// Why the subscription has ended. `None` while it continues.
    failure: Option<SubscribeError>,
}

impl Waiting {
    /// Passes a reply to its request. Ignores replies to unknown requests, and messages that are no replies.
    fn handle_message(&self, message: Received) {
        let [id, reason] = message.view().find_headers([CORRELATION_ID, ERROR]);
        let id = id.and_then(|id| std::str::from_utf8(id).ok()?.parse().ok());
        let Some(request) = id.and_then(|id: u64| lock(&self.0).requests.remove(&id)) else { return };
        let reply = match reason {
            Some(reason) => Err(RequestError::Failed(String::from_utf8_lossy(reason).into_owned())),
            None => Ok(message),
        };
        // Sending fails only when the request has just timed out or was dropped.
        let _ = request.send(reply);
    }
}

/// Receives replies until the subscription fails, or the client is closed.
async fn receive(mut subscription: Subscription, waiting: Arc<Waiting>) {
    let error = loop {
        match poll_fn(|cx| Pin::new(&mut subscription).poll_next(cx)).await {
            Some(Ok(Event::Message(message))) => waiting.handle_message(message),
            // Replies were lost. The requests that wait for them will time out.
            Some(Ok(Event::Gap(_))) => {}
            Some(Err(error)) => break error,
            None => break SubscribeError::Connect(ConnectError::Closed),
        }
    };
    let mut state = lock(&waiting.0);
    state.failure = Some(error);
    state.requests.clear();
}
