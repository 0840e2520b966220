//! Tracks the client of each subscription, and its lag.
//!
//! A sent message may wait for a long time in socket buffers and HTTP/2 windows, and should count as lag during that
//! time. So a client can report how many messages its application has *taken* from the client library. Without such
//! reports, a message counts as taken when the node has sent it, unless the subscriber [resumes regularly](super::resumes).

use std::task::{Context, Waker};
use std::time::Instant;

use atomic_refcell::AtomicRefCell;
use broky_proto::frame::PREFIX_LEN;
use broky_proto::limits::NAME_BYTES_MAX;
use broky_proto::v1::Progress;
use broky_proto::wire::{Fields, stored_messages};
use broky_shard::{ReaderId, Shard};
use tokio::sync::Notify;

use super::progress::{Backlog, Lag};
use super::{ConnectionId, now_unix_ns};
use crate::threads::Cell;

/// The client, node or consumer group that reads a subscription.
#[derive(Default)]
pub(super) struct Reader {
    waker: Option<Waker>,
    /// The client's connection. `None` when the reader is a node, a consumer group, or absent.
    pub(super) connection: Option<ConnectionId>,
    pub(super) name: Box<str>,
    /// When the subscription opened. `None` marks an unused entry of `Readers::table`.
    pub(super) opened: Option<Instant>,
    /// The progress that the client has reported. `None` when it reports none.
    taken: Option<Taken>,
    /// The subscription of an event stream, and the secret of its ticket.
    secret: Option<(ReaderId, u64)>,
    /// Whether only the next call of the subscriber takes the messages of this one.
    awaits_resume: bool,
    /// When the call of such a subscriber ended, and the number of messages that it had got.
    pub(super) absence: Option<(Instant, u64)>,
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
    /// Registers the reader of a subscription. `connection` is `None` when the reader is a node or a consumer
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

    /// Wakes the readers that wait for their next frame, and empties `ids`.
    pub(super) fn wake(&self, ids: &mut Vec<ReaderId>) {
        let mut readers = self.table.borrow_mut();
        // Each turn ends with a write to each connection that it has served. So the readers of one connection run together.
        ids.sort_by_key(|id| readers.get(id.index()).and_then(|reader| reader.connection));
        for id in ids.drain(..) {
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

    /// Counts all messages of a subscription as lag.
    pub(super) fn await_resume(&self, id: ReaderId) {
        if let Some(reader) = self.table.borrow_mut().get_mut(id.index()) {
            reader.awaits_resume = true;
            reader.taken = Some(Taken { messages: 0, ts_broker: 0, waiting_since: None });
        }
    }

    /// Notes that a subscription has outlived its call.
    pub(super) fn note_absent(&self, shard: &Shard, id: ReaderId) {
        if let Some(reader) = self.table.borrow_mut().get_mut(id.index()) {
            reader.connection = None;
            reader.absence = Some((Instant::now(), shard.sent_messages(id)));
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
    pub(super) fn note_sent(&self, shard: &Shard, id: ReaderId, frame: &[u8]) {
        let mut readers = self.table.borrow_mut();
        let Some(Reader { taken: Some(taken), awaits_resume, .. }) = readers.get_mut(id.index()) else { return };
        // The messages after a resume have already waited during earlier calls.
        if *awaits_resume && let Some(stored) = stored_at(frame) {
            taken.waiting_since = Some(taken.waiting_since.map_or(stored, |since| since.min(stored)));
        } else if taken.waiting_since.is_none() && shard.sent_messages(id) > taken.messages {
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
    fn taken_of(&self, sent_messages: u64) -> u64 {
        self.taken.as_ref().map_or(sent_messages, |taken| taken.messages)
    }

    /// Number of messages that have reached the client, as far as the node knows.
    pub(super) fn delivered_of(&self, sent_messages: u64) -> u64 {
        match self.absence {
            Some((_, delivered)) => delivered,
            None if self.awaits_resume => sent_messages,
            None => self.taken_of(sent_messages),
        }
    }

    /// False for a node, and for a consumer group.
    pub(super) fn is_subscriber(&self) -> bool {
        self.connection.is_some() || self.absence.is_some()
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

/// When the first message of a framed delivery was stored, in Unix nanoseconds. `None` unless the delivery begins with a message.
fn stored_at(frame: &[u8]) -> Option<i64> {
    let (_, message) = stored_messages(frame.get(PREFIX_LEN..)?).next()?.ok()?;
    Some(Fields::scan(message).ok()?.ts_broker)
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
