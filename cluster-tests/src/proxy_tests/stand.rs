//! A proxy in front of two simulated nodes. Each node is only a listening socket.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::launch::free_address;
use crate::proxy::{Counts, Faults, Party, Place, Proxy};
use crate::wait::{in_time, until};

/// The link from clients to the first node.
pub(super) const LINK: (Party, Party) = (Party::Clients, Party::Node(0));
/// The link from the first node to clients.
pub(super) const BACK: (Party, Party) = (Party::Node(0), Party::Clients);
/// The link from the second node to the first.
pub(super) const PEERS: (Party, Party) = (Party::Node(1), Party::Node(0));
/// A pid that no process has.
pub(super) const NOBODY: u32 = u32::MAX;

/// A proxy and the sockets behind it.
pub(super) struct Stand {
    pub(super) proxy: Proxy,
    /// Addresses of the nodes.
    pub(super) places: [Place; 2],
    /// The socket on which the first node accepts clients. `None` after [`Stand::stop_listening`].
    pub(super) listener: Option<TcpListener>,
}

impl Stand {
    /// Starts the proxy with two running nodes. Only the first node listens for clients.
    pub(super) async fn new() -> Self {
        crate::turns::take();
        let proxy = Proxy::start(7);
        let mut places = [0, 1].map(|at| {
            let (client, peer) = (free_address().unwrap(), free_address().unwrap());
            Place { advertised: Proxy::address_of(at), client, peer }
        });
        let listener = TcpListener::bind(places[0].client).await.unwrap();
        places[0].client = listener.local_addr().unwrap();
        for (at, place) in places.iter().enumerate() {
            assert_eq!(proxy.add_node(*place), at);
            proxy.set_up(at, NOBODY).unwrap();
        }
        Self { proxy, places, listener: Some(listener) }
    }

    /// Closes the first node's socket. A drop is not enough: a child of another test holds a copy until its `exec`.
    pub(super) fn stop_listening(&mut self) {
        socket2::SockRef::from(&self.listener.take().unwrap()).shutdown(std::net::Shutdown::Both).unwrap();
    }

    /// The address at which clients reach the first node.
    pub(super) fn address(&self) -> SocketAddr {
        self.proxy.client_address(0).unwrap()
    }

    /// Opens a connection through the proxy. Returns the client's end and the node's end.
    pub(super) async fn connect(&self) -> (TcpStream, TcpStream) {
        let client = TcpStream::connect(self.address()).await.unwrap();
        (client, self.accept().await)
    }

    /// Accepts the next connection at the first node.
    pub(super) async fn accept(&self) -> TcpStream {
        let accepted = self.listener.as_ref().unwrap().accept();
        in_time("the connection comes through", accepted).await.unwrap().0
    }

    /// Sets the faults that the proxy injects on the link from clients to the first node.
    pub(super) fn set(&self, faults: Faults) {
        self.proxy.set(LINK.0, LINK.1, faults);
    }

    pub(super) fn counts(&self, (from, to): (Party, Party)) -> Counts {
        self.proxy.counts(from, to)
    }

    /// Waits until the counters of a link satisfy a condition.
    pub(super) async fn until(&self, what: &str, link: (Party, Party), is_met: impl Fn(&Counts) -> bool) -> Counts {
        until(what, async || self.counts(link), is_met).await
    }
}

/// Writes all bytes, with a time limit.
pub(super) async fn write(stream: &mut TcpStream, bytes: &[u8]) {
    in_time("it is written", stream.write_all(bytes)).await.unwrap();
}

/// Reads the next `len` bytes.
pub(super) async fn read(stream: &mut TcpStream, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    in_time("it is read", stream.read_exact(&mut bytes)).await.unwrap();
    bytes
}

/// Test bytes. Each value depends on its position, so a comparison finds bytes in the wrong order.
pub(super) fn pattern(len: usize) -> Vec<u8> {
    let period: Vec<u8> = (0..251).collect();
    let mut bytes = period.repeat(len.div_ceil(period.len()));
    bytes.truncate(len);
    bytes
}
