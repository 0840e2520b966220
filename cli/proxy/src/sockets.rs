//! Asks the kernel about one TCP socket, with `sock_diag(7)`.
//!
//! /proc/net/tcp has the same facts. But reading it takes longer than a node's dial timeout when nodes with several
//! workers have left thousands of closed connections there.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener};
use std::os::fd::OwnedFd;

use rustix::net::{RecvFlags, SendFlags};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const AF_INET: u8 = 2;
const IPPROTO_TCP: u8 = 6;
const TCP_LISTEN: u8 = 10;
/// The size of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;

struct Socket {
    state: u8,
    /// 0 when no process holds the socket.
    inode: u32,
}

/// The inode of the connected socket with these addresses, if a process holds it.
pub(super) fn inode(local: SocketAddr, remote: SocketAddr) -> Option<u64> {
    let socket = find(local, remote)?;
    (socket.state != TCP_LISTEN && socket.inode != 0).then_some(socket.inode.into())
}

/// Whether a process listens at this address. The process under test gets no extra connection from this check.
pub(super) fn is_listening(address: SocketAddr) -> bool {
    find(address, (Ipv4Addr::UNSPECIFIED, 0).into()).is_some_and(|socket| socket.state == TCP_LISTEN)
}

/// Checks that the kernel reports a socket that is known to exist.
pub(super) fn check() -> io::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, listener.local_addr()?.port());
    let found = ask(address, SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0))?;
    found.map(drop).ok_or_else(|| io::Error::new(io::ErrorKind::Unsupported, "the kernel has no sock_diag for TCP"))
}

fn find(local: SocketAddr, remote: SocketAddr) -> Option<Socket> {
    // The proxy never uses IPv6 addresses.
    let (SocketAddr::V4(local), SocketAddr::V4(remote)) = (local, remote) else { return None };
    ask(local, remote).unwrap_or_else(|error| panic!("the fault proxy needs the kernel's sock_diag: {error}"))
}

fn ask(local: SocketAddrV4, remote: SocketAddrV4) -> io::Result<Option<Socket>> {
    let kernel = socket_diagnostics()?;
    rustix::net::send(&kernel, &request(local, remote), SendFlags::empty())?;
    let mut answer = [0; 512];
    rustix::io::retry_on_intr(|| rustix::net::recv(&kernel, &mut answer, RecvFlags::empty()))?;
    // `nlmsghdr` has the type at 4, and `inet_diag_msg` follows at 16. Any other type means that no socket was found.
    let is_found = u16::from_ne_bytes([answer[4], answer[5]]) == SOCK_DIAG_BY_FAMILY;
    let inode = u32::from_ne_bytes([answer[84], answer[85], answer[86], answer[87]]);
    Ok(is_found.then_some(Socket { state: answer[17], inode }))
}

#[cfg(target_os = "linux")]
fn socket_diagnostics() -> io::Result<OwnedFd> {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with};
    Ok(socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, Some(netlink::SOCK_DIAG))?)
}

#[cfg(not(target_os = "linux"))]
fn socket_diagnostics() -> io::Result<OwnedFd> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "the fault proxy needs Linux"))
}

fn request(local: SocketAddrV4, remote: SocketAddrV4) -> Vec<u8> {
    let fields: [&[u8]; 14] = [
        &REQUEST_BYTES.to_ne_bytes(),
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8], // sequence number and port id
        &[AF_INET, IPPROTO_TCP, 0, 0],
        &[0xff; 4], // all states
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &local.ip().octets(),
        &[0; 12],
        &remote.ip().octets(),
        &[0; 12],
        &[0; 4],    // any interface
        &[0xff; 8], // no cookie
    ];
    fields.concat()
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn listening_socket_is_detected() {
        let listener = TcpListener::bind("127.1.0.9:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert!(is_listening(address));
        // A drop is not enough: a child of another test holds a copy of the socket until its `exec`.
        socket2::SockRef::from(&listener).shutdown(std::net::Shutdown::Both).unwrap();
        assert!(!is_listening(address));
    }
}
