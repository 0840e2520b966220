//! Many producers that push large messages as fast as the cluster takes them.
//!
//! All producers fill their buffers before one sends. So the burst is strong even when the harness is slower than the nodes.
//! A dropped producer still sends its buffer. So the producers have a runtime of their own, and the burst ends with that runtime.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use broky_client::{ClientBuilder, MessageRef, Producer, ProducerOptions};
use broky_proto::limits::MESSAGE_BYTES_MAX;
use futures_util::future::join_all;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::PERIOD;
use crate::error::HarnessError;
use crate::secure::builder;

/// The producers take these sizes in turn. The last one leaves room for the key.
const PAYLOAD_BYTES: [usize; 3] = [64 << 10, 256 << 10, MESSAGE_BYTES_MAX - 256];
/// The buffers of all producers together. With 200 producers, each has the default.
const BUFFER_BYTES: usize = 800 << 20;
/// The burst begins without the producers that have no connection by then. A node may refuse them for its memory.
const CONNECT_LIMIT: Duration = Duration::from_secs(10);

/// A running burst. Dropping this value ends it.
pub(super) struct Burst {
    settled_bytes: Arc<AtomicU64>,
    stop: oneshot::Sender<()>,
    thread: JoinHandle<io::Result<Totals>>,
}

/// The result of a burst.
pub(super) struct Totals {
    /// The payloads in the producers' buffers at the start.
    pub(super) buffered_bytes: u64,
    /// The large messages that the cluster has confirmed.
    pub(super) committed: u64,
}

struct Pusher {
    producer: Producer,
    number: usize,
    payload: Vec<u8>,
}

impl Burst {
    /// Returns when the producers begin to send.
    pub(super) async fn start(addresses: Vec<String>, producers: usize) -> Result<Self, HarnessError> {
        // Each producer connects to each node.
        let files = getrlimit(Resource::Nofile).maximum;
        let raised = setrlimit(Resource::Nofile, Rlimit { current: files, maximum: files });
        raised.map_err(|error| HarnessError::answer("raise the limit of open files", error))?;
        let clients = (0..producers).map(|_| builder().addresses(addresses.clone())).collect();
        let (begin, begun) = oneshot::channel();
        let (stop, stopped) = oneshot::channel();
        let settled_bytes = Arc::new(AtomicU64::new(0));
        let shared = Arc::clone(&settled_bytes);
        let thread = tokio::task::spawn_blocking(move || {
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?
                .block_on(run(clients, &shared, begin, stopped))
        });
        // After an error of the thread, `stop` reports it.
        let _ = begun.await;
        Ok(Self { settled_bytes, stop, thread })
    }

    /// About the size of the messages that have an outcome.
    pub(super) fn settled_bytes(&self) -> u64 {
        self.settled_bytes.load(Relaxed)
    }

    /// Closes all connections.
    pub(super) async fn stop(self) -> Result<Totals, HarnessError> {
        drop(self.stop);
        let ended = self.thread.await.map_err(io::Error::other).flatten();
        ended.map_err(HarnessError::io("run the producers of a burst"))
    }
}

/// Drops `begin` when the buffers are full, and ends when the sender of `stopped` is dropped.
async fn run(
    clients: Vec<ClientBuilder>,
    settled_bytes: &AtomicU64,
    begin: oneshot::Sender<()>,
    stopped: oneshot::Receiver<()>,
) -> io::Result<Totals> {
    let buffer_bytes = BUFFER_BYTES / clients.len();
    let in_flight_bytes_max = buffer_bytes.min(ProducerOptions::default().in_flight_bytes_max);
    let mut pushers = Vec::new();
    for (number, client) in clients.into_iter().enumerate() {
        let options = ProducerOptions { in_flight_bytes_max, ..ProducerOptions::default() };
        let producer = client.connect_lazily().and_then(|it| it.producer_with(options)).map_err(io::Error::other)?;
        let payload = vec![0; PAYLOAD_BYTES.into_iter().cycle().nth(number).unwrap_or_default()];
        pushers.push(Pusher { producer, number, payload });
    }
    let _ = tokio::time::timeout(CONNECT_LIMIT, join_all(pushers.iter().map(Pusher::connect))).await;
    let committed = || pushers.iter().map(|it| it.producer.summary().committed).sum::<u64>();
    let before = committed();
    let buffered_bytes = pushers.iter().map(Pusher::fill).sum();
    drop(begin);
    tokio::select! {
        biased;
        _ = stopped => {}
        _ = join_all(pushers.iter().map(|it| it.refill(settled_bytes))) => {}
    }
    Ok(Totals { buffered_bytes, committed: committed() - before })
}

impl Pusher {
    async fn connect(&self) {
        let _ = self.producer.send(MessageRef::new(self.key(0).as_bytes(), b"")).await;
    }

    /// Fills the buffer without a wait, so the runtime sends nothing meanwhile. Returns the size of the payloads.
    fn fill(&self) -> u64 {
        let fits =
            |turn: &u64| self.producer.try_push(MessageRef::new(self.key(*turn).as_bytes(), &self.payload)).is_ok();
        ((0_u64..).take_while(fits).count() * self.payload.len()) as u64
    }

    /// Replaces each message that leaves the buffer. The cluster may reject the messages, or let them wait.
    async fn refill(&self, settled_bytes: &AtomicU64) {
        for turn in 0..=u64::MAX {
            if self.producer.push_detached(MessageRef::new(self.key(turn).as_bytes(), &self.payload)).await.is_err() {
                tokio::time::sleep(PERIOD).await;
            }
            settled_bytes.fetch_add(self.payload.len() as u64, Relaxed);
        }
    }

    fn key(&self, turn: u64) -> String {
        format!("!system/shipped/burst.{}.{turn}", self.number)
    }
}
