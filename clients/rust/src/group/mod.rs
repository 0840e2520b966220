//! Consumer groups: [`GroupMember`] receives a share of the messages, and *settles* each of them with an ack, a nack or
//! a dead letter.
//!
//! The group's coordinator is a node. It gives each message to one member. When the member does not settle it in time,
//! the coordinator gives it to another member. On the client's side:
//!
//! - [`ledger`] tracks the messages that the member holds, and its settlements.
//! - [`membership`] has the whole state of the member, with the queue of its messages.
//! - [`session`] connects the application, the messages and the stream.
//! - [`driver`] is the background task that receives messages, and joins again after a break.
//!
//! [`work`] runs a handler on such a member. The other calls need no membership: [`change`] creates and changes groups,
//! [`enqueue`] and [`orders`] add jobs, and [`jobs`], [`named`] and [`take`] act on them.

mod builder;
mod change;
mod contact;
mod definition;
mod driver;
mod enqueue;
mod error;
mod failures;
mod jobs;
mod ledger;
pub mod membership;
mod message;
mod named;
mod options;
mod orders;
mod recent;
mod response;
mod session;
mod take;
mod work;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_core::Stream;
use tokio::sync::watch;

pub use self::builder::GroupBuilder;
pub use self::change::{GroupChangeBuilder, GroupChangeError, GroupChanged, GroupSeek};
pub use self::definition::GroupDefinition;
use self::driver::Connection;
pub use self::enqueue::{Enqueue, EnqueueError, EnqueueOutcome, Enqueued, Schedule};
pub use self::error::GroupError;
pub use self::jobs::{InvalidJobId, Job, JobId, JobPage, JobState, Jobs};
pub use self::message::GroupMessage;
pub use self::named::{Cancellation, JobCounts};
pub use self::options::{GroupMode, GroupStart, WhenFull};
pub(crate) use self::orders::Orders;
pub use self::orders::Resend;
pub(crate) use self::session::Session;
pub use self::take::{Taken, TakenJob};
pub use self::work::{HandlerError, Task, Verdict, Work};
use crate::stream::LastFailure;
use crate::subscription::{Gap, Loss, Outage};

/// A member of a consumer group. The group delivers each message to one member, and delivers it again when that member
/// does not settle it.
///
/// The member stays connected while the application works on a message. When the stream breaks, the member joins again
/// and keeps its messages. A message can be delivered twice when nodes or members fail, so processing it twice must be
/// safe. But while the application has not settled a message, this member does not return the message again, even after
/// a missed deadline.
///
/// The member follows an update or a seek of its group without an error.
///
/// Dropping the member leaves the group in the background. [`GroupMember::leave`] also waits until the node has
/// received the last settlements.
pub struct GroupMember {
    session: Arc<Session>,
    connection: watch::Sender<Connection>,
    last_failure: LastFailure,
}

/// An item from a group.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly every event is a message")]
pub enum GroupEvent {
    /// A message to process and settle.
    Message(GroupMessage),
    /// A range of messages that were lost before the group had settled them. Members may have processed some of them.
    /// The coordinator repeats a gap until a member confirms that its application has received it. So the same gap can
    /// arrive twice.
    Gap(Gap),
}

impl GroupMember {
    /// The next message or gap. `None` once the membership has ended. Cancelling the call loses nothing.
    pub async fn next(&mut self) -> Option<Result<GroupEvent, GroupError>> {
        poll_fn(|cx| self.session.poll_next(cx)).await
    }

    /// Combines a gap from this member with the other gaps that wait for the application. These cause no event then.
    pub fn loss(&mut self, first: Gap) -> Loss {
        Loss::new(first, self.session.take_gaps())
    }

    /// Sends all unsent settlements, and leaves the group. The group delivers the unsettled messages to other members.
    /// Messages that the application never took from this member use up none of their `max_attempts`. The call waits at
    /// most a second for the node to receive the settlements.
    pub async fn leave(self) {
        self.session.leave();
        self.session.finished().await;
    }

    /// Does the same as [`GroupMember::leave`], but no unsettled message uses up one of its `max_attempts`. Call this
    /// when the program stops for a reason that its messages did not cause, such as a deployment. Drop the unsettled
    /// messages after this call, because dropping a message earlier nacks it.
    pub async fn release(self) {
        self.session.release();
        self.session.finished().await;
    }

    /// Stops the member gracefully. From this call on, it takes no new message, and returns the waiting ones without an attempt.
    /// When the application has settled those that it has, the member leaves. Then the returned future is ready, and
    /// [`GroupMember::next`] returns `None`. To give up earlier, call [`GroupMember::release`].
    pub fn drain(&self) -> impl Future<Output = ()> + use<> {
        let session = Arc::clone(&self.session);
        session.drain();
        async move { session.finished().await }
    }

    /// Changes the number of messages that this member can hold without settling them, from 1 to 16,384. A higher credit applies at
    /// once. After a lower one, the group may still send the messages that the member has allowed before.
    pub fn set_credit(&self, messages: u64) {
        self.session.set_credit(messages.clamp(1, builder::CREDIT_MAX));
    }

    /// For adapters: grants no further credit until the next [`GroupMember::set_credit`].
    #[doc(hidden)]
    pub fn stop_credit(&self) {
        self.session.set_credit(0);
    }

    /// For adapters: a taken message is only reserved until [`GroupMessage::begin`]. Call this before taking the first one.
    #[doc(hidden)]
    pub fn use_reservations(&self) {
        self.session.use_reservations();
    }

    /// Whether the group limits its deliveries a second.
    #[must_use]
    pub fn has_rate(&self) -> bool {
        self.session.with_definition(|definition| definition.options.contains_key("rate"))
    }

    /// The group's present patterns and options.
    #[must_use]
    pub fn definition(&self) -> GroupDefinition {
        self.session.with_definition(Clone::clone)
    }

    /// Whether the membership has ended. [`GroupMember::next`] then returns the error, if there is one, and no message.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.session.is_leaving()
    }

    /// The address of the node that serves the member, `host:port`. `None` during an [`Outage`].
    #[must_use]
    pub fn address(&self) -> Option<String> {
        match &*self.connection.borrow() {
            Connection::Open(address) => Some(address.to_string()),
            Connection::Lost(_) => None,
        }
    }

    /// The current outage: the time at which the member lost its connection, and the last error. `None` while a node
    /// serves the member.
    #[must_use]
    pub fn outage(&self) -> Option<Outage> {
        match *self.connection.borrow() {
            Connection::Open(_) => None,
            Connection::Lost(since) => Some(Outage { since, error: self.last_failure.get().map(Into::into) }),
        }
    }
}

impl Stream for GroupMember {
    type Item = Result<GroupEvent, GroupError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.session.poll_next(cx)
    }
}

impl Drop for GroupMember {
    fn drop(&mut self) {
        self.session.leave();
    }
}

impl std::fmt::Debug for GroupMember {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GroupMember").field("address", &self.address()).finish_non_exhaustive()
    }
}
