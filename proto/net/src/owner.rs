//! Finds the user of the program at the other end of a connection within this machine.
//!
//! Linux answers that for one socket in constant time, through `sock_diag(7)`. Other systems are not asked.

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Protocol, Socket, Type};

const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const IPPROTO_TCP: u8 = 6;
const REQUEST_BYTES: u32 = 72;
/// The places of the message's type, the socket's state and its user in an answer.
const TYPE_AT: usize = 4;
const STATE_AT: usize = 17;
const USER_AT: usize = 80;
const ESTABLISHED: u8 = 1;
const LISTENING: u8 = 10;

/// Whether this system tells the users of sockets. `listener` is the address of a listener of this process.
#[must_use]
pub fn is_known(listener: SocketAddr) -> bool {
    cfg!(target_os = "linux") && matches!(find(listener, SocketAddr::new(listener.ip(), 0)), Ok(Some((LISTENING, _))))
}

/// The user whose socket at `dialler` is connected to `listener`. `None` when that socket has closed.
///
/// # Errors
/// When the kernel cannot be asked.
pub fn of_dialler(dialler: SocketAddr, listener: SocketAddr) -> io::Result<Option<u32>> {
    // The kernel reports the remains of a closed socket as those of root.
    Ok(find(dialler, listener)?.and_then(|(state, user)| (state == ESTABLISHED).then_some(user)))
}

/// The state and the user of the socket with these two ends.
fn find(own: SocketAddr, other: SocketAddr) -> io::Result<Option<(u8, u32)>> {
    let padded = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let family = u8::try_from(i32::from(Domain::for_address(own))).map_err(io::Error::other)?;
    let sequence_and_sender = [0; 8];
    let any_state = [0xff; 4];
    let any_interface = [0; 4];
    let no_cookie = [0xff; 8];
    let request = [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &sequence_and_sender,
        &[family, IPPROTO_TCP, 0, 0],
        &any_state,
        &own.port().to_be_bytes(),
        &other.port().to_be_bytes(),
        &padded(own),
        &padded(other),
        &any_interface,
        &no_cookie,
    ];
    let mut kernel = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(Protocol::from(NETLINK_SOCK_DIAG)))?;
    // The kernel has queued its answer when the write returns.
    kernel.set_nonblocking(true)?;
    kernel.write_all(&request.concat())?;
    let mut answer = [0; 256];
    let is_found =
        kernel.read(&mut answer)? > USER_AT && answer[TYPE_AT..].starts_with(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    let user = answer[USER_AT..].first_chunk().filter(|_| is_found);
    Ok(user.map(|user| (answer[STATE_AT], u32::from_ne_bytes(*user))))
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn open_socket_has_its_user_and_a_closed_one_has_none() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let stream = TcpStream::connect(address).unwrap();
        let (_accepted, dialler) = listener.accept().unwrap();
        // Some sandboxes have no such interface.
        let user = is_known(address).then(|| rustix::process::geteuid().as_raw());
        assert_eq!(of_dialler(dialler, address).ok().flatten(), user);
        stream.shutdown(std::net::Shutdown::Both).unwrap();
        assert_eq!(of_dialler(dialler, address).ok().flatten(), None);
    }
}
