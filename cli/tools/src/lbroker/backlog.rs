//! Tracks published messages until they *come back* from the cluster.
//!
//! The gateway, the server for lbroker clients, pushes each published message to the cluster. It receives the message
//! back through its own subscription, and only then passes it to its subscribers. The *backlog* consists of the
//! messages between the push and their return. The gateway tracks it for two purposes:
//!
//! **Limit.** Publishers wait while the backlog is too large. Otherwise it could fill the memory of the nodes, which
//! would then evict messages that no subscriber has received. To measure the backlog cheaply, the gateway watches only
//! some *marked* messages. When one of them comes back, all bytes up to that message leave the backlog.
//!
//! **Order.** A client that publishes a message and then unsubscribes must still get that message. So the gateway
//! delays the unsubscribing until the message has come back.
//!
//! Slow subscribers do not enlarge the backlog: their messages have already come back, and wait in [`super::queue`].

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::Duration;

use broky_client::{Offset, Receipt, Ticket};
use tokio::sync::Notify;

/// The limit for bytes that the gateway has pushed to the cluster, but not yet received back through its own
/// subscription. At this limit, publishers pause.
const BYTES_MAX: usize = 8 << 20;
/// The gateway does not track each published message. It *marks* one message per this many bytes as a checkpoint. The
/// backlog shrinks only when a marked message comes back from the cluster, or is lost.
const MARK_BYTES: usize = 1 << 20;
/// How long the gateway waits to receive a committed message back from the cluster. After that, the message counts as
/// lost, so that it cannot block publishers forever.
const LOST_AFTER: Duration = Duration::from_secs(1);

/// A handle to a published message. Pass it to [`Backlog::wait_for`] to wait until the gateway has received the message
/// back from the cluster.
pub(super) enum Published {
    Message(Ticket),
    /// The serial number of a marked message. This variant cannot hold the message's ticket, because
    /// [`Backlog::settle`] consumes it. Other tasks wait until `settled` reaches this number.
    Mark(u64),
}

/// A checkpoint in the published messages: the ticket of one message, and the bytes published since the previous
/// checkpoint. When the gateway receives this message back from the cluster, it subtracts `bytes` from the backlog.
struct Mark {
    ticket: Ticket,
    bytes: usize,
}

/// The published messages that the gateway has not yet received back from the cluster.
#[derive(Default)]
pub(super) struct Backlog {
    bytes: Cell<usize>,
    unmarked_bytes: Cell<usize>,
    /// The queue of marked messages, oldest first. [`Backlog::settle`] waits for each in turn to come back from the
    /// cluster. Holds up to about `BYTES_MAX / MARK_BYTES` entries.
    marks: RefCell<VecDeque<Mark>>,
    new_mark: Notify,
    /// Number of messages that were ever added to `marks`.
    marked: Cell<u64>,
    /// Number of marked messages that have come back from the cluster, or count as lost.
    settled: Cell<u64>,
    /// The offset after the last message that the gateway has received from the cluster.
    delivered: Cell<Offset>,
    /// Notified whenever the gateway has received messages from the cluster and updated `delivered`.
    progress: Notify,
    /// Notified when `settled` grows.
    room: Notify,
}

impl Backlog {
    /// Waits until more messages may be published.
    #[inline]
    pub(super) async fn wait_for_room(&self) {
        while self.bytes.get() >= BYTES_MAX {
            self.room.notified().await;
        }
    }

    /// Adds the size of a published message to the backlog. Once per [`MARK_BYTES`], also queues the message as a
    /// checkpoint for [`Backlog::settle`], which shrinks the backlog again.
    #[inline]
    pub(super) fn add(&self, ticket: Ticket, bytes: usize) -> Published {
        self.bytes.set(self.bytes.get() + bytes);
        let unmarked = self.unmarked_bytes.get() + bytes;
        self.unmarked_bytes.set(unmarked);
        if unmarked < MARK_BYTES {
            return Published::Message(ticket);
        }
        self.unmarked_bytes.set(0);
        self.marked.set(self.marked.get() + 1);
        self.marks.borrow_mut().push_back(Mark { ticket, bytes: unmarked });
        self.new_mark.notify_one();
        Published::Mark(self.marked.get())
    }

    /// Waits until the gateway has received this message back from the cluster, or the message is lost.
    pub(super) async fn wait_for(&self, published: Published) {
        match published {
            Published::Message(ticket) => self.wait_for_message(ticket).await,
            Published::Mark(number) => {
                while self.settled.get() < number {
                    self.room.notified().await;
                }
            }
        }
    }

    /// Records that the gateway has received the messages up to and including the offset `last`. Wakes the tasks that
    /// wait for them.
    pub(super) fn handle_delivery(&self, last: Offset) {
        self.delivered.set(Offset(last.0 + 1));
        self.progress.notify_waiters();
    }

    /// Waits for the delivery of each marked message. Then removes the bytes published up to that message from the
    /// backlog, and wakes the publishers.
    pub(super) async fn settle(&self) -> Infallible {
        loop {
            let Some(Mark { ticket, bytes }) = self.marks.borrow_mut().pop_front() else {
                self.new_mark.notified().await;
                continue;
            };
            self.wait_for_message(ticket).await;
            self.bytes.set(self.bytes.get() - bytes);
            self.settled.set(self.settled.get() + 1);
            self.room.notify_waiters();
        }
    }

    async fn wait_for_message(&self, ticket: Ticket) {
        let Ok(Receipt { position: Some(position), .. }) = ticket.await else { return };
        let delivery = async {
            while self.delivered.get() <= position.offset {
                self.progress.notified().await;
            }
        };
        // After the timeout the message counts as lost.
        let _ = tokio::time::timeout(LOST_AFTER, delivery).await;
    }
}
