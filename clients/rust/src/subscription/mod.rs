//! Receiving: [`Subscription`], its options, batches and errors.
//!
//! A subscription has no background task. Each poll by the application reads from the stream and checks the deliveries
//! ([`intake`]). So the client buffers no more than the HTTP/2 windows hold. When the application stops polling, flow
//! control stops the node. Only after a loss of replicas, some deliveries wait here ([`gather`]).
//!
//! When the stream breaks or goes silent, the next poll opens another stream ([`crate::stream`]). That stream starts at
//! the position that the application has reached ([`cursors`]).

mod cursors;
mod delivery;
mod error;
mod gather;
mod intake;
mod loss;
mod opener;
mod options;
mod progress;
mod receive;
mod slots;
mod turns;
mod upstream;
mod zone;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use broky_proto::id::Token;
use broky_proto::v1;
use futures_core::Stream;
use tokio::time::Instant;

use self::cursors::Cursors;
pub use self::cursors::Gap;
pub use self::delivery::{Batch, Event, MessageView, Received};
pub use self::error::SubscribeError;
use self::gather::Held;
use self::intake::Intake;
pub(crate) use self::intake::{SharedPositions, checksum};
pub use self::loss::Loss;
pub use self::opener::Opener;
pub use self::options::{OnSlow, ResumeToken, Start, SubscribeOptions};
use self::progress::Taken;
use self::turns::Turn;
pub(crate) use self::turns::Turns;
pub(crate) use self::upstream::Upstream;
use self::zone::ZoneCheck;
use crate::backoff::Backoff;
use crate::client::Shared;
use crate::stream::{LastFailure, OpenError, OpenStream, Opened};
use crate::transport::Dialing;

/// All messages that match a set of patterns, from a start position on. Lost messages are reported as gaps.
///
/// Read messages with [`Subscription::next_batch`], or as a `Stream` of [`Event`]s, which costs a little more per
/// message. The subscription reads only while the application polls it. When the application stops reading, the node
/// holds messages back. When these no longer fit in the node's memory, the node evicts them, and the subscription gets
/// a gap. Dropping the subscription ends it.
///
/// When the stream breaks or is silent for too long, the subscription opens another stream at its position. An error
/// ends the subscription; see [`SubscribeError`].
pub struct Subscription {
    shared: Arc<Shared>,
    upstream: Arc<Upstream>,
    options: SubscribeOptions,
    name: String,
    /// The position at which the subscription ends. `None` when it has no end.
    until: Option<ResumeToken>,
    /// How the subscription requests the retained values, while it awaits them.
    latest: broky_proto::v1::Latest,
    freshness: opener::Freshness,
    dialing: Dialing,
    intake: Intake,
    state: State,
    /// The partly consumed batch. The `Stream` implementation yields its gaps and messages one by one.
    left: Option<Left>,
    /// The batches after `left`.
    held: Held,
    /// Number of messages that have used up credit since the client last sent new credit to the node.
    taken: u64,
    /// Messages that the application has taken from the current stream.
    taken_from_stream: Taken,
    messages: u64,
    reconnects: Reconnects,
    zone_check: ZoneCheck,
    follows_new_clusters: bool,
}

/// No node serves the subscription at present. The client tries to reconnect, without a time limit.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Outage {
    /// When the stream was lost.
    pub since: std::time::Instant,
    /// Why the latest attempt to open another stream failed. `None` while the first attempt runs.
    pub error: Option<SubscribeError>,
}

/// Counters of a subscription.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct SubscriptionStats {
    /// Messages that the application has received.
    pub messages: u64,
    /// Number of reconnects.
    pub reconnects: u64,
    /// Messages dropped because the application already had them. After a reconnect, a node may repeat messages.
    pub duplicates: u64,
    /// Number of offsets for which the subscription got neither a message nor a gap. Counted only if the subscription
    /// has the pattern `*` and reads all key_partitions; otherwise 0.
    ///
    /// Expired messages raise this number. So do messages whose keys begin with `!system`, because `*` does not match
    /// these keys. Any other skipped offset is a bug.
    pub skipped: u64,
}

enum State {
    /// Waits for its turn to replace a broken stream. The client tries the given address last.
    Broken(Pin<Box<dyn Future<Output = Turn> + Send>>, Option<Arc<str>>),
    Opening(Pin<Box<dyn Future<Output = Result<Opened, OpenError>> + Send>>),
    Open(Box<OpenStream>),
    /// The next poll returns this error. Then the subscription has ended.
    Failed(SubscribeError),
    Ended,
}

/// The attempts of a subscription to replace a broken stream.
struct Reconnects {
    /// Number of broken streams that the subscription has begun to replace.
    count: u64,
    /// Computes the wait before the next reconnect. Each delivery resets the backoff.
    backoff: Backoff,
    /// When the latest stream was lost. `None` while a stream is open.
    lost_at: Option<Instant>,
    last_failure: LastFailure,
}

struct Left {
    batch: Batch,
    gap: usize,
    message: usize,
}

impl Subscription {
    async fn open(opener: Opener) -> Result<Self, SubscribeError> {
        let Opener { shared, options, name, until, latest, freshness, dialing } = opener;
        options.check()?;
        let narrowed = options.key_partitions.iter().map(|name| Token::of(name, b"")).collect();
        let cursors = Cursors::new(options.is_complete(), narrowed);
        let upstream = Arc::new(Upstream::default());
        shared.register(&upstream);
        let reconnects = Reconnects::new(shared.backoff);
        let intake = Intake::new(cursors, latest.is_some(), Arc::clone(&shared.positions));
        let mut subscription = Self {
            shared,
            upstream,
            options,
            name,
            until,
            latest: latest.unwrap_or_default(),
            freshness,
            dialing,
            intake,
            state: State::Ended,
            left: None,
            held: Held::default(),
            taken: 0,
            taken_from_stream: Taken::default(),
            messages: 0,
            reconnects,
            zone_check: ZoneCheck::new(),
            follows_new_clusters: false,
        };
        subscription.open_first().await?;
        Ok(subscription)
    }

    /// The next delivery that contains a message or a gap. `None` once the subscription has ended. Cancelling the call
    /// loses nothing.
    pub async fn next_batch(&mut self) -> Option<Result<Batch, SubscribeError>> {
        poll_fn(|cx| self.poll_batch(cx)).await
    }

    /// The `poll` form of [`Subscription::next_batch`].
    pub fn poll_batch(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Batch, SubscribeError>>> {
        if let Some(left) = self.left.take() {
            let mut batch = left.batch;
            batch.gaps.drain(..left.gap);
            batch.entries.drain(..left.message);
            if !batch.gaps.is_empty() || !batch.entries.is_empty() || batch.has_latest {
                self.take_batch(&batch);
                return Poll::Ready(Some(Ok(batch)));
            }
        }
        let next = ready!(self.poll_gathered(cx));
        if let Some(Ok(batch)) = &next {
            self.take_batch(batch);
        }
        Poll::Ready(next)
    }

    /// The number of events that the `Stream` still yields from its current delivery. A delivery's gaps come before its
    /// messages. So after a message, all these events are messages.
    #[must_use]
    pub fn buffered(&self) -> usize {
        self.left.as_ref().map_or(0, |left| left.batch.gaps.len() - left.gap + left.batch.len() - left.message)
    }

    /// Combines a gap from the `Stream` with the other gaps that have arrived with it. The `Stream` then skips these.
    /// So a restart of all nodes is one [`Loss`], instead of an event for each vbucket.
    pub fn loss(&mut self, first: Gap) -> Loss {
        let Some(left) = &mut self.left else { return Loss::new(first, []) };
        let taken = std::mem::replace(&mut left.gap, left.batch.gaps.len());
        Loss::new(first, left.batch.gaps().skip(taken).copied())
    }

    /// The position after everything that the application has received. To continue at this position later, store the
    /// token, and pass it to [`Start::Resume`]. `None` before any position is known. If the subscription starts with
    /// retained values, also `None` until the application has received all of them.
    #[must_use]
    pub fn resume_token(&self) -> Option<ResumeToken> {
        if self.latest.only_values {
            return None;
        }
        let left = self.left.as_ref().map(|left| (&left.batch, left.gap, left.message));
        let positions =
            self.intake.positions(left.into_iter().chain(self.held.batches.iter().map(|batch| (batch, 0, 0))))?;
        let SubscribeOptions { patterns, key_partitions, .. } = &self.options;
        let (patterns, key_partitions) = (patterns.clone(), key_partitions.clone());
        Some(ResumeToken::new(v1::Resume { patterns, key_partitions, ..positions }))
    }

    /// From now on, the subscription continues when a new cluster replaces the old one. By default it ends with
    /// [`SubscribeError::ForeignCluster`]. A broker that keeps nothing on disk founds a new cluster when it restarts.
    ///
    /// The subscription first reports the loss, as a [`Gap`] for each vbucket; see [`Gap::is_cluster_lost`]. Then it
    /// delivers the messages of the new cluster, from the oldest one in memory. The subscription switches only when no
    /// reachable node still serves the old cluster.
    pub fn follow_new_clusters(&mut self) {
        self.follows_new_clusters = true;
    }

    /// The address of the node that serves the subscription, `host:port`. `None` during an [`Outage`], and once the
    /// subscription has ended.
    #[must_use]
    pub fn address(&self) -> Option<&str> {
        match &self.state {
            State::Open(stream) => Some(stream.address()),
            State::Broken(..) | State::Opening(_) | State::Failed(_) | State::Ended => None,
        }
    }

    /// The current outage: when the stream broke, and why reconnecting has failed so far. `None` when there is no
    /// outage. The value changes only while the application polls.
    #[must_use]
    pub fn outage(&self) -> Option<Outage> {
        match &self.state {
            State::Broken(..) | State::Opening(_) => Some(self.reconnects.outage()),
            State::Open(_) | State::Failed(_) | State::Ended => None,
        }
    }

    /// Discards the current position, and reopens the subscription at `start`. Use this method to continue after
    /// [`SubscribeError::ForeignCluster`], once the application has handled the loss of the old cluster's messages.
    ///
    /// # Errors
    /// The same errors as `Client::subscribe`. After an error the subscription has ended.
    pub async fn restart(&mut self, start: Start) -> Result<(), SubscribeError> {
        self.state = State::Ended;
        self.left = None;
        self.held = Held::default();
        self.taken = 0;
        self.intake.cursors.clear();
        self.intake.awaits_latest = false;
        self.options.start = start;
        self.open_first().await
    }

    /// The counters of this subscription.
    #[must_use]
    pub fn stats(&self) -> SubscriptionStats {
        let cursors = &self.intake.cursors;
        SubscriptionStats {
            messages: self.messages,
            reconnects: self.reconnects.count,
            duplicates: cursors.duplicates,
            skipped: cursors.skipped,
        }
    }

    /// The number of matching messages that the nodes did not deliver, because their time to live had passed
    /// ([`Message::ttl_ms`](crate::Message::ttl_ms)).
    #[must_use]
    pub fn expired_messages(&self) -> u64 {
        self.intake.expired
    }

    /// Records that the application has taken all messages of a batch. Reports the progress to the node when due.
    fn take_batch(&mut self, batch: &Batch) {
        let last = batch.entries.last().map_or(0, |entry| entry.fields.ts_broker);
        self.take(batch.entries.len() as u64, last);
        self.report_progress();
    }

    /// Records that the application has taken this many messages, and renews the credit when due. `ts_broker` is the
    /// time when the broker stored the last of them.
    fn take(&mut self, messages: u64, ts_broker: i64) {
        self.messages += messages;
        self.taken_from_stream.add(messages, ts_broker);
        self.give_credit(messages);
    }

    /// Reports to the node how many messages the application has taken from the current stream, if a report is due.
    fn report_progress(&mut self) {
        if let Some(progress) = self.taken_from_stream.report(Instant::now()) {
            self.upstream.report(progress);
        }
    }

    /// Counts `messages` more messages against `options.credit`, the prefetch limit. When the count reaches half of
    /// that limit, allows the node to send as many further messages, and resets the count.
    fn give_credit(&mut self, messages: u64) {
        if self.options.credit == 0 {
            return;
        }
        self.taken += messages;
        if self.taken >= self.options.credit.div_ceil(2) {
            self.upstream.add_credit(std::mem::take(&mut self.taken));
        }
    }
}

/// Number of messages after which `poll_next` checks whether a progress report to the node is due. The check reads the
/// clock, which is too expensive to do for each message.
const REPORT_EVERY_MESSAGES: u64 = 256;

impl Stream for Subscription {
    type Item = Result<Event, SubscribeError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            if let Some(left) = &mut this.left {
                if let Some(event) = left.next() {
                    if let Event::Message(message) = &event {
                        this.take(1, message.view().ts_broker());
                        if this.messages.is_multiple_of(REPORT_EVERY_MESSAGES) {
                            this.report_progress();
                        }
                    }
                    return Poll::Ready(Some(Ok(event)));
                }
                this.left = None;
                this.report_progress();
            }
            match ready!(this.poll_gathered(cx)) {
                Some(Ok(batch)) => this.left = Some(Left { batch, gap: 0, message: 0 }),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
    }
}

impl Reconnects {
    fn new(backoff: Backoff) -> Self {
        Self { count: 0, backoff, lost_at: None, last_failure: LastFailure::default() }
    }

    /// Counts a reconnect. Starts an outage, unless one has already begun.
    fn handle_break(&mut self) {
        self.count += 1;
        self.lost_at.get_or_insert_with(Instant::now);
    }

    /// Describes the outage. Call this method only while no stream is open.
    fn outage(&self) -> Outage {
        let since = self.lost_at.unwrap_or_else(Instant::now).into_std();
        Outage { since, error: self.last_failure.get().map(Into::into) }
    }
}

impl Left {
    fn next(&mut self) -> Option<Event> {
        if let Some((gap, _)) = self.batch.gaps.get(self.gap) {
            self.gap += 1;
            return Some(Event::Gap(*gap));
        }
        let message = self.batch.received(self.message)?;
        self.message += 1;
        Some(Event::Message(message))
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.upstream.close();
    }
}

impl std::fmt::Debug for Subscription {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subscription").field("stats", &self.stats()).finish_non_exhaustive()
    }
}
