//! Detours: connections through a third node, to a peer that does not answer directly.
//!
//! Every node must reach the raft leader, but the network can break between two nodes that all other nodes reach. So
//! when a peer is silent, this process dials it directly and, at the same time, through other nodes. These nodes
//! forward the bytes of the connection, and do not interpret them. A detour is in use until a direct connection
//! succeeds.
//!
//! This module keeps the detours of the control plane. The data plane opens its own with `Dialler::greet_around`.
//!
//! Detours do not hide a paused or dead process. A paused process is silent on every path. A process that refuses the
//! direct connection is gone, so the search for a detour ends.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use broky_proto::id::Member;
use broky_proto::peer::{Hello, Purpose};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Peers;
use super::links::Use;
use super::locations::is_name;
use crate::peer::{Ending, Link};
use crate::sync::lock;
use crate::timing;

/// How many nodes this process asks at the same time to forward a connection to a silent peer.
const VIAS_MAX: usize = 8;
/// The pause after the first failed attempt to find a path to a silent peer. The pause doubles with each attempt, up to
/// [`PAUSE_MAX`].
const PAUSE: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The search for a path to a silent peer ends when no request has needed the peer for this long.
const UNWANTED: Duration = Duration::from_secs(10);

/// The current connection to one address, and the state of the search for a better connection. Each kind of traffic
/// ([`Use`]) has its own `Path`.
#[derive(Debug, Default)]
pub(crate) struct Path {
    found: watch::Sender<Option<Found>>,
    asked: Mutex<Option<Instant>>,
    /// A request holds this lock while it dials the address. So simultaneous requests share one attempt.
    pub(crate) dialling: tokio::sync::Mutex<()>,
    is_sought: AtomicBool,
}

#[derive(Debug)]
struct Found {
    link: Link,
    is_detour: bool,
    /// Whether the latest request on this connection timed out. The peer may only be slow, so the connection stays in
    /// use until a better one is found, directly or through a third node.
    is_doubted: bool,
}

fn usable(found: &Option<Found>) -> Option<Link> {
    found.as_ref().filter(|found| !found.link.is_closed()).map(|found| found.link.clone())
}

impl Path {
    /// The connection that requests use now. `None` when no connection is open.
    pub(crate) fn link(&self) -> Option<Link> {
        usable(&self.found.borrow())
    }

    /// Returns the open connection. When there is none, waits until one opens.
    pub(crate) async fn found(&self) -> Link {
        let mut found = self.found.subscribe();
        loop {
            if let Some(link) = usable(&found.borrow_and_update()) {
                return link;
            }
            // This cannot fail, because the sender lives as long as `self`.
            let _ = found.changed().await;
        }
    }

    /// Makes requests use `link`, a direct connection to the peer.
    pub(crate) fn take_direct(&self, link: Link) {
        self.found.send_replace(Some(Found { link, is_detour: false, is_doubted: false }));
    }

    /// Makes requests use `link`, a connection to the peer through a third node.
    fn take_detour(&self, link: Link) {
        self.found.send_replace(Some(Found { link, is_detour: true, is_doubted: false }));
    }

    /// Records that a request on `link` timed out.
    pub(crate) fn doubt(&self, link: &Link) {
        self.judge(link, true);
    }

    /// Records that a request on `link` was answered.
    pub(crate) fn trust(&self, link: &Link) {
        self.judge(link, false);
    }

    fn judge(&self, link: &Link, is_doubted: bool) {
        self.found.send_if_modified(|found| match found {
            Some(found) if found.is_doubted != is_doubted && link.ending().is_of(&found.link) => {
                found.is_doubted = is_doubted;
                true
            }
            Some(_) | None => false,
        });
    }

    /// Stops using the current connection. It closes when no request uses it any more.
    pub(crate) fn close(&self) {
        self.give_up(|_| true);
    }

    fn give_up(&self, is_meant: impl Fn(&Found) -> bool) {
        self.found.send_if_modified(|found| found.take_if(|found| is_meant(found)).is_some());
    }

    pub(crate) fn is_in_use(&self, ending: &Ending) -> bool {
        self.found.borrow().as_ref().is_some_and(|found| ending.is_of(&found.link))
    }

    pub(crate) fn note_asked(&self) {
        *lock(&self.asked) = Some(Instant::now());
    }

    /// Whether a request has needed this address recently, within the time [`UNWANTED`].
    pub(crate) fn is_wanted(&self) -> bool {
        lock(&self.asked).is_some_and(|asked| asked.elapsed() < UNWANTED)
    }

    /// Whether requests use a detour (a connection through a third node) that works: it is open, and its latest request
    /// did not time out.
    pub(super) fn has_detour(&self) -> bool {
        let is_good = |found: &Found| found.is_detour && !found.is_doubted && !found.link.is_closed();
        self.found.borrow().as_ref().is_some_and(is_good)
    }

    /// Waits until the detour is no longer usable: it has closed, a request on it has timed out, or a direct connection
    /// has replaced it.
    async fn detour_lost(&self) {
        let mut found = self.found.subscribe();
        loop {
            let is_good = |found: &&Found| found.is_detour && !found.is_doubted;
            let detour = found.borrow_and_update().as_ref().filter(is_good).map(|it| it.link.ending());
            let Some(mut detour) = detour else { return };
            tokio::select! {
                () = detour.reached() => return,
                _ = found.changed() => {}
            }
        }
    }
}

impl Peers {
    /// Starts a search for a connection to the member at `address`: directly, or through a third node. Does nothing
    /// when such a search is already running. The member may only be slow, so this also measures its delay.
    pub(crate) fn seek_way(self: &Arc<Self>, address: &str, how: Use) {
        self.measure(address);
        let path = self.links.path(address, how);
        if !path.is_sought.swap(true, Ordering::Relaxed) {
            let (peers, address) = (self.clone(), address.to_owned());
            tokio::spawn(async move {
                peers.find_path(&address, how, &path).await;
                // The search has ended: the peer is reachable directly, is gone, or is no longer needed. None of these
                // cases needs a detour, so close it if there is one.
                path.give_up(|found| found.is_detour);
                path.is_sought.store(false, Ordering::Relaxed);
            });
        }
    }

    async fn find_path(self: &Arc<Self>, address: &str, how: Use, path: &Path) {
        let (mut pause, mut round) = (PAUSE, 0);
        while path.is_wanted() && !self.node.has_ended() {
            // Other nodes forward connections only to registered processes. So the search ends when no registered
            // process has this address.
            let Some(to) = self.member_at(address) else { return };
            let hello = self.hello(None);
            // The dial timeout grows with each round. It starts short because most peers answer quickly, but a busy or
            // distant peer needs more time.
            let usual = (timing::PROBE * (round + 1)).min(timing::DIAL);
            let mut direct = std::pin::pin!(self.dialler.dial(address, &hello, usual));
            let mut detour = std::pin::pin!(self.dial_around(address, to, &hello, round, usual));
            let had_detour = path.has_detour();
            let mut is_open = !had_detour;
            let direct = loop {
                tokio::select! {
                    direct = &mut direct => break direct,
                    found = &mut detour, if is_open => {
                        is_open = false;
                        self.take_detour(address, how, path, found);
                    }
                    () = path.detour_lost(), if !is_open && path.has_detour() => {
                        detour.set(self.dial_around(address, to, &hello, round, usual));
                        is_open = true;
                    }
                }
            };
            match direct {
                Ok(link) => {
                    self.watch(address, how, &link);
                    return path.take_direct(link);
                }
                // The peer is gone, so it cannot be reached through other nodes either. The next request dials the
                // address itself and gets the error.
                Err(error) if error.is_gone() && !path.has_detour() => return path.close(),
                Err(_) => {
                    if is_name(address) {
                        self.ask_for_locations(address, round as usize);
                    }
                    // The direct attempt has failed, perhaps at once because there is no route to the peer. If the
                    // attempts through other nodes are still running, wait for their result.
                    if is_open {
                        let found = detour.await;
                        self.take_detour(address, how, path, found);
                    }
                }
            }
            round += 1;
            if had_detour && !path.has_detour() {
                pause = PAUSE;
            }
            tokio::select! {
                () = tokio::time::sleep(pause) => pause = (pause * 2).min(PAUSE_MAX),
                () = path.detour_lost(), if path.has_detour() => pause = PAUSE,
            }
        }
    }

    fn take_detour(self: &Arc<Self>, address: &str, how: Use, path: &Path, found: Option<Link>) {
        if let Some(link) = found {
            tracing::info!(address, ?how, "reached by a detour");
            self.watch(address, how, &link);
            path.take_detour(link);
            self.detour_found.notify_one();
        }
    }

    /// Tries up to [`VIAS_MAX`] detours to the peer in parallel, each through one other node. Returns the first
    /// connection that succeeds.
    async fn dial_around(&self, address: &str, to: Member, hello: &Hello, round: u32, usual: Duration) -> Option<Link> {
        // Give the direct attempt, which runs in parallel, a head start. A peer that is only slow needs no detour.
        tokio::time::sleep(self.patience().limit(address, timing::HEAD_START / 2)).await;
        let (map, me) = (self.node.map(), self.node.me()?);
        let alive = map.nodes().filter_map(|(id, node)| Some((map.alive(id)?, node.addresses.peer.clone())));
        let others: Vec<String> =
            alive.filter(|(member, _)| ![me, to].contains(member)).map(|(_, address)| address).collect();
        let detour = Hello { purpose: Purpose::Detour, from: Some(me), to: Some(to), ..*hello };
        let mut dialling = JoinSet::new();
        let first = (me.node.0 as usize + round as usize * VIAS_MAX).checked_rem(others.len()).unwrap_or_default();
        for via in others.iter().cycle().skip(first).take(others.len().min(VIAS_MAX)) {
            let (via, hello, dialler) = (via.clone(), *hello, self.dialler.clone());
            dialling.spawn(async move { dialler.dial_through(&via, &detour, &hello, usual).await });
        }
        while let Some(dialled) = dialling.join_next().await {
            if let Ok(Some(link)) = dialled {
                return Some(link);
            }
        }
        None
    }

    fn member_at(&self, address: &str) -> Option<Member> {
        let map = self.node.map();
        let (id, node) = map.nodes().find(|(_, node)| node.addresses.peer == address)?;
        Some(Member { node: id, incarnation: node.incarnation })
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::peer::{HELLO_BYTES, Reply};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// A connection to a peer that accepts the hello and sends nothing after that.
    async fn link() -> Link {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_exact(&mut [0; HELLO_BYTES]).await.unwrap();
            stream.write_all(&Reply::Ok.encode()).await.unwrap();
            let _ = stream.read_to_end(&mut Vec::new()).await;
        });
        let hello = Hello { purpose: Purpose::Control, shard: 0, cluster: None, from: None, to: None };
        crate::peer::Dialler::default().dial(&address, &hello, timing::DIAL).await.unwrap()
    }

    #[tokio::test]
    async fn doubted_detour_is_used_until_there_is_another() {
        let (path, [slow, other]) = (Path::default(), [link().await, link().await]);
        let is_used = |link: &Link| path.is_in_use(&link.ending());
        path.take_detour(slow.clone());
        assert!(path.has_detour());
        path.doubt(&slow);
        assert!(!path.has_detour(), "another is looked for");
        path.detour_lost().await;
        assert!(is_used(&slow) && path.link().is_some());
        path.trust(&slow);
        assert!(path.has_detour());
        path.doubt(&slow);
        path.take_detour(other.clone());
        assert!(is_used(&other) && path.has_detour());
        // `other` has replaced `slow`. So a timeout on `slow` does not count against `other`.
        path.doubt(&slow);
        assert!(path.has_detour());
    }
}
