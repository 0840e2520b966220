//! The hub passes messages from the cluster to the client connections.
//!
//! Connections with the same patterns form a group, called an *interest*. The hub handles each batch of messages from
//! the cluster in two steps:
//!
//! 1. [`Hub::deliver`] appends each message to the buffer of every interest that matches the message's topic.
//! 2. [`Hub::flush`] queues each buffer, now called a *chunk*, for all connections of its interest. They share the
//!    bytes.
//!
//! So a message is encoded once per interest, and a connection is woken once per batch. The hub also caches the
//! matching interests of each topic, because most topics have many messages.
//!
//! **Invariant:** subscriptions never change between the two steps. Otherwise a connection that moves to another
//! interest would miss the messages in the buffer of its old interest.

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use rmp::encode;
use slab::Slab;

use super::fault::Fault;
use super::interests::{ConnectionId, InterestId, Interests};
use super::metrics::{Counters, Report};
use super::msgpack::Cursor;
use super::queue::{Chunk, Memory, Queue};
use super::retained::Retained;

/// When a chunk (a buffer of encoded messages) reaches this size, the hub queues it for the subscribed connections. For
/// a slow connection, the hub drops whole chunks.
const CHUNK_BYTES: usize = 32 << 10;
/// Number of bytes that a connection takes from its queue for one write. Keep it small: once taken, messages stay in
/// memory until they are written, and [`Hub::trim`] cannot drop them.
const WRITE_BYTES: usize = 64 << 10;
/// When memory is short, the hub drops messages only from queues that are larger than this many bytes.
const TRIM_BYTES_MIN: usize = 1 << 10;
/// Maximum number of topics in the cache `routes`. The hub clears a full cache.
const ROUTES_MAX: usize = 4_096;

/// The connections, their subscriptions and their waiting messages.
#[derive(Default, Debug)]
pub(super) struct Hub {
    interests: Interests,
    connections: Slab<Connection>,
    /// A cache: for each recent topic, the interests that match it.
    routes: HashMap<Box<[u8]>, Route>,
    /// The value of [`Interests::changes`] for which `routes` is valid.
    changes: u64,
    /// The encoded messages that wait for [`Hub::flush`], indexed by [`InterestId`].
    open: Vec<OpenChunk>,
    /// The interests that have messages in `open`.
    pending: Vec<InterestId>,
    pub(super) counters: Counters,
    /// Tracks the memory that all queued messages use. `buffer_bytes_max` is the limit.
    memory: Memory,
    buffer_bytes_max: usize,
    retained: Option<Retained>,
}

#[derive(Debug)]
struct Connection {
    peer: SocketAddr,
    queue: Queue,
    /// Wakes the connection's task when `queue` gets messages.
    waker: Option<Waker>,
    /// Number of messages that the hub has dropped from `queue` in the current metrics interval.
    missed: u64,
}

#[derive(Debug)]
struct Route {
    /// The first bytes of each frame for this topic: the msgpack array header, and the encoded topic.
    frame_start: Vec<u8>,
    interests: Box<[InterestId]>,
}

#[derive(Clone, Default, Debug)]
struct OpenChunk {
    frames: Vec<u8>,
    messages: u64,
}

impl Connection {
    /// Adds messages for this connection, and wakes its task.
    fn push(&mut self, chunk: Chunk) {
        self.queue.push(chunk);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Hub {
    /// Creates a hub without connections. With `retained_bytes_max`, the hub retains the last message of each topic, up
    /// to this total size.
    pub(super) fn new(buffer_bytes_max: usize, retained_bytes_max: Option<usize>) -> Self {
        Self { buffer_bytes_max, retained: retained_bytes_max.map(Retained::new), ..Self::default() }
    }

    /// Number of connections.
    pub(super) fn connections(&self) -> usize {
        self.connections.len()
    }

    pub(super) fn connect(&mut self, peer: SocketAddr) -> ConnectionId {
        ConnectionId(self.connections.insert(Connection { peer, queue: Queue::default(), waker: None, missed: 0 }))
    }

    pub(super) fn disconnect(&mut self, connection: ConnectionId) {
        self.interests.remove(connection);
        self.connections.try_remove(connection.0);
    }

    /// Adds a subscription, and queues the retained messages that match `pattern`. Skips the retained messages of
    /// topics to which the connection is already subscribed.
    pub(super) fn subscribe(&mut self, connection: ConnectionId, pattern: &str) -> Result<(), Fault> {
        debug_assert!(self.pending.is_empty(), "each delivery ends with a flush");
        let retained = self.retained.iter().flat_map(|retained| retained.matching(pattern));
        let new = retained.filter(|(topic, _)| !self.interests.is_subscribed(connection, topic));
        let frames: Vec<Vec<u8>> = new.map(|(_, frame)| frame.to_vec()).collect();
        self.interests.subscribe(connection, pattern)?;
        if let Some(connection) = self.connections.get_mut(connection.0) {
            for frame in frames {
                connection.push(Chunk::new(frame, 1, &self.memory));
            }
        }
        self.trim();
        Ok(())
    }

    pub(super) fn unsubscribe(&mut self, connection: ConnectionId, pattern: &str) {
        debug_assert!(self.pending.is_empty(), "each delivery ends with a flush");
        self.interests.unsubscribe(connection, pattern);
    }

    /// Buffers a message for its subscribers until [`Hub::flush`].
    ///
    /// Drops an invalid message and returns false. The topic must be UTF-8, and the value must be exactly one msgpack
    /// value. Other broky clients can push any bytes, and invalid msgpack would make the rest of a subscriber's stream
    /// unreadable.
    #[inline]
    pub(super) fn deliver(&mut self, topic: &[u8], value: &[u8]) -> bool {
        let mut cursor = Cursor::new(value);
        let Ok(value) = cursor.value() else { return false };
        if !cursor.rest.is_empty() {
            return false;
        }
        if self.changes != self.interests.changes() {
            self.changes = self.interests.changes();
            self.routes.clear();
        }
        let route = match self.routes.get(topic) {
            Some(route) => route,
            None => {
                self.add_route(topic);
                let Some(route) = self.routes.get(topic) else { return false };
                route
            }
        };
        let mut is_full = false;
        for id in &route.interests {
            let Some(open) = self.open.get_mut(id.0) else { continue };
            if open.messages == 0 {
                self.pending.push(*id);
            }
            open.frames.extend_from_slice(&route.frame_start);
            open.frames.extend_from_slice(&value);
            open.messages += 1;
            is_full |= open.frames.len() >= CHUNK_BYTES;
        }
        if let Some(retained) = &mut self.retained
            && let Ok(topic) = std::str::from_utf8(topic)
        {
            retained.set(topic, &[&route.frame_start, &*value].concat());
        }
        if is_full {
            self.flush();
        }
        true
    }

    /// Moves the messages that [`Hub::deliver`] has buffered to the queues of their connections.
    pub(super) fn flush(&mut self) {
        for id in self.pending.drain(..) {
            let Some(open) = self.open.get_mut(id.0) else { continue };
            let OpenChunk { frames, messages } = std::mem::take(open);
            let chunk = Chunk::new(frames, messages, &self.memory);
            for connection in self.interests.connections(id) {
                if let Some(connection) = self.connections.get_mut(connection.0) {
                    connection.push(chunk.clone());
                }
            }
        }
        self.trim();
    }

    /// Drops queued messages until they fit into `buffer_bytes_max`. The longest queues, those of the slowest clients,
    /// are cut first. A queue loses its oldest messages.
    fn trim(&mut self) {
        if self.memory.used() <= self.buffer_bytes_max {
            return;
        }
        let queues = self.connections.iter().map(|(_, connection)| connection.queue.memory_bytes());
        let mut limit = queues.max().unwrap_or_default() / 2;
        while self.memory.used() > self.buffer_bytes_max && limit >= TRIM_BYTES_MIN {
            for (_, connection) in &mut self.connections {
                let missed = connection.queue.trim(limit);
                connection.missed += missed;
                self.counters.missed += missed;
            }
            limit /= 2;
        }
    }

    /// Moves waiting messages to `out`. Waits while there are none.
    pub(super) fn poll_take(
        &mut self,
        connection: ConnectionId,
        out: &mut VecDeque<Chunk>,
        cx: &Context<'_>,
    ) -> Poll<()> {
        let Some(connection) = self.connections.get_mut(connection.0) else { return Poll::Pending };
        connection.queue.take(WRITE_BYTES, out);
        if out.is_empty() {
            connection.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Ends a metrics interval: returns its counters, starts new ones, and sends the metrics to their subscribers.
    pub(super) fn report(&mut self, elapsed: Duration) -> Report {
        let mut slowest = None;
        for (_, connection) in &mut self.connections {
            let missed = std::mem::take(&mut connection.missed);
            if missed > slowest.map_or(0, |(_, most)| most) {
                slowest = Some((connection.peer, missed));
            }
        }
        let counters = std::mem::take(&mut self.counters);
        let omitted = self.retained.as_mut().map_or(0, |retained| std::mem::take(&mut retained.omitted));
        let report = Report { counters, connections: self.connections.len(), slowest, omitted, elapsed };
        for (topic, value) in report.messages() {
            self.deliver(topic.as_bytes(), &value);
        }
        self.flush();
        report
    }

    /// Adds a topic and its matching interests to `routes`. Ignores a topic that is not UTF-8.
    #[cold]
    fn add_route(&mut self, topic: &[u8]) {
        let Ok(text) = std::str::from_utf8(topic) else { return };
        if self.routes.len() == ROUTES_MAX {
            self.routes.clear();
        }
        let interests = self.interests.matching(text);
        if let Some(highest) = interests.last()
            && self.open.len() <= highest.0
        {
            self.open.resize(highest.0 + 1, OpenChunk::default());
        }
        let mut frame_start = Vec::with_capacity(topic.len() + 6);
        let is_written =
            encode::write_array_len(&mut frame_start, 2).is_ok() && encode::write_str(&mut frame_start, text).is_ok();
        debug_assert!(is_written, "writing to a vector cannot fail");
        self.routes.insert(topic.into(), Route { frame_start, interests });
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const BUFFER: usize = 1 << 20;

    fn connect(hub: &mut Hub, patterns: &[&str]) -> ConnectionId {
        let connection = hub.connect((Ipv4Addr::LOCALHOST, 1).into());
        for pattern in patterns {
            hub.subscribe(connection, pattern).unwrap();
        }
        connection
    }

    /// All bytes that the connection gets, and the number of their messages.
    fn received(hub: &mut Hub, connection: ConnectionId) -> (Vec<u8>, u64) {
        let (mut bytes, mut messages) = (Vec::new(), 0);
        loop {
            let mut chunks = VecDeque::new();
            if hub.poll_take(connection, &mut chunks, &Context::from_waker(Waker::noop())).is_pending() {
                return (bytes, messages);
            }
            for chunk in chunks {
                bytes.extend_from_slice(&chunk.bytes);
                messages += chunk.messages;
            }
        }
    }

    /// A subscriber receives exactly the bytes that the original lbroker sends.
    #[test]
    fn subscriber_gets_the_bytes_of_the_original() {
        let mut hub = Hub::new(BUFFER, None);
        let connection = connect(&mut hub, &["*"]);
        assert!(hub.deliver(b"t", b"\xc3"));
        hub.flush();
        assert_eq!(received(&mut hub, connection), (b"\x92\xa1t\xc3".to_vec(), 1));
    }

    /// A client that subscribes before a topic exists gets the topic's first message
    /// exactly once. Later changes of subscriptions must also take effect, although the hub has cached the topic.
    #[test]
    fn subscription_takes_effect_for_a_known_topic() {
        let mut hub = Hub::new(BUFFER, None);
        let early = connect(&mut hub, &["a"]);
        hub.deliver(b"a", b"\x01");
        hub.flush();
        let late = connect(&mut hub, &["?"]);
        hub.deliver(b"a", b"\x02");
        hub.flush();
        hub.unsubscribe(early, "a");
        hub.deliver(b"a", b"\x03");
        hub.flush();
        assert_eq!(received(&mut hub, early).0, b"\x92\xa1a\x01\x92\xa1a\x02");
        assert_eq!(received(&mut hub, late).0, b"\x92\xa1a\x02\x92\xa1a\x03");
    }

    /// With `--retain`, a new subscriber first gets the last message of each matching
    /// topic. No live message is lost or repeated.
    #[test]
    fn new_subscriber_gets_retained_messages_once_and_then_live_ones() {
        let mut hub = Hub::new(BUFFER, Some(BUFFER));
        for (topic, value) in [(b"a", b"\x01"), (b"b", b"\x02"), (b"a", b"\x03")] {
            hub.deliver(topic, value);
        }
        hub.flush();
        let connection = connect(&mut hub, &["a", "a", "*"]);
        hub.deliver(b"a", b"\x04");
        hub.flush();
        assert_eq!(received(&mut hub, connection), (b"\x92\xa1a\x03\x92\xa1b\x02\x92\xa1a\x04".to_vec(), 3));
    }

    /// A slow subscriber does not affect others. It misses its oldest messages, and the
    /// metrics count them.
    #[test]
    fn slow_connection_misses_the_oldest_messages_and_others_none() {
        let mut hub = Hub::new(4 * CHUNK_BYTES, None);
        let (slow, fast) = (connect(&mut hub, &["a"]), connect(&mut hub, &["*"]));
        let value = |number: u16| [&[0xcd][..], &number.to_be_bytes()].concat();
        let mut all = Vec::new();
        let numbers = 0x100..=u16::MAX;
        for number in numbers.clone() {
            hub.deliver(b"a", &value(number));
            if number % 1_000 == 0 {
                hub.flush();
                all.extend(received(&mut hub, fast).0);
            }
        }
        hub.flush();
        all.extend(received(&mut hub, fast).0);
        let expected: Vec<u8> =
            numbers.clone().flat_map(|number| [b"\x92\xa1a", &value(number)[..]].concat()).collect();
        assert!(all == expected, "the fast connection gets every message");
        let (rest, messages) = received(&mut hub, slow);
        assert!(!rest.is_empty() && expected.ends_with(&rest), "the slow one gets the latest messages, in order");
        assert_eq!(hub.counters.missed + messages, numbers.len() as u64);
        let report = hub.report(Duration::from_secs(1));
        assert_eq!(report.slowest.map(|(_, missed)| missed), Some(report.counters.missed));
    }

    /// The memory for queued messages is bounded. Connections with the same patterns
    /// share their messages, so this burst counts once towards the limit, not 200 times.
    #[test]
    fn burst_for_many_connections_costs_no_message() {
        let mut hub = Hub::new(BUFFER, None);
        let connections: Vec<_> = (0..200).map(|_| connect(&mut hub, &["a"])).collect();
        let value = [&b"\xc5\x40\x00"[..], &[7; 0x4000]].concat();
        for _ in 0..20 {
            hub.deliver(b"a", &value);
        }
        hub.flush();
        assert_eq!((hub.counters.missed, received(&mut hub, connections[0]).1), (0, 20));
    }

    #[test]
    fn invalid_topics_and_values_reach_no_client() {
        let mut hub = Hub::new(BUFFER, None);
        let connection = connect(&mut hub, &["*"]);
        for value in [&b""[..], b"text", b"\xa5cut", b"\xc1"] {
            assert!(!hub.deliver(b"a", value), "{value:?}");
        }
        assert!(!hub.deliver(b"\xff", b"\x01"));
        assert!(hub.deliver(b"a", b"\xd0\x01"));
        hub.flush();
        assert_eq!(received(&mut hub, connection).0, b"\x92\xa1a\x01");
    }

    /// The gateway publishes its metrics under `!system/metrics/`, and resets the
    /// counters after each interval.
    #[test]
    fn metrics_reach_their_subscribers_and_start_again() {
        let mut hub = Hub::new(BUFFER, None);
        let reader = connect(&mut hub, &["!system/metrics/*"]);
        let other = connect(&mut hub, &["*"]);
        hub.counters.commands = 5;
        assert_eq!(hub.report(Duration::from_secs(10)).counters.commands, 5);
        assert_eq!((received(&mut hub, reader).1, received(&mut hub, other).1), (6, 0));
        hub.disconnect(other);
        let report = hub.report(Duration::from_secs(10));
        assert_eq!((report.counters.commands, report.connections), (0, 1));
    }
}
