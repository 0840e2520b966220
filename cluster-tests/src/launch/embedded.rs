//! Nodes inside the test's process.

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use broky_client::{Client, SubscribeOptions};
use broky_node::{Node, NodeConfig};
use broky_proto::id::VBucketCount;
use broky_ring::lineage;

use super::cluster::founders;
use super::{NodeSpec, VBUCKETS, free_address};
use crate::http::get;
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

/// A node that runs inside the test's process, on free ports. It holds `None` only during its stop.
#[derive(Debug)]
pub struct TestNode(Option<Node>);

impl TestNode {
    /// Starts a node with this number of workers, and with [`VBUCKETS`].
    #[must_use]
    pub fn start(workers: u16) -> Self {
        Self::start_with(workers, use_few_vbuckets)
    }

    /// Starts a node whose clients outlive it. No other test gets its client port after its stop.
    #[must_use]
    pub fn start_on_own_port(workers: u16) -> Self {
        Self::start_with(workers, |config| {
            use_few_vbuckets(config);
            config.listen = free_address().unwrap();
        })
    }

    /// Starts a node with changed settings and the default number of vbuckets, when the test has its turn ([`turns`]).
    #[must_use]
    pub fn start_with(workers: u16, change: impl FnOnce(&mut NodeConfig)) -> Self {
        let spec = NodeSpec { name: Some("test".to_owned()), workers: Some(workers), ..NodeSpec::default() };
        Self::start_all(&[spec], std::iter::once(change)).remove(0)
    }

    /// Starts small nodes with these names, which found one cluster together. Waits until each is ready.
    pub async fn start_cluster(names: &[&str], workers: u16, change: fn(&mut NodeConfig)) -> Vec<Self> {
        let mut specs = founders(names, &[]);
        specs.iter_mut().for_each(|spec| spec.workers = Some(workers));
        let nodes = Self::start_all(&specs, std::iter::repeat(change));
        for node in &nodes {
            until("the node is ready", async || get(node.admin(), "/readyz").await.status, |it| *it == 200).await;
        }
        nodes
    }

    fn start_all(specs: &[NodeSpec], changes: impl Iterator<Item = impl FnOnce(&mut NodeConfig)>) -> Vec<Self> {
        turns::take();
        let mut starts = Vec::new();
        for (spec, change) in specs.iter().zip(changes) {
            let mut config = config_of(spec);
            change(&mut config);
            // A start returns only when the cluster is founded. It also creates tokio runtimes, and tokio forbids that
            // on a thread of another runtime.
            starts.push(std::thread::spawn(|| Node::start(config).unwrap()));
        }
        starts.into_iter().map(|start| Self(Some(start.join().unwrap()))).collect()
    }

    /// The address for clients.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.0.as_ref().unwrap().client_address()
    }

    /// The address for other nodes.
    #[must_use]
    pub fn peer_address(&self) -> SocketAddr {
        self.0.as_ref().unwrap().peer_address()
    }

    /// The address of the admin HTTP interface.
    #[must_use]
    pub fn admin(&self) -> SocketAddr {
        self.0.as_ref().unwrap().admin_address()
    }

    /// Connects a client to this node.
    pub async fn client(&self) -> Client {
        client_of(self.address()).await
    }

    /// The current metrics of the node. Waits while the node answers with 503, because a worker is too busy to report.
    pub async fn metrics(&self) -> Metrics {
        let scrape = async || get(self.admin(), "/metrics").await;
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
        let node = self.0.take().unwrap();
        in_time("the node stops", tokio::task::spawn_blocking(|| node.stop())).await.unwrap();
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        // If the test did not call `stop`, for example after a failure, the node still runs. Stop it on another thread,
        // because a stopping node waits for its clients, which may run on this thread.
        if let Some(node) = self.0.take() {
            std::thread::spawn(|| drop(node));
        }
    }
}

/// Gives a node [`VBUCKETS`], so that it starts faster.
pub fn use_few_vbuckets(config: &mut NodeConfig) {
    config.vbuckets = VBucketCount::new(VBUCKETS).unwrap();
}

/// The settings of a node with this name, these addresses, and this cluster. Flags and folders do not apply.
fn config_of(spec: &NodeSpec) -> NodeConfig {
    let mut config = NodeConfig::new(spec.name.as_deref().unwrap());
    config.listen = spec.client;
    config.peer_listen = spec.peer;
    config.admin_listen = spec.admin;
    config.join = spec.join.iter().map(SocketAddr::to_string).collect();
    config.expect = spec.expect.map(|count| count.try_into().unwrap());
    config.workers = spec.workers.and_then(NonZeroU16::new);
    config.vbuckets = spec.vbuckets.map_or(config.vbuckets, |count| VBucketCount::new(count).unwrap());
    config.memory_bytes = MEMORY_BYTES;
    config.always_moves = true;
    config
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
