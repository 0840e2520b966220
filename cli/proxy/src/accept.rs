//! Accepts connections to one port of a node, and identifies the process that opened each connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::watch;

use super::Shared;
use super::door::Door;
use super::faults::Party;
use super::guest::{Guest, Reception};
use super::pump::{Connection, reset};
use super::shared::until_true;
use super::source::{Ends, Source};

/// Maximum number of attempts to find the process that opened a connection.
const LOOKS: u32 = 20;
/// Pause between two attempts to find the process that opened a connection.
const LOOK_AGAIN: Duration = Duration::from_millis(10);
/// Pause after a failed `accept`, for example when the process has no file descriptors left.
const PAUSE: Duration = Duration::from_millis(20);

/// Accepts connections until the node's process ends.
pub(super) async fn accept(
    shared: Arc<Shared>,
    door: Door,
    node: usize,
    target: SocketAddr,
    mut life: watch::Receiver<bool>,
) {
    let Some(listener) = door.opened().await else { return };
    let target_gone = life.clone();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = until_true(&mut life) => return,
        };
        let Ok((stream, dialler)) = accepted else {
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        let visit = Visit { shared: shared.clone(), node, target, dialler, target_gone: target_gone.clone() };
        shared.spawn(visit.take(stream));
    }
}

/// A new connection to a node. The proxy does not know yet which process opened it.
struct Visit {
    shared: Arc<Shared>,
    node: usize,
    target: SocketAddr,
    dialler: SocketAddr,
    target_gone: watch::Receiver<bool>,
}

impl Visit {
    async fn take(self, stream: TcpStream) {
        let Ok(listener) = stream.local_addr() else { return };
        let ends = Ends { dialler: self.dialler, listener };
        let is_client_port = self.shared.place(self.node).is_some_and(|place| place.client == self.target);
        let reception = self.shared.reception.get().filter(|_| is_client_port);
        // No node dials a client port, so one look is enough.
        let source = if reception.is_some() { self.shared.sources.find(ends).await } else { self.source(ends).await };
        let guest = reception.filter(|_| source == Source::Unknown).map(|reception| (reception, Guest::new(self.node)));
        let (from, dialler_gone) = self.party(source);
        let to = Party::Node(self.node);
        let (forth, back) = match &guest {
            Some((_, guest)) => (guest.forth.clone(), guest.back.clone()),
            None => (self.shared.link(from, to), self.shared.link(to, from)),
        };
        let Ok(_slot) = self.shared.slots.clone().try_acquire_owned() else {
            forth.count(|counts| counts.connections_refused += 1);
            return reset(&stream);
        };
        let mut dial = 0;
        forth.count(|counts| {
            dial = counts.connections;
            counts.connections += 1;
            counts.connections_open += 1;
        });
        if let Some((Reception(receive), guest)) = guest {
            receive(guest);
        }
        let (target, seed, target_gone) = (self.target, self.shared.seed, self.target_gone);
        let link = forth.clone();
        Connection { forth, back, target, seed, dial, dialler_gone, target_gone }.carry(stream).await;
        link.count(|counts| counts.connections_open -= 1);
    }

    /// Finds the process that opened the connection.
    ///
    /// A node can connect before the proxy knows its process id. So the search is repeated when it finds no
    /// process. Otherwise a node's connection could count as a client's, and network
    /// partitions between nodes would not affect it.
    async fn source(&self, ends: Ends) -> Source {
        for _ in 1..LOOKS {
            match self.shared.sources.find(ends).await {
                Source::Unknown => tokio::time::sleep(LOOK_AGAIN).await,
                found => return found,
            }
        }
        self.shared.sources.find(ends).await
    }

    fn party(&self, source: Source) -> (Party, watch::Receiver<bool>) {
        let life = match source {
            Source::Process(pid) => self.shared.life_of(pid),
            Source::Ourselves => None,
            Source::Unknown => {
                self.shared.strangers.fetch_add(1, Ordering::Relaxed);
                None
            }
        };
        let clients = || (Party::Clients, self.shared.immortal());
        life.map_or_else(clients, |(node, is_over)| (Party::Node(node), is_over))
    }
}
