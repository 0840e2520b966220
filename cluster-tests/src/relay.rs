//! A TCP forwarder in front of a node. Clients keep using the forwarder's address when a test replaces the node behind
//! it. It is unrelated to the relays between broky nodes.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

/// Forwards TCP connections to one node at a time. When this value is dropped, it accepts no more connections.
#[derive(Debug)]
pub struct Relay {
    address: SocketAddr,
    target: Arc<Mutex<SocketAddr>>,
    cut: Arc<Notify>,
    accepting: JoinHandle<()>,
}

impl Relay {
    /// Listens on a free port, and forwards each connection to `target`.
    pub async fn start(target: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (target, cut) = (Arc::new(Mutex::new(target)), Arc::new(Notify::new()));
        let accepting = tokio::spawn(accept(listener, target.clone(), cut.clone()));
        Self { address, target, cut, accepting }
    }

    /// The address for clients.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Forwards new connections to the node at `target`. Open connections do not change.
    ///
    /// # Panics
    /// When another thread has panicked while it held the lock.
    pub fn lead_to(&self, target: SocketAddr) {
        *self.target.lock().unwrap() = target;
    }

    /// Closes every open connection at once.
    pub fn cut(&self) {
        self.cut.notify_waiters();
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

async fn accept(listener: TcpListener, target: Arc<Mutex<SocketAddr>>, cut: Arc<Notify>) {
    while let Ok((client, _)) = listener.accept().await {
        let target = *target.lock().unwrap();
        let cut = cut.clone();
        tokio::spawn(async move {
            let mut is_cut = std::pin::pin!(cut.notified());
            // Start waiting for the notification before connecting to the node. Then a `Relay::cut` during the connect
            // also closes this connection.
            is_cut.as_mut().enable();
            tokio::select! {
                () = is_cut => {}
                () = relay(client, target) => {}
            }
        });
    }
}

async fn relay(mut client: TcpStream, target: SocketAddr) {
    let Ok(mut node) = TcpStream::connect(target).await else { return };
    // Turn off Nagle's algorithm, which would delay small messages. Ignore errors: forwarding still works, only more
    // slowly.
    let _ = client.set_nodelay(true);
    let _ = node.set_nodelay(true);
    // Ignore errors, because either side may close the connection at any time.
    let _ = tokio::io::copy_bidirectional(&mut client, &mut node).await;
}
