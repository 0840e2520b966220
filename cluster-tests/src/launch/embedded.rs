//! A broky node inside the test's process.

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use broky_client::{Client, SubscribeOptions};
use broky_node::{Node, NodeConfig};
use broky_ring::lineage;

use crate::http::get;
use crate::launch::free_address;
use crate::metrics::Metrics;
use crate::turns;
use crate::wait::{DEADLINE, in_time, until};

/// Default memory of a test node, in bytes.
const MEMORY_BYTES: usize = 64 << 20;
/// Metrics that must be zero after all clients have disconnected.
const LEFTOVERS: [&str; 6] = [
    "broky_connections_memory_bytes",
    "broky_connections_open",
    "broky_delivery_subscriptions",
    "broky_delivery_interests",
    "broky_push_requests_waiting",
    "broky_push_inbound_bytes",
];

/// A node that runs inside the test's process, on free ports.
#[derive(Debug)]
pub struct TestNode {
    /// The running node. `None` after the test has stopped the node.
    node: Option<Node>,
    client_address: SocketAddr,
    peer_address: SocketAddr,
    admin_address: SocketAddr,
}

impl TestNode {
    /// Starts a node with this number of workers.
    #[must_use]
    pub fn start(workers: u16) -> Self {
        Self::start_with(workers, |_| ())
    }

    /// Starts a node whose clients outlive it. No other test gets its client port after its stop.
    #[must_use]
    pub fn start_on_own_port(workers: u16) -> Self {
        Self::start_with(workers, |config| config.listen = free_address().unwrap())
    }

    /// Starts a node with changed settings, when the test has its turn ([`turns`]).
    ///
    /// # Panics
    /// When the node does not start.
    #[must_use]
    pub fn start_with(workers: u16, change: impl FnOnce(&mut NodeConfig)) -> Self {
        turns::take();
        let mut config = NodeConfig::new("test");
        config.listen = SocketAddr::from(([127, 0, 0, 1], 0));
        config.peer_listen = config.listen;
        config.admin_listen = config.listen;
        config.memory_bytes = MEMORY_BYTES;
        config.workers = NonZeroU16::new(workers);
        config.always_moves = true;
        change(&mut config);
        // A node creates its own tokio runtimes. Tokio forbids that on a thread of another runtime, so start the node
        // on a new thread.
        let node = std::thread::spawn(|| Node::start(config)).join().unwrap().unwrap();
        let (client_address, peer_address, admin_address) =
            (node.client_address(), node.peer_address(), node.admin_address());
        Self { node: Some(node), client_address, peer_address, admin_address }
    }

    /// The address for clients.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.client_address
    }

    /// The address for other nodes.
    #[must_use]
    pub fn peer_address(&self) -> SocketAddr {
        self.peer_address
    }

    /// The address of the admin HTTP interface.
    #[must_use]
    pub fn admin(&self) -> SocketAddr {
        self.admin_address
    }

    /// Connects a client to this node.
    pub async fn client(&self) -> Client {
        client_of(self.client_address).await
    }

    /// The current metrics of the node. Waits while the node answers with 503, because a worker is too busy to report.
    pub async fn metrics(&self) -> Metrics {
        let scrape = async || get(self.admin_address, "/metrics").await;
        let answer = until("all workers report", scrape, |answer| answer.status != 503).await;
        assert_eq!(answer.status, 200, "{}", answer.body);
        Metrics::parse(&answer.body).unwrap()
    }

    /// Waits until a metric satisfies a condition.
    pub async fn until(&self, name: &str, is_met: impl Fn(f64) -> bool) {
        until(name, async || self.metrics().await.get(name), |value| is_met(*value)).await;
    }

    /// Waits until the node has released all memory and other state of its former clients. All clients must have
    /// disconnected.
    pub async fn until_nothing_is_left(&self) {
        let look = async || {
            let metrics = self.metrics().await;
            let left = LEFTOVERS.into_iter().map(|name| (name, metrics.get(name)));
            left.filter(|(_, value)| *value != 0.0).collect::<Vec<_>>()
        };
        until("nothing is left of the clients", look, Vec::is_empty).await;
    }

    /// Stops the node in the same way as SIGTERM.
    pub async fn stop(mut self) {
        let node = self.node.take().unwrap();
        in_time("the node stops", tokio::task::spawn_blocking(|| node.stop())).await.unwrap();
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        // If the test did not call `stop`, for example after a failure, the node still runs. Stop it on another thread,
        // because a stopping node waits for its clients, which may run on this thread.
        if let Some(node) = self.node.take() {
            std::thread::spawn(|| drop(node));
        }
    }
}

/// Connects a client to the node at this address. After a disconnect, the client retries quickly. It waits for a slow
/// node as long as the test does.
///
/// # Panics
/// When the client cannot connect.
pub async fn client_of(address: SocketAddr) -> Client {
    let builder = Client::builder().address(address.to_string()).connect_timeout(DEADLINE);
    builder.backoff(Duration::from_millis(1), Duration::from_millis(50)).connect().await.unwrap()
}

/// The offset at which the vbuckets of this node's cluster began.
///
/// # Panics
/// When the node does not answer.
pub async fn first_offset(address: SocketAddr) -> u64 {
    let client = client_of(address).await;
    let cluster = client.topology().await.unwrap().cluster_id;
    client.close().await;
    lineage::first_offset(cluster, lineage::first_lineage(cluster)).0
}

/// The options of a subscription that does not leave a slow node. So a reconnect shows that its connection has broken.
#[must_use]
pub fn patient(pattern: &'static str) -> SubscribeOptions {
    SubscribeOptions { silence_timeout: DEADLINE, ..SubscribeOptions::new([pattern]) }
}
