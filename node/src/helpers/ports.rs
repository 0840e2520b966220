//! Ports for test nodes that are killed and started again at the same address.
//!
//! These ports lie below the kernel's ephemeral port range. While a test node is dead, the kernel could reassign its
//! port if it were ephemeral. Another process could get the port. Or a peer that dials the dead node could get it as
//! its source port, and connect to itself. In both cases, the dead node would seem alive.
//!
//! A port is unused before its node starts and while that node is dead, so a probe alone cannot keep two processes
//! apart. Each process therefore claims whole blocks of ports, by binding the first port of a block. Such a claim holds
//! against every user's processes, and ends with its process.

use std::io;
use std::iter::Chain;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;

use tokio::net::TcpSocket;

/// The lowest port for test nodes. Lower ports often belong to services.
const FIRST: u16 = 10_000;
/// The assumed start of the ephemeral port range, if the kernel does not report that range.
const EPHEMERAL_FIRST: u16 = 32_768;
/// Some hosts make nearly all ports ephemeral. Test nodes then still use the ports below this one.
const END_MIN: u16 = 20_000;
/// The number of ports in a block. Each claimed block costs one open file.
const BLOCK: u16 = 200;

/// Hands out free loopback ports, each once. No other `Ports` on this host hands them out while this process runs.
#[derive(Debug)]
pub struct Ports {
    /// The numbers of the blocks that may still be free.
    blocks: Chain<Range<u16>, Range<u16>>,
    /// The rest of the block that was claimed last.
    untried: Range<u16>,
}

impl Ports {
    /// Derives the first block to try from the process id, so that a process rarely gets the ports of its predecessor.
    #[must_use]
    pub fn of_this_process() -> Self {
        Self::new(std::process::id())
    }

    /// `start` selects the first block to try.
    #[must_use]
    pub fn new(start: u32) -> Self {
        let count = (end() - FIRST) / BLOCK;
        let first = u16::try_from(start % u32::from(count)).unwrap_or_default();
        Self { blocks: (first..count).chain(0..first), untried: 0..0 }
    }

    /// A loopback address with a free TCP port.
    ///
    /// # Errors
    /// When every port of the range was tried, or the process may open no further socket.
    pub fn free(&mut self) -> io::Result<SocketAddr> {
        loop {
            for address in self.untried.by_ref().map(loopback) {
                // The probe does not listen. A child that another thread is starting holds a copy of the socket for a
                // moment, and a listening copy would keep the node from binding the port.
                let probe = TcpSocket::new_v4()?;
                probe.set_reuseaddr(true)?;
                if probe.bind(address).is_ok() {
                    return Ok(address);
                }
            }
            self.claim_block()?;
        }
    }

    fn claim_block(&mut self) -> io::Result<()> {
        for first in self.blocks.by_ref().map(|block| FIRST + block * BLOCK) {
            let claim = TcpSocket::new_v4()?;
            if claim.bind(loopback(first)).is_ok() {
                // The nodes on these ports outlive this value, so the socket stays open until the process ends.
                std::mem::forget(claim);
                self.untried = first + 1..first + BLOCK;
                return Ok(());
            }
        }
        Err(io::Error::new(io::ErrorKind::AddrNotAvailable, "no free port"))
    }
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

/// The end of the ports for test nodes.
fn end() -> u16 {
    crate::platform::ephemeral_port_first().unwrap_or(EPHEMERAL_FIRST).max(END_MIN)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn unused_port_is_handed_out_once_among_all_that_start_at_the_same_block() {
        let mut all = [Ports::new(7), Ports::new(7)];
        let mut seen = BTreeSet::new();
        for _ in 0..2 * BLOCK {
            for ports in &mut all {
                let port = ports.free().unwrap().port();
                assert!((FIRST..end()).contains(&port) && seen.insert(port), "{port}");
            }
        }
    }

    #[test]
    fn port_with_a_listener_is_skipped() {
        let mut ports = Ports::of_this_process();
        let taken = ports.free().unwrap();
        let _listener = TcpListener::bind(taken).unwrap();
        ports.untried.start = taken.port();
        assert_ne!(ports.free().unwrap(), taken);
    }
}
