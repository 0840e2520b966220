//! TCP between the machines: delays, cuts that drop or reset, machines without power, and DNS.
//!
//! A cut has a direction. Bytes wait behind a cut that drops, and arrive after a retransmission when it has healed. A
//! connection needs both directions to open. A [`Block`] drops only some packets of one machine.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use broky_control::BoxFuture;
use broky_control::host::{Connection, Dialled};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{mpsc, oneshot};

const PORT: u16 = 7401;
const RETRANSMISSION: Duration = Duration::from_millis(300);

/// A machine with one IP address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Machine(pub(crate) u16);

/// The effect of a cut on a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Cut {
    Drop,
    /// A firewall answers with a reset.
    Reset,
}

/// The packets of one machine that a rule drops.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Block {
    /// Those of the connections that other machines dial.
    CallsIn,
    /// Those of the connections that the machine dials.
    CallsOut,
    /// Those above [`SMALL_BYTES_MAX`], as with a wrong MTU.
    LargePackets,
    /// The same with TLS. Its handshakes are large, so no new connection opens.
    LargePacketsOfTls,
}

impl Block {
    pub(crate) const ALL: [Self; 4] = [Self::CallsIn, Self::CallsOut, Self::LargePackets, Self::LargePacketsOfTls];
}

const SMALL_BYTES_MAX: usize = 600;

/// A handle to the network.
#[derive(Clone)]
pub(crate) struct Network(Arc<Mutex<State>>);

struct State {
    now: Duration,
    rng: SmallRng,
    delay_max: Duration,
    cuts: BTreeMap<(Machine, Machine), Cut>,
    blocks: BTreeSet<(Machine, Block)>,
    /// The latest time at which a cut has reset connections.
    latest_firewall: Option<Duration>,
    without_power: BTreeSet<Machine>,
    ports: BTreeMap<Machine, mpsc::UnboundedSender<Connection>>,
    names: BTreeMap<String, Machine>,
    dials: Vec<Dial>,
    /// The two ends of a connection have the numbers `2n` and `2n + 1`.
    ends: BTreeMap<u64, End>,
    next_end: u64,
    /// The ends with packets under way.
    sending: BTreeSet<u64>,
    /// The ends that were dropped in this step, each with whether it had no power. The order of drops varies between runs.
    closing: BTreeMap<u64, bool>,
}

struct Dial {
    from: Machine,
    to: Machine,
    due: Duration,
    answer: oneshot::Sender<io::Result<Dialled>>,
}

struct End {
    machine: Machine,
    /// The packets from this end, with their arrival times. An empty packet closes the direction.
    sent: VecDeque<(Duration, Vec<u8>)>,
    received: VecDeque<u8>,
    has_end_of_file: bool,
    is_reset: bool,
    is_closed: bool,
    reader: Option<Waker>,
}

/// One end of a connection, as a process has it.
struct Socket {
    network: Network,
    end: u64,
}

impl Machine {
    pub(crate) fn address(self) -> SocketAddr {
        let [high, low] = self.0.to_be_bytes();
        SocketAddr::from(([10, 0, high, low], PORT))
    }
}

impl Network {
    pub(crate) fn new(seed: u64, delay_max: Duration) -> Self {
        Self(Arc::new(Mutex::new(State {
            now: Duration::ZERO,
            rng: SmallRng::seed_from_u64(seed),
            delay_max,
            cuts: BTreeMap::new(),
            blocks: BTreeSet::new(),
            latest_firewall: None,
            without_power: BTreeSet::new(),
            ports: BTreeMap::new(),
            names: BTreeMap::new(),
            dials: Vec::new(),
            ends: BTreeMap::new(),
            next_end: 0,
            sending: BTreeSet::new(),
            closing: BTreeMap::new(),
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    pub(crate) fn now(&self) -> Duration {
        self.state().now
    }

    /// Powers the machine, and opens its peer port.
    pub(crate) fn listen(&self, machine: Machine) -> mpsc::UnboundedReceiver<Connection> {
        let (port, arrivals) = mpsc::unbounded_channel();
        let mut state = self.state();
        state.without_power.remove(&machine);
        state.ports.insert(machine, port);
        arrivals
    }

    pub(crate) fn cut_power(&self, machine: Machine) {
        self.state().without_power.insert(machine);
    }

    pub(crate) fn cut(&self, from: Machine, to: Machine, cut: Cut) {
        self.state().cuts.insert((from, to), cut);
    }

    pub(crate) fn block(&self, machine: Machine, block: Block) {
        self.state().blocks.insert((machine, block));
    }

    pub(crate) fn has_blocks(&self) -> bool {
        !self.state().blocks.is_empty()
    }

    pub(crate) fn heal(&self) {
        self.state().blocks.clear();
        self.state().cuts.clear();
    }

    pub(crate) fn latest_firewall(&self) -> Option<Duration> {
        self.state().latest_firewall
    }

    /// Whether packets of any size pass on a connection that `one` dials.
    pub(crate) fn connects(&self, one: Machine, other: Machine) -> bool {
        let state = self.state();
        let is_cut = state.obstacle(one, other).is_some() || state.obstacle(other, one).is_some();
        !is_cut && !state.is_blocked(one, other, usize::MAX)
    }

    /// Whether small packets pass on an open connection that either machine has dialled.
    pub(crate) fn passes_small(&self, one: Machine, other: Machine) -> bool {
        let state = self.state();
        !state.is_blocked(one, other, 0) || !state.is_blocked(other, one, 0)
    }

    pub(crate) fn set_name(&self, name: String, machine: Machine) {
        self.state().names.insert(name, machine);
    }

    pub(crate) fn resolve(&self, address: &str) -> Option<Machine> {
        match address.parse::<std::net::SocketAddrV4>() {
            Ok(socket) => {
                let [.., high, low] = socket.ip().octets();
                Some(Machine(u16::from_be_bytes([high, low])))
            }
            Err(_) => self.state().names.get(address).copied(),
        }
    }

    pub(crate) fn connect(&self, from: Machine, address: &str) -> BoxFuture<'static, io::Result<Dialled>> {
        let Some(to) = self.resolve(address) else {
            return Box::pin(async { Err(io::Error::other("the name does not resolve")) });
        };
        let (answer, answered) = oneshot::channel();
        let mut state = self.state();
        let due = state.arrival();
        state.dials.push(Dial { from, to, due, answer });
        Box::pin(async { answered.await.map_err(io::Error::other)? })
    }

    /// The time at which the next packet arrives.
    pub(crate) fn next_arrival(&self) -> Option<Duration> {
        let state = self.state();
        let packets = state.sending.iter().filter_map(|end| Some(state.ends[end].sent.front()?.0));
        packets.chain(state.dials.iter().map(|dial| dial.due)).min()
    }

    /// Delivers the packets that are due at `now`.
    pub(crate) fn advance(&self, now: Duration) {
        let mut state = self.state();
        std::mem::take(&mut state.closing).into_iter().for_each(|(end, is_silent)| state.close(end, is_silent));
        state.now = now;
        if state.cuts.values().any(|cut| *cut == Cut::Reset) {
            state.latest_firewall = Some(now);
        }
        for end in state.sending.clone() {
            state.deliver(end);
        }
        let due: Vec<Dial> = state.dials.extract_if(.., |dial| dial.due <= now).collect();
        drop(state);
        due.into_iter().filter(|dial| !dial.answer.is_closed()).for_each(|dial| self.answer(dial));
    }

    fn answer(&self, dial: Dial) {
        let mut state = self.state();
        let obstacle = state.obstacle(dial.from, dial.to).or(state.obstacle(dial.to, dial.from).map(|_| Cut::Drop));
        let has_tls = [dial.from, dial.to].iter().any(|it| state.blocks.contains(&(*it, Block::LargePacketsOfTls)));
        let handshake_bytes = if has_tls { usize::MAX } else { 0 };
        if obstacle == Some(Cut::Drop) || state.is_blocked(dial.from, dial.to, handshake_bytes) {
            let due = state.now + RETRANSMISSION;
            return state.dials.push(Dial { due, ..dial });
        }
        let port = state.ports.get(&dial.to).filter(|port| obstacle.is_none() && !port.is_closed()).cloned();
        let Some(port) = port else { return drop(dial.answer.send(Err(io::ErrorKind::ConnectionRefused.into()))) };
        let end = state.next_end;
        state.next_end += 2;
        state.ends.extend([(end, End::new(dial.from)), (end + 1, End::new(dial.to))]);
        // A socket that finds no receiver is dropped, which takes the lock.
        drop(state);
        let _ = port.send(Box::new(Socket { network: self.clone(), end: end + 1 }));
        let connection = Box::new(Socket { network: self.clone(), end });
        let _ = dial.answer.send(Ok(Dialled { connection, local: dial.from.address(), peer: dial.to.address() }));
    }
}

impl State {
    fn obstacle(&self, from: Machine, to: Machine) -> Option<Cut> {
        let is_off = self.without_power.contains(&from) || self.without_power.contains(&to);
        self.cuts.get(&(from, to)).copied().or(is_off.then_some(Cut::Drop))
    }

    /// Whether a rule drops a packet of this size, in either direction of a connection.
    fn is_blocked(&self, dialler: Machine, listener: Machine, bytes: usize) -> bool {
        let has = |machine, block| self.blocks.contains(&(machine, block));
        let has_limit = |machine| has(machine, Block::LargePackets) || has(machine, Block::LargePacketsOfTls);
        let limits_size = has_limit(dialler) || has_limit(listener);
        let is_dropped =
            has(dialler, Block::CallsOut) || has(listener, Block::CallsIn) || limits_size && bytes > SMALL_BYTES_MAX;
        is_dropped && dialler != listener
    }

    fn arrival(&mut self) -> Duration {
        self.now + self.rng.random_range(Duration::ZERO..=self.delay_max)
    }

    fn end(&mut self, end: u64) -> &mut End {
        self.ends.get_mut(&end).unwrap()
    }

    fn send(&mut self, end: u64, packet: Vec<u8>) {
        let due = self.arrival();
        self.end(end).sent.push_back((due, packet));
        self.sending.insert(end);
    }

    fn deliver(&mut self, from: u64) {
        let to = from ^ 1;
        let now = self.now;
        let Some(machine) = self.ends.get(&from).map(|end| end.machine) else { return };
        let obstacle = self.obstacle(machine, self.ends[&to].machine);
        let dialler = self.ends[&from.min(to)].machine;
        let listener = self.ends[&from.max(to)].machine;
        while let Some((_, packet)) = self.end(from).sent.pop_front_if(|(due, _)| *due <= now) {
            if obstacle == Some(Cut::Drop) || self.is_blocked(dialler, listener, packet.len()) {
                self.end(from).sent.push_front((now + RETRANSMISSION, packet));
                break;
            }
            if obstacle == Some(Cut::Reset) || self.end(to).is_closed || self.end(to).is_reset {
                self.end(from).is_reset = true;
                self.end(from).wake();
            } else {
                self.end(to).has_end_of_file |= packet.is_empty();
                self.end(to).received.extend(packet);
                self.end(to).wake();
            }
        }
        if self.end(from).sent.is_empty() {
            self.sending.remove(&from);
        }
        self.remove_if_unused(from);
    }

    fn close(&mut self, end: u64, is_silent: bool) {
        self.end(end).is_closed = true;
        if is_silent {
            self.end(end).sent.clear()
        } else {
            self.send(end, Vec::new())
        }
        self.remove_if_unused(end);
    }

    fn remove_if_unused(&mut self, end: u64) {
        if self.end(end).is_closed && self.end(end ^ 1).is_closed {
            for end in [end, end ^ 1] {
                self.ends.remove(&end);
                self.sending.remove(&end);
            }
        }
    }
}

impl End {
    fn new(machine: Machine) -> Self {
        Self {
            machine,
            sent: VecDeque::new(),
            received: VecDeque::new(),
            has_end_of_file: false,
            is_reset: false,
            is_closed: false,
            reader: None,
        }
    }

    fn wake(&mut self) {
        self.reader.take().into_iter().for_each(Waker::wake);
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut state = self.network.state();
        let end = state.end(self.end);
        if end.is_reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if end.received.is_empty() && !end.has_end_of_file {
            end.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let len = end.received.len().min(out.remaining());
        out.put_slice(&end.received.make_contiguous()[..len]);
        end.received.drain(..len);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut state = self.network.state();
        if state.end(self.end).is_reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if !bytes.is_empty() {
            state.send(self.end, bytes.to_vec());
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.network.state().send(self.end, Vec::new());
        Poll::Ready(Ok(()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let mut state = self.network.state();
        let machine = state.end(self.end).machine;
        let is_silent = state.without_power.contains(&machine);
        state.closing.insert(self.end, is_silent);
    }
}
