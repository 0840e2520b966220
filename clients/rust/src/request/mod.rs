//! Request and reply: [`Request`] pushes a message, and waits for the reply of another program.
//!
//! Requests and replies are ordinary messages. A client has one *inbox*: a subscription to a key that only this client
//! uses ([`inbox`]). The headers of a request contain this key, and a number. The responder pushes the reply to this
//! key, with the same number ([`reply`]). So responders can be plain subscribers or members of a group.
//!
//! The client subscribes to its inbox before the first request is pushed, so no reply is missed. Replies to unknown
//! numbers are ignored: late ones, and further ones when several programs reply.

mod error;
mod inbox;
mod reply;

use std::future::IntoFuture;
use std::ops::RangeInclusive;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use broky_proto::request::{CORRELATION_ID, REPLY_TO, RESPONDERS_AFTER};
use broky_proto::v1::{RespondersRequest, RespondersResponse};
use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout_at};

pub use self::error::{ReplyError, RequestError};
use self::inbox::Inbox;
pub(crate) use self::reply::reply;
use crate::backoff::{Backoff, random};
use crate::client::Client;
use crate::message::Message;
use crate::producer::{OnBacklogFull, Producer, ProducerOptions, PushError, silent};
use crate::stream::ask;
use crate::subscription::{Received, SubscribeError};
use crate::transport::{CallError, Dialing, Method};

/// The longest timeout of a request. The timeout becomes the message's `ttl_ms`, which has only 32 bits.
const TIMEOUT_MAX: Duration = Duration::from_millis(u32::MAX as u64);

/// A reply makes the confirmation of its request needless. Without a reply, the client asks for it after this time.
const CONFIRMATION_AFTER: Duration = Duration::from_millis(10);

/// The wait for a full backlog doubles from `RETRY_FIRST` to `RETRY_MAX`.
const RETRY_FIRST: Duration = Duration::from_millis(4);
const RETRY_MAX: Duration = Duration::from_millis(100);

/// The inbox and the producer for the requests and replies of one client. Both are created on first use.
#[derive(Default)]
pub(crate) struct Requests {
    inbox: Mutex<Option<Arc<Inbox>>>,
    producer: OnceLock<Producer>,
    /// The producer of `Client::set_value`, which reports positions.
    pub(crate) of_values: OnceLock<Producer>,
    /// One request at a time asks for its responders. This is the latest answer that has found none.
    absence: Mutex<Option<Absence>>,
}

/// A key and a key_partition had no responder during this time.
type Absence = ((Bytes, Bytes), RangeInclusive<Instant>);

impl Requests {
    /// Returns the inbox. Opens one if there is none, or if the last one has failed.
    async fn inbox(&self, client: &Client) -> Result<Arc<Inbox>, SubscribeError> {
        let mut current = self.inbox.lock().await;
        if let Some(inbox) = current.as_ref().filter(|inbox| !inbox.has_ended()) {
            return Ok(Arc::clone(inbox));
        }
        let inbox = Arc::new(Inbox::open(client).await?);
        *current = Some(Arc::clone(&inbox));
        Ok(inbox)
    }

    fn producer(&self, client: &Client) -> Result<&Producer, PushError> {
        if let Some(producer) = self.producer.get() {
            return Ok(producer);
        }
        // Leave the size check to the nodes. Their limit may be above a producer's default limit.
        let options = ProducerOptions { message_bytes_max: usize::MAX, ..ProducerOptions::default() };
        let producer = client.start_producer(options, Dialing::Requests).map_err(|_| PushError::Closed)?;
        // All requests and replies share this producer. A request that waited in it for a full backlog would delay the
        // others, and could be stored long after its timeout. So each request waits by itself ([`push_until`]).
        producer.on_backlog_full(OnBacklogFull::FailOne);
        // If another task has stored its producer in the meantime, the new producer is dropped unused.
        Ok(self.producer.get_or_init(|| producer))
    }
}

/// The builder that `Client::request` returns. Await the builder to send the request and get the reply.
#[must_use = "nothing is sent before it is awaited"]
pub struct Request {
    client: Client,
    message: Message,
    timeout: Duration,
}

impl Request {
    pub(crate) fn new(client: Client, message: Message) -> Self {
        Self { client, message, timeout: Duration::from_secs(10) }
    }

    /// Sets how long to wait for the reply. Default 10 s, at most 49 days. The time includes the push of the request,
    /// and any wait for a group whose backlog is full.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout.min(TIMEOUT_MAX);
        self
    }

    async fn send(self) -> Result<Received, RequestError> {
        let Self { client, message, timeout } = self;
        let requests = &client.requests;
        let deadline = Instant::now() + timeout;
        let opening = timeout_at(deadline, requests.inbox(&client)).await;
        let opened = opening.unwrap_or(Err(SubscribeError::Open(CallError::TimedOut(timeout))));
        let inbox = opened.map_err(RequestError::Inbox)?;
        let mut expected = inbox.expect_reply()?;
        let message = message
            .header(REPLY_TO, inbox.key.clone())
            .header(CORRELATION_ID, expected.id.to_string())
            .ttl_ms(ttl_ms(timeout));
        let producer = requests.producer(&client).map_err(RequestError::Push)?;
        let mut has_no_responder = pin!(lacks_responders(&client, message.keys(), Instant::now()));
        let mut push = pin!(push_until(producer, message, deadline, timeout >= silent::TIMEOUT_MIN));
        let mut is_late = pin!(sleep_until(deadline));
        let mut pushed = None;
        loop {
            tokio::select! {
                biased;
                reply = expected.reply() => return reply,
                outcome = &mut push, if pushed.is_none() => match outcome {
                    Err(error) if !error.is_unknown() => return Err(RequestError::Push(error)),
                    // Keep waiting for the reply, even if the push's outcome is unknown: the request may have been
                    // stored.
                    outcome => pushed = Some(outcome),
                },
                () = &mut has_no_responder, if matches!(pushed, Some(Ok(()))) => {
                    return Err(RequestError::NoReply(Duration::ZERO));
                }
                () = &mut is_late => return Err(match pushed {
                    Some(Ok(_)) => RequestError::NoReply(timeout),
                    Some(Err(error)) => RequestError::Push(error),
                    None => {
                        let reason = producer.obstacle().unwrap_or_else(|| format!("no answer within {timeout:?}"));
                        RequestError::Push(PushError::Unknown { reason: reason.into() })
                    }
                }),
            }
        }
    }
}

/// Ends when a request that has begun at `begun`, and is committed now, certainly has no responder. Otherwise it never ends.
async fn lacks_responders(client: &Client, keys: (Bytes, Bytes), begun: Instant) {
    let committed = Instant::now();
    tokio::time::sleep(RESPONDERS_AFTER).await;
    let mut absence = client.requests.absence.lock().await;
    if absence.as_ref().is_some_and(|(of, time)| *of == keys && time.contains(&begun) && time.contains(&committed)) {
        return;
    }
    let asked = Instant::now();
    let (key, key_partition) = keys.clone();
    let request = RespondersRequest { key, key_partition, age_ms: ttl_ms(asked - begun), groups_only: false };
    if let Ok(RespondersResponse { are_absent: true }) =
        Box::pin(ask(&client.shared, Method::Responders, &request, || None)).await
    {
        *absence = Some((keys, begun..=asked));
        return;
    }
    drop(absence);
    std::future::pending().await
}

/// Pushes a request. While the backlog of a group is full, retries until shortly before `deadline`, so that the caller
/// gets the rejection and no unknown outcome.
async fn push_until(
    producer: &Producer,
    mut message: Message,
    deadline: Instant,
    is_patient: bool,
) -> Result<(), PushError> {
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
    loop {
        let outcome = match is_patient {
            true => producer.send_unhurried(&message, CONFIRMATION_AFTER).await,
            false => producer.send(&message).await,
        };
        match outcome {
            Err(error) if error.is_backlog_full() && Instant::now() + 2 * RETRY_MAX < deadline => {}
            outcome => return outcome.map(drop),
        }
        tokio::time::sleep(backoff.next_wait(random())).await;
        // The time to live counts from the moment at which a node stores the request.
        message = message.ttl_ms(ttl_ms(deadline.saturating_duration_since(Instant::now())));
    }
}

/// The time to live of a request. It is at least 1, because 0 means no limit.
fn ttl_ms(timeout: Duration) -> u32 {
    u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1)
}

impl IntoFuture for Request {
    type Output = Result<Received, RequestError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}
