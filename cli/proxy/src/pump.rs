//! Forwards one connection, and applies the faults of its link to the bytes and to the final EOF or reset.
//!
//! A [`Pump`] forwards one direction, from a sender to a receiver. It reads while its queue ([`Held`]) has room, and
//! writes each entry when its delay has passed. The EOF or reset follows the last byte. When a write to the receiver
//! fails, the receiver is gone, and the sender gets a reset. While the link is cut, bytes, EOFs and resets wait in the
//! queue.
//!
//! When the sender's process ends, the pump does not reset the connection at once. That would lose the process's last
//! bytes, which a direct connection would deliver. The pump keeps reading until the kernel reports an EOF or a reset.
//! Only when a read waits longer than [`REST_LIMIT`] does the pump reset the connection itself.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::dice::ChunkDice;
use super::held::{End, Held, Item};
use super::link::Link;
use super::shared::until_true;

/// Maximum size of one read.
const CHUNK_BYTES: usize = 16 << 10;
/// Time limit for reading the last bytes of a process that has ended.
const REST_LIMIT: Duration = Duration::from_millis(100);
/// During a network partition, the proxy cannot forward a new connection. At this interval, the proxy checks whether
/// the connecting process has given up and closed the connection.
const PATIENCE_PERIOD: Duration = Duration::from_millis(100);

/// A connection that the proxy has accepted. The *dialler* opened the connection, and the *target* is the node that it
/// wants to reach.
#[derive(Debug)]
pub(super) struct Connection {
    /// The link from the dialler, which opened the connection, to the target node.
    pub forth: Arc<Link>,
    /// The link from the target node to the dialler, which opened the connection.
    pub back: Arc<Link>,
    /// Address of the target: the node behind the proxy.
    pub target: SocketAddr,
    /// The seed of all random decisions of the proxy.
    pub seed: u64,
    /// Number of earlier connections on the link. Together with `seed`, it determines this connection's random faults.
    pub dial: u64,
    /// Becomes `true` when the process that opened the connection has ended.
    pub dialler_gone: watch::Receiver<bool>,
    /// Becomes `true` when the target node's process has ended.
    pub target_gone: watch::Receiver<bool>,
}

/// The reason why the proxy no longer forwards one direction of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stopped {
    /// The receiver got an EOF.
    Eof,
    /// The connection to the receiver must be reset.
    Reset,
    /// A write to the receiver failed, so its end of the connection is gone.
    ReceiverGone,
}

impl Connection {
    /// Forwards the connection until it ends.
    pub(super) async fn carry(self, mut dialler: TcpStream) {
        if self.forth.faults().is_reset {
            self.forth.count(|counts| counts.connections_refused += 1);
            return reset(&dialler);
        }
        // Ignore a failure of `set_nodelay`: the connection still works, only more slowly.
        let _ = dialler.set_nodelay(true);
        let mut target = match self.dial(&dialler).await {
            Some(Ok(target)) => target,
            Some(Err(_)) => {
                self.forth.count(|counts| counts.connections_refused += 1);
                self.back.until_open().await;
                return reset(&dialler);
            }
            None => return,
        };
        let _ = target.set_nodelay(true);
        let is_closed = tokio::select! {
            is_closed = self.run(&mut dialler, &mut target) => is_closed,
            () = self.forth.until_reset() => false,
        };
        if !is_closed {
            reset(&dialler);
            reset(&target);
        }
    }

    /// Connects to the target node. While the link is cut, the target does not see the connection.
    ///
    /// Returns `None` when the dialler, which opened the connection, closes it while the link is cut.
    async fn dial(&self, dialler: &TcpStream) -> Option<std::io::Result<TcpStream>> {
        while timeout(PATIENCE_PERIOD, self.forth.until_open()).await.is_err() {
            if dialler.ready(Interest::READABLE).await.is_ok_and(|ready| ready.is_read_closed()) {
                return None;
            }
        }
        Some(TcpStream::connect(self.target).await)
    }

    /// Forwards data in both directions. Returns whether both sides closed the connection with an EOF. If not, the
    /// caller must reset both sides.
    async fn run(&self, dialler: &mut TcpStream, target: &mut TcpStream) -> bool {
        let ((from_dialler, to_dialler), (from_target, to_target)) = (dialler.split(), target.split());
        let (dialler_broken, target_broken) = (Notify::new(), Notify::new());
        let chance = |is_back| ChunkDice::new(self.seed, self.forth.from, self.forth.to, self.dial, is_back);
        let forth = Pump {
            link: &self.forth,
            chance: chance(false),
            sender_broken: &dialler_broken,
            receiver_broken: &target_broken,
            sender_gone: self.dialler_gone.clone(),
        };
        let back = Pump {
            link: &self.back,
            chance: chance(true),
            sender_broken: &target_broken,
            receiver_broken: &dialler_broken,
            sender_gone: self.target_gone.clone(),
        };
        let mut forth = std::pin::pin!(forth.run(from_dialler, to_target));
        let mut back = std::pin::pin!(back.run(from_target, to_dialler));
        let (first, second, opposite) = tokio::select! {
            first = &mut forth => (first, back_unless_reset(first, back).await, &self.forth),
            first = &mut back => (first, back_unless_reset(first, forth).await, &self.back),
        };
        if second == Stopped::ReceiverGone {
            // One side, A, sent an EOF, and a later write to A failed. On a real network, A would answer that write
            // with a reset to the other side, B. Such a reset cannot cross a cut link. So wait until the link from A to
            // B is open, before the caller resets B.
            opposite.until_open().await;
        }
        (first, second) == (Stopped::Eof, Stopped::Eof)
    }
}

/// Waits until the `other` direction of a connection stops. `first` is the reason why the first direction stopped. A
/// reset ends both directions, so after a reset this function returns at once.
async fn back_unless_reset(first: Stopped, other: impl Future<Output = Stopped>) -> Stopped {
    match first {
        Stopped::Reset => Stopped::Reset,
        Stopped::Eof | Stopped::ReceiverGone => other.await,
    }
}

/// Makes the kernel send a reset when the stream is closed.
pub(super) fn reset(stream: &TcpStream) {
    // If this call fails, the connection is already gone.
    let _ = stream.set_zero_linger();
}

struct Pump<'a> {
    link: &'a Link,
    chance: ChunkDice,
    /// Signals that the sender's socket is broken: the pump for the opposite direction failed to write to that socket.
    /// This pump then queues a reset for its receiver.
    sender_broken: &'a Notify,
    receiver_broken: &'a Notify,
    sender_gone: watch::Receiver<bool>,
}

enum Sent {
    Bytes(usize),
    End(Stopped),
}

impl Pump<'_> {
    async fn run(mut self, mut sender: ReadHalf<'_>, mut receiver: WriteHalf<'_>) -> Stopped {
        let mut changes = self.link.watch();
        let mut faults = *changes.borrow_and_update();
        let mut held = Held::new(Instant::now());
        let mut buffer = vec![0; CHUNK_BYTES];
        let (mut sender_gone, mut is_gone) = (self.sender_gone.clone(), false);
        let mut queued_until = None;
        loop {
            let room = held.room().min(CHUNK_BYTES);
            let buffer = buffer.get_mut(..room).unwrap_or_default();
            tokio::select! {
                // `changed` fails only when the watch's sender is dropped, and `self.link` holds that sender.
                _ = changes.changed() => {
                    faults = *changes.borrow_and_update();
                    held.retime(Instant::now(), &faults);
                }
                () = self.sender_broken.notified() => held.end(Instant::now(), End::Reset, &faults),
                () = until_true(&mut sender_gone), if !is_gone => is_gone = true,
                () = sleep_until(queued_until.unwrap_or_else(Instant::now)), if queued_until.is_some() => queued_until = None,
                read = read(&mut sender, buffer, is_gone), if room > 0 && queued_until.is_none() => {
                    let now = Instant::now();
                    if !matches!(read, Ok(1..)) {
                        self.link.count(|counts| counts.ends_taken += 1);
                    }
                    match read.map(|len| buffer.get(..len)) {
                        Ok(Some([]) | None) => held.end(now, End::Eof, &faults),
                        Ok(Some(bytes)) => {
                            queued_until = self.link.enqueue(now, bytes.len(), &faults);
                            held.push(queued_until.unwrap_or(now), Bytes::copy_from_slice(bytes), self.chance.draw(&faults));
                            self.link.count(|counts| counts.bytes_taken += bytes.len() as u64);
                        }
                        Err(_) => held.end(now, End::Reset, &faults),
                    }
                }
                sent = send(&mut receiver, held.next()), if !faults.is_cut => match sent {
                    Sent::Bytes(len) => {
                        held.advance(len);
                        self.link.count(|counts| counts.bytes += len as u64);
                    }
                    Sent::End(stopped) => {
                        if stopped == Stopped::ReceiverGone {
                            self.receiver_broken.notify_one();
                        }
                        return stopped;
                    }
                },
            }
        }
    }
}

async fn read(sender: &mut ReadHalf<'_>, buffer: &mut [u8], is_gone: bool) -> std::io::Result<usize> {
    if is_gone {
        return timeout(REST_LIMIT, sender.read(buffer)).await?;
    }
    sender.read(buffer).await
}

/// Writes the next queued item to the receiver when the item is due. Cancelling this call loses no bytes.
async fn send(receiver: &mut WriteHalf<'_>, next: Option<(Instant, &Item)>) -> Sent {
    let Some((due, item)) = next else { return std::future::pending().await };
    if due > Instant::now() {
        sleep_until(due).await;
    }
    match item {
        Item::Bytes(bytes) => receiver.write(bytes).await.map_or(Sent::End(Stopped::ReceiverGone), Sent::Bytes),
        Item::End(End::Eof) => {
            let is_told = receiver.shutdown().await.is_ok();
            Sent::End(if is_told { Stopped::Eof } else { Stopped::ReceiverGone })
        }
        Item::End(End::Reset) => Sent::End(Stopped::Reset),
    }
}
