//! Tracks published messages until they *come back*: until the gateway's own subscription receives them from the
//! cluster.
//!
//! **Limit.** Clients can publish faster than the gateway receives the messages back. Then the waiting messages would
//! fill the memory of the nodes, and in the end the nodes would evict messages that no subscriber has received. So the
//! gateway marks a message from time to time. When too much was published since the last mark that has come back,
//! publishers wait.
//!
//! **Order.** A client can publish a message and then end its subscription. It still gets the message, because the
//! gateway first waits until the message has come back.
//!
//! Slow subscribers do not matter here: their messages have left the cluster, and wait in [`super::queue`].

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use broky_client::{Offset, Receipt, Ticket};
use tokio::sync::{Notify, mpsc};

/// Publishers pause while this many published bytes have not come back from the cluster to the gateway.
const BYTES_MAX: usize = 8 << 20;
/// Published bytes between two *marked* messages. The gateway tracks when the cluster delivers a marked message.
const MARK_BYTES: usize = 1 << 20;
/// How long to wait for the cluster to deliver a committed message. A message that the cluster has lost never arrives.
const LOST_AFTER: Duration = Duration::from_secs(1);

/// Identifies the last message that a client has published, for [`Backlog::wait_for`].
pub(super) enum Published {
    Message(Ticket),
    /// The message has the mark with this number.
    Mark(u64),
}

/// A marked message, and the number of bytes published since the previous marked message.
pub(super) struct Mark {
    ticket: Ticket,
    bytes: usize,
}

/// The published messages that the gateway has not yet received back from the cluster.
pub(super) struct Backlog {
    bytes: Cell<usize>,
    unmarked_bytes: Cell<usize>,
    marks: mpsc::UnboundedSender<Mark>,
    /// Number of marks so far.
    marked: Cell<u64>,
    /// Number of marks that have come back or were lost.
    settled: Cell<u64>,
    /// The offset after the last delivered message.
    delivered: Cell<Offset>,
    /// Notified after each delivery.
    progress: Notify,
    /// Notified after each settled mark.
    room: Notify,
}

impl Backlog {
    /// Creates an empty backlog. Pass the returned receiver to [`Backlog::settle`]. The channel holds at most
    /// `BYTES_MAX / MARK_BYTES` marks.
    pub(super) fn new() -> (Self, mpsc::UnboundedReceiver<Mark>) {
        let (marks, receiver) = mpsc::unbounded_channel();
        let backlog = Self {
            bytes: Cell::new(0),
            unmarked_bytes: Cell::new(0),
            marks,
            marked: Cell::new(0),
            settled: Cell::new(0),
            delivered: Cell::new(Offset(0)),
            progress: Notify::new(),
            room: Notify::new(),
        };
        (backlog, receiver)
    }

    /// Waits until more messages may be published.
    #[inline]
    pub(super) async fn wait_for_room(&self) {
        while self.bytes.get() >= BYTES_MAX {
            self.room.notified().await;
        }
    }

    /// Counts a published message, and marks it if that is due.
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
        // An error means that the gateway ends.
        let _ = self.marks.send(Mark { ticket, bytes: unmarked });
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

    /// Records the last message of a delivery.
    pub(super) fn handle_delivery(&self, last: Offset) {
        self.delivered.set(Offset(last.0 + 1));
        self.progress.notify_waiters();
    }

    /// Waits for the delivery of each marked message. Then subtracts its bytes from the backlog and wakes the
    /// publishers.
    pub(super) async fn settle(&self, mut marks: mpsc::UnboundedReceiver<Mark>) -> Infallible {
        loop {
            let Some(Mark { ticket, bytes }) = marks.recv().await else { return std::future::pending().await };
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
