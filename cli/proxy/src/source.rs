//! Finds the process that opened a connection on this machine.
//!
//! All nodes connect from 127.0.0.1, so the address does not identify the node. The kernel knows the inode of each
//! socket. The process that has this inode among its file descriptors opened the connection.
//!
//! Lookups are batched: one pass over the file descriptors answers all waiting lookups, so a thousand new clients do not cost a thousand
//! passes.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;

use tokio::sync::{mpsc, oneshot};

use super::sockets;

/// Maximum number of queued requests to find the process that opened a connection. When the queue is full,
/// `Sources::find` waits for room.
const ASKS_MAX: usize = 1_024;

/// The process that opened a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Source {
    /// One of the nodes, whose process has this id.
    Process(u32),
    /// The harness itself.
    Ourselves,
    /// Another process, or a process that has already ended.
    Unknown,
}

/// Both addresses of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Ends {
    /// Address of the side that opened the connection.
    pub dialler: SocketAddr,
    /// Address of the side that accepted the connection.
    pub listener: SocketAddr,
}

/// Finds the processes that open connections. A separate task reads the tables of the kernel.
#[derive(Debug)]
pub(super) struct Sources {
    asks: mpsc::Sender<Ask>,
}

#[derive(Debug)]
struct Ask {
    ends: Ends,
    answer: oneshot::Sender<Source>,
}

impl Sources {
    /// Returns a handle for lookups, and a future that answers the calls of [`Sources::find`]. The caller must run this
    /// future. `pids` returns the process ids of the nodes.
    pub(super) fn new(pids: impl Fn() -> Vec<u32> + Send + 'static) -> (Self, impl Future<Output = ()> + Send) {
        let (asks, receiver) = mpsc::channel(ASKS_MAX);
        (Self { asks }, answer(receiver, pids))
    }

    /// Finds the process that opened this connection.
    pub(super) async fn find(&self, ends: Ends) -> Source {
        let (answer, found) = oneshot::channel();
        if self.asks.send(Ask { ends, answer }).await.is_err() {
            return Source::Unknown;
        }
        found.await.unwrap_or(Source::Unknown)
    }
}

async fn answer(mut asks: mpsc::Receiver<Ask>, pids: impl Fn() -> Vec<u32>) {
    let mut batch = Vec::new();
    while asks.recv_many(&mut batch, ASKS_MAX).await > 0 {
        let asked = std::mem::take(&mut batch);
        let (ends, pids) = (asked.iter().map(|ask| ask.ends).collect::<Vec<_>>(), pids());
        let found = tokio::task::spawn_blocking(move || look_up(&ends, &pids)).await.unwrap_or_default();
        for (at, ask) in asked.into_iter().enumerate() {
            // Ignore a failure: the task that asked has ended, and no longer needs the answer.
            let _ = ask.answer.send(found.get(at).copied().unwrap_or(Source::Unknown));
        }
    }
}

fn look_up(ends: &[Ends], pids: &[u32]) -> Vec<Source> {
    let inodes: Vec<Option<u64>> = ends.iter().map(|ends| sockets::inode(ends.dialler, ends.listener)).collect();
    if inodes.iter().all(Option::is_none) {
        return vec![Source::Unknown; ends.len()];
    }
    let mut owners = HashMap::new();
    for (pid, source) in pids.iter().map(|pid| (*pid, Source::Process(*pid))) {
        owners.extend(sockets_of(pid).map(|inode| (inode, source)));
    }
    let mut found: Vec<_> = inodes.iter().map(|inode| owners.get(inode.as_ref()?).copied()).collect();
    if found.contains(&None) {
        let ours: HashSet<_> = sockets_of(std::process::id()).collect();
        for (inode, found) in inodes.iter().zip(&mut found) {
            let is_ours = || inode.is_some_and(|inode| ours.contains(&inode));
            *found = found.or_else(|| is_ours().then_some(Source::Ourselves));
        }
    }
    found.into_iter().map(|found| found.unwrap_or(Source::Unknown)).collect()
}

/// The inodes of a process's sockets. Empty when the process has ended.
fn sockets_of(pid: u32) -> impl Iterator<Item = u64> {
    let files = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    files.filter_map(|file| {
        let target = std::fs::read_link(file.path()).ok()?;
        target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    })
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn socket_of_a_process_is_found() {
        let listener = TcpListener::bind("127.1.0.9:0").unwrap();
        let dialled = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let ends = Ends { dialler: dialled.local_addr().unwrap(), listener: listener.local_addr().unwrap() };
        let us = std::process::id();
        assert_eq!(look_up(&[ends], &[us]), [Source::Process(us)]);
        assert_eq!(look_up(&[ends], &[]), [Source::Ourselves]);
        let nobody = Ends { dialler: listener.local_addr().unwrap(), ..ends };
        assert_eq!(look_up(&[nobody], &[us]), [Source::Unknown]);
    }
}
