//! The services of the operating system that differ between runs: connections, name lookups, random numbers, the wall
//! clock and blocking threads.
//!
//! A simulation replaces them for the calling thread ([`simulate`]), and so runs this crate deterministically. Timers need no
//! replacement, because tokio can pause its clock. Files stay real.

use std::any::Any;
use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, UNIX_EPOCH};

use broky_net::tls::Stream;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// The result of a public function that reaches raft or a peer.
///
/// Rust compiles the body of an `async fn` in the crate that awaits it. Without the box, `node` would compile the whole
/// control plane a second time, which takes a third of its build.
pub type BoxFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The bytes of a connection, in both directions.
pub trait Pipe: AsyncRead + AsyncWrite + Any + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Any + Send + Unpin> Pipe for T {}

/// A real or a simulated connection.
pub type Connection = Box<dyn Pipe>;

/// A connection that this process has opened.
pub struct Dialled {
    /// The bytes.
    pub connection: Connection,
    /// The address of this end.
    pub local: SocketAddr,
    /// The address of the other end.
    pub peer: SocketAddr,
}

/// The peer port of a process.
#[derive(Debug)]
pub enum Listener {
    /// A port of the operating system.
    Tcp(TcpListener),
    /// The address of a simulated port, and the connections that arrive there.
    Simulated(SocketAddr, mpsc::UnboundedReceiver<Connection>),
}

/// The machine of a simulated process.
pub trait Simulated {
    /// Opens a connection to `host:port`.
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Dialled>>;
    /// Resolves `host:port`.
    fn lookup(&self, name: &str) -> Vec<SocketAddr>;
    /// Fills `bytes` with random numbers.
    fn fill_random(&self, bytes: &mut [u8]);
    /// The wall clock.
    fn unix_time(&self) -> Duration;
    /// The start of the process, on the clock of its runtime.
    fn started(&self) -> Instant;
}

thread_local! {
    static SIMULATED: RefCell<Option<Rc<dyn Simulated>>> = const { RefCell::new(None) };
}

/// Runs `work` with `machine` in place of the operating system.
pub fn simulate<T>(machine: Rc<dyn Simulated>, work: impl FnOnce() -> T) -> T {
    let outer = SIMULATED.replace(Some(machine));
    let result = work();
    SIMULATED.set(outer);
    result
}

/// `None` on a real machine.
pub(crate) fn simulated<T>(call: impl FnOnce(&dyn Simulated) -> T) -> Option<T> {
    SIMULATED.with_borrow(|machine| machine.as_deref().map(call))
}

pub(crate) async fn connect(address: &str) -> io::Result<Dialled> {
    if let Some(connecting) = simulated(|machine| machine.connect(address)) {
        return connecting.await;
    }
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    Ok(Dialled { local: socket.local_addr()?, peer: socket.peer_addr()?, connection: Box::new(Stream::Plain(socket)) })
}

/// The socket of a connection, for TLS and for the data plane. Neither runs in a simulation.
pub(crate) fn into_stream(connection: Connection) -> io::Result<Stream> {
    let connection: Box<dyn Any> = connection;
    connection.downcast().map(|stream| *stream).map_err(|_| io::ErrorKind::Unsupported.into())
}

/// The addresses behind `host:port`. Empty when the lookup fails.
pub(crate) async fn lookup(name: &str) -> Vec<SocketAddr> {
    match simulated(|machine| machine.lookup(name)) {
        Some(sockets) => sockets,
        None => tokio::net::lookup_host(name).await.into_iter().flatten().collect(),
    }
}

pub(crate) fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    if simulated(|machine| machine.fill_random(&mut bytes)).is_none() {
        getrandom::fill(&mut bytes).map_err(io::Error::from)?;
    }
    Ok(bytes)
}

pub(crate) fn unix_time() -> Duration {
    simulated(|machine| machine.unix_time()).unwrap_or_else(|| UNIX_EPOCH.elapsed().unwrap_or_default())
}

/// Runs `work` on a thread that may block.
pub(crate) async fn aside<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    if simulated(|_| ()).is_some() {
        tokio::task::yield_now().await;
        return Ok(work());
    }
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)
}

/// Calls `step` on a thread of its own, and again after each pause that it returns.
pub(crate) fn repeat_on_thread(
    name: &str,
    mut step: impl FnMut() -> Option<Duration> + Send + 'static,
) -> io::Result<()> {
    if simulated(|_| ()).is_some() {
        tokio::spawn(async move {
            while let Some(pause) = step() {
                tokio::time::sleep(pause).await;
            }
        });
        return Ok(());
    }
    let thread = std::thread::Builder::new().name(name.to_owned());
    thread.spawn(move || std::iter::from_fn(step).for_each(std::thread::sleep)).map(drop)
}

impl Listener {
    pub(crate) fn address(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(listener) => listener.local_addr(),
            Self::Simulated(address, _) => Ok(*address),
        }
    }
}
