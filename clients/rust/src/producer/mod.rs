//! Pushing: [`Producer`], its options, outcomes and errors.
//!
//! A message is *settled* once its push has succeeded or finally failed. A *lane* is a stream of push requests to one
//! node, together with its unsettled messages. A message takes this path:
//!
//! 1. [`Producer::push`] locks the producer's shared state, [`lanes::Lanes`].
//! 2. The [`router::Router`] picks the lane to the leader of the message's vbucket.
//! 3. The lane's queue of batches, the [`window::Window`], encodes the message into its open batch.
//! 4. When the connection can send, it takes the next batch from the window. Under a light load, the push does this
//!    step itself ([`direct`]).
//! 5. The lane's background task, the [`driver::Driver`], passes the node's answer to the window, which settles the
//!    message.
//!
//! The driver also reconnects a broken stream. One [`keeper`] task per producer applies new cluster maps.

mod answer;
mod batch;
mod direct;
mod driver;
mod error;
mod keeper;
mod lane;
mod lanes;
mod numbering;
mod options;
mod patience;
pub mod pure;
mod retries;
mod router;
pub(crate) mod silent;
mod throttle;
mod ticket;
pub(crate) mod unary;
mod window;

use std::sync::Arc;
use std::time::Duration;

pub use self::answer::FlushSummary;
pub use self::error::PushError;
pub(crate) use self::lanes::Lanes;
pub use self::options::ProducerOptions;
pub use self::throttle::OnBacklogFull;
use self::ticket::Outcomes;
pub use self::ticket::{Position, Receipt, Ticket};
pub use self::unary::PushNumbers;
use crate::client::Shared;
use crate::encode::Encoder;
use crate::message::AsMessage;
use crate::transport::Dialing;

/// A pipelined, deduplicated stream of pushes.
///
/// Messages of one producer with the same `key_partition` are stored once, in push order, also across failures. On an
/// idle stream a message is sent at once. Under load, messages travel in batches that grow with the load. So there is
/// no linger time to tune.
///
/// The producer opens streams to the leaders, and sends each message directly to the leader of its vbucket. After a
/// leader change it sends to the new leader. When it cannot reach a leader, it sends to another node, which forwards
/// the message.
///
/// When a consumer group rejects pushes because its backlog is full, the producer slows to the group's speed. See
/// [`OnBacklogFull`] and [`Producer::back_pressure`].
///
/// Tasks can share a producer by reference or in an `Arc`. After a drop, the producer still sends the pushed messages
/// in the background while the runtime lives. [`Producer::close`] waits for their outcomes.
#[derive(Debug)]
pub struct Producer {
    pub(crate) lanes: Arc<Lanes>,
    message_bytes_max: usize,
}

impl Producer {
    /// Starts the producer's tasks on the current runtime.
    pub(crate) fn start(options: ProducerOptions, dialing: Dialing, shared: &Arc<Shared>) -> Self {
        let options = options.clamped();
        let message_bytes_max = options.message_bytes_max;
        let patience = options.delivery_timeout.min(options.silence_timeout);
        let lanes = Arc::new(Lanes::new(options));
        keeper::start(Arc::clone(&lanes), Arc::clone(shared), dialing, patience);
        Self { lanes, message_bytes_max }
    }

    /// Appends a message to the open batch and returns the ticket for its outcome. Waits only while unsettled messages
    /// fill [`ProducerOptions::in_flight_bytes_max`]. Messages pushed one after the other keep their order.
    ///
    /// When the caller drops the future before it is ready, the message may or may not be pushed.
    ///
    /// # Errors
    /// [`PushError::MessageTooLarge`] and [`PushError::Closed`]; in both cases nothing was sent. The ticket reports
    /// every other error.
    #[inline]
    pub async fn push(&self, message: impl AsMessage) -> Result<Ticket, PushError> {
        match self.append(&message, Ticket::new) {
            Ok((ticket, false)) => Ok(ticket),
            appended => self.finish(&message, appended, Ticket::new).await,
        }
    }

    /// Pushes a message like [`Producer::push`], but saves the cost of a ticket. The message's outcome shows only in
    /// the totals of [`FlushSummary`].
    ///
    /// Under a light load, the node confirms several such messages at once, so [`Producer::summary`] can count them 100 ms
    /// late. That delays neither their delivery, nor a retry, nor [`Producer::flush`].
    ///
    /// # Errors
    /// The same errors as [`Producer::push`].
    #[inline]
    pub async fn push_detached(&self, message: impl AsMessage) -> Result<(), PushError> {
        match self.append(&message, |_, _| ()) {
            Ok(((), false)) => Ok(()),
            appended => self.finish(&message, appended, |_, _| ()).await,
        }
    }

    /// Pushes a message like [`Producer::push`], but never waits.
    ///
    /// # Errors
    /// The same errors as [`Producer::push`], and [`PushError::WouldBlock`] when unsettled messages fill
    /// [`ProducerOptions::in_flight_bytes_max`].
    #[inline]
    pub fn try_push(&self, message: impl AsMessage) -> Result<Ticket, PushError> {
        Ok(self.append(&message, Ticket::new)?.0)
    }

    /// Pushes a message and waits for its outcome.
    ///
    /// # Errors
    /// See [`PushError`].
    pub async fn send(&self, message: impl AsMessage) -> Result<Receipt, PushError> {
        self.push(message).await?.await
    }

    /// Like [`Producer::send`], for a caller that needs a success only after `patience`. A failure arrives at once.
    pub(crate) async fn send_unhurried(
        &self,
        message: impl AsMessage,
        patience: Duration,
    ) -> Result<Receipt, PushError> {
        let mut ticket = match self.append(&message, Ticket::unhurried) {
            Ok((ticket, false)) => ticket,
            appended => self.finish(&message, appended, Ticket::unhurried).await?,
        };
        if let Ok(outcome) = tokio::time::timeout(patience, &mut ticket).await {
            return outcome;
        }
        self.lanes.hurry();
        ticket.await
    }

    /// Waits until every message pushed before the call has an outcome. That takes at most the delivery timeout, unless
    /// the messages wait for a full backlog.
    /// Returns the number of messages with each outcome since the producer was created.
    pub async fn flush(&self) -> FlushSummary {
        self.lanes.flush().await
    }

    /// The number of messages with each outcome since the producer was created.
    #[must_use]
    pub fn summary(&self) -> FlushSummary {
        self.lanes.summary()
    }

    /// Why the producer cannot send its messages now, as text: no node answers, or a node has rejected them
    /// temporarily. `None` while messages flow, or when every message has an outcome.
    #[must_use]
    pub fn obstacle(&self) -> Option<String> {
        self.lanes.obstacle()
    }

    /// The latest rejection, while a group with a full backlog slows this producer. Its text names the group.
    #[must_use]
    pub fn back_pressure(&self) -> Option<PushError> {
        self.lanes.back_pressure()
    }

    /// Sets the producer's reaction when the backlog of a group is full. It also applies to messages that already wait.
    pub fn on_backlog_full(&self, choice: OnBacklogFull) {
        self.lanes.lock().on_backlog_full = choice;
    }

    /// Takes no more messages, waits until every pushed message has an outcome, and ends the streams.
    pub async fn close(self) -> FlushSummary {
        self.close_shared().await
    }

    /// Does the same as [`Producer::close`], for a producer that tasks share. Their later pushes fail with
    /// [`PushError::Closed`].
    pub async fn close_shared(&self) -> FlushSummary {
        self.lanes.close();
        self.lanes.finished().await
    }

    /// Handles the rare cases of a push. If there was no room for the message, waits for room and appends it. If the
    /// message filled a batch, yields to the transport.
    async fn finish<T>(
        &self,
        message: &impl AsMessage,
        appended: Result<(T, bool), PushError>,
        handle: impl Fn(&Arc<Outcomes>, u32) -> T,
    ) -> Result<T, PushError> {
        let (handle, is_closed) = match appended {
            Err(PushError::WouldBlock) => self.lanes.when_room(|| self.append(message, &handle)).await?,
            appended => appended?,
        };
        if is_closed {
            // Yield, so that the transport takes the full batch while it is in the CPU cache. Without the yield, a loop
            // that only pushes would reach `in_flight_bytes_max` before the transport runs.
            tokio::task::yield_now().await;
        }
        Ok(handle)
    }

    /// Encodes the message into the open batch. This code is outside the async `push` for speed. There, the encoder
    /// would live across an await, so the compiler would store it in the future instead of in registers.
    #[inline]
    fn append<T>(
        &self,
        message: &impl AsMessage,
        handle: impl FnOnce(&Arc<Outcomes>, u32) -> T,
    ) -> Result<(T, bool), PushError> {
        let encoder = Encoder::of(message);
        if encoder.message_len() > self.message_bytes_max {
            return Err(PushError::MessageTooLarge { bytes: encoder.message_len(), bytes_max: self.message_bytes_max });
        }
        self.lanes.append(&encoder, handle)
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        self.lanes.close();
    }
}
