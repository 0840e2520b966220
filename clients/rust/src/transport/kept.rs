//! The connections that streams share, and the room on them.
//!
//! A stream reserves its room before the connection is open. So when thousands of streams lose their node at once, they
//! open only as many connections as they need.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use broky_proto::id::ClusterId;
use tokio::sync::{OnceCell, oneshot};
use tokio::time::Instant;

use super::connection::{Connection, Settings};

/// By default, a connection has room for as many streams as there are connections, within these limits. So few streams
/// get the speed of several connections, and 30,000 streams need about 300.
const STREAMS_MIN: usize = 8;
/// Every HTTP/2 server allows 100 streams. Heartbeats and the cluster map need some of them.
pub(super) const STREAMS_MAX: usize = 96;

/// The shared connections of a client.
#[derive(Default)]
pub(super) struct Kept {
    all: Vec<Arc<Dial>>,
    /// Whether the client is closed. It then keeps no connection.
    pub(super) is_closed: bool,
}

/// A connection that may not be open yet.
pub(super) struct Dial {
    address: Arc<str>,
    streams: Arc<Streams>,
    outcome: OnceCell<Result<Connection, String>>,
}

/// The streams of one connection. Its handles and its streams share this value.
#[derive(Default)]
pub(super) struct Streams {
    /// Number of open streams that carry messages.
    leases: AtomicUsize,
    /// Number of open streams that carry the cluster map. These streams carry little data, so they need no room.
    map_leases: AtomicUsize,
    /// Set when the socket is open: the time by which a working node has answered the offer of the plain framing, and has
    /// proven its cluster.
    pub(super) answer_due: OnceLock<Instant>,
    /// Dropping this ends the connection's heartbeats, so that the connection closes.
    pub(super) heartbeats: OnceLock<oneshot::Sender<()>>,
}

/// Reserves room for one stream on a connection. Dropping this value frees the room.
pub(crate) struct Lease {
    streams: Arc<Streams>,
    is_for_map: bool,
}

impl Kept {
    pub(super) fn close(&mut self) {
        self.is_closed = true;
        self.all.clear();
    }

    pub(super) fn keep(&mut self, connection: &Connection) {
        let outcome = OnceCell::from(Ok(connection.clone()));
        self.add(Dial {
            address: Arc::clone(connection.address()),
            streams: Arc::clone(connection.streams()),
            outcome,
        });
    }

    /// An open connection to this address, with or without room.
    pub(super) fn open_at(&self, address: &str) -> Option<&Connection> {
        let there = self.all.iter().filter(|dial| *dial.address == *address);
        there.filter_map(|dial| dial.open()).find(|connection| connection.is_usable())
    }

    /// Removes an open connection that no stream uses, and whose address `fits`.
    pub(super) fn take_free(&mut self, fits: impl Fn(&str) -> bool) -> Option<(Connection, Lease)> {
        self.all.retain(|dial| dial.is_usable());
        let at =
            self.all.iter().position(|dial| dial.streams.is_free() && dial.open().is_some() && fits(&dial.address))?;
        self.all.swap_remove(at).open().map(|connection| (connection.clone(), connection.lease()))
    }

    /// Reserves room on an open connection whose address `fits`.
    pub(super) fn share(&mut self, settings: &Settings, fits: impl Fn(&str) -> bool) -> Option<(Connection, Lease)> {
        let dial = self.with_room(settings, |dial| dial.open().is_some() && fits(&dial.address))?;
        dial.open().map(|connection| (connection.clone(), connection.lease()))
    }

    /// Reserves room on a connection to this address. [`Dial::connection`] opens it, if no other stream does.
    pub(super) fn reserve(&mut self, settings: &Settings, address: &Arc<str>) -> (Arc<Dial>, Lease) {
        let dial = self.with_room(settings, |dial| dial.address == *address).unwrap_or_else(|| {
            self.add(Dial { address: Arc::clone(address), streams: Arc::default(), outcome: OnceCell::new() })
        });
        let lease = Lease::new(&dial.streams, false);
        (dial, lease)
    }

    fn with_room(&mut self, settings: &Settings, fits: impl Fn(&Dial) -> bool) -> Option<Arc<Dial>> {
        let room = settings.streams_per_connection.unwrap_or(self.all.len().clamp(STREAMS_MIN, STREAMS_MAX));
        // The check of a connection takes locks, so check only the chosen one.
        loop {
            let at =
                self.all.iter().position(|dial| dial.streams.leases.load(Ordering::Relaxed) < room && fits(dial))?;
            match self.all.get(at).filter(|dial| dial.is_usable()) {
                Some(dial) => return Some(Arc::clone(dial)),
                None => drop(self.all.remove(at)),
            }
        }
    }

    fn add(&mut self, dial: Dial) -> Arc<Dial> {
        let dial = Arc::new(dial);
        self.all.retain(|dial| dial.is_usable());
        self.all.extend((!self.is_closed).then(|| Arc::clone(&dial)));
        dial
    }
}

impl Dial {
    /// The connection, or the error of the one attempt that all its streams share.
    pub(super) async fn connection(
        &self,
        settings: &Settings,
        cluster: Option<ClusterId>,
    ) -> Result<Connection, String> {
        // The future of a TLS handshake is large, and most streams only wait.
        let dial = || Box::pin(Connection::dial(&self.address, settings, cluster, Arc::clone(&self.streams)));
        self.outcome.get_or_init(dial).await.clone()
    }

    pub(super) fn answer_due(&self) -> Option<Instant> {
        self.streams.answer_due.get().copied()
    }

    fn open(&self) -> Option<&Connection> {
        self.outcome.get()?.as_ref().ok()
    }

    fn is_usable(&self) -> bool {
        match self.outcome.get() {
            Some(outcome) => outcome.as_ref().is_ok_and(Connection::is_usable),
            None => !self.streams.is_free(),
        }
    }
}

impl Streams {
    fn is_free(&self) -> bool {
        self.leases.load(Ordering::Relaxed) == 0 && self.map_leases.load(Ordering::Relaxed) == 0
    }
}

impl Lease {
    pub(super) fn new(streams: &Arc<Streams>, is_for_map: bool) -> Self {
        let lease = Self { streams: Arc::clone(streams), is_for_map };
        lease.count().fetch_add(1, Ordering::Relaxed);
        lease
    }

    fn count(&self) -> &AtomicUsize {
        if self.is_for_map { &self.streams.map_leases } else { &self.streams.leases }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.count().fetch_sub(1, Ordering::Relaxed);
    }
}
