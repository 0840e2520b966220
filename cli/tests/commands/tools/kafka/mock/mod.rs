//! A mock of a Kafka cluster, with brokers on loopback ports.
//!
//! The mock follows Kafka's protocol guide and source. It shares no code with `broky kafka`, so it checks that client
//! independently. A request that breaks the protocol fails the test.
//!
//! - [`cluster`] and [`log`]: the state, which tests change with [`Kafka::with`].
//! - [`connection`], [`apis`] and [`fetch`]: the answers. [`releases`] has their versions.
//! - [`sasl`] and [`tls`]: security.
//! - [`wire`] and [`batches`]: the encodings.

mod apis;
mod batches;
mod cluster;
mod connection;
mod fetch;
mod log;
mod releases;
mod sasl;
mod tls;
mod wire;

use std::net::{TcpListener, TcpStream};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};

use rustls::{ServerConfig, ServerConnection, StreamOwned};

pub(super) use self::batches::{Batch, CREATE_TIME_MS, Marker};
use self::cluster::{Broker, Cluster};
pub(super) use self::log::Partition;
pub(super) use self::releases::{Api, Release};
pub(super) use self::sasl::Account;
pub(super) use self::tls::{Authority, ClientAuth};
use crate::process::until;

/// A running cluster. It starts with the empty topic `t`, which has one partition at broker 0.
pub(super) struct Kafka(Arc<Shared>);

struct Shared {
    cluster: Mutex<Cluster>,
    /// Wakes the waiting fetches.
    changed: Condvar,
    tls: Option<Arc<ServerConfig>>,
    has_bad_request: AtomicBool,
}

impl Kafka {
    /// Starts one broker of the default release.
    pub(super) fn start() -> Self {
        Self::start_with(Release::default(), 1)
    }

    pub(super) fn start_with(release: Release, brokers: usize) -> Self {
        Self::listen(release, brokers, None)
    }

    /// Starts one broker that requires TLS.
    pub(super) fn start_with_tls(tls: Arc<ServerConfig>) -> Self {
        Self::listen(Release::default(), 1, Some(tls))
    }

    fn listen(release: Release, brokers: usize, tls: Option<Arc<ServerConfig>>) -> Self {
        let listeners: Vec<_> = (0..brokers).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
        let mut cluster = Cluster::default();
        cluster.release = release;
        cluster.brokers = listeners.iter().map(|listener| Broker::new(listener.local_addr().unwrap())).collect();
        cluster.create("t", 1);
        let shared = Shared { cluster: cluster.into(), changed: Condvar::new(), tls, has_bad_request: false.into() };
        let shared = Arc::new(shared);
        for (broker, listener) in listeners.into_iter().enumerate() {
            let shared = Arc::clone(&shared);
            std::thread::spawn(move || {
                for stream in listener.incoming().flatten() {
                    let shared = Arc::clone(&shared);
                    std::thread::spawn(move || shared.serve(broker, &stream));
                }
            });
        }
        Self(shared)
    }

    pub(super) fn address(&self, broker: usize) -> String {
        self.with(|cluster| cluster.brokers[broker].address.to_string())
    }

    /// Reads or changes the cluster. Clients see all changes of one call at once.
    pub(super) fn with<T>(&self, change: impl FnOnce(&mut Cluster) -> T) -> T {
        let outcome = change(&mut self.0.cluster.lock().unwrap());
        self.0.changed.notify_all();
        outcome
    }

    /// Changes partition 0 of the topic `t`.
    pub(super) fn log(&self, change: impl FnOnce(&mut Partition) -> &mut Partition) {
        self.with(|cluster| _ = change(cluster.partition("t", 0)));
    }

    /// Appends one batch to partition 0 of the topic `t`.
    pub(super) fn append(&self, values: &[impl AsRef<str>]) {
        self.log(|log| log.append(values));
    }

    /// Waits until this broker has received `count` further requests of this API.
    pub(super) fn until_asked(&self, broker: usize, api: Api, count: usize) {
        let so_far = || self.0.cluster.lock().unwrap().brokers[broker].arrivals(api).len();
        let wanted = so_far() + count;
        until(&format!("broker {broker} gets {count} requests of {api:?}"), || (so_far() >= wanted).then_some(()));
    }
}

impl Drop for Kafka {
    fn drop(&mut self) {
        let has_bad_request = self.0.has_bad_request.load(Ordering::Relaxed);
        assert!(!has_bad_request || std::thread::panicking(), "a request broke the protocol; see the panic above");
    }
}

impl Shared {
    fn serve(&self, broker: usize, stream: &TcpStream) {
        let Ok(client) = stream.peer_addr() else { return };
        stream.set_nodelay(true).unwrap();
        match &mut self.cluster.lock().unwrap().brokers[broker] {
            Broker { is_stopped: true, .. } => return,
            Broker { connections, .. } => connections.insert(client, stream.try_clone().unwrap()),
        };
        let serve = || match self.tls.clone().map(|tls| ServerConnection::new(tls).unwrap()) {
            Some(tls) => connection::serve(self, broker, StreamOwned::new(tls, stream)),
            None => connection::serve(self, broker, stream),
        };
        if catch_unwind(AssertUnwindSafe(serve)).is_err() {
            self.has_bad_request.store(true, Ordering::Relaxed);
        }
        self.cluster.lock().unwrap().brokers[broker].connections.remove(&client);
    }
}
