//! Ports for test nodes that are killed and started again at the same address.
//!
//! These ports lie below the kernel's ephemeral port range. While a test node is dead, the kernel could reassign its
//! port if it were ephemeral. Another process could get the port. Or a peer that dials the dead node could get it as
//! its source port, and connect to itself. In both cases, the dead node would seem alive.

use std::io;
use std::iter::Chain;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;

/// The lowest port for test nodes. Lower ports often belong to services.
const FIRST: u16 = 10_000;
/// The assumed start of the ephemeral port range, if the kernel does not report that range.
const EPHEMERAL_FIRST: u16 = 32_768;

/// Hands out free loopback ports, each once.
#[derive(Debug)]
pub struct Ports {
    untried: Chain<Range<u16>, Range<u16>>,
}

impl Ports {
    /// Derives the first port to try from the process id, so that two processes rarely try the same ports.
    #[must_use]
    pub fn of_this_process() -> Self {
        Self::new(std::process::id().wrapping_mul(97))
    }

    /// `start` selects the first port to try. Give each process a different `start`, so that the processes try
    /// different ports.
    #[must_use]
    pub fn new(start: u32) -> Self {
        let end = ephemeral_first().max(FIRST + 1_000);
        let first = FIRST + u16::try_from(start % u32::from(end - FIRST)).unwrap_or_default();
        Self { untried: (first..end).chain(FIRST..first) }
    }

    /// A loopback address with a port that is free for both TCP and UDP.
    ///
    /// # Errors
    /// When every port of the range was tried.
    pub fn free(&mut self) -> io::Result<SocketAddr> {
        let mut addresses = self.untried.by_ref().map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        let free = addresses.find(|address| TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok());
        free.ok_or_else(|| io::Error::new(io::ErrorKind::AddrNotAvailable, "no free port"))
    }
}

fn ephemeral_first() -> u16 {
    crate::platform::ephemeral_port_first().unwrap_or(EPHEMERAL_FIRST)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_is_handed_out_once_and_is_not_ephemeral() {
        let mut ports = Ports::new(7);
        let (one, other) = (ports.free().unwrap(), ports.free().unwrap());
        assert_ne!(one, other);
        assert!(one.port() < ephemeral_first() && other.port() < ephemeral_first());
    }
}
