//! State that all parts of the proxy share: the nodes, their processes, and the links between them.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};

use super::door::Door;
use super::faults::Party;
use super::guest::Reception;
use super::link::Link;
use super::source::Sources;

/// Maximum number of connections. The proxy resets further connections.
const CONNECTIONS_MAX: usize = 16_384;
/// The advertised address of the first node. The second node has the next address, and so on.
const FIRST_ADDRESS: u32 = u32::from_be_bytes([127, 1, 0, 10]);

/// The real and the advertised addresses of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Place {
    /// The advertised IP address, which differs for each node. The advertised ports are the ports of `client` and
    /// `peer`.
    pub advertised: IpAddr,
    /// The address at which the node listens for clients.
    pub client: SocketAddr,
    /// The address at which the node listens for other nodes.
    pub peer: SocketAddr,
}

#[derive(Debug)]
pub(super) struct Shared {
    /// The seed of all random decisions of the proxy.
    pub seed: u64,
    /// Finds the process that opened a connection.
    pub sources: Sources,
    /// Limits the number of open connections. Each connection holds one permit.
    pub slots: Arc<Semaphore>,
    /// Number of connections that the proxy could not attribute to a process.
    pub strangers: AtomicU64,
    pub reception: OnceLock<Reception>,
    runtime: Handle,
    nodes: Mutex<Vec<Node>>,
    links: Mutex<BTreeMap<(Party, Party), Arc<Link>>>,
    closed: watch::Sender<bool>,
    /// The sender of a "process has ended" signal that never becomes `true`. Connections of clients use this signal,
    /// because the proxy does not track the processes of clients.
    immortal: watch::Sender<bool>,
}

#[derive(Debug)]
struct Node {
    place: Place,
    life: Option<Life>,
}

/// A node's process, from its start to its end.
#[derive(Debug)]
struct Life {
    pid: u32,
    doors: Vec<Door>,
    is_over: watch::Sender<bool>,
}

/// The advertised address of the node with this index.
pub(super) fn address_of(node: usize) -> IpAddr {
    let at = u32::try_from(node).unwrap_or_default();
    IpAddr::V4(Ipv4Addr::from(FIRST_ADDRESS.saturating_add(at)))
}

impl Shared {
    pub(super) fn start(seed: u64) -> Arc<Self> {
        let runtime = Handle::current();
        Arc::new_cyclic(|shared: &Weak<Self>| {
            let known = shared.clone();
            let (sources, looking) = Sources::new(move || known.upgrade().map(|it| it.pids()).unwrap_or_default());
            // This task finds the process that opened each connection. The task ends when `sources` is dropped.
            runtime.spawn(looking);
            let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
            let (nodes, links, strangers) = (Mutex::default(), Mutex::default(), AtomicU64::new(0));
            let (closed, immortal) = (watch::Sender::default(), watch::Sender::default());
            Self {
                seed,
                sources,
                slots,
                runtime,
                nodes,
                links,
                strangers,
                closed,
                immortal,
                reception: OnceLock::new(),
            }
        })
    }

    /// Runs a task until it ends or the proxy is closed.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut closed = self.closed.subscribe();
        self.runtime.spawn(async move {
            tokio::select! {
                () = task => {}
                () = until_true(&mut closed) => {}
            }
        });
    }

    /// Marks all nodes as ended and stops all tasks.
    pub(super) fn close(&self) {
        // `set_down` takes the lock too, so release it before the loop.
        let nodes = self.lock().len();
        (0..nodes).for_each(|at| self.set_down(at));
        self.closed.send_replace(true);
    }

    pub(super) fn add_node(&self, place: Place) -> usize {
        let mut nodes = self.lock();
        nodes.push(Node { place, life: None });
        nodes.len() - 1
    }

    pub(super) fn set_up(self: &Arc<Self>, at: usize, pid: u32) -> io::Result<()> {
        self.set_down(at);
        let unknown = || io::Error::new(io::ErrorKind::NotFound, format!("there is no node {at}"));
        let place = self.place(at).ok_or_else(unknown)?;
        let _context = self.runtime.enter();
        let door = |target: SocketAddr| {
            let address = SocketAddr::new(place.advertised, target.port());
            Door::new(address, target).map_err(|error| io::Error::new(error.kind(), format!("{address}: {error}")))
        };
        let targets = [place.client, place.peer].into_iter().filter(|target| target.ip() != place.advertised);
        let doors = targets.clone().map(door).collect::<io::Result<Vec<_>>>()?;
        let (is_over, life) = watch::channel(false);
        if let Some(node) = self.lock().get_mut(at) {
            node.life = Some(Life { pid, doors: doors.clone(), is_over });
        }
        for (door, target) in doors.into_iter().zip(targets) {
            self.spawn(super::accept::accept(self.clone(), door, at, target, life.clone()));
        }
        Ok(())
    }

    pub(super) fn set_down(&self, at: usize) {
        let Some(life) = self.lock().get_mut(at).and_then(|node| node.life.take()) else { return };
        life.doors.iter().for_each(Door::close);
        life.is_over.send_replace(true);
    }

    /// The link from one party to another.
    pub(super) fn link(&self, from: Party, to: Party) -> Arc<Link> {
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        links.entry((from, to)).or_insert_with(|| Arc::new(Link::new(from, to))).clone()
    }

    /// All links that [`Shared::link`] has created so far.
    pub(super) fn links(&self) -> Vec<Arc<Link>> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = Party> + use<> {
        (0..self.lock().len()).map(Party::Node)
    }

    pub(super) fn place(&self, at: usize) -> Option<Place> {
        self.lock().get(at).map(|node| node.place)
    }

    /// Finds the node that runs as process `pid`. Returns the node's index, and a signal that becomes `true` when the
    /// process has ended.
    pub(super) fn life_of(&self, pid: u32) -> Option<(usize, watch::Receiver<bool>)> {
        self.lock().iter().enumerate().find_map(|(at, node)| {
            let life = node.life.as_ref().filter(|life| life.pid == pid)?;
            Some((at, life.is_over.subscribe()))
        })
    }

    /// A "process has ended" signal that never becomes `true`. Client connections use it instead of
    /// [`Shared::life_of`], because the proxy does not track the processes of clients.
    pub(super) fn immortal(&self) -> watch::Receiver<bool> {
        self.immortal.subscribe()
    }

    fn pids(&self) -> Vec<u32> {
        self.lock().iter().filter_map(|node| node.life.as_ref()).map(|life| life.pid).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Node>> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Waits until the signal is `true`, or until its sender is dropped.
pub(super) async fn until_true(state: &mut watch::Receiver<bool>) {
    let _ = state.wait_for(|is_so| *is_so).await;
}
