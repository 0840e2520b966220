//! The proxy's listening socket in front of a node. It accepts connections only while the node itself listens.
//!
//! Nodes detect a dead node by refused connections. So the proxy must also refuse connections while the node is dead or
//! does not listen yet. It is not enough to accept a connection and then reset it, because nodes do not treat a reset
//! as a refusal.

use std::net::{Shutdown, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket};

use super::sockets::is_listening;

/// Maximum number of connections that wait for `accept`.
const BACKLOG: u32 = 1_024;
/// Interval between two checks whether the node listens.
const PERIOD: Duration = Duration::from_millis(5);

/// The listening socket in front of one port of a node.
#[derive(Clone, Debug)]
pub(super) struct Door {
    state: Arc<Mutex<State>>,
    target: SocketAddr,
}

#[derive(Debug)]
enum State {
    /// The address is reserved, and the kernel refuses connections to it.
    Bound(TcpSocket),
    Open(Arc<TcpListener>),
    Closed,
}

impl Door {
    /// Reserves `address`, and listens there as soon as a process listens at `target`.
    ///
    /// # Errors
    /// When the address is taken.
    pub(super) fn new(address: SocketAddr, target: SocketAddr) -> std::io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        // Without this option, `bind` fails while connections of an earlier socket at this address are still closing.
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        let door = Self { state: Arc::new(Mutex::new(State::Bound(socket))), target };
        if is_listening(target) {
            door.open()?;
        }
        Ok(door)
    }

    /// Waits until the proxy's socket listens. Returns `None` when the socket was closed.
    pub(super) async fn opened(&self) -> Option<Arc<TcpListener>> {
        loop {
            match &*self.lock() {
                State::Bound(_) => {}
                State::Open(listener) => return Some(listener.clone()),
                State::Closed => return None,
            }
            if !is_listening(self.target) {
                tokio::time::sleep(PERIOD).await;
            } else if self.open().is_err() {
                return None;
            }
        }
    }

    fn open(&self) -> std::io::Result<()> {
        let mut state = self.lock();
        match std::mem::replace(&mut *state, State::Closed) {
            State::Bound(socket) => *state = State::Open(Arc::new(socket.listen(BACKLOG)?)),
            other @ (State::Open(_) | State::Closed) => *state = other,
        }
        Ok(())
    }

    /// Closes the socket. After this call, the kernel refuses new connections.
    pub(super) fn close(&self) {
        if let State::Open(listener) = std::mem::replace(&mut *self.lock(), State::Closed) {
            // Dropping this handle may leave the socket open, because the accepting task holds one too. `shutdown`
            // stops the listening at once.
            let _ = SockRef::from(&*listener).shutdown(Shutdown::Both);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
