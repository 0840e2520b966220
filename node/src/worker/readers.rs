//! Tracks the client of each subscription, and its lag.
//!
//! A sent message may wait for a long time in socket buffers and HTTP/2 windows, and should count as lag during that
//! time. So a client can report how many messages its application has *taken* from the client library. Without such
//! reports, a message counts as taken when the node has sent it.

use std::task::{Context, Waker};
use std::time::Instant;

use atomic_refcell::AtomicRefCell;
use broky_proto::limits::NAME_BYTES_MAX;
use broky_proto::v1::Progress;
use broky_shard::{ReaderId, Shard};
use tokio::sync::Notify;

use super::progress::{Backlog, Lag};
use super::{ConnectionId, now_unix_ns};
use crate::threads::Cell;

/// The client, node or consumer group that reads a subscription.
#[derive(Default)]
pub(super) struct Reader {
    waker: Option<Waker>,
    /// The client's connection. `None` when the reader is another node or a consumer group.
    pub(super) connection: Option<ConnectionId>,
    pub(super) name: Box<str>,
    /// When the subscription opened. `None` marks an unused entry of `Readers::table`.
    pub(super) opened: Option<Instant>,
    /// The progress that the client has reported. `None` when it reports none.
    taken: Option<Taken>,
    /// The subscription of an event stream, and the secret of its ticket.
    secret: Option<(ReaderId, u64)>,
}

/// The progress that a client has reported.
struct Taken {
    messages: u64,
    /// The broker's timestamp of the newest message that the client's program has taken, in Unix nanoseconds.
    ts_broker: i64,
    /// The time since which the client has had unread messages, in Unix nanoseconds. `None` when the client's program
    /// has taken all sent messages.
    waiting_since: Option<i64>,
}

/// The client behind each subscription, by the index of the subscription.
#[derive(Default)]
pub(super) struct Readers {
    table: AtomicRefCell<Vec<Reader>>,
    /// Notified when a subscription opens.
    pub(super) opened: Notify,
    /// The latest measured lag.
    pub(super) lag: Cell<Lag>,
}

impl Readers {
    /// Registers the reader of a subscription. `connection` is `None` when the reader is another node or a consumer
    /// group.
    pub(super) fn open(&self, id: ReaderId, connection: Option<ConnectionId>, name: &str) {
        let end = name.floor_char_boundary(NAME_BYTES_MAX);
        let name = name.get(..end).unwrap_or_default().into();
        let mut readers = self.table.borrow_mut();
        if readers.len() <= id.index() {
            readers.resize_with(id.index() + 1, Default::default);
        }
        if let Some(reader) = readers.get_mut(id.index()) {
            *reader = Reader { connection, name, opened: Some(Instant::now()), ..Reader::default() };
        }
        self.opened.notify_one();
    }

    pub(super) fn close(&self, id: ReaderId) {
        let mut readers = self.table.borrow_mut();
        if let Some(reader) = readers.get_mut(id.index()) {
            *reader = Reader::default();
        }
        while readers.last().is_some_and(|reader| reader.opened.is_none()) {
            readers.pop();
        }
    }

    /// Registers the reader's task, so that [`wake`](Self::wake) wakes it when the next frame is ready.
    pub(super) fn wait(&self, id: ReaderId, cx: &Context<'_>) {
        if let Some(reader) = self.table.borrow_mut().get_mut(id.index())
            && !reader.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker()))
        {
            reader.waker = Some(cx.waker().clone());
        }
    }

    /// Whether a reader has had all frames that were ready.
    pub(super) fn is_waiting(&self, id: ReaderId) -> bool {
        self.table.borrow().get(id.index()).is_some_and(|reader| reader.waker.is_some())
    }

    pub(super) fn wake_all(&self) {
        self.table.borrow_mut().iter_mut().filter_map(|reader| reader.waker.take()).for_each(Waker::wake);
    }

    /// Wakes the readers that wait for their next frame.
    pub(super) fn wake(&self, ids: impl Iterator<Item = ReaderId>) {
        let mut readers = self.table.borrow_mut();
        for id in ids {
            if let Some(waker) = readers.get_mut(id.index()).and_then(|reader| reader.waker.take()) {
                waker.wake();
            }
        }
    }

    pub(super) fn connection_of(&self, id: ReaderId) -> Option<ConnectionId> {
        self.table.borrow().get(id.index())?.connection
    }

    pub(super) fn set_secret(&self, id: ReaderId, secret: u64) {
        if let Some(reader) = self.table.borrow_mut().get_mut(id.index()) {
            reader.secret = Some((id, secret));
        }
    }

    /// The subscription with this index, if it has this secret.
    pub(super) fn find(&self, index: usize, secret: u64) -> Option<ReaderId> {
        let (id, own) = self.table.borrow().get(index)?.secret?;
        (own == secret).then_some(id)
    }

    /// Records the progress that a client has reported.
    pub(super) fn note_progress(&self, shard: &Shard, id: ReaderId, progress: &Progress) {
        let sent_messages = shard.sent_messages(id);
        let mut readers = self.table.borrow_mut();
        let Some(reader) = readers.get_mut(id.index()) else { return };
        let waiting_since = match &reader.taken {
            // The requests of an HTTP client can overtake one another.
            Some(taken) if progress.messages < taken.messages => return,
            Some(taken) => taken.waiting_since,
            // Before the first report, the node notes no times of frames.
            None => reader.opened.and_then(|at| now_unix_ns().checked_sub(at.elapsed().as_nanos().try_into().ok()?)),
        };
        reader.taken = Some(Taken {
            messages: progress.messages.min(sent_messages),
            ts_broker: progress.ts_broker,
            waiting_since: waiting_since.filter(|_| progress.messages < sent_messages),
        });
    }

    /// Call this after sending a frame to a subscriber. If the subscriber was caught up and now has unread messages,
    /// records the current time as the start of its lag.
    pub(super) fn note_sent(&self, shard: &Shard, id: ReaderId) {
        let mut readers = self.table.borrow_mut();
        let taken = readers.get_mut(id.index()).and_then(|reader| reader.taken.as_mut());
        let Some(taken) = taken.filter(|taken| taken.waiting_since.is_none()) else { return };
        if shard.sent_messages(id) > taken.messages {
            taken.waiting_since = Some(now_unix_ns());
        }
    }

    /// Calls `look` with the reader of a subscription. `None` when the subscription is closed.
    pub(super) fn look<T>(&self, id: ReaderId, look: impl FnOnce(&Reader) -> T) -> Option<T> {
        self.table.borrow().get(id.index()).map(look)
    }
}

impl Reader {
    /// Number of messages that the client's program has taken, of those that were sent.
    pub(super) fn taken_of(&self, sent_messages: u64) -> u64 {
        self.taken.as_ref().map_or(sent_messages, |taken| taken.messages)
    }

    /// How far the reader is behind: in messages, and in seconds.
    pub(super) fn lag(&self, backlog: &Backlog, now: i64) -> (u64, f64) {
        let waiting = backlog.sent_messages.saturating_sub(self.taken_of(backlog.sent_messages));
        let waiting_since =
            self.taken.as_ref().and_then(|taken| taken.waiting_since.map(|since| since.max(taken.ts_broker)));
        // The lag in seconds is the age of the oldest unread message. If there are sent messages that the client has not
        // taken, the oldest is among them. Otherwise it is the first unsent message.
        let since = waiting_since.filter(|_| waiting > 0).or(backlog.unread_since);
        #[expect(clippy::cast_precision_loss, reason = "shown with three digits")]
        let seconds = since.map_or(0.0, |since| now.saturating_sub(since).max(0) as f64 / 1e9);
        (backlog.unread_messages + waiting, seconds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress(sent_messages: u64, unread_messages: u64, unread_since: Option<i64>) -> Backlog {
        Backlog { sent_messages, unread_messages, unread_since, ..Backlog::default() }
    }

    #[test]
    fn messages_in_buffers_count_until_the_program_has_taken_them() {
        let second = 1_000_000_000;
        let taken = |messages, waiting_since| Reader {
            taken: Some(Taken { messages, ts_broker: 2 * second, waiting_since }),
            ..Reader::default()
        };
        let now = 10 * second;
        assert_eq!(taken(40, Some(3 * second)).lag(&progress(100, 7, Some(8 * second)), now), (67, 7.0));
        assert_eq!(taken(100, None).lag(&progress(100, 7, Some(8 * second)), now), (7, 2.0));
        assert_eq!(taken(100, None).lag(&progress(100, 0, None), now), (0, 0.0));
        // This client does not report its progress.
        assert_eq!(Reader::default().lag(&progress(100, 7, Some(8 * second)), now), (7, 2.0));
    }
}
