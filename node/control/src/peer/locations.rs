//! The IP addresses of peers that publish a host name, so that connections to them need no DNS.
//!
//! A container that returns under its old name has a new IP address. DNS caches can keep the old address, or the absence
//! of the name, for half a minute. So each process also reports its *socket*: the IP address and port of its peer port.
//! Nodes pass these reports on in their answers to `Meet`.
//!
//! A reported socket can be wrong for the receiver, as behind NAT. So the receiver first dials the socket, and checks
//! that the same process answers. Only then is the socket that peer's *location*.
//!
//! A location only adds a way to reach a peer. When a dial to it fails, the result of dialling the name counts.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use broky_proto::peer_v1 as pb;
use broky_ring::map::Node;
use bytes::Bytes;
use tokio::sync::watch;

use super::Peers;
use crate::sync::lock;
use crate::timing;

/// How many locations a process keeps at most. It reaches further peers by their names.
const LOCATIONS_MAX: usize = 1024;
/// How many reported sockets a process checks at the same time. It ignores further reports meanwhile.
const CHECKS_MAX: usize = 64;

/// Whether `address` has a host name, and not an IP address.
pub(crate) fn is_name(address: &str) -> bool {
    address.parse::<SocketAddr>().is_err()
}

/// The locations of the peers, and the socket of this process.
#[derive(Debug, Default)]
pub(crate) struct Locations {
    /// The located processes, by their published address.
    known: watch::Sender<BTreeMap<String, pb::Process>>,
    /// The boot ids of the processes whose sockets are being checked.
    checking: Mutex<HashSet<Bytes>>,
    /// The address to which the peer port is bound.
    bound: Mutex<Option<SocketAddr>>,
    /// This host's address on the latest connection with a peer.
    local: Mutex<Option<IpAddr>>,
}

impl Locations {
    pub(crate) fn note_bound(&self, bound: SocketAddr) {
        *lock(&self.bound) = Some(bound);
    }

    /// Records this host's end of a connection with a peer. A loopback address does not replace another address.
    pub(crate) fn note_local(&self, local: SocketAddr) {
        let (ip, mut known) = (local.ip().to_canonical(), lock(&self.local));
        if !ip.is_loopback() || known.is_none() {
            *known = Some(ip);
        }
    }

    /// The socket of this process. With a port that is bound to all interfaces, `None` before the first connection.
    pub(crate) fn own(&self) -> Option<SocketAddr> {
        let bound = (*lock(&self.bound))?;
        let ip = if bound.ip().is_unspecified() { (*lock(&self.local))? } else { bound.ip() };
        Some(SocketAddr::new(ip, bound.port()))
    }

    /// The location of the peer that publishes `address`.
    pub(crate) fn of(&self, address: &str) -> Option<String> {
        self.known.borrow().get(address).map(|process| process.socket.clone())
    }

    /// Waits until the location for `address` differs from `location`.
    pub(crate) async fn moved(&self, address: &str, location: Option<&str>) {
        let differs = |known: &BTreeMap<String, pb::Process>| known.get(address).map(|it| &*it.socket) != location;
        // This cannot fail, because the sender lives as long as `self`.
        let _ = self.known.subscribe().wait_for(differs).await;
    }

    pub(crate) fn processes(&self) -> Vec<pb::Process> {
        self.known.borrow().values().cloned().collect()
    }

    /// Removes the location for `address`, unless a newer one has replaced `location`.
    pub(crate) fn forget(&self, address: &str, location: &str) {
        self.known.send_if_modified(|known| {
            known.get(address).is_some_and(|it| it.socket == location) && known.remove(address).is_some()
        });
    }

    /// Removes the locations of all addresses that are not in `addresses`.
    pub(crate) fn forget_unknown(&self, addresses: &BTreeSet<String>) {
        self.known.send_if_modified(|known| {
            known.retain(|address, _| addresses.contains(address));
            false
        });
    }

    /// Returns false when the process is located or being checked, or when a bound is reached.
    fn begin_check(&self, process: &pb::Process) -> bool {
        let (known, mut checking) = (self.known.borrow(), lock(&self.checking));
        let is_new = match known.get(&process.address) {
            Some(located) => located.boot != process.boot,
            None => known.len() < LOCATIONS_MAX,
        };
        is_new && checking.len() < CHECKS_MAX && checking.insert(process.boot.clone())
    }
}

impl Peers {
    /// Checks in the background whether `process` answers at its reported socket. If so, connections use that socket.
    pub(crate) fn locate(self: &Arc<Self>, process: &pb::Process) {
        let is_of_use = !is_name(&process.socket) && is_name(&process.address) && *process.boot != self.node.boot.0;
        // A process with a wrong `--advertise` must not draw the connections of the node that has this address.
        let is_taken = |(_, node): (_, &Node)| node.addresses.peer == process.address && node.name != process.name;
        if !is_of_use || self.node.map().nodes().any(is_taken) || !self.locations().begin_check(process) {
            return;
        }
        let (peers, process) = (self.clone(), pb::Process { settings: Vec::new(), ..process.clone() });
        tokio::spawn(async move {
            let found = peers.introduce(&process.socket).await.and_then(|answer| answer.me);
            peers.links.close(&process.socket);
            if found.is_some_and(|found| found.boot == process.boot && found.address == process.address) {
                tracing::debug!(address = process.address, socket = process.socket, "a node was located");
                // An open connection can lead to the previous process, whose host has vanished without closing it.
                peers.links.close(&process.address);
                peers.locations().known.send_modify(|known| {
                    known.insert(process.address.clone(), process.clone());
                });
            } else {
                // Peers repeat their reports, so pause before the next check.
                tokio::time::sleep(timing::CALL).await;
            }
            lock(&peers.locations().checking).remove(&process.boot);
        });
    }

    /// Asks another living node for its locations, because the peer with the name `address` does not answer. `round`
    /// selects the node.
    pub(crate) fn ask_for_locations(self: &Arc<Self>, address: &str, round: usize) {
        let map = self.node.map();
        let living = map.nodes().filter(|(id, _)| map.alive(*id).is_some()).map(|(_, node)| &node.addresses.peer);
        let others: Vec<_> =
            living.filter(|other| ![address, &self.config.addresses.peer].contains(&&***other)).collect();
        if let Some(other) = round.checked_rem(others.len()).and_then(|at| others.get(at)) {
            let (peers, other) = (self.clone(), (*other).clone());
            tokio::spawn(async move { peers.introduce(&other).await });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_of_a_port_on_all_interfaces_has_the_address_that_peers_use() {
        let (locations, address) = (Locations::default(), |text: &str| text.parse().unwrap());
        locations.note_bound(address("[::]:7401"));
        assert_eq!(locations.own(), None);
        locations.note_local(address("[::ffff:10.0.0.7]:40000"));
        locations.note_local(address("127.0.0.1:40001"));
        assert_eq!(locations.own(), Some(address("10.0.0.7:7401")));
    }
}
