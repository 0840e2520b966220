//! The one plain connection that the replication streams between two processes share, for their small frames.
//!
//! The node with the lower id dials it, and keeps it while the two have a replication stream. Any worker writes to it. The
//! worker that has the connection reads it, and puts each frame into the mailbox of its stream.
//!
//! A stream *binds* before it uses the connection: the leader sends `Open`, and the follower answers `Head`. So a
//! connection that has stalled during a partition gets no new stream.
//!
//! **Invariant:** a bound stream ends with its connection, because frames may be lost.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker};

use broky_net::http2::{Broken, Window};
use broky_net::plain::{Fault, Frame, Kind, Link, Wire};
use broky_net::tls::Stream;
use broky_proto::frame::PREFIX_LEN;
use broky_proto::id::Member;
use bytes::{Buf as _, Bytes};

use super::keep_alive::RARE;
use super::links::{BACKOFF_MAX, BACKOFF_MIN};
use super::peers::Peers;
use crate::threads::{Movable, OwnedTask, Urgency, flush_soon, lock, spawn};
use crate::worker::OnDrop;

/// A mailbox with this many bytes breaks its stream: 1 MiB. A sender has far fewer in flight.
const MAILBOX_BYTES_MAX: usize = 1 << 20;

/// The shared connections of a node. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct SharedLinks(Arc<Table>);

#[derive(Default)]
struct Table {
    peers: Mutex<BTreeMap<Member, Weak<Peer>>>,
    /// The number of streams that this node has opened.
    opened: AtomicU32,
}

/// Exists while a stream or an accepted connection has it.
struct Peer {
    state: Arc<Mutex<State>>,
    _dialling: Option<OwnedTask>,
}

#[derive(Default)]
struct State {
    /// `None` without a connection.
    wire: Option<Arc<Wire>>,
    mailboxes: BTreeMap<ShareId, Mailbox>,
}

/// The number of a stream on the shared connection. Its lowest bit tells which of the two nodes is the stream's leader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct ShareId(pub(super) u32);

#[derive(Default)]
struct Mailbox {
    binding: Binding,
    /// Messages without their gRPC prefix.
    messages: VecDeque<Bytes>,
    bytes: usize,
    reader: Option<Waker>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Binding {
    #[default]
    Unbound,
    Asked,
    Bound,
    Broken,
}

/// One stream's part of the shared connection.
pub(super) struct Share {
    peer: Arc<Peer>,
    pub(super) id: ShareId,
}

impl Peers {
    /// The number for a new stream to the follower `member`.
    pub(super) fn next_share_id(&self, member: Member) -> ShareId {
        let opened = self.shared.0.opened.fetch_add(1, Ordering::Relaxed);
        ShareId((opened << 1) | u32::from(self.dials(member)))
    }

    /// Registers a stream whose other end can share. `None` when the peer has named a number that is in use.
    pub(super) fn share(self: &Arc<Self>, member: Member, id: ShareId) -> Option<Share> {
        let peer = self.shared_peer(member);
        let mut state = lock(&peer.state);
        if state.mailboxes.contains_key(&id) {
            return None;
        }
        state.mailboxes.insert(id, Mailbox::default());
        drop(state);
        Some(Share { peer, id })
    }

    /// Serves a shared connection that `member` has dialled. It replaces an earlier one.
    pub(super) async fn accept_shared(self: &Arc<Self>, member: Member, stream: Stream) {
        let peer = self.shared_peer(member);
        self.carry_shared(member, &peer.state, stream).await;
    }

    fn dials(&self, member: Member) -> bool {
        self.me.node < member.node
    }

    fn shared_peer(self: &Arc<Self>, member: Member) -> Arc<Peer> {
        let mut peers = lock(&self.shared.0.peers);
        peers.retain(|_, peer| peer.strong_count() > 0);
        peers.get(&member).and_then(Weak::upgrade).unwrap_or_else(|| {
            let state = Arc::<Mutex<State>>::default();
            let dialling =
                self.dials(member).then(|| OwnedTask(spawn(self.clone().keep_shared(member, state.clone()))));
            let peer = Arc::new(Peer { state, _dialling: dialling });
            peers.insert(member, Arc::downgrade(&peer));
            peer
        })
    }

    /// Dials until it is aborted. The streams report an unreachable peer themselves.
    async fn keep_shared(self: Arc<Self>, member: Member, state: Arc<Mutex<State>>) {
        let mut backoff = BACKOFF_MIN;
        loop {
            if let Some(stream) = self.dial_shared(member).await {
                backoff = BACKOFF_MIN;
                self.carry_shared(member, &state, stream).await;
            }
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    async fn carry_shared(&self, member: Member, state: &Mutex<State>, stream: Stream) {
        // The windows of the replication limit the frames.
        let link = Link::new(Movable::new(stream), Window::fixed(0), RARE);
        let _heard = self.dialler.data_links.add(member, link.traffic().clone());
        if let Err(error) = carry(link, state).await {
            tracing::debug!(%member, %error, "a shared link broke");
        }
    }
}

/// Passes the frames of a connection to their mailboxes, until it ends or is replaced.
async fn carry(mut link: Link, state: &Mutex<State>) -> Result<(), Broken> {
    let wire = link.wire().clone();
    lock(state).replace_wire(Some(wire.clone()));
    let _guard = OnDrop(|| {
        let mut state = lock(state);
        if state.has(&wire) {
            state.replace_wire(None);
        }
    });
    while let Some(frame) = poll_fn(|cx| link.poll_frame(cx)).await? {
        let mut state = lock(state);
        if !state.has(&wire) {
            break;
        }
        state.handle_frame(frame, &wire).map_err(|fault| link.reject(fault))?;
    }
    Ok(())
}

impl State {
    fn has(&self, wire: &Arc<Wire>) -> bool {
        self.wire.as_ref().is_some_and(|own| Arc::ptr_eq(own, wire))
    }

    fn replace_wire(&mut self, wire: Option<Arc<Wire>>) {
        self.wire = wire;
        for mailbox in self.mailboxes.values_mut() {
            match mailbox.binding {
                Binding::Unbound | Binding::Asked => mailbox.binding = Binding::Unbound,
                Binding::Bound | Binding::Broken => mailbox.break_off(),
            }
        }
    }

    fn handle_frame(&mut self, Frame { kind, stream, mut payload }: Frame, wire: &Wire) -> Result<(), Fault> {
        // The stream may have ended at this node.
        let Some(mailbox) = self.mailboxes.get_mut(&ShareId(stream)) else { return Ok(()) };
        match (kind, mailbox.binding) {
            (_, Binding::Broken) => {}
            (Kind::Open, Binding::Unbound) => {
                mailbox.binding = Binding::Bound;
                wire.answer(Kind::Head, stream, &[]);
            }
            (Kind::Head, Binding::Asked) => mailbox.binding = Binding::Bound,
            (Kind::Data, Binding::Bound) if payload.len() < PREFIX_LEN => return Err(Fault::Malformed(kind)),
            (Kind::Data, Binding::Bound) if mailbox.bytes > MAILBOX_BYTES_MAX => mailbox.break_off(),
            (Kind::Data, Binding::Bound) => {
                mailbox.bytes += payload.len();
                payload.advance(PREFIX_LEN);
                mailbox.messages.push_back(payload);
                mailbox.reader.iter().for_each(Waker::wake_by_ref);
            }
            _ => return Err(Fault::Unexpected(kind, stream)),
        }
        Ok(())
    }
}

impl Mailbox {
    fn break_off(&mut self) {
        self.binding = Binding::Broken;
        self.reader.iter().for_each(Waker::wake_by_ref);
    }
}

impl Share {
    /// The connection, once the stream is bound to it. With `is_leader`, begins to bind.
    pub(super) fn bind(&self, is_leader: bool) -> Option<Arc<Wire>> {
        let State { wire, mailboxes } = &mut *lock(&self.peer.state);
        let (wire, mailbox) = wire.as_ref().zip(mailboxes.get_mut(&self.id))?;
        if is_leader && mailbox.binding == Binding::Unbound {
            mailbox.binding = Binding::Asked;
            wire.send(Kind::Open, self.id.0, &[]);
            flush_soon(Urgency::Peer, wire);
        }
        (mailbox.binding == Binding::Bound).then(|| wire.clone())
    }

    /// The next message, if `is_wanted`. `None` when the stream is broken.
    pub(super) fn poll_message(&self, cx: &Context<'_>, is_wanted: bool) -> Poll<Option<Bytes>> {
        let mut state = lock(&self.peer.state);
        let Some(mailbox) = state.mailboxes.get_mut(&self.id) else { unreachable!("{:?} has no mailbox", self.id) };
        if let Some(message) = mailbox.messages.pop_front_if(|_| is_wanted) {
            mailbox.bytes -= PREFIX_LEN + message.len();
            return Poll::Ready(Some(message));
        }
        if mailbox.binding == Binding::Broken {
            return Poll::Ready(None);
        }
        mailbox.reader.get_or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
        Poll::Pending
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        lock(&self.peer.state).mailboxes.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncWriteExt as _, DuplexStream, duplex};
    use tokio::task::JoinHandle;

    use super::*;

    fn share() -> Share {
        let mailboxes = [(ShareId(7), Mailbox::default())].into();
        let state = Arc::new(Mutex::new(State { wire: None, mailboxes }));
        Share { peer: Arc::new(Peer { state, _dialling: None }), id: ShareId(7) }
    }

    fn attach(share: &Share, socket: DuplexStream) -> JoinHandle<Result<(), Broken>> {
        let state = share.peer.state.clone();
        tokio::spawn(async move { carry(Link::new(socket, Window::fixed(0), RARE), &state).await })
    }

    async fn settle() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn stream_ignores_a_stalled_connection_and_ends_with_a_bound_one() {
        let (leader, follower) = (share(), share());
        let (near, _stalled) = duplex(1 << 10);
        attach(&leader, near);
        for _ in 0..3 {
            settle().await;
            assert!(leader.bind(true).is_none());
        }
        let (near, far) = duplex(1 << 10);
        attach(&leader, near);
        let carrying = attach(&follower, far);
        settle().await;
        assert!(leader.bind(true).is_none());
        settle().await;
        let wire = leader.bind(true).unwrap();
        wire.send(Kind::Data, 7, &[&Bytes::from_static(b"\0\0\0\0\x01x")]);
        wire.flush();
        assert_eq!(poll_fn(|cx| follower.poll_message(cx, true)).await.unwrap(), "x");
        carrying.abort();
        assert_eq!(poll_fn(|cx| leader.poll_message(cx, true)).await, None);
        assert_eq!(poll_fn(|cx| follower.poll_message(cx, true)).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn flood_breaks_its_stream_and_a_wrong_frame_the_connection() {
        let follower = share();
        let (mut leader, far) = duplex(1 << 10);
        let carrying = attach(&follower, far);
        let data = b"\0\0\0\x08\0\0\0\x07\0\0\0\0\x03abc";
        leader.write_all(&[&b"\x01\0\0\0\0\0\0\x07"[..], &data.repeat(200_000)].concat()).await.unwrap();
        assert_eq!(poll_fn(|cx| follower.poll_message(cx, false)).await, None);
        assert!(!carrying.is_finished());
        let unbound = share();
        let (mut leader, far) = duplex(1 << 10);
        leader.write_all(data).await.unwrap();
        let ended = attach(&unbound, far).await.unwrap();
        assert!(matches!(ended, Err(Broken::Plain(Fault::Unexpected(Kind::Data, 7)))), "{ended:?}");
    }
}
