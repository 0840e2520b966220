//! The fault proxy. All connections to the nodes of a real cluster pass through the proxy, which can disturb or block
//! each link.
//!
//! A node listens on 127.0.0.1 and advertises another loopback address with the same ports. The proxy listens on the
//! advertised address, and forwards connections to the client port and the peer port. So all nodes and clients reach a
//! node through the proxy. A port at which the node itself listens on the advertised address bypasses the proxy.
//!
//! Each *directed* link ([`Party`] to [`Party`]) has its own [`Faults`], which can change while connections are open.
//! [`Counts`] show the effects.
//!
//! For each connection, the proxy looks up the process that opened it, and so knows which node that process is (module
//! `source`). All random decisions come from one seed (module `dice`). The kernel and the nodes are not seeded, so a
//! run is not fully repeatable.
//!
//! **Invariant:** a link without faults behaves like a direct connection. Bytes, EOFs, resets, refused connections and
//! back-pressure reach the other end unchanged (modules `pump` and `door`).
//!
//! Limits:
//!
//! - The proxy refuses all connections to a dead node, even those from a node that is cut off. So the cut-off node
//!   still detects the death.
//! - The proxy cannot drop the TCP acknowledgements of a connection. So when one direction is cut, the opposite
//!   direction still works.
//! - The proxy cannot distinguish raft from replication, because both use the peer port.

mod accept;
mod dice;
mod door;
mod faults;
mod guest;
mod held;
mod link;
mod pump;
mod shared;
mod sockets;
mod source;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub use self::faults::{Faults, Party};
pub use self::guest::Guest;
use self::guest::Reception;
pub use self::link::Counts;
pub use self::shared::Place;
use self::shared::Shared;

/// A handle on the proxy. When the last handle is dropped, all connections through the proxy end.
#[derive(Clone, Debug)]
pub struct Proxy {
    shared: Arc<Shared>,
    _last: Arc<Last>,
}

/// Closes the proxy when the last handle is dropped.
#[derive(Debug)]
struct Last(Arc<Shared>);

impl Drop for Last {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl Proxy {
    /// Checks that this system can run the proxy.
    ///
    /// # Errors
    /// When the system is not Linux, or its kernel does not answer `sock_diag(7)`, as in some sandboxes.
    pub fn check_system() -> io::Result<()> {
        sockets::check()
    }

    /// Starts a proxy without nodes. `seed` determines its random decisions.
    ///
    /// # Panics
    /// When called outside of a tokio runtime. The proxy runs on the caller's runtime.
    #[must_use]
    pub fn start(seed: u64) -> Self {
        let shared = Shared::start(seed);
        Self { _last: Arc::new(Last(shared.clone())), shared }
    }

    /// Adds a node without a running process. Returns the index of the node: 0, 1 and so on.
    pub fn add_node(&self, place: Place) -> usize {
        self.shared.add_node(place)
    }

    /// Marks the node as running, with the process `pid`. The proxy accepts connections as soon as the node listens.
    ///
    /// Call this method before the process can connect to other nodes. If the node was already marked as running, its
    /// earlier process counts as ended.
    ///
    /// # Errors
    /// When there is no such node, or its address is taken.
    pub fn set_up(&self, node: usize, pid: u32) -> io::Result<()> {
        self.shared.set_up(node, pid)
    }

    /// Marks the node's process as ended. After this call, the proxy refuses connections to the node.
    ///
    /// On open connections, the proxy still forwards the last bytes of the process, and then the kernel's EOF or reset.
    /// When neither an EOF nor a reset arrives within 100 ms, the proxy resets the connection.
    pub fn set_down(&self, node: usize) {
        self.shared.set_down(node);
    }

    /// Passes each later [`Guest`] to `receive`. The links of [`Party::Clients`] then carry only this process's connections.
    ///
    /// # Panics
    /// At the second call.
    pub fn receive_guests(&self, receive: impl Fn(Guest) + Send + Sync + 'static) {
        assert!(self.shared.reception.set(Reception(Box::new(receive))).is_ok(), "a proxy has one reception");
    }

    /// Replaces the faults that the proxy applies to the link from one party to another.
    pub fn set(&self, from: Party, to: Party, faults: Faults) {
        self.shared.link(from, to).set(|now| *now = faults);
    }

    /// The faults that the proxy applies to the link from one party to another.
    #[must_use]
    pub fn faults(&self, from: Party, to: Party) -> Faults {
        self.shared.link(from, to).faults()
    }

    /// Blocks all data from one party to another. The opposite direction and other faults do not change.
    pub fn cut(&self, from: Party, to: Party) {
        self.shared.link(from, to).set(|faults| faults.is_cut = true);
    }

    /// Cuts a node off from all current nodes, in both directions. Clients still reach the node.
    pub fn isolate(&self, node: usize) {
        let node = Party::Node(node);
        for other in self.shared.nodes().filter(|other| *other != node) {
            self.cut(node, other);
            self.cut(other, node);
        }
    }

    /// Removes all faults from all links. The proxy then delivers, in order, the data that waited on blocked links.
    pub fn heal(&self) {
        self.shared.links().iter().for_each(|link| link.set(|faults| *faults = Faults::default()));
    }

    /// The counters of the link from one party to another.
    #[must_use]
    pub fn counts(&self, from: Party, to: Party) -> Counts {
        self.shared.link(from, to).counts()
    }

    /// The number of connections that the proxy could not trace to a node or to the harness. The proxy treats them as
    /// client connections.
    #[must_use]
    pub fn strangers(&self) -> u64 {
        self.shared.strangers.load(Ordering::Relaxed)
    }

    /// The advertised address of the node with this index: 127.1.0.10 for the first node, and so on.
    #[must_use]
    pub fn address_of(node: usize) -> IpAddr {
        shared::address_of(node)
    }

    /// The advertised address of a node's client port. `None` when there is no such node.
    #[must_use]
    pub fn client_address(&self, node: usize) -> Option<SocketAddr> {
        self.shared.place(node).map(|place| SocketAddr::new(place.advertised, place.client.port()))
    }
}
